//! The task of the root's leader that carries out a move of queues: it copies their state, and then switches or undoes the move.
//!
//! It keeps no state. After any failure, and under a new leader, the copy starts again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_core::command::Command;
use quorate_core::ids::{SessionId, ShardId};
use quorate_core::limits::MOVED_LEASES_MAX;
use quorate_core::placement::{
    CopiedLease, Cursor, Export, Import, Item, Move, MoveStep, Placement, PlacementChange, ShardChange,
};
use quorate_raft::MemberStatus;
use tokio::time::Instant;

use super::Task;
use super::link::PATIENCE;
use crate::broker::Broker;
use crate::error::BrokerError;
use crate::pipeline::{Pending, Pipeline};
use crate::shard::forward::transfer;

const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A move is undone after this many copies have failed.
const COPIES_MAX: u32 = 5;
/// It is also undone when one of its shards has had no leader for this long. That outlasts a restart, but not a client's default timeout.
const LEADERS_WITHIN: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a target may take to apply one import. The time for the contents in flight is added.
const IMPORT_WITHIN: Duration = Duration::from_secs(10);
/// How long a move waits for the standbys to have its copy.
const STANDBYS_WITHIN: Duration = Duration::from_secs(60);
/// The imports that are on their way while the next page is read.
const IMPORTS_IN_FLIGHT_MAX: usize = 8;
/// Most dedup ids in one import.
const DEDUP_IDS_AT_ONCE: usize = 2_048;

/// How far this node has copied.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    /// See [`Move::id`].
    pub(super) id: u64,
    pub(super) messages: u64,
}

enum Failure {
    /// Another copy may succeed.
    Passing(BrokerError),
    /// The move must be undone, for this reason.
    Final(String),
}

/// One copy of a move.
struct Transfer {
    broker: Broker,
    /// One for each target. In the node's pipelines, an import could be in or behind a batch that waits for this move.
    pipelines: BTreeMap<ShardId, (Arc<Pipeline>, Task)>,
    id: u64,
    to: Option<Placement>,
    /// The highest fence of the sources that were read.
    grants: u64,
    leases: Vec<CopiedLease>,
    /// Each with its target, and the time for its contents.
    in_flight: VecDeque<(Pending, ShardId, Duration)>,
}

