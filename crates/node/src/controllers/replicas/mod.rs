//! Opens, stops and deletes this node's replicas, as the root assigns them.
//!
//! This node's copy of the root may lag, so a [`Dir`] is obsolete only if that copy has passed its `since` and does not list
//! it. It is deleted once the shard has a leader elsewhere and a second voter, or no longer exists. If a recovery has superseded
//! it and it has entries that the shard lacks, it is renamed instead.
//!
//! | file | purpose |
//! | --- | --- |
//! | `copies` | directories that an operator has copied from another node |
//! | `superseded` | keeps the directories that a recovery has superseded |
//! | `leader` | applies the root's definitions and its wanted members to a shard |
//! | `shares` | divides the limits of a queue among its partitions |

mod copies;
mod leader;
mod shares;
mod superseded;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::MutexGuard;
use quorate_core::StateMachine;
use quorate_core::command::Command;
use quorate_core::ids::ShardId;
use quorate_core::placement::{PlacementChange, Replica, ShardRecord};
use quorate_core::recovery::RECOVERED_INDEX_MIN;
use quorate_mutants::mutant;
use quorate_raft::{Consensus, Failure, LogEnd, OpenError, Recovery, ShardDirs, StartError, restore};
use tracing::Instrument as _;

use crate::common::audit::Audit;
use crate::common::config::Config;
use crate::common::content::ReadAmqpRouting;
use crate::common::task::Task;
use crate::common::wait;
use crate::controllers::dead_letters::DeadLetterRouter;
use crate::controllers::sites::measure_lags;
use crate::groups::{
    Dir, Dirs, Log, Member, RaftGroups, SUPERSEDED_PREFIX, Thread, UNUSED_PREFIX, describe_replica,
    follow_outages,
};
use crate::shard::dispatch::Dispatch;
use crate::shard::observers::Observers;
use crate::shard::{Shard, stats};

const CHECK_EVERY: Duration = Duration::from_millis(500);

const PROPOSE_WITHIN: Duration = Duration::from_secs(2);

/// A replica has this share of the node's buffer for proposals.
const BUFFER_DIVISOR: usize = 8;

/// The task that owns this node's replicas.
pub(crate) struct Replicas {
    groups: RaftGroups,
    disk: ShardDirs,
    #[cfg(feature = "simulation")]
    simulated: Option<Arc<dyn crate::common::config::ShardDisks>>,
    node_down_after: Duration,
    leader_return_after: Duration,
    audit: Audit,
    amqp_routing: ReadAmqpRouting,
    has_resources: bool,
    /// See [`copies`].
    copies: BTreeSet<Dir>,
    open: BTreeMap<ShardId, Open>,
}

struct Open {
    dir: Dir,
    /// The [`changed_at`](ShardRecord::changed_at) of the recovery that it was opened for.
    recovered_at: Option<u64>,
    _tasks: Vec<Task>,
}

/// A replica whose consensus runs on its own thread, and whose other tasks do not run yet.
struct Opened {
    dir: Dir,
    recovered_at: Option<u64>,
    thread: Thread,
    span: tracing::Span,
    observers: Arc<Observers>,
    consensus: Consensus,
}

impl Replicas {
    /// Finds the directories, and adds those of a backup that is being restored.
    pub(crate) async fn new(
        groups: RaftGroups,
        config: &Config,
        has_resources: bool,
    ) -> Result<Self, StartError> {
        let mut replicas = Self {
            groups,
            disk: ShardDirs::new(&config.data_dir),
            #[cfg(feature = "simulation")]
            simulated: config.shard_disks.clone(),
            node_down_after: config.node_down_after,
            leader_return_after: config.leader_return_after,
            audit: config.audit.clone(),
            amqp_routing: config.amqp_routing,
            has_resources,
            copies: BTreeSet::new(),
            open: BTreeMap::new(),
        };
        for dir in replicas.names()?.iter().filter_map(|name| Dir::parse(name)) {
            replicas.dirs().logs.insert(dir, Log::Unread);
        }
        if has_resources {
            replicas.find_copies().await?;
            replicas.list_superseded().await;
        }
        // A stranded shard is recovered only while this node is the only member, and empty nodes may be waiting to join.
        let may_be_stranded = !replicas.dirs().logs.is_empty() || config.recovery.is_some();
        replicas.groups.root().consensus.hold_additions(may_be_stranded);
        if let Some(backup @ Recovery::Restore(_)) = &config.recovery {
            for shard in backup.check().await? {
                let opened = replicas.open(Dir { shard, since: 0 }, Some(backup.clone()), None);
                replicas.start(opened.await?);
            }
            let dir = config.data_dir.clone();
            let finished = tokio::task::spawn_blocking(move || restore::finish(&dir)).await;
            finished.map_err(thread_failed)?.map_err(OpenError::from)?;
        }
        Ok(replicas)
    }

