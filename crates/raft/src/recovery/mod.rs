//! Starts a new cluster from a surviving node's directory or from a backup. That node is its only voter at first.
//!
//! Both kinds of recovery run before openraft starts, and both generate a new cluster id, so that nodes of
//! the old cluster are refused if they return. The new log begins with a snapshot at a
//! [much higher index](quorate_core::recovery). Either kind can be repeated after a crash.
//!
//! | file | purpose |
//! |---|---|
//! | `log_end` | compares the logs of a group's members |
//! | `running_logs` | tells whether the running replicas of a group can elect a leader |
//! | `stored` | reads a directory that no node runs |
//! | `superseded` | moves the survivors of a recovery to the new cluster, and stops the other nodes of the old one |

pub(crate) mod log_end;
pub(crate) mod running_logs;
pub(crate) mod stored;
pub(crate) mod superseded;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::join_all;
use futures_util::{TryStreamExt as _, stream};
use openraft::entry::RaftEntry as _;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use openraft::vote::RaftLeaderId as _;
use openraft::{EntryPayload, RaftLogReader as _, RaftSnapshotBuilder as _};
use quorate_core::command::{Command, Request};
use quorate_core::ids::{NodeId, ShardId, Timestamp};
use quorate_core::placement::ShardChange;
use quorate_core::recovery::{index_after, index_by_clock};
use quorate_core::sites::{SiteChange, Superseded};
use quorate_core::{MachineVersion, batch};
use quorate_mutants::mutant;
use quorate_proto::internal as wire;
use quorate_storage::{Store, restore};
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::environment::blocking;
use crate::environment::clock::Clock;
use crate::error::StartError;
use crate::machine::state_machine::{MachineAdapter, Shared};
use crate::members::bootstrap;
use crate::members::identity::{ClusterId, Identity};
use crate::network::pool::Pool;
use crate::snapshot;
use crate::snapshot::backup;
use crate::store::codec;
use crate::store::log_store::LogStore;
use crate::types::{Batch, Entry, LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote};

/// Where a new cluster takes its data from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// From this node's directory. All other members are dropped.
    ForceNewCluster,
    /// As `ForceNewCluster`, but these members stay, as learners until they have caught up. If it is refused, the node starts as
    /// it was.
    WithSurvivors(Survivors),
    /// As `ForceNewCluster`, but an empty directory starts a shard without messages.
    StartEmpty,
    /// From a backup file. The directory must hold no data.
    Restore(PathBuf),
}

/// The members of the root that continue after the loss of its majority. It is passed across a restart of the process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivors {
    /// They vote once the recovery is complete.
    pub voters: BTreeSet<NodeId>,
    /// The others.
    pub standbys: BTreeSet<NodeId>,
    /// The highest term that any of them has seen.
    pub term: u64,
    /// Their cluster ids, which differ if an earlier recovery was interrupted.
    pub clusters: BTreeSet<[u8; 16]>,
}

impl Survivors {
    fn contains(&self, node: u64) -> bool {
        self.voters.contains(&NodeId(node)) || self.standbys.contains(&NodeId(node))
    }
}

impl Recovery {
    /// What can be checked before the data directory is opened, and so created. Returns the shards that a backup has
    /// besides the root.
    pub async fn check(&self) -> Result<Vec<ShardId>, StartError> {
        let Self::Restore(path) = self else {
            return Ok(Vec::new());
        };
        tracing::info!(file = %path.display(), "checking the backup");
        let file = path.clone();
        let verified = tokio::task::spawn_blocking(move || backup::Reader::verify(&file)).await;
        verified
            .map_err(io::Error::other)?
            .map_err(|problem| bad_backup(path, problem))
    }

    /// Leaves the recovered state in `machine`, which must be empty.
    pub(crate) async fn run(
        &self,
        machine: &MachineAdapter,
        member: &Member,
        config: &Config,
    ) -> Result<(), StartError> {
        let state = machine.shared();
        let store = Arc::clone(&state.store);
        let mut node = Stopped {
            identity: Identity::new(Arc::clone(&store), config.shard, member.clone(), false),
            log: LogStore::new(store.log.clone()),
            pool: Pool::new(config),
            clock: config.clock.clone(),
            machine: machine.clone(),
            state,
            store,
        };
        match self {
            Self::ForceNewCluster | Self::StartEmpty => {
                (node.force_new_cluster(*self == Self::StartEmpty, &Survivors::default())).await
            }
            Self::WithSurvivors(survivors) => match node.force_new_cluster(false, survivors).await {
                Err(StartError::RecoveryRefused(why)) => {
                    tracing::warn!("this node starts without the recovery: {why}");
                    Ok(())
                }
                result => result,
            },
            Self::Restore(path) => node.restore(path, config).await,
        }
    }
}

