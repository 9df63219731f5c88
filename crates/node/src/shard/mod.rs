//! The runtime of one Raft group: the root, or this node's replica of a shard of placed queues. Both run the same code. It
//! knows nothing of other groups, and authorizes nothing.
//!
//! | module | purpose |
//! | --- | --- |
//! | `batcher` | merges the requests of all clients into log entries (group commit) |
//! | `work`, `budget`, `consumer_bias` | the cost of a command, byte budgets for waiting requests, and who goes first |
//! | `counters` | counts of proposed entries |
//! | `leadership` | commits the first entry of a leadership |
//! | `clock` | cluster time of a leadership: quorum median, then monotonic |
//! | `ticker` | proposes a `Tick` when a deadline is due |
//! | `liveness` | reports node liveness to the state machine |
//! | `freshness` | catches up with the leader before this node decides on access |
//! | `outages` | notes when the group last came back from an outage |
//! | `alarm` | lets publishes wait for the end of a short alarm |
//! | `upgrade` | raises the machine version |
//! | `forward` | sends requests and their callers to the leader |
//! | `request_ids` | request ids for calls that the node retries itself |
//! | `observers` | passes applied entries to the modules below, and to the audit log |
//! | `dispatch`, `outbox` | deliver the effects that are addressed to this node |
//! | `tails` | wakes the readers that wait at the end of a stream |
//! | `last_trim` | notes the trims of histories |
//! | [`journal`] | recent message events, for tracing |
//! | `stats` | the rates, history and findings of the group's queues |

pub(crate) mod alarm;
pub(crate) mod batcher;
pub(crate) mod budget;
pub(crate) mod clock;
pub(crate) mod consumer_bias;
pub(crate) mod counters;
pub(crate) mod dispatch;
pub(crate) mod forward;
mod freshness;
pub mod journal;
mod last_trim;
pub(crate) mod leadership;
pub(crate) mod liveness;
pub(crate) mod mutant_replies;
pub(crate) mod observers;
pub(crate) mod outages;
pub(crate) mod outbox;
pub(crate) mod request_ids;
pub(crate) mod stats;
mod tails;
pub(crate) mod ticker;
pub(crate) mod upgrade;
pub(crate) mod work;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_core::command::{Command, Request};
use quorate_core::ids::{Incarnation, Timestamp};
use quorate_core::{MachineVersion, StateMachine};
use quorate_raft::{Consensus, ReadError, Role};
use tokio::sync::watch;
use tokio::time::Instant;

use self::batcher::{Batcher, Committed, Proposal};
use self::clock::ClusterClock;
use self::counters::Counters;
use self::dispatch::Dispatch;
use self::forward::{IdleStreams, Submission};
use self::freshness::Freshness;
use self::observers::Observers;
use self::outages::Outages;
use self::request_ids::RequestIds;
use crate::common::config::Limits;
use crate::common::error::BrokerError;

/// How long a background task waits for one commit or read barrier, before the group's recent delay is added.
pub(crate) const COMMIT_WITHIN: Duration = Duration::from_secs(2);

pub(crate) struct Shard {
    pub(crate) consensus: Consensus,
    pub(crate) batcher: Batcher,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) observers: Arc<Observers>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) forward_stream: IdleStreams,
    pub(crate) request_ids: RequestIds,
    /// Set once this node has applied the entry that records its current incarnation.
    pub(crate) announced: watch::Sender<bool>,
    /// When the alarm that stops publishes on this node began.
    pub(crate) alarm_since: parking_lot::Mutex<Option<Instant>>,
    /// Whether this node's free disk space is close to its watermark, or past it.
    pub(crate) is_disk_short: watch::Sender<bool>,
    /// The same for its memory.
    pub(crate) is_memory_short: watch::Sender<bool>,
    /// What this group's histories must give up for this node's disk.
    pub(crate) history_excess_bytes: AtomicU64,
    /// What they have given up since the last event about it.
    pub(crate) trimmed_history_bytes: AtomicU64,
    /// Held while a backup is read.
    pub(crate) backup: Arc<tokio::sync::Mutex<()>>,
    freshness: Freshness,
    outages: Outages,
    request_timeout: Duration,
}

impl Shard {
    pub(crate) fn start(consensus: Consensus, observers: Arc<Observers>, limits: &Limits) -> Arc<Self> {
        let clock = Arc::new(ClusterClock::new(consensus.clock().clone()));
        let counters = Arc::new(Counters::default());
        observers
            .group
            .get_or_init(|| (consensus.shard(), consensus.node_id(), consensus.leadership()));
        Arc::new(Self {
            batcher: Batcher::start(consensus.clone(), clock.clone(), counters.clone(), limits.clone()),
            consensus,
            clock,
            observers,
            counters,
            forward_stream: IdleStreams::default(),
            request_ids: RequestIds::new(),
            announced: watch::Sender::new(false),
            alarm_since: parking_lot::Mutex::default(),
            is_disk_short: watch::Sender::new(false),
            is_memory_short: watch::Sender::new(false),
            history_excess_bytes: AtomicU64::new(0),
            trimmed_history_bytes: AtomicU64::new(0),
            backup: Arc::default(),
            freshness: Freshness::default(),
            outages: Outages::default(),
            request_timeout: limits.request_timeout,
        })
    }

