//! Health is progress: a member of a Raft group is healthy if the commands that it takes are committed and applied on it, whatever
//! the heartbeats say. The root and each shard run this same check, and every report of health follows from its [`Health`].
//!
//! | file | purpose |
//! | --- | --- |
//! | `waits` | measures how long commands and reads have made no progress |
//! | `links` | what a node knows of the links between all nodes |
//! | `probes` | tests this node's links, but only while something is late |
//! | `successor` | decides whether a leader gives way, and to which voter |

pub(crate) mod links;
pub(crate) mod probes;
mod successor;
mod waits;

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use parking_lot::Mutex;
use quorate_core::ids::NodeId;
use quorate_mutants::mutant;
use tokio::time::Instant;

pub use self::waits::{Wait, Waits};
use crate::election::election_hold::{ElectionHold, HOLD_MAX};
use crate::members::membership::Membership;
use crate::types::LeaderId;

pub(crate) const CHECK_EVERY: Duration = Duration::from_millis(250);
/// Without progress for this long, a node probes its links.
pub const SUSPECT_AFTER: Duration = Duration::from_millis(750);
/// Without progress for this long, a member is stalled. It leaves time for a change of the leader, and for four slow flushes.
pub const STALLED_AFTER: Duration = Duration::from_secs(8);
/// A disk is stuck if no read ends for this long, or no flush for this long plus twice the last one.
const DISK_STUCK_AFTER: Duration = Duration::from_secs(2);
/// A leader gives way when it has had a reason for this long. A node that has just returned is not reached by all at once.
const GIVE_WAY_AFTER: Duration = Duration::from_secs(1);
/// Followers stop waiting for a leader that has been unable to commit for this long. Its own transfer may not reach them.
const ABANDON_AFTER: Duration = Duration::from_millis(1_250);
/// A leader that only a minority answers for this long steps down, so that this minority may vote for another node.
const MINORITY_MAX: Duration = Duration::from_secs(2);

/// The health of this node's member of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Its commands, or the reads for its deliveries, make no progress.
    pub is_stalled: bool,
    /// Set while its disk is stuck. The member may still make progress, on the flushes of the others.
    pub stuck_disk: Option<DiskOperation>,
    /// The changes of the leader within [`ELECTIONS_WINDOW`](crate::ELECTIONS_WINDOW) that no leader asked for.
    pub elections: usize,
}

/// What a stuck disk does not finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    /// Of the log.
    Flush,
    /// Of the log, or of a message's content.
    Read,
}

/// What a member's health is measured by, and the last result. Clones share them.
#[derive(Clone)]
pub(crate) struct Progress {
    /// The commands that this node has sent to the leader.
    pub(crate) commands: Waits,
    pub(crate) reads: Waits,
    last: Arc<Mutex<(Instant, Health)>>,
}

/// For how long a counter has stood still while something waited for it. It is counted in checks, so a pause of this process does
/// not add to it.
#[derive(Default)]
struct Standstill {
    /// The counter at the last check, if something waited then.
    awaited: Option<u64>,
    time: Duration,
}

/// The task that checks one member.
pub(crate) struct Check {
    cluster: Membership,
    progress: Progress,
    election_hold: ElectionHold,
    flushes: Standstill,
    applied: Standstill,
    /// The end of the log at an earlier check, and how long it has not been applied.
    marker: (u64, Standstill),
    /// How long this leader has had a reason to give way.
    unfit: Standstill,
    /// How long this follower's leader has been unable to commit, while another voter could.
    replaceable: Standstill,
    /// How long only a minority has answered this leader.
    minority: Standstill,
    /// The last leadership that this node gave up.
    given_up: Option<LeaderId>,
}

impl Progress {
    pub(crate) fn new(reads: Waits) -> Self {
        Self {
            commands: Waits::default(),
            reads,
            last: Arc::new(Mutex::new((Instant::now(), Health::default()))),
        }
    }

    /// A member whose runtime is too blocked to check itself is stalled too.
    pub(crate) fn health(&self) -> Health {
        let (at, mut health) = self.last.lock().clone();
        health.is_stalled |= at.elapsed() >= STALLED_AFTER;
        health
    }
}

impl Standstill {
    fn update(&mut self, is_awaited: bool, counter: u64) -> Duration {
        let awaited = is_awaited.then_some(counter);
        let stands_still = is_awaited && self.awaited == awaited;
        self.time = if stands_still {
            self.time + CHECK_EVERY
        } else {
            Duration::ZERO
        };
        self.awaited = awaited;
        self.time
    }
}

impl Check {
    pub(crate) fn new(cluster: Membership, progress: Progress, election_hold: ElectionHold) -> Self {
        Self {
            cluster,
            progress,
            election_hold,
            flushes: Standstill::default(),
            applied: Standstill::default(),
            marker: Default::default(),
            unfit: Standstill::default(),
            replaceable: Standstill::default(),
            minority: Standstill::default(),
            given_up: None,
        }
    }

