//! The task of the root's leader that carries out a move of queues: it copies their state, verifies the copy, and then
//! switches or undoes the move.
//!
//! It keeps no state. After any failure, and under a new leader, the copy starts again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_core::command::Command;
use quorate_core::ids::{Millis, SessionId, ShardId};
use quorate_core::limits::MOVED_LEASES_MAX;
use quorate_core::placement::{
    Copier, Cursor, Export, Import, Inventory, Item, Move, MoveStep, PlacementChange, ShardChange,
};
use quorate_raft::MemberStatus;
use tokio::time::Instant;

use super::Mover;
use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::common::wait;
use crate::common::words::span;
use crate::groups::{Pending, Pipeline, RaftGroups};
use crate::shard::forward::transfer;

const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A move is undone after this many copies have failed.
const COPIES_MAX: u32 = 5;

/// It is also undone when one of its shards has had no leader for this long. That outlasts a restart, but not a client's default timeout.
const LEADERS_WITHIN: Duration = Duration::from_secs(20);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long a target may take to apply one import. The time for the contents in flight is added.
const IMPORT_WITHIN: Duration = Duration::from_secs(10);

/// How long a move waits for the members to have its copy.
const MEMBERS_WITHIN: Duration = Duration::from_secs(60);

/// The imports that are on their way while the next page is read.
const IMPORTS_IN_FLIGHT_MAX: usize = 8;

/// How far this node has copied.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    /// See [`Move::id`].
    pub(super) id: u64,
    pub(super) messages: u64,
}

enum Failure {
    /// Another copy may succeed.
    Transient(BrokerError),
    /// The move must be undone, for this reason.
    Final(String),
}

/// The imports of one copy.
struct Transfer {
    groups: RaftGroups,
    /// One for each target. In the node's pipelines, an import could be in or behind a batch that waits for this move.
    pipelines: BTreeMap<ShardId, (Arc<Pipeline>, Task)>,
    id: u64,
    /// Each with its target, and the time for its contents.
    in_flight: VecDeque<(Pending, ShardId, Duration)>,
}

impl Mover {
    pub(crate) async fn run(&self) {
        self.groups().wait_for_a_placement().await;
        let (mut changes, mut last_error) = (self.groups().placement_changes(), None);
        loop {
            changes.mark_unchanged();
            let Some(current) = self
                .groups()
                .current_move()
                .filter(|_| self.groups().root().is_leading())
            else {
                last_error = None;
                wait::at_most(CHECK_EVERY, changes.changed()).await;
                continue;
            };
            let (id, mut leadership) = (current.id, self.groups().root().consensus.leadership());
            // Not `leading`, which lapses for a moment under load.
            let term = leadership.borrow().term;
            let copied = tokio::select! {
                biased;
                () = self.groups().until_move_ends(id) => continue,
                reason = self.until_overdue(&current) => Err(Failure::Final(reason)),
                _ = leadership.wait_for(|now| now.term != term) => Err(Failure::Transient(BrokerError::NoLeader)),
                copied = self.copy(&current, last_error.take()) => copied,
            };
            let step = match copied {
                Ok(switch) => switch,
                Err(Failure::Final(reason)) => MoveStep::Cancel { id, reason },
                Err(Failure::Transient(error)) => {
                    tracing::warn!(id, %error, "the copy of a move has failed");
                    last_error = Some(error);
                    tokio::select! {
                        () = tokio::time::sleep(RETRY_PAUSE) => {}
                        () = self.groups().until_move_ends(id) => {}
                        _ = self.until_overdue(&current) => {}
                    }
                    continue;
                }
            };
            if current.request.is_some() {
                tracing::info!("{step}");
            }
            if !self.take_step(step).await {
                tokio::time::sleep(CHECK_EVERY).await;
            }
        }
    }

    async fn take_step(&self, step: MoveStep) -> bool {
        let command = Command::ChangePlacement(Box::new(PlacementChange::Move(step)));
        self.groups()
            .root()
            .propose_own_as_leader(command, IMPORT_WITHIN)
            .await
    }

    /// Returns the reason to undo a move, once it has lasted for its longest pause.
    async fn until_overdue(&self, current: &Move) -> String {
        let Some(pause_max) = current.pause_max else {
            return std::future::pending().await;
        };
        let left = current.began_at.after(pause_max).since(self.groups().wall_time());
        if left > Millis(0) {
            tokio::time::sleep(Duration::from_millis(left.0)).await;
        }
        format!(
            "it was not done within {}; see `quorate cluster status`, or accept a longer pause with --max-pause",
            span(pause_max)
        )
    }

