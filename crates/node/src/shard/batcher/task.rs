//! The batcher task: follows the leadership, proposes entries and returns their outcomes to the callers.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate_core::ids::Timestamp;
use quorate_core::{Repeated, batch};
use quorate_mutants::mutant;
use quorate_raft::{Appended, Consensus, Leadership, ProposeError, Proposed};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{info, warn};

use super::lanes::{Lanes, Merged, merge};
use super::ordering::Undecided;
use super::proposal::{Caller, Committed, Waiting};
use crate::common::config::Limits;
use crate::common::error::BrokerError;
use crate::shard::clock::ClusterClock;
use crate::shard::counters::Counters;
use crate::shard::leadership;
use crate::shard::mutant_replies;

/// Calls taken from the queue at a time.
const CALLS_AT_ONCE: usize = 1024;
/// Times that the task yields before it builds an entry, so that other tasks can add requests. A yield takes
/// a few microseconds on an idle runtime.
const YIELDS: usize = 2;

/// Starts the task. It ends when every sender of `queue` is dropped.
pub(super) fn spawn(
    consensus: Consensus,
    clock: Arc<ClusterClock>,
    counters: Arc<Counters>,
    limits: Limits,
    queue: mpsc::Receiver<Waiting>,
) {
    let leadership = consensus.leadership();
    let appended = consensus.appended();
    let task = Task {
        consensus,
        clock,
        counters,
        limits,
        role: Role::Following(None),
        waiting: Lanes::default(),
        in_flight: FuturesUnordered::new(),
        entries: 0,
        undecided: Undecided::default(),
        appended,
    };
    tokio::spawn(task.run(queue, leadership));
}

struct Task {
    consensus: Consensus,
    clock: Arc<ClusterClock>,
    counters: Arc<Counters>,
    limits: Limits,
    role: Role,
    waiting: Lanes,
    /// Each future yields its entry's number, how many of its callers were publishers, and when it was proposed.
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, usize, Instant)>>,
    /// Number of entries proposed so far.
    entries: u64,
    undecided: Undecided,
    appended: watch::Receiver<Appended>,
}

enum Role {
    /// Not leading: requests are redirected to the leader.
    Following(Option<quorate_raft::LeaderInfo>),
    /// Leading, but cluster time is not known yet: requests are queued.
    Starting(Leadership, BoxFuture<'static, Option<Timestamp>>),
    /// Leading.
    Leading(Leadership),
}

impl Task {
    async fn run(
        mut self,
        mut queue: mpsc::Receiver<Waiting>,
        mut leadership: tokio::sync::watch::Receiver<Leadership>,
    ) {
        let mut arrived = Vec::new();
        let mut lingers_until = None;
        let current = leadership.borrow_and_update().clone();
        self.take_role(current);
        loop {
            tokio::select! {
                biased;
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let current = leadership.borrow_and_update().clone();
                    self.take_role(current);
                }
                Some((number, publishers, proposed_at)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.undecided.end(number);
                    self.waiting.on_applied(publishers, proposed_at.elapsed(), Instant::now());
                }
                Ok(()) = self.appended.changed(), if !self.undecided.is_empty() => {}
                sample = starting(&mut self.role) => self.start_clock(sample),
                count = queue.recv_many(&mut arrived, CALLS_AT_ONCE) => {
                    if count == 0 {
                        return;
                    }
                    if self.in_flight.is_empty() {
                        for _ in 0..YIELDS {
                            tokio::task::yield_now().await;
                        }
                    }
                }
                () = sleep_until(lingers_until) => {}
            }
            if !queue.is_empty() {
                queue.recv_many(&mut arrived, CALLS_AT_ONCE).await;
            }
            arrived.drain(..).for_each(|waiting| self.waiting.join(waiting));
            lingers_until = self.submit();
        }
    }

    fn take_role(&mut self, now: Leadership) {
        match (&self.role, now.leading) {
            (Role::Leading(then) | Role::Starting(then, _), true) if then.epoch == now.epoch => {}
            (_, true) => {
                self.clock.stop();
                let (consensus, epoch) = (self.consensus.clone(), now.epoch);
                let sample = Box::pin(async move { leadership::begin(&consensus, epoch).await });
                self.role = Role::Starting(now, sample);
            }
            (_, false) => {
                self.clock.stop();
                self.role = Role::Following(now.leader);
            }
        }
    }

    fn start_clock(&mut self, sample: Option<Timestamp>) {
        let Role::Starting(leadership, _) = std::mem::replace(&mut self.role, Role::Following(None)) else {
            return;
        };
        let Some(sample) = sample else {
            warn!(
                term = leadership.term,
                "no quorum confirmed the start of this leadership; trying again"
            );
            self.take_role(leadership);
            return;
        };
        let applied = self.consensus.with_state(quorate_core::StateMachine::now);
        let base = applied.max(sample);
        info!(term = leadership.term, cluster_time_ms = base.0, "leading");
        self.clock.start(base);
        self.consensus.set_time(base);
        self.role = Role::Leading(leadership);
    }