/// A node whose store is open, and that takes no part in consensus yet.
struct Stopped {
    identity: Identity,
    store: Arc<Store>,
    log: LogStore,
    pool: Pool,
    clock: Clock,
    machine: MachineAdapter,
    state: Arc<Shared>,
}

/// How a recovered log begins.
struct NewLog {
    term: u64,
    /// Of its snapshot.
    index: u64,
    /// The last index of the old log.
    last: u64,
    learners: BTreeMap<u64, Member>,
}

impl Stopped {
    /// Keeps the whole log: an entry that this node does not know to be committed may have been confirmed.
    async fn force_new_cluster(
        &mut self,
        may_be_empty: bool,
        survivors: &Survivors,
    ) -> Result<(), StartError> {
        let (own, is_root) = (self.identity.node_id, self.identity.shard == ShardId::ROOT);
        let membership = match self.membership().await? {
            Some(membership) => membership,
            None if may_be_empty => Membership::default(),
            None if !is_root => {
                return Err(StartError::RecoveryRefused(format!(
                    "this node has received nothing of shard {}; start a node that has it, and run `quorate cluster \
                     recover`, or recover the cluster from such a node",
                    self.identity.shard
                )));
            }
            None => {
                return Err(StartError::RecoveryRefused(
                    "--force-new-cluster: the data directory holds no data of a cluster; check --data"
                        .to_owned(),
                ));
            }
        };
        let others: Vec<_> = membership.nodes().filter(|(id, _)| **id != own).collect();
        if others.is_empty() && membership.get_node(&own).is_some() {
            if is_root {
                tracing::warn!("--force-new-cluster has no effect: this node is the only member already");
            }
            return Ok(());
        }
        let (kept, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(id, _)| survivors.contains(**id));
        // A learner elects no leader, so other standbys may keep running.
        let voters = others
            .iter()
            .filter(|(id, _)| membership.voter_ids().any(|voter| voter == **id));
        let addresses = voters.map(|(_, member)| &member.peer_address);
        let is_member = |hello: &wire::HelloResponse| self.identity.is_own_cluster(&hello.cluster_id);
        if let Some(address) = self.first_running(addresses, is_member).await {
            return Err(StartError::RecoveryRefused(match is_root {
                true => format!(
                    "--force-new-cluster: the member at {address} is running, and there would be two clusters. Start this \
                     node without the flag. If a majority is lost for good, then run `quorate cluster recover`"
                ),
                false => format!(
                    "the node at {address} still runs a former replica; if that lasts, stop that node"
                ),
            }));
        }

        self.check_clock()?;
        let last = replay(&mut self.machine).await?;
        self.raise_to_floor(last).await?;
        let term = self.log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        let log = NewLog {
            term: term.max(last.leader_id.term).max(survivors.term) + 1,
            index: self.index_after(last.index),
            last: last.index,
            learners: kept.iter().map(|(id, it)| (**id, (*it).clone())).collect(),
        };
        self.save_vote(log.term).await?;

        let old = self.identity.cluster().map(|cluster| cluster.0);
        let superseded = |cluster| Superseded {
            cluster,
            by: NodeId(own),
            index: last.index,
            addresses: others.iter().map(|(_, it)| it.peer_address.clone()).collect(),
        };
        let (sites, is_recorded) = {
            let mut state = self.state.broker.write();
            let mut clusters = survivors.clusters.clone();
            clusters.extend(old);
            clusters.retain(|cluster| !state.has_superseded(*cluster));
            for cluster in &clusters {
                let fork = state.fork_at(*cluster, last.leader_id.term, last.index);
                state.begin_with_fork(fork);
            }
            let is_recorded = old.is_some_and(|old| is_root || state.has_superseded(old));
            if kept.is_empty() {
                (Some(SiteChange::Recovered(old.map(superseded))), is_recorded)
            } else {
                let Survivors { voters, standbys, .. } = survivors.clone();
                state.continue_with(log.index, voters, standbys, clusters.into_iter().map(superseded));
                (None, is_recorded)
            }
        };
        // Otherwise the start replaces the id, after the snapshot. A crash in between then loses no record of the old id.
        if !is_recorded {
            self.draw_cluster_id().await?;
        }
        self.begin_log(log, sites).await?;
        match (is_root, survivors.voters.is_empty()) {
            (false, _) => {}
            (true, false) => tracing::warn!(
                dropped = others.len(),
                "the survivors continue from this node's log"
            ),
            (true, true) => tracing::warn!(
                dropped = others.len(),
                "this node is a new cluster of one; start it without --force-new-cluster from now on, and add empty nodes \
                 with `quorate cluster add`"
            ),
        }
        Ok(())
    }