    /// `is_behind` tells whether the leader has applied entries that this member lacks.
    pub(crate) async fn run(mut self, is_behind: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let leads = self.cluster.lead().is_ok();
            self.cluster.contact.check(leads);
            let health = Health {
                stuck_disk: self.check_disk(),
                is_stalled: self.check_progress(leads, is_behind()),
                elections: self.cluster.contact.recent_elections(),
            };
            let (_, before) =
                std::mem::replace(&mut *self.progress.last.lock(), (Instant::now(), health.clone()));
            match (before.is_stalled, health.is_stalled) {
                (false, true) => {
                    tracing::warn!(stuck_disk = ?health.stuck_disk, "this node makes no progress");
                }
                (true, false) => tracing::info!("this node makes progress again"),
                _ => {}
            }
            if !mutant!("leader-never-gives-way") {
                self.check_leader(leads);
                self.check_own_leadership(leads).await;
            }
        }
    }

    fn check_disk(&mut self) -> Option<DiskOperation> {
        let (log, links) = (self.cluster.state.store.log.stats(), &self.cluster.groups.links);
        let is_writing = log.unflushed_bytes > 0 || self.election_hold.is_writing();
        let flush = self.flushes.update(is_writing, log.flushes);
        let stuck = if flush >= DISK_STUCK_AFTER + (2 * log.flush_last).min(HOLD_MAX) {
            DiskOperation::Flush
        } else if self.progress.reads.silence() >= DISK_STUCK_AFTER {
            DiskOperation::Read
        } else {
            return None;
        };
        links.note_stuck_disk();
        Some(stuck)
    }

    /// Returns whether the member is stalled.
    fn check_progress(&mut self, leads: bool, is_behind: bool) -> bool {
        let (cluster, links) = (&self.cluster, &self.cluster.groups.links);
        let applied = cluster.state.applied().map_or(0, |id| id.index);
        let last_log = cluster.raft.data_metrics().borrow_watched().last_log;
        let last_index = last_log.map_or(0, |id| id.index);
        let commands = self.progress.commands.silence();
        // Unlike a standstill, this also notices entries that commit steadily but late.
        let (marker, latency) = &mut self.marker;
        if applied >= *marker || last_index < *marker {
            *marker = last_index;
        }
        let is_late = latency.update(applied < *marker, *marker).max(commands) >= SUSPECT_AFTER;
        if is_late || is_behind || cluster.pool.has_silent_forwarding() {
            links.suspect();
        }
        let log = self.applied.update(last_index > applied || is_behind, applied);
        if leads && log >= SUSPECT_AFTER && cluster.pool.is_replicating() {
            links.note_transfer();
        }
        let leader = cluster.leader().and_then(|id| cluster.host_of(id));
        // It stays stalled when its clients have left.
        let is_cut_from_leader = leader.is_some_and(|node| links.is_cut_from(node, &self.progress.commands));
        let silence = log.max(commands).max(self.progress.reads.silence());
        (silence >= STALLED_AFTER || is_cut_from_leader) && !mutant!("stalled-node-is-ready")
    }

    fn check_leader(&mut self, leads: bool) {
        let cluster = &self.cluster;
        let term = cluster.raft.server_metrics().borrow_watched().vote.leader_id.term;
        let is_replaceable = !leads && successor::can_replace_leader(cluster);
        let time = self.replaceable.update(is_replaceable, term);
        if time == ABANDON_AFTER {
            tracing::warn!("this node stops waiting for its leader, which has no working majority");
        }
        cluster.contact.set_abandoned(time >= ABANDON_AFTER);
    }

    async fn check_own_leadership(&mut self, leads: bool) {
        let cluster = &self.cluster;
        let own = cluster.raft.server_metrics().borrow_watched().vote.leader_id;
        let leads = leads && self.given_up != Some(own);
        let successor = leads.then(|| successor::of(cluster)).flatten();
        let is_unfit = self.unfit.update(successor.is_some(), own.term) >= GIVE_WAY_AFTER;
        let has_minority = leads && self.has_only_a_minority();
        let is_in_minority = self.minority.update(has_minority, own.term) >= MINORITY_MAX;
        let (to, reason) = match successor {
            Some(successor) if is_unfit => successor,
            // A transfer to itself ends the heartbeats and the followers' leases, and names no successor.
            _ if is_in_minority => (NodeId(own.node_id), "only a minority answers it"),
            _ => return,
        };
        tracing::warn!(to = to.0, "this node gives up the leadership, because {reason}");
        self.given_up = Some(own);
        self.cluster.groups.links.note_giving_way();
        self.cluster.contact.gave_way();
        // It fails only if the node stops. If that voter lacks entries, the others hold an ordinary election.
        drop(self.cluster.raft.trigger().transfer_leader(to.0).await);
    }

    /// Whether some other voters answer this leader, but no majority does.
    fn has_only_a_minority(&self) -> bool {
        let (cluster, limit) = (
            &self.cluster,
            self.cluster.contact.timeout.get() + MINORITY_MAX / 4,
        );
        let membership = cluster.effective();
        let metrics = cluster.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let answers = |id: &u64| {
            let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            *id != cluster.identity.node_id && heard.is_some_and(|at| at.elapsed() < limit)
        };
        let (answering, voters) = (
            membership.voter_ids().filter(answers).count(),
            membership.voter_ids().count(),
        );
        answering > 0
            && answering < voters / 2
            && metrics.last_quorum_acked.is_some_and(|at| at.elapsed() >= limit)
    }
}