    pub(crate) async fn run(mut self) {
        if self.dirs().logs.is_empty() {
            self.groups.root().consensus.hold_additions(false);
            self.groups.wait_for_a_placement().await;
        }
        let mut changes = self.groups.placement_changes();
        loop {
            changes.mark_unchanged();
            let mut shards = BTreeSet::from_iter(self.dirs().logs.keys().map(|dir| dir.shard));
            let is_stranded = |shard: &ShardId| {
                self.record(*shard)
                    .1
                    .is_some_and(|it| self.is_stranded(*shard, &it))
            };
            if self.groups.root().consensus.hears_leader() && !shards.iter().any(is_stranded) {
                self.groups.root().consensus.hold_additions(false);
            }
            let own = self.groups.node_id();
            self.groups.look_at_placements(|all| {
                shards.extend(
                    all.shards
                        .iter()
                        .filter(|(_, record)| record.with_standbys().any(|it| it.node == own))
                        .map(|(shard, _)| *shard),
                );
            });
            // Opening a replica takes about twenty flushes, so all open at the same time.
            let mut opening = FuturesUnordered::new();
            for shard in shards {
                if let Some((dir, recovered_at)) = self.follow(shard).await {
                    // A recovery that keeps an older directory must not lose the shard's messages unnoticed if that is empty.
                    let has_messages = self.record(shard).1.is_some_and(|it| it.is_ready);
                    let recovery = recovered_at.map(|at| match has_messages && dir.since != at {
                        true => Recovery::ForceNewCluster,
                        false => Recovery::StartEmpty,
                    });
                    opening.push(self.open(dir, recovery, recovered_at).map(move |it| (dir, it)));
                }
            }
            let mut start_errors = BTreeMap::new();
            while let Some((dir, opened)) = opening.next().await {
                match opened {
                    Ok(opened) => {
                        self.start(opened);
                        // It registers in the next round.
                        changes.mark_changed();
                    }
                    // The replica that was just stopped, or the others that a recovery drops, need a moment.
                    Err(
                        error @ (StartError::Open(OpenError::Locked { .. }) | StartError::RecoveryRefused(_)),
                    ) => {
                        start_errors.insert(dir.shard, error.to_string());
                        self.read_log_end(dir).await;
                    }
                    Err(error) => {
                        let failure = Failure::Replica {
                            shard: dir.shard,
                            cause: error.to_string(),
                        };
                        tracing::error!("this node must stop: {failure}");
                        self.groups.shards().failure.send_replace(Some(failure));
                        return;
                    }
                }
            }
            self.dirs().set_start_errors(start_errors);
            // An operator deletes them.
            if !self.groups.superseded().own.lock().is_empty() {
                self.list_superseded().await;
            }
            wait::at_most(CHECK_EVERY, changes.changed()).await;
        }
    }