    async fn restore(&mut self, path: &Path, config: &Config) -> Result<(), StartError> {
        if self.membership().await?.is_some() {
            return Err(StartError::RecoveryRefused(
                "--restore: the data directory holds data. Start without --restore to use that, or name an empty \
                 directory with --data"
                    .to_owned(),
            ));
        }
        if let Some(address) = self
            .first_running(config.peers.iter(), |hello| hello.initialized)
            .await
        {
            return Err(StartError::RecoveryRefused(format!(
                "--restore: the peer at {address} belongs to a cluster, and there would be two. Restore on one node \
                 only, and add the others empty with `quorate cluster add`"
            )));
        }

        let (mut reader, begin) =
            backup::Reader::open(path, self.identity.shard).map_err(|problem| bad_backup(path, problem))?;
        let saved =
            codec::decode_snapshot_meta(&begin.meta).map_err(|error| bad_backup(path, error.to_string()))?;
        let last = saved
            .last_log_id
            .ok_or_else(|| bad_backup(path, "it holds no state".to_owned()))?;
        self.check_clock()?;
        if self.identity.shard == ShardId::ROOT {
            let dir = config.data_dir.clone();
            let marked = blocking::run(&self.store.log, move || restore::begin(&dir)).await;
            marked.map_err(io::Error::from)?.map_err(io::Error::other)?;
        }
        let term = last.leader_id.term + 1;
        self.save_vote(term).await?;
        self.draw_cluster_id().await?;
        let (state, shard) = (Arc::clone(&self.state), self.identity.shard);
        let import = move || snapshot::import(&state, shard, &saved, || reader.next_in_section());
        let imported = blocking::run(&self.store.log, import)
            .await
            .map_err(io::Error::from)?;
        imported?;
        self.raise_to_floor(last).await?;
        let log = NewLog {
            term,
            index: self.index_after(last.index),
            last: last.index,
            learners: BTreeMap::new(),
        };
        self.begin_log(log, Some(SiteChange::Recovered(None))).await?;
        tracing::warn!(
            index = last.index,
            "restored as a new cluster of one; start this node without --restore from now on, and add empty nodes with \
             `quorate cluster add`"
        );
        Ok(())
    }

    /// Upgrades the state of an older release, whose log ends at `last`, so that a snapshot of it can be written.
    async fn raise_to_floor(&mut self, last: LogId) -> io::Result<()> {
        if !self.state.is_below_floor() {
            return Ok(());
        }
        let to = MachineVersion::FLOOR;
        let next = LogId::new(last.leader_id, last.index + 1);
        self.apply(next, vec![Command::Upgrade { to }]).await
    }

    /// Applies commands that are in no log. Only the snapshot of the recovery records their effect.
    async fn apply(&mut self, id: LogId, commands: Vec<Command>) -> io::Result<()> {
        let requests = Vec::from_iter(commands.into_iter().map(|command| Request { id: None, command }));
        let batch = {
            let state = self.state.broker.read();
            batch::encode(state.machine_version(), state.now(), &requests, &[])
        };
        let entry = Entry::new(id, EntryPayload::Normal(Batch(batch)));
        self.machine.apply(stream::iter([Ok((entry, None))])).await
    }

    fn index_after(&self, last: u64) -> u64 {
        match mutant!("recovery-reuses-ids") {
            true => last + 1,
            false => index_after(last, Timestamp(self.clock.wall_ms())),
        }
    }