pub(super) async fn run(broker: Broker) {
    broker.wait_for_a_placement().await;
    let (mut changes, mut last_error) = (broker.placement_changes(), None);
    loop {
        changes.mark_unchanged();
        let Some(current) = broker.current_move().filter(|_| broker.root().is_leading()) else {
            last_error = None;
            let _ = tokio::time::timeout(CHECK_EVERY, changes.changed()).await;
            continue;
        };
        let (id, mut leadership) = (current.id, broker.leadership());
        // Not `leading`, which lapses for a moment under load.
        let term = leadership.borrow().term;
        let copied = tokio::select! {
            biased;
            () = broker.until_move_ends(id) => continue,
            _ = leadership.wait_for(|now| now.term != term) => Err(Failure::Passing(BrokerError::NoLeader)),
            copied = broker.copy(&current, last_error.take()) => copied,
        };
        let step = match copied {
            Ok(switch) => switch,
            Err(Failure::Final(reason)) => MoveStep::Cancel { id, reason },
            Err(Failure::Passing(error)) => {
                tracing::warn!(id, %error, "the copy of a move has failed");
                last_error = Some(error);
                let _ = tokio::time::timeout(RETRY_PAUSE, broker.until_move_ends(id)).await;
                continue;
            }
        };
        if current.request.is_some() {
            tracing::info!("{step}");
        }
        if !broker.take_step(step).await {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }
}

impl Broker {
    async fn take_step(&self, step: MoveStep) -> bool {
        let command = Command::ChangePlacement(Box::new(PlacementChange::Move(step)));
        self.root().propose_own_as_leader(command, IMPORT_WITHIN).await
    }

    /// Returns the step that commits the copy.
    async fn copy(&self, current: &Move, last_error: Option<BrokerError>) -> Result<MoveStep, Failure> {
        if current.copies >= COPIES_MAX {
            let cause = last_error.map_or("the leader has changed".to_owned(), |error| error.to_string());
            return Err(Failure::Final(format!(
                "its copy has failed {COPIES_MAX} times: {cause}"
            )));
        }
        let (id, copy) = (current.id, rand::random::<u64>().max(1));
        let (sources, to) = self.look_at_root(|state| {
            let to = current
                .to
                .as_ref()
                .map(|name| state.placements().get(name).cloned());
            (state.sources_of_move(), to.transpose())
        });
        let mut transfer = Transfer {
            broker: self.of_node(),
            pipelines: BTreeMap::new(),
            id: copy,
            to: to.map_err(BrokerError::from)?,
            grants: 0,
            leases: Vec::new(),
            in_flight: VecDeque::new(),
        };
        self.wait_for_leaders(sources.iter().copied().chain(transfer.targets()).collect())
            .await?;
        if !self.take_step(MoveStep::Copy { id, copy }).await {
            return Err(BrokerError::NoLeader.into());
        }
        *self.shards().progress.lock() = Progress { id, messages: 0 };
        try_join_all(transfer.targets().into_iter().map(|it| self.wait_for_target(it))).await?;
        let (has_several, mut dedup_ids) = (sources.len() > 1, Vec::new());
        for source in sources {
            let mut cursor = Some(Cursor::default());
            while let Some(from) = cursor {
                let (mut page, contents) = self.query_export(source, copy, from).await?;
                (cursor, transfer.grants) = (page.next, transfer.grants.max(page.grants));
                if current.request.is_none() {
                    if page.items.iter().any(Item::shows_use) {
                        return Err(Failure::Final("a queue has held messages".to_owned()));
                    }
                    continue;
                }
                if has_several {
                    page.items =
                        Vec::from_iter(page.items.into_iter().filter_map(Item::without_partial_reply));
                    dedup_ids.extend(page.items.extract_if(.., |item| item.dedup_time().is_some()));
                }
                let messages = contents.len() as u64;
                transfer.send(source, page.items, contents).await?;
                self.shards().progress.lock().messages += messages;
            }
        }
        dedup_ids.sort_by_key(Item::dedup_time);
        for items in dedup_ids.chunks(DEDUP_IDS_AT_ONCE) {
            transfer.send(ShardId::ROOT, items.to_vec(), Vec::new()).await?;
        }
        let ends = transfer.finish().await?;
        if current.request.is_some() {
            self.wait_for_standbys(&ends).await?;
        }
        Ok(MoveStep::Switch {
            copy,
            leases: transfer.leases,
        })
    }

    /// Waits until each standby has these groups up to these indexes. One that is promoted with the end of a move, and without its
    /// copy, would lack the whole backlog.
    async fn wait_for_standbys(&self, ends: &[(ShardId, u64)]) -> Result<(), Failure> {
        let lacks = |standby: &MemberStatus, &(shard, index): &(ShardId, u64)| match shard {
            ShardId::ROOT => standby.matched_index < Some(index),
            _ => {
                (self.report_of(standby.node_id)).and_then(|it| Some(it.replicas.get(&shard)?.applied_index))
                    < Some(index)
            }
        };
        let began = Instant::now();
        while let Some(standby) =
            (self.status().members.into_iter()).find(|it| it.standby && ends.iter().any(|end| lacks(it, end)))
        {
            let is_silent = standby.ack_age.unwrap_or(began.elapsed()) > IMPORT_WITHIN;
            if is_silent || began.elapsed() > STANDBYS_WITHIN {
                return Err(Failure::Final(format!(
                    "standby {} has not received the copy; see `quorate cluster status`",
                    standby.name
                )));
            }
            tokio::time::sleep(CHECK_EVERY / 5).await;
        }
        Ok(())
    }

    async fn wait_for_leaders(&self, groups: Vec<ShardId>) -> Result<(), Failure> {
        let until = Instant::now() + LEADERS_WITHIN;
        for shard in groups.into_iter().filter(|it| *it != ShardId::ROOT) {
            let mut leadership = self.link(shard).leadership.subscribe();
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
    async fn wait_for_target(&self, shard: ShardId) -> Result<(), BrokerError> {
        while !self.query_can_import(shard).await? {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// In a source: a page of a copy, with the contents of its messages.
    pub(super) async fn export(&self, copy: u64, from: Cursor) -> Result<(Export, Vec<Bytes>), BrokerError> {
        let shard = self.consensus().shard();
        let page = self.read_state(|state| state.export(copy, shard, from)).await?;
        let mut contents = Vec::with_capacity(page.items.len());
        for (id, bytes) in page.items.iter().filter_map(Item::content) {
            let content = self.consensus().content(id.split().1, bytes).await;
            contents.push(content.map_err(|error| BrokerError::Internal(error.to_string()))?);
        }
        Ok((page, contents))
    }

    /// In a target: waits a moment for it to drop the messages of an earlier copy.
    pub(super) async fn can_import(&self) -> Result<bool, BrokerError> {
        self.read_state(|_| ()).await?;
        Ok(self
            .shard()
            .wait_for(PATIENCE / 2, quorate_core::Broker::can_import)
            .await)
    }
}

impl Transfer {
    fn targets(&self) -> Vec<ShardId> {
        self.to
            .as_ref()
            .map_or(vec![ShardId::ROOT], |to| to.shards.clone())
    }

    /// Gives each target its items, and waits until few imports are in flight.
    async fn send(&mut self, source: ShardId, items: Vec<Item>, contents: Vec<Bytes>) -> Result<(), Failure> {
        let (mut parts, mut contents) = (BTreeMap::<_, (Vec<_>, Vec<_>)>::new(), contents.into_iter());
        for item in items {
            let Some(shard) = item.shard(source, self.to.as_ref()) else {
                for shard in self.targets() {
                    parts.entry(shard).or_default().0.push(item.clone());
                }
                continue;
            };
            self.leases.extend(item.lease(source, shard));
            let part = parts.entry(shard).or_default();
            part.1.extend(item.content().and_then(|_| contents.next()));
            part.0.push(item);
        }
        if self.leases.len() > MOVED_LEASES_MAX {
            return Err(Failure::Final(too_many_leases()));
        }
        for (shard, (items, contents)) in parts {
            self.import(shard, items, contents)?;
        }
        self.wait_for_imports(IMPORTS_IN_FLIGHT_MAX).await.map(drop)
    }

    fn import(&mut self, shard: ShardId, items: Vec<Item>, contents: Vec<Bytes>) -> Result<(), Failure> {
        let alarm = match shard {
            ShardId::ROOT => self.broker.consensus().alarm(),
            _ => self.broker.alarm_of(shard),
        };
        if let Some(alarm) = alarm.filter(|_| !contents.is_empty()) {
            return Err(Failure::Final(format!("its target takes no messages: {alarm}")));
        }
        let import = Import {
            copy: self.id,
            shard,
            grants: self.grants,
            items,
        };
        let command = Command::ChangeShard(ShardChange::Import(Box::new(import)));
        let (pipeline, _) = self.pipelines.entry(shard).or_insert_with(|| {
            let (pipeline, commands) = Pipeline::new();
            let link = (shard != ShardId::ROOT).then(|| self.broker.link(shard));
            (pipeline, Task::spawn(commands.run(self.broker.clone(), link)))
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
            let has_leader = || shard == ShardId::ROOT || self.broker.link(shard).leader().is_some();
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

    /// Every target raises its fences, also one that has got no message. Returns the last entry of the copy in each.
    async fn finish(&mut self) -> Result<Vec<(ShardId, u64)>, Failure> {
        let mut ends = Vec::new();
        for shard in self.targets() {
            self.import(shard, Vec::new(), Vec::new())?;
        }
        self.wait_for_imports(self.targets().len()).await?;
        for shard in self.targets() {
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
        Self::Passing(error)
    }
}