    /// Returns the step that ends the move.
    async fn copy(&self, current: &Move, last_error: Option<BrokerError>) -> Result<MoveStep, Failure> {
        if current.copies >= COPIES_MAX {
            let cause = last_error.map_or("the leader has changed".to_owned(), |error| error.to_string());
            return Err(Failure::Final(format!(
                "its copy has failed {COPIES_MAX} times: {cause}"
            )));
        }
        let (id, copy) = (current.id, rand::random::<u64>().max(1));
        let Some(mut copier) = self.groups().look_at_root(|state| state.copier(copy)) else {
            return Err(Failure::Final(format!("move {id} is not running")));
        };
        self.wait_for_leaders([copier.sources(), copier.targets()].concat())
            .await?;
        if !self.take_step(MoveStep::Copy { id, copy }).await {
            return Err(BrokerError::NoLeader.into());
        }
        *self.progress.lock() = Progress { id, messages: 0 };
        try_join_all(
            copier
                .targets()
                .into_iter()
                .map(|shard| self.wait_for_target(shard)),
        )
        .await?;
        let mut transfer = Transfer {
            groups: self.groups().clone(),
            pipelines: BTreeMap::new(),
            id: copy,
            in_flight: VecDeque::new(),
        };
        for source in copier.sources() {
            let mut cursor = Some(Cursor::default());
            while let Some(from) = cursor {
                let (page, contents) = self
                    .read(source, || self.node.query_export(source, copy, from))
                    .await?;
                cursor = page.next;
                if current.request.is_none() && page.items.iter().any(Item::shows_use) {
                    return Err(Failure::Final("a queue has held messages".to_owned()));
                }
                // The move of a bind copies nothing but the fences.
                let page = Export {
                    items: if current.request.is_some() {
                        page.items
                    } else {
                        Vec::new()
                    },
                    ..page
                };
                let messages: u64 = page.items.iter().map(Item::messages).sum();
                let imports = copier.divide(source, page, contents);
                if copier.lease_count() > MOVED_LEASES_MAX {
                    return Err(Failure::Final(too_many_leases()));
                }
                transfer.send(imports).await?;
                self.progress.lock().messages += messages;
            }
        }
        for import in copier.dedup_imports() {
            transfer.send(vec![(import, Vec::new())]).await?;
        }
        let ends = transfer.finish(copier.last_imports()).await?;
        if current.request.is_some() {
            try_join_all(
                ends.iter()
                    .map(|(shard, index)| self.wait_for_members(*shard, *index)),
            )
            .await?;
        }
        self.conclude(copier, copy).await
    }

    /// Compares the sources with the targets.
    async fn conclude(&self, mut copier: Copier, copy: u64) -> Result<MoveStep, Failure> {
        let groups = copier.inventoried_groups();
        let inventories = try_join_all(groups.iter().map(|group| self.read_inventory(*group, copy))).await?;
        for (group, pages) in groups.into_iter().zip(inventories) {
            pages
                .into_iter()
                .for_each(|page| copier.add_inventory(group, page));
        }
        // A shard may have applied the delete of a queue before this node has.
        self.groups().root().catch_up().await?;
        let now = self.groups().wall_time();
        Ok(self.groups().look_at_root(|state| copier.conclusion(state, now)))
    }

    async fn read_inventory(&self, group: ShardId, copy: u64) -> Result<Vec<Inventory>, Failure> {
        let (mut pages, mut from) = (Vec::new(), None);
        loop {
            let page = self
                .read(group, || self.node.query_inventory(group, copy, from))
                .await?;
            from = page.next;
            pages.push(page);
            if from.is_none() {
                return Ok(pages);
            }
        }
    }

    /// Repeats a query while its group elects a leader or applies its definitions. A query gives up on those much
    /// sooner than a move should.
    async fn read<T, F>(&self, group: ShardId, query: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        let until = Instant::now() + LEADERS_WITHIN;
        loop {
            match query().await {
                Err(BrokerError::ShardUnavailable(_) | BrokerError::NoLeader) if Instant::now() < until => {}
                answer => return Ok(answer?),
            }
            self.wait_for_leaders(vec![group]).await?;
            tokio::time::sleep(CHECK_EVERY / 5).await;
        }
    }

    /// Waits until each standby, and each voter that runs, has a target up to this index. The switch makes them drop the source, so a
    /// recovery from one that lacks the copy would lose the whole backlog.
    async fn wait_for_members(&self, shard: ShardId, index: u64) -> Result<(), Failure> {
        let began = Instant::now();
        loop {
            let mut lacking = self.groups().status().members;
            lacking.retain(|member| self.lacks_entry(member, shard, index));
            if shard != ShardId::ROOT && lacking.iter().any(|member| !member.standby) {
                // A report may be a second old. The leader is asked too, because its index is the one to reach.
                let record = self
                    .groups()
                    .look_at_placements(|all| all.shards.get(&shard).cloned());
                let nodes = Vec::from_iter(
                    record
                        .iter()
                        .flat_map(|record| &record.replicas)
                        .map(|replica| replica.node),
                );
                let asked = self.groups().root().consensus.redundancy(shard, &nodes).await;
                let has_majority = 2 * asked.caught_up.len() > asked.voters;
                lacking.retain(|member| !(has_majority && asked.caught_up.contains(&member.node_id)));
            }
            let Some(member) = lacking.first() else {
                return Ok(());
            };
            let is_silent = member.standby && member.ack_age.unwrap_or(began.elapsed()) > IMPORT_WITHIN;
            if is_silent || began.elapsed() > MEMBERS_WITHIN {
                let role = if member.standby { "standby" } else { "node" };
                return Err(Failure::Final(format!(
                    "{role} {} has not received the copy; see `quorate cluster status`",
                    member.name
                )));
            }
            tokio::time::sleep(CHECK_EVERY / 10).await;
        }
    }