    /// Brings this node's replica of a shard one step closer to what the root says. Returns the directory to open, if any, and
    /// the recovery to open it for.
    async fn follow(&mut self, shard: ShardId) -> Option<(Dir, Option<u64>)> {
        let (mut index, mut record) = self.record(shard);
        // A recovery drops members, so it must never follow from an old state of the root.
        if record
            .as_ref()
            .is_some_and(|record| record.is_recovering || self.is_stranded(shard, record))
        {
            // Discarded: the next check tries again.
            self.groups.root().catch_up().await.ok()?;
            (index, record) = self.record(shard);
        }
        let node = self.groups.node_id();
        let present = Vec::from_iter(self.dirs().of(shard).into_iter().map(|(dir, _)| dir));
        if record
            .as_ref()
            .is_some_and(|record| self.is_stranded(shard, record))
            && let Some(dir) = self.with_latest_log(shard).await
        {
            self.propose(PlacementChange::Recover {
                shard,
                node,
                since: Some(dir.since),
            })
            .await;
            return None;
        }
        let assigned = record
            .iter()
            .flat_map(ShardRecord::with_standbys)
            .find(|it| it.node == node)
            .copied();
        let assigned = assigned.filter(|replica| !(mutant!("replica-deleted-early") && replica.is_leaving));
        let listed = assigned.map(|replica| Dir {
            shard,
            since: replica.since,
        });
        let newest = present
            .iter()
            .copied()
            .rfind(|dir| dir.since > index && !self.copies.contains(dir));
        let recovering = record
            .as_ref()
            .filter(|it| it.is_recovering && it.on(node).is_some());
        let recovery = recovering.map(|record| record.changed_at);
        let wanted = listed.filter(|_| recovery.is_some()).or(newest).or(listed);
        let wanted = wanted.filter(|dir| recovery.is_some() || !self.copies.contains(dir));

        let is_outdated =
            |open: &Open| Some(open.dir) != wanted || recovery.is_some() && open.recovered_at != recovery;
        // A replica whose addition was lost with a leader can take itself for removed, and must run to be added again.
        let has_stopped_early = assigned.is_some_and(|replica| !replica.is_leaving)
            && (self.groups.replica(shard))
                .is_some_and(|it| it.consensus().failed().now_or_never() == Some(Failure::Removed));
        if has_stopped_early || self.open.get(&shard).is_some_and(is_outdated) {
            self.stop(shard).await;
        }
        let has_leader = self
            .groups
            .leader_of(shard)
            .is_some_and(|(leader, _)| leader != node || wanted.is_some());
        // The running replica may have a new cluster id, and a copy beside it would then prevent the node's next start.
        let replaces_copies = self.open.contains_key(&shard) && (has_leader || recovery.is_some());
        for dir in present.into_iter().filter(|dir| Some(*dir) != wanted) {
            let is_obsolete = dir.since <= index;
            let is_unneeded = is_obsolete
                && record
                    .as_ref()
                    .is_none_or(|it| has_leader && self.is_replicated(shard, it));
            if self.copies.contains(&dir) && (is_unneeded || replaces_copies) {
                self.set_aside(dir, UNUSED_PREFIX, index).await;
            } else if is_unneeded && record.is_some() && self.is_superseded(dir).await {
                self.set_aside(dir, SUPERSEDED_PREFIX, index).await;
            } else if is_unneeded {
                self.delete(dir).await;
            } else if is_obsolete {
                self.read_log_end(dir).await;
            }
        }
        if let Some(dir) = wanted.filter(|_| !self.open.contains_key(&shard)) {
            return Some((dir, recovery));
        }
        if let (Some(replica), Some(record), Some(assigned)) = (self.groups.replica(shard), record, assigned)
            && wanted == listed
        {
            let id = replica.consensus().node_id();
            if assigned.id != Some(id) {
                self.record_forks_of(&replica).await?;
                let (since, revision) = (
                    assigned.since,
                    replica.consensus().with_state(StateMachine::defined_revision),
                );
                self.propose(PlacementChange::Register {
                    shard,
                    node,
                    since,
                    id,
                    revision,
                })
                .await;
            } else if record.founder == Some(id) && !record.is_settled {
                // The cluster that this one was recovered from may have had a shard of this id, whose message ids must not recur.
                let status = replica.consensus().status();
                let is_new = !record.is_ready && status.log_bytes == 0 && status.snapshot_index == 0;
                if index >= RECOVERED_INDEX_MIN && is_new {
                    drop(replica);
                    self.stop(shard).await;
                    return wanted.map(|dir| (dir, Some(record.changed_at)));
                }
                if let Err(error) = replica.consensus().initialize().await {
                    tracing::warn!(%shard, %error, "initialize a shard");
                }
            }
        }
        None
    }

