//! The handle that gateways use, with one method per client operation.
//!
//! | file | purpose |
//! | --- | --- |
//! | `queues` | declare, update, purge, pause, delete and describe queues |
//! | `explain` | explains why a queue does not deliver |
//! | `exchanges` | declare, update, delete and describe exchanges; bindings |
//! | `publish` | publishes to queues and exchanges |
//! | `leasing` | pull leases and settlements |
//! | `transact` | transactions of settlements and publishes |
//! | `retries` | the check that a repeated request id has the same request |
//! | `sessions` | sessions, their consumers and credit |
//! | `browse` | read-only access to messages and their contents |
//! | `operate` | operator actions on individual messages; redrive and its undo |
//! | `access` | vhosts, users, permissions, tokens and quotas |
//! | `cluster` | status, membership, readiness, backup |

mod access;
mod browse;
mod cluster;
mod exchanges;
mod explain;
mod leasing;
mod operate;
mod publish;
mod queues;
mod retries;
mod sessions;
mod transact;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_core::command::{Command, Request};
use quorate_core::ids::{Incarnation, RequestId};
use quorate_core::outcome::Reply;
use quorate_core::{Broker as State, MachineVersion};
use quorate_raft::{Consensus, ReadError};
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::access::AccessView;
pub use self::browse::{Browse, BrowsedMessage, Page};
pub use self::cluster::MembershipChange;
pub use self::explain::Finding;
pub use self::leasing::{LeaseOptions, Leases, SubmittedSettle};
pub use self::operate::{Redrive, Redriven, Undone};
pub(crate) use self::publish::Encoder;
pub use self::publish::{Publication, Publish, Published, SubmittedPublishes};
pub use self::queues::Explanation;
pub use self::sessions::ConsumerOptions;
pub use self::transact::Transacted;
use crate::access::{Checks, Login};
use crate::batcher::{Batcher, Committed, Proposal};
use crate::budget::ByteBudget;
use crate::clock::ClusterClock;
use crate::config::{Limits, MESSAGES_PER_REQUEST_MAX};
use crate::connection::Registry;
use crate::counters::Counters;
use crate::dispatch::Dispatch;
use crate::error::BrokerError;
use crate::forward;
use crate::journal::Journal;
use crate::lease_ids::LeaseIds;
use crate::metrics::Flow;
use crate::observers::Observers;
use crate::pipeline::Pipeline;
pub use crate::position::Position;
use crate::pubsub::{Peers, Subscriptions};
use crate::relay::Relays;
use crate::stalls::Stalls;

/// A handle on a node's broker that acts for [one caller](crate::access). Cheap to clone.
#[derive(Clone)]
pub struct Broker(Arc<Inner>, Option<Arc<Login>>);

struct Inner {
    consensus: Consensus,
    batcher: Batcher,
    clock: Arc<ClusterClock>,
    observers: Arc<Observers>,
    counters: Arc<Counters>,
    limits: Limits,
    draining: AtomicBool,
    /// Set after the attempt to transfer leadership on shutdown. Streams then end.
    closing: watch::Sender<bool>,
    /// Set once the state has recorded this node's current incarnation.
    announced: watch::Sender<bool>,
    lease_ids: LeaseIds,
    stalls: Stalls,
    pipeline: Pipeline,
    connections: Registry,
    checks: Checks,
    peers: Peers,
    relays: Relays,
    /// See [`Limits::receive_bytes`].
    receiving: ByteBudget,
    /// Held while a backup is read.
    backup: Arc<tokio::sync::Mutex<()>>,
}

/// A result with its log position.
pub type Answered<T> = Result<(Position, T), BrokerError>;

impl Broker {
    pub(crate) fn new(
        consensus: Consensus,
        observers: Arc<Observers>,
        pipeline: Pipeline,
        limits: Limits,
    ) -> Self {
        let clock = Arc::new(ClusterClock::new(consensus.clock().clone()));
        let counters = Arc::new(Counters::default());
        let batcher = Batcher::start(consensus.clone(), clock.clone(), counters.clone(), limits.clone());
        Self(
            Arc::new(Inner {
                consensus,
                batcher,
                clock,
                observers,
                counters,
                receiving: ByteBudget::new(limits.receive_bytes),
                limits,
                draining: AtomicBool::new(false),
                closing: watch::Sender::new(false),
                announced: watch::Sender::new(false),
                lease_ids: LeaseIds::new(),
                stalls: Stalls::new(),
                pipeline,
                connections: Registry::default(),
                checks: Checks::default(),
                peers: Peers::default(),
                relays: Relays::default(),
                backup: Arc::default(),
            }),
            None,
        )
    }