    /// Continues the state in a log whose only voter is this node. The snapshot makes the recovery durable as a whole. Only the root
    /// applies `sites`.
    async fn begin_log(&mut self, log: NewLog, sites: Option<SiteChange>) -> io::Result<()> {
        let NewLog {
            term,
            index,
            last,
            learners,
        } = log;
        let log_id = |index| LogId::new(LeaderId::new(term, self.identity.node_id), index);
        let mut state = std::mem::take(&mut *self.state.broker.write());
        if let (Timestamp(1..), Ok(at)) = (state.now(), wall_time(&state)) {
            tracing::warn!(
                index = last,
                "the last entry is of {at}; what was confirmed later is lost"
            );
        }
        if !mutant!("recovery-reuses-ids") {
            state.skip_fences(index);
        }
        let mut commands = vec![Command::ChangeShard(ShardChange::Recovered)];
        if self.identity.shard == ShardId::ROOT {
            commands.extend(sites.map(|change| Command::ChangeSites(Box::new(change))));
        }
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(index)),
            last_membership: StoredMembership::new(Some(log_id(index)), self.as_only_voter(learners)),
        };
        self.state.set_removed(false);
        self.state.replace_unsaved(state, &meta);
        self.apply(log_id(index + 1), commands).await?;
        let written = self.machine.get_snapshot_builder().await.build_snapshot().await?;
        // openraft purges the old log when it starts.
        tracing::info!(last = ?written.meta.last_log_id, "the log continues");
        Ok(())
    }

    /// The latest one in the log or the snapshot.
    async fn membership(&mut self) -> io::Result<Option<Membership>> {
        let stored = self.store.snapshots.current();
        let meta = stored
            .map(|image| codec::decode_snapshot_meta(&image.meta))
            .transpose()?;
        let from = meta
            .as_ref()
            .and_then(|meta| meta.last_log_id)
            .map_or(0, |id| id.index + 1);
        let in_snapshot = meta.map(|meta| meta.last_membership.membership().clone());
        let entries = self.log.entries_stream(from..).await;
        let later = |before, entry: Entry| async move { Ok(entry.get_membership().or(before)) };
        entries.try_fold(in_snapshot, later).await
    }

    /// The first address whose `Hello` response satisfies `counts`.
    async fn first_running<'a>(
        &self,
        addresses: impl Iterator<Item = &'a String>,
        counts: impl Fn(&wire::HelloResponse) -> bool,
    ) -> Option<&'a String> {
        let addresses: Vec<_> = addresses
            .filter(|address| **address != self.identity.member.peer_address)
            .collect();
        let ask = |address: &&'a String| bootstrap::hello(&self.pool, &self.identity, None, address);
        let answers = join_all(addresses.iter().map(ask).collect::<Vec<_>>()).await;
        let found = answers
            .iter()
            .position(|answer| answer.as_ref().is_ok_and(&counts));
        found.map(|at| addresses[at])
    }

    fn check_clock(&self) -> Result<(), StartError> {
        check_clock(&self.clock).map_err(StartError::RecoveryRefused)
    }

    async fn save_vote(&mut self, term: u64) -> io::Result<()> {
        self.log.save_vote(&Vote::new(term, self.identity.node_id)).await
    }

    async fn draw_cluster_id(&self) -> io::Result<()> {
        let (old, new) = (self.identity.cluster(), ClusterId(rand::random()));
        self.identity.replace(old, new).await.map_err(io::Error::other)
    }

    fn as_only_voter(&self, mut nodes: BTreeMap<u64, Member>) -> Membership {
        let own = self.identity.node_id;
        nodes.insert(own, self.identity.member.clone());
        Membership::new(vec![BTreeSet::from([own])], nodes).expect("its one voter is among its nodes")
    }
}

/// Refuses a clock from which a recovery cannot take its index.
///
/// # Errors
///
/// With the problem and its remedy.
pub fn check_clock(clock: &Clock) -> Result<(), String> {
    let problem = "this machine's clock is wrong by years, and a recovery takes new message ids from it; set the clock first";
    let index = index_by_clock(Timestamp(clock.wall_ms()));
    index.map(drop).ok_or_else(|| problem.to_owned())
}

/// Applies the snapshot and the whole log to an empty machine, and returns the last entry.
pub(crate) async fn replay(machine: &mut MachineAdapter) -> io::Result<LogId> {
    if let Some(stored) = machine.get_current_snapshot().await? {
        machine.install_snapshot(&stored.meta, stored.snapshot).await?;
    }
    let state = machine.shared();
    let (from, mut log) = (
        state.applied().map_or(0, |id| id.index + 1),
        LogStore::new(state.store.log.clone()),
    );
    let skipped = mutant!("recovery-skips-entry").then(|| state.store.log.last_index()?.checked_sub(1));
    let entries = log.entries_stream(from..).await;
    let entries = entries.try_filter(|it| std::future::ready(Some(it.log_id.index) != skipped.flatten()));
    machine
        .apply(Box::pin(entries.map_ok(|entry| (entry, None))))
        .await?;
    Ok(state.applied().unwrap_or(LogId::new(LeaderId::new(0, 0), 0)))
}

/// At a start: gives a new cluster id to a node whose state has superseded the one that it has.
pub(crate) async fn replace_superseded_id(identity: &Identity, state: &Shared) -> io::Result<()> {
    let old = (identity.cluster()).filter(|id| state.broker.read().has_superseded(id.0));
    if old.is_some() {
        let replaced = identity.replace(old, ClusterId(rand::random())).await;
        replaced.map_err(io::Error::other)?;
    }
    Ok(())
}

/// The wall time of a state's last entry.
pub(crate) fn wall_time(state: &quorate_core::StateMachine) -> Result<jiff::Timestamp, jiff::Error> {
    let at = state.wall_offset().to_wall(state.now());
    jiff::Timestamp::from_millisecond(at.0.cast_signed())
}

fn bad_backup(path: &Path, problem: String) -> StartError {
    let path = path.to_owned();
    StartError::Backup { path, problem }
}