    /// The tasks of every group. `root` has the clocks that wall time follows.
    pub(crate) fn tasks(
        self: &Arc<Self>,
        root: &Consensus,
        node_down_after: Duration,
    ) -> Vec<BoxFuture<'static, ()>> {
        vec![
            Box::pin(ticker::run(self.clone())),
            Box::pin(clock::follow_wall_clock(self.clone(), root.clone())),
            Box::pin(upgrade::run(self.clone())),
            Box::pin(liveness::announce(self.clone())),
            Box::pin(liveness::watch(self.clone(), node_down_after)),
            Box::pin(liveness::end_abandoned(self.clone(), node_down_after)),
        ]
    }

    pub(crate) fn dispatch(&self) -> &Arc<Dispatch> {
        &self.observers.dispatch
    }

    pub(crate) fn is_leading(&self) -> bool {
        self.consensus.leadership().borrow().leading
    }

    /// The version under which a new command would be applied. No leader proposes one below the floor.
    pub(crate) fn machine_version(&self) -> MachineVersion {
        (self.consensus.with_state(StateMachine::machine_version)).max(MachineVersion::FLOOR)
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout
    }

    /// The running clock on a leader, and the last applied timestamp on other nodes.
    pub(crate) fn time(&self) -> Timestamp {
        self.clock
            .now()
            .unwrap_or_else(|| self.consensus.with_state(StateMachine::now))
    }

    /// Proposes an idempotent command of the node itself through any leader, until it is applied, `give_up` has
    /// passed or the node stops. Returns its index if it was applied.
    pub(crate) async fn propose_own(&self, command: Command, give_up: Duration) -> Option<u64> {
        let until = Instant::now() + give_up + self.consensus.recent_delay();
        let (mut pause, mut attempt) = (Duration::from_millis(20), Duration::from_secs(2));
        let mut leadership = self.consensus.leadership();
        let own = self.own(command);
        loop {
            leadership.mark_unchanged();
            let deadline = Instant::now() + attempt;
            let result = match self.is_leading() {
                true => {
                    self.batcher
                        .propose(Proposal::clone(&own.proposal), deadline)
                        .await
                }
                false => forward::propose(self, &own, deadline)
                    .await
                    .map(|decided| decided.committed),
            };
            if Instant::now() >= deadline {
                attempt = (2 * attempt).min(self.request_timeout).max(attempt);
            }
            match result {
                Ok(Committed { index, .. }) => return Some(index),
                Err(BrokerError::ShuttingDown) => return None,
                Err(error) if Instant::now() >= until => {
                    let command = &own.proposal.requests[0].command;
                    tracing::warn!(%error, ?command, "gave up retrying an internal command");
                    return None;
                }
                Err(_) if !forward::may_try_again(&mut leadership, pause).await => return None,
                Err(_) => pause = (pause * 2).min(Duration::from_secs(1)),
            }
        }
    }

    /// Proposes a command of the node itself once, and only if this node leads. Returns whether it was applied.
    pub(crate) async fn propose_own_as_leader(&self, command: Command, within: Duration) -> bool {
        self.propose_own_with(command, Vec::new(), within).await
    }

    /// [`propose_own_as_leader`](Self::propose_own_as_leader) for a command with contents.
    pub(crate) async fn propose_own_with(
        &self,
        command: Command,
        contents: Vec<Bytes>,
        within: Duration,
    ) -> bool {
        let deadline = Instant::now() + within + self.consensus.recent_delay();
        let proposal = Proposal {
            contents,
            ..self.own(command).proposal
        };
        self.batcher.propose(proposal, deadline).await.is_ok()
    }

    fn own(&self, command: Command) -> Submission {
        let command = command.under(self.machine_version());
        Submission::of(Request { id: None, command }, Vec::new(), None)
    }

    /// Waits until the state includes everything committed so far, and returns that index. Leader only.
    #[inline(never)]
    pub(crate) fn read_barrier(&self, patience: Duration) -> BoxFuture<'_, Result<u64, BrokerError>> {
        Box::pin(async move {
            self.check_not_diverged()?;
            let patience = patience + self.consensus.recent_delay();
            match tokio::time::timeout(patience, self.consensus.read_barrier()).await {
                Ok(Ok(index)) => Ok(index),
                Ok(Err(ReadError::NotLeader { leader: Some(leader) })) => Err(BrokerError::NotLeader(leader)),
                Ok(Err(ReadError::NotLeader { leader: None })) | Err(_) => Err(BrokerError::NoLeader),
                Ok(Err(ReadError::Fatal(why))) => Err(BrokerError::Internal(why)),
            }
        })
    }

    /// Returns the index of a state that includes everything committed so far. Leader only.
    pub(crate) async fn read_index_here(&self) -> Result<u64, BrokerError> {
        self.read_barrier(self.request_timeout).await?;
        Ok(self.consensus.with_state(StateMachine::index))
    }

    /// Returns the read index on any node, asking the leader if necessary, within the request timeout.
    pub(crate) async fn read_index(&self) -> Result<u64, BrokerError> {
        if forward::is_elected(&self.consensus) {
            return self.read_index_here().await;
        }
        let asked = tokio::time::timeout(self.request_timeout, forward::read_index(&self.consensus));
        // Discarded: the timeout becomes an error.
        asked.await.unwrap_or(Err(BrokerError::NoLeader))
    }

    /// Waits until this node has applied everything committed so far, retrying across leader changes.
    #[inline(never)]
    pub(crate) fn catch_up(&self) -> BoxFuture<'_, Result<(), BrokerError>> {
        let mut leadership = self.consensus.leadership();
        let caught_up = async move {
            loop {
                leadership.mark_unchanged();
                let index = tokio::select! {
                    biased;
                    index = self.read_index() => index,
                    // A leader that hangs would hold the call until its deadline.
                    Ok(()) = leadership.changed() => continue,
                };
                if let Ok(index) = index {
                    self.dispatch().wait_applied(index).await;
                    return Ok(());
                }
                if !forward::may_try_again(&mut leadership, Duration::from_millis(50)).await {
                    return Err(BrokerError::ShuttingDown);
                }
            }
        };
        Box::pin(async move {
            let caught_up = tokio::time::timeout(self.request_timeout, caught_up).await;
            caught_up.unwrap_or(Err(BrokerError::NoLeader))
        })
    }

    /// Waits until the state meets a condition, and returns whether it does.
    pub(crate) async fn wait_for(&self, within: Duration, is_met: impl Fn(&StateMachine) -> bool) -> bool {
        let until = Instant::now() + within;
        loop {
            let (index, is_met) = self.consensus.with_state(|state| (state.index(), is_met(state)));
            if is_met
                || tokio::time::timeout_at(until, self.dispatch().wait_applied(index + 1))
                    .await
                    .is_err()
            {
                return is_met;
            }
        }
    }

    /// Whether this member has applied only entries of a release before the last one. It then serves no client.
    pub(crate) fn awaits_upgrade(&self) -> bool {
        (self.consensus)
            .with_state(|state| state.index() > 0 && state.machine_version() < MachineVersion::FLOOR)
    }

    /// Waits until the state knows this node's incarnation, so that new sessions and waiting leases are not mistaken
    /// for those of an earlier one.
    pub(crate) async fn wait_announced(&self, patience: Duration) -> Result<(), BrokerError> {
        let mut announced = self.announced.subscribe();
        match tokio::time::timeout(patience, announced.wait_for(|announced| *announced)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(BrokerError::NoLeader),
        }
    }

    /// Ok if this member follows a leader that has a majority, and keeps up; otherwise why not.
    pub(crate) fn check_current(&self) -> Result<(), String> {
        let status = self.consensus.status();
        if status.cluster_id.is_none() {
            return Err("belongs to no cluster yet".to_owned());
        }
        if let Some(found) = status.diverged {
            return Err(format!("diverged: {found}"));
        }
        if let Some(problem) = status.second_cluster {
            return Err(problem);
        }
        if self.consensus.leadership().borrow().leader.is_none() {
            return Err("knows no leader".to_owned());
        }
        if !self.consensus.hears_leader() {
            return Err(match status.role {
                Role::Leader => "is elected, but no majority of the voters answers it",
                _ => "does not hear from a leader that has a majority",
            }
            .to_owned());
        }
        if let Some(entries) = status.behind {
            return Err(format!("is {entries} entries behind the leader"));
        }
        if status.state_index == 0 {
            return Err("has applied no command yet".to_owned());
        }
        if self.awaits_upgrade() {
            return Err(
                "has the data of an older release, until a leader of this release upgrades it".to_owned(),
            );
        }
        Ok(())
    }

    pub(crate) fn check_not_diverged(&self) -> Result<(), BrokerError> {
        let diverged = *self.consensus.divergence().borrow();
        diverged.map_or(
            Ok(()),
            |found| Err(self.redirect_or(BrokerError::Diverged(found))),
        )
    }

    /// A redirect if another node leads.
    pub(crate) fn redirect_or(&self, error: BrokerError) -> BrokerError {
        let leader = self.consensus.leadership().borrow().leader.clone();
        let elsewhere = leader.filter(|leader| leader.node_id != self.consensus.node_id());
        elsewhere.map_or(error, BrokerError::NotLeader)
    }

    /// This node's incarnation, or the state's if that is higher. A data directory restored from a copy
    /// reuses incarnation numbers, and the state would treat their sessions as stale.
    pub(crate) fn incarnation(&self) -> Incarnation {
        let (consensus, own) = (&self.consensus, self.consensus.incarnation());
        let known = consensus.with_state(|state| state.incarnation_of(consensus.node_id()));
        known.map_or(own, |known| known.max(own))
    }
}