    fn lacks_entry(&self, member: &MemberStatus, shard: ShardId, index: u64) -> bool {
        let report = self.groups().report_of(member.node_id);
        let replica = report.as_ref().and_then(|report| report.replicas.get(&shard));
        let (is_running_voter, has) = match shard {
            ShardId::ROOT => (
                member.voter && !member.leader && report.is_some(),
                member.matched_index,
            ),
            _ => (
                replica.is_some_and(|replica| replica.is_voter),
                replica.map(|replica| replica.applied_index),
            ),
        };
        (member.standby || is_running_voter) && has < Some(index)
    }

    async fn wait_for_leaders(&self, groups: Vec<ShardId>) -> Result<(), Failure> {
        let until = Instant::now() + LEADERS_WITHIN;
        for shard in groups.into_iter().filter(|it| *it != ShardId::ROOT) {
            let mut leadership = self.groups().link(shard).leadership.subscribe();
            let is_led = leadership.wait_for(|now| now.leader.is_some());
            if tokio::time::timeout_at(until, is_led).await.is_err() {
                return Err(Failure::Final(format!(
                    "shard {shard} has no leader; see `quorate cluster status`"
                )));
            }
        }
        Ok(())
    }

    /// Waits until a target has the definitions, and nothing of an earlier copy.
    async fn wait_for_target(&self, shard: ShardId) -> Result<(), Failure> {
        while !self.read(shard, || self.node.query_can_import(shard)).await? {
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

impl Transfer {
    /// Submits imports with their contents, and waits until few are in flight.
    async fn send(&mut self, imports: Vec<(Import, Vec<Bytes>)>) -> Result<(), Failure> {
        for (import, contents) in imports {
            self.submit(import, contents)?;
        }
        self.wait_for_imports(IMPORTS_IN_FLIGHT_MAX).await.map(drop)
    }

    fn submit(&mut self, import: Import, contents: Vec<Bytes>) -> Result<(), Failure> {
        let shard = import.shard;
        let alarm = match shard {
            ShardId::ROOT => self.groups.root().consensus.alarm(),
            _ => self.groups.alarm_of(shard),
        };
        if let Some(alarm) = alarm.filter(|_| !contents.is_empty()) {
            return Err(Failure::Final(format!("its target takes no messages: {alarm}")));
        }
        let command = Command::ChangeShard(ShardChange::Import(Box::new(import)));
        let (pipeline, _) = self.pipelines.entry(shard).or_insert_with(|| {
            let (pipeline, commands) = Pipeline::new();
            let link = (shard != ShardId::ROOT).then(|| self.groups.link(shard));
            (pipeline, Task::spawn(commands.run(self.groups.clone(), link)))
        });
        let time = transfer::time_for(&contents);
        let pending = pipeline.submit_own(Some(SessionId(self.id)), Some(command), contents);
        self.in_flight.push_back((pending, shard, time));
        Ok(())
    }

    /// Returns the log index of the last one that it has waited for.
    async fn wait_for_imports(&mut self, left_max: usize) -> Result<u64, Failure> {
        let mut index = 0;
        while self.in_flight.len() > left_max
            && let Some((import, shard, time)) = self.in_flight.pop_front()
        {
            // The pipeline may send them in one batch.
            let extension = time + self.in_flight.iter().map(|(.., time)| *time).sum::<Duration>();
            let has_leader = || shard == ShardId::ROOT || self.groups.link(shard).leader().is_some();
            let answer = transfer::within(
                Instant::now() + IMPORT_WITHIN,
                extension,
                has_leader,
                import.with_position(),
            );
            let late = || BrokerError::Unknown("a target has not answered".to_owned());
            let (position, _) = answer.await.ok_or_else(late)??;
            index = position.index;
        }
        Ok(index)
    }

    /// Submits the last import of each target, and waits for all. Returns the last entry of the copy in each target.
    async fn finish(&mut self, last_imports: Vec<Import>) -> Result<Vec<(ShardId, u64)>, Failure> {
        let targets = Vec::from_iter(last_imports.iter().map(|import| import.shard));
        for import in last_imports {
            self.submit(import, Vec::new())?;
        }
        self.wait_for_imports(targets.len()).await?;
        let mut ends = Vec::new();
        for shard in targets {
            ends.push((shard, self.wait_for_imports(self.in_flight.len() - 1).await?));
        }
        Ok(ends)
    }
}

pub(super) fn too_many_leases() -> String {
    format!(
        "{MOVED_LEASES_MAX} leased messages in one move; move fewer queues, or lower the consumers' prefetch"
    )
}

impl From<BrokerError> for Failure {
    fn from(error: BrokerError) -> Self {
        Self::Transient(error)
    }
}