    /// Reports how much a stopped replica has. A directory is read at most once.
    async fn read_log_end(&mut self, dir: Dir) {
        if self.dirs().logs.get(&dir) == Some(&Log::Unread) {
            let reading = Consensus::stored_log_end(self.config_of(dir));
            let end = reading
                .await
                .inspect_err(|error| tracing::warn!(shard = %dir.shard, %error, "read a stopped replica"));
            self.dirs().update(dir, end.map_or(Log::Unreadable, Log::EndsAt));
        }
    }

    fn dirs(&self) -> MutexGuard<'_, Dirs> {
        self.groups.shards().reports.dirs.lock()
    }

    /// Whether a shard has two voters, unless the cluster has only one. A recovered shard starts with a single copy.
    fn is_replicated(&self, shard: ShardId, record: &ShardRecord) -> bool {
        let voters = record.replicas.iter().filter(|replica| {
            let report = self.groups.report_of(replica.node).unwrap_or_default();
            report
                .replicas
                .get(&shard)
                .is_some_and(|it| it.is_voter && Some(it.id) == replica.id)
        });
        voters.count() >= self.groups.active_nodes().len().min(2)
    }

    /// The root's index, and its record of a shard.
    fn record(&self, shard: ShardId) -> (u64, Option<ShardRecord>) {
        self.groups
            .look_at_root(|state| (state.index(), state.placements().shards.get(&shard).cloned()))
    }

    /// Whether the shard is assigned to others while this node is the cluster's only member, or only to nodes that are not
    /// members while an operator has copied a directory here. Both follow a restore or a forced new cluster.
    fn is_stranded(&self, shard: ShardId, record: &ShardRecord) -> bool {
        let members = Vec::from_iter(self.groups.status().members.iter().map(|member| member.node_id));
        let is_gone = |replica: &Replica| !members.contains(&replica.node);
        match members[..] {
            [] => false,
            [only] if only == self.groups.node_id() => record.replicas.iter().any(is_gone),
            // Only an operator promotes the replica of a standby.
            _ if self.groups.is_standby() => false,
            _ => record.wanted().all(is_gone) && self.copies.iter().any(|dir| dir.shard == shard),
        }
    }

    async fn propose(&self, change: PlacementChange) {
        let root = self.groups.root();
        if root.consensus.hears_leader() {
            let command = Command::ChangePlacement(Box::new(change));
            if let Some(index) = root.propose_own(command, PROPOSE_WITHIN).await {
                wait::at_most(PROPOSE_WITHIN, root.dispatch().wait_applied(index)).await;
            }
        }
    }

    /// `recovered_at` is set for a recovery that the root has ordered.
    fn open(
        &mut self,
        dir: Dir,
        recovery: Option<Recovery>,
        recovered_at: Option<u64>,
    ) -> impl Future<Output = Result<Opened, StartError>> + use<> {
        let span = tracing::info_span!("replica", shard = dir.shard.0);
        let (root, shard) = (&self.groups.root().consensus, dir.shard);
        let mut config = self.config_of(dir);
        config.recovery = recovery;
        self.dirs()
            .logs
            .entry(dir)
            .or_insert(Log::EndsAt(LogEnd::default()));
        let (disk, node) = (self.has_resources.then(|| self.disk.clone()), root.node_id());
        let observers = Arc::new(Observers::new(
            Dispatch::new().0,
            self.groups.root().observers.activity.clone(),
            self.audit.of_shard(shard),
            Box::new(|_| ()),
        ));
        let thread = match self.has_resources {
            true => Thread::start(shard),
            false => Ok(Thread::current()),
        };
        let started = root
            .start_replica(config, observers.clone())
            .instrument(span.clone());
        async move {
            let thread = thread.map_err(thread_failed)?;
            let consensus = thread.runtime.spawn(started).await.map_err(thread_failed)??;
            if let Some(disk) = disk {
                let labelled = tokio::task::spawn_blocking(move || disk.label(&dir.name(), shard.0, node.0));
                labelled.await.map_err(thread_failed)??;
            }
            Ok(Opened {
                dir,
                recovered_at,
                thread,
                span,
                observers,
                consensus,
            })
        }
    }

    fn config_of(&self, dir: Dir) -> quorate_raft::Config {
        let config = self
            .groups
            .root()
            .consensus
            .replica_config(dir.shard, self.disk.path(&dir.name()));
        #[cfg(feature = "simulation")]
        if let Some(disks) = &self.simulated {
            let mut config = config;
            config.storage.disk = Some(disks.open(&dir.name()));
            return config;
        }
        config
    }

    fn start(&mut self, opened: Opened) {
        let Opened {
            dir,
            recovered_at,
            thread,
            span,
            observers,
            consensus,
        } = opened;
        let (root, shard) = (&self.groups.root().consensus, dir.shard);
        let runtime = thread.runtime.clone();
        self.groups.shards().threads.lock().insert(shard, thread);
        let _entered = (span.enter(), runtime.enter());
        observers.start(consensus.node_id());
        let mut limits = self.groups.limits().clone();
        limits.proposal_bytes /= BUFFER_DIVISOR;
        let replica = Shard::start(consensus, observers, &limits);
        let (bound, down_after) = (
            Member::of_replica(&self.groups, replica.clone()),
            self.node_down_after,
        );
        self.groups
            .shards()
            .replicas
            .write()
            .insert(shard, replica.clone());
        let mut tasks = Vec::from_iter(replica.tasks(root, down_after).into_iter().map(Task::spawn));
        tasks.extend([
            Task::spawn(
                DeadLetterRouter {
                    member: bound.clone(),
                    amqp_routing: self.amqp_routing,
                }
                .run(),
            ),
            Task::spawn(crate::controllers::streams::keep_streams(bound.clone())),
            Task::spawn(leader::define(bound.clone())),
            Task::spawn(leader::supervise(bound.clone(), self.leader_return_after)),
            Task::spawn(shares::run(bound.clone())),
            Task::spawn(measure_lags(bound.clone())),
            Task::spawn(watch(bound.clone())),
            Task::spawn(follow_outages(bound.clone())),
            Task::spawn(describe_replica(bound, dir)),
        ]);
        if self.has_resources {
            tasks.push(Task::spawn(stats::follow_progress(replica)));
        }
        self.copies.remove(&dir);
        self.open.insert(
            shard,
            Open {
                dir,
                recovered_at,
                _tasks: tasks,
            },
        );
    }

    async fn stop(&mut self, shard: ShardId) {
        let dir = self.open.remove(&shard).map(|open| open.dir);
        let replica = self.groups.shards().replicas.write().remove(&shard);
        if let Some((replica, dir)) = replica.zip(dir) {
            replica
                .consensus
                .shutdown()
                .instrument(tracing::info_span!("replica", shard = shard.0))
                .await;
            let end = replica.consensus.status().log_end();
            self.dirs().update(dir, Log::EndsAt(end));
        }
        self.groups.shards().threads.lock().remove(&shard);
        self.groups.shards().reports.forget(shard);
    }

    fn names(&self) -> Result<Vec<String>, StartError> {
        #[cfg(feature = "simulation")]
        if !self.has_resources {
            return Ok(self.simulated.as_ref().map_or_default(|disks| disks.names()));
        }
        Ok(self.disk.names().map_err(OpenError::from)?)
    }

    async fn delete(&mut self, dir: Dir) {
        self.dirs().logs.remove(&dir);
        #[cfg(feature = "simulation")]
        if let Some(disks) = &self.simulated {
            return disks.delete(&dir.name());
        }
        let disk = self.disk.clone();
        match tokio::task::spawn_blocking(move || disk.delete(&dir.name())).await {
            Ok(Err(error)) => tracing::warn!(shard = %dir.shard, %error, "delete a replica"),
            _ => tracing::info!(shard = %dir.shard, "deleted a replica that this node no longer needs"),
        }
    }
}

fn thread_failed(error: impl std::error::Error) -> StartError {
    StartError::Raft(format!("the replica's thread: {error}"))
}

/// A failure of the replica stops the node, unless the shard has removed it.
async fn watch(replica: Member) {
    let (shards, failure) = (replica.groups().shards(), replica.consensus().failed().await);

    if failure != Failure::Removed {
        let (shard, cause) = (replica.consensus().shard(), failure.to_string());
        shards
            .failure
            .send_replace(Some(Failure::Replica { shard, cause }));
    }
}