    /// Proposes entries for the waiting requests. If a batch lingers, returns until when.
    fn submit(&mut self) -> Option<Instant> {
        match &self.role {
            Role::Starting(..) => {}
            Role::Following(leader) => {
                // This node is elected but not confirmed yet, so there is no leader to redirect to.
                let here = self.consensus.node_id();
                let leader = leader.as_ref().filter(|leader| leader.node_id != here);
                for waiting in self.waiting.drain() {
                    let error = leader
                        .cloned()
                        .map_or(BrokerError::NoLeader, BrokerError::NotLeader);
                    waiting.caller.fail(error);
                }
            }
            Role::Leading(leadership) => {
                let leadership = leadership.clone();
                self.undecided.look_at(*self.appended.borrow_and_update());
                while self.in_flight.len() < self.waiting.allowance(&self.limits).0
                    && self.waiting.has_next(&self.undecided)
                {
                    if let Some(until) = self.waiting.linger(self.in_flight.len())
                        && Instant::now() < until
                    {
                        return Some(until);
                    }
                    self.submit_entry(&leadership);
                }
            }
        }
        None
    }

    fn submit_entry(&mut self, leadership: &Leadership) {
        let Some(at) = self.clock.now() else { return };
        let now = Instant::now();
        let Merged {
            requests,
            contents,
            mut callers,
            publishers,
        } = merge(&mut self.waiting, &self.undecided, &self.limits, now);
        if requests.is_empty() {
            return;
        }
        if mutant!("ack-before-commit")
            && let Some(proposed) = mutant_replies::before_commit(&self.consensus, leadership.term, &requests)
        {
            distribute(std::mem::take(&mut callers), at, Ok(proposed));
        }
        let fabricate_for = mutant!("ack-before-apply").then(|| requests.clone());
        let content_bytes = contents.iter().map(Bytes::len).sum();
        self.counters.entry(requests.len(), content_bytes);
        let version = self
            .consensus
            .with_state(quorate_core::StateMachine::machine_version);
        let entry = batch::encode(version, at, &requests, &contents);
        drop((requests, contents));
        self.entries += 1;
        let number = self.entries;
        for (_, caller) in &callers {
            caller.sequence.hand_over(number);
        }
        self.undecided
            .hand_over(number, leadership.epoch, *self.appended.borrow());
        crate::net::panics::inject("propose", &entry);
        let proposed = self.consensus.propose(entry, leadership.epoch);
        self.in_flight.push(Box::pin(async move {
            let mut proposed = proposed.await;
            if let (Ok(proposed), Some(requests)) = (&mut proposed, fabricate_for) {
                mutant_replies::replace(proposed, &requests);
            }
            distribute(callers, at, proposed);
            (number, publishers, now)
        }));
    }
}

/// Waits for the clock sample of a starting leadership. Never resolves in another role.
async fn starting(role: &mut Role) -> Option<Timestamp> {
    match role {
        Role::Starting(_, sample) => sample.await,
        _ => std::future::pending().await,
    }
}

/// Never resolves for None.
async fn sleep_until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

pub(super) fn distribute(
    callers: Vec<(usize, Caller)>,
    at: Timestamp,
    result: Result<Proposed, ProposeError>,
) {
    match result {
        Ok(proposed) => {
            let mut outcomes = proposed.outcomes.into_iter();
            let mut repeated = proposed.repeated.into_iter().peekable();
            let mut first = 0;
            for (count, caller) in callers {
                let outcomes: Vec<_> = outcomes.by_ref().take(count).collect();
                assert_eq!(outcomes.len(), count, "apply answers every request of an entry");
                let end = first + u32::try_from(count).expect("an entry has less than 4 GiB");
                let its = std::iter::from_fn(|| repeated.next_if(|next| next.ordinal < end));
                let repeated = its
                    .map(|next| Repeated {
                        ordinal: next.ordinal - first,
                        ..next
                    })
                    .collect();
                first = end;
                #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
                let _ = caller.reply.send(Ok(Committed {
                    index: proposed.index,
                    term: proposed.term,
                    at,
                    outcomes,
                    repeated,
                }));
            }
        }
        Err(error) => {
            let error = BrokerError::from(error);
            for (_, caller) in callers {
                caller.fail(error.clone());
            }
        }
    }
}

impl From<ProposeError> for BrokerError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader: Some(leader) } => Self::NotLeader(leader),
            ProposeError::NotLeader { leader: None } => Self::NoLeader,
            ProposeError::Unknown(why) => Self::Unknown(why),
            ProposeError::Fatal(why) => Self::Internal(why),
        }
    }
}