    /// Proposes on this node; refused with a redirect if it does not lead.
    pub(crate) async fn propose_here(
        &self,
        requests: Vec<Request>,
        contents: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Committed, BrokerError> {
        self.check_serving()?;
        self.0
            .batcher
            .propose(Proposal { requests, contents }, deadline)
            .await
    }

    /// Proposes locally if this node leads, and forwards to the leader otherwise.
    pub(crate) async fn propose_anywhere(
        &self,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Result<Committed, BrokerError> {
        let leading = self.0.consensus.leadership().borrow().leading;
        if leading {
            self.0.batcher.propose(proposal.clone(), deadline).await
        } else {
            forward::propose(self, proposal, deadline).await
        }
    }

    async fn one(&self, id: Option<RequestId>, command: Command) -> Answered<Reply> {
        let (position, _, reply) = self.one_or_repeat(id, command).await?;
        Ok((position, reply))
    }

    /// Proposes one command. The flag is true if the request was a duplicate of an earlier one.
    async fn one_or_repeat(
        &self,
        id: Option<RequestId>,
        command: Command,
    ) -> Result<(Position, bool, Reply), BrokerError> {
        let request = self.rights()?.request(id, command)?;
        let committed = self
            .propose_here(vec![request], Vec::new(), self.deadline())
            .await?;
        self.check_retry(id, &committed).await?;
        let repeated = !committed.repeated.is_empty();
        let (position, outcome) = committed.into_answer();
        Ok((position, repeated, outcome?))
    }

    /// Proposes a command whose reply has no data.
    async fn done(&self, id: Option<RequestId>, command: Command) -> Answered<()> {
        let (position, _) = self.one(id, command).await?;
        Ok((position, ()))
    }

    /// Reads the state, linearizably unless `local` is set. Also returns the log index that the read
    /// includes.
    async fn look<T>(&self, local: bool, look: impl FnOnce(&State) -> T) -> Result<(u64, T), BrokerError> {
        let index = if local {
            self.check_not_diverged()?;
            0
        } else {
            self.read_barrier().await?
        };
        let (applied, browsed) = self.0.consensus.with_state(|state| (state.index(), look(state)));
        Ok((index.max(applied), browsed))
    }

    /// Returns the index of a state that includes everything committed so far. Leader only.
    pub(crate) async fn read_index_here(&self) -> Result<u64, BrokerError> {
        self.read_barrier().await?;
        Ok(self.0.consensus.with_state(State::index))
    }

    /// Returns the read index on any node, asking the leader if necessary, within the request timeout.
    pub(crate) async fn read_index(&self) -> Result<u64, BrokerError> {
        if self.0.consensus.leadership().borrow().leading {
            return self.read_index_here().await;
        }
        let asked = tokio::time::timeout_at(self.deadline(), forward::read_index(&self.0.consensus));
        asked.await.unwrap_or(Err(BrokerError::NoLeader))
    }

    /// Waits until this node has applied everything committed so far, retrying across leader changes.
    pub(crate) async fn catch_up(&self) -> Result<(), BrokerError> {
        let mut leadership = self.0.consensus.leadership();
        let caught_up = async {
            loop {
                leadership.mark_unchanged();
                if let Ok(index) = self.read_index().await {
                    self.dispatch().wait_applied(index).await;
                    return Ok(());
                }
                // The leader may run a release that cannot serve a read index.
                self.check_version()?;
                if !forward::may_try_again(&mut leadership, Duration::from_millis(50)).await {
                    return Err(BrokerError::ShuttingDown);
                }
            }
        };
        tokio::time::timeout_at(self.deadline(), caught_up)
            .await
            .unwrap_or(Err(BrokerError::NoLeader))
    }

    /// Refuses while the cluster is known to be at machine version 1.
    pub(crate) fn check_version(&self) -> Result<(), BrokerError> {
        let (index, version) = self
            .0
            .consensus
            .with_state(|state| (state.index(), state.machine_version()));
        if index > 0 && version == MachineVersion::V1 {
            return Err(BrokerError::UpgradePending(
                "this protocol needs machine version 2".to_owned(),
            ));
        }
        Ok(())
    }

    async fn read_barrier(&self) -> Result<u64, BrokerError> {
        self.read_barrier_within(self.0.limits.request_timeout).await
    }

    async fn read_barrier_within(&self, patience: Duration) -> Result<u64, BrokerError> {
        self.check_not_diverged()?;
        match tokio::time::timeout(patience, self.0.consensus.read_barrier()).await {
            Ok(Ok(index)) => Ok(index),
            Ok(Err(ReadError::NotLeader { leader: Some(leader) })) => Err(BrokerError::NotLeader(leader)),
            Ok(Err(ReadError::NotLeader { leader: None })) | Err(_) => Err(BrokerError::NoLeader),
            Ok(Err(ReadError::Fatal(why))) => Err(BrokerError::Internal(why)),
        }
    }

    /// Stops serving: new requests are refused or redirected.
    pub(crate) fn start_draining(&self) {
        self.0.draining.store(true, Ordering::Release);
    }

    /// Records that the state knows this node's incarnation, so new sessions and waiting leases are not
    /// mistaken for those of an earlier one.
    pub(crate) fn set_announced(&self) {
        self.0.announced.send_replace(true);
    }

    async fn announced(&self) -> Result<(), BrokerError> {
        let mut announced = self.0.announced.subscribe();
        let known = announced.wait_for(|announced| *announced);
        match tokio::time::timeout(self.0.limits.request_timeout, known).await {
            Ok(_) => Ok(()),
            Err(_) => Err(BrokerError::NoLeader),
        }
    }

    /// Ends the streams that are still open.
    pub(crate) fn close_streams(&self) {
        self.0.closing.send_replace(true);
    }

    pub(crate) fn check_serving(&self) -> Result<(), BrokerError> {
        if self.is_draining() {
            return Err(self.redirect_or(BrokerError::ShuttingDown));
        }
        self.check_not_diverged()
    }

    pub(crate) fn check_not_diverged(&self) -> Result<(), BrokerError> {
        let diverged = *self.0.consensus.divergence().borrow();
        diverged.map_or(
            Ok(()),
            |found| Err(self.redirect_or(BrokerError::Diverged(found))),
        )
    }

    /// A redirect if another node leads.
    fn redirect_or(&self, error: BrokerError) -> BrokerError {
        let leader = self.0.consensus.leadership().borrow().leader.clone();
        let elsewhere = leader.filter(|leader| leader.node_id != self.0.consensus.node_id());
        elsewhere.map_or(error, BrokerError::NotLeader)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.0.draining.load(Ordering::Acquire)
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.0.limits.request_timeout
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.0.consensus
    }

    /// This node's incarnation, or the state's if that is higher. A data directory restored from a copy
    /// reuses incarnation numbers, and the state would treat their sessions as stale.
    pub(crate) fn incarnation(&self) -> Incarnation {
        let consensus = &self.0.consensus;
        let known = consensus.with_state(|state| state.incarnation_of(consensus.node_id()));
        known.map_or(consensus.incarnation(), |known| {
            known.max(consensus.incarnation())
        })
    }

    pub(crate) fn acting_for(&self, login: Login) -> Self {
        Self(self.0.clone(), Some(Arc::new(login)))
    }

    pub(crate) fn caller(&self) -> Option<&Login> {
        self.1.as_deref()
    }

    pub(crate) fn checks(&self) -> &Checks {
        &self.0.checks
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.0.peers
    }

    pub(crate) fn relays(&self) -> &Relays {
        &self.0.relays
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.0.observers.subscriptions
    }

    pub(crate) fn stalls(&self) -> &Stalls {
        &self.0.stalls
    }

    pub(crate) fn pipeline(&self) -> &Pipeline {
        &self.0.pipeline
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.0.connections
    }

    pub(crate) fn batcher(&self) -> &Batcher {
        &self.0.batcher
    }

    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.0.clock
    }

    pub(crate) fn dispatch(&self) -> &Arc<Dispatch> {
        &self.0.observers.dispatch
    }

    pub(crate) fn journal(&self) -> &Arc<Journal> {
        &self.0.observers.journal
    }

    pub(crate) fn flow(&self) -> &Flow {
        &self.0.observers.flow
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.0.counters
    }
}

/// Checks that a count is at least one and within the limit for one request.
pub(crate) fn check_count(field: &'static str, count: usize) -> Result<(), BrokerError> {
    if (1..=MESSAGES_PER_REQUEST_MAX).contains(&count) {
        return Ok(());
    }
    let problem = format!("1 to {MESSAGES_PER_REQUEST_MAX}, not {count}");
    Err(BrokerError::Invalid { field, problem })
}

/// A reply of another kind than the command's is the stored outcome of an earlier request with the same id.
pub(crate) fn unexpected(reply: &Reply) -> BrokerError {
    tracing::debug!(?reply, "a request id was reused");
    retries::reused()
}
