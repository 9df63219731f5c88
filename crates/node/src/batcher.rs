//! Merges the requests of all clients into log entries (group commit).
//!
//! A consensus round costs about the same for one small request as for twenty. One task builds all entries:
//!
//! - if no entry is in flight, a request is proposed at once, so a single caller pays one round;
//! - otherwise a small batch *lingers* until that entry is applied (at most [`LINGER_FOR_ENTRY`]) and its
//!   publishers have sent their next requests (at most [`LINGER_FOR_PUBLISHERS`]);
//! - a large batch is proposed at once, with up to [`Limits::entries_in_flight`] entries in flight.
//!
//! Requests wait in two FIFO lanes: the publish lane for those that carry messages, and the control lane for
//! all others. The control lane is served first, so under overload acks and leases do not queue behind
//! megabytes of publishes. If consumers still fall behind, publishes are throttled ([`ConsumerBias`]).
//!
//! Consensus may refuse one entry and accept the next, for example when the leader's lease lapses briefly.
//! Callers that need ordering therefore use a [`Sequence`]: a request in such a sequence is proposed only once
//! the earlier ones are known to be in the log, and never after one of them has failed.
//!
//! Backpressure: a request waits for buffer space ([`Limits::proposal_bytes`]) and then for a place in an
//! entry, and is refused as overloaded if either wait times out. Both timeouts end well before the request's
//! deadline, because a last-moment proposal would cost the work and still have an unknown outcome.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate_core::command::{Command, Request};
use quorate_core::ids::Timestamp;
use quorate_core::outcome::Outcome;
use quorate_core::{Repeated, batch};
use quorate_mutants::mutant;
use quorate_raft::{Appended, Consensus, Epoch, Leadership, ProposeError, Proposed};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::budget::{ByteBudget, Reservation};
use crate::clock::ClusterClock;
use crate::config::{Limits, PROPOSAL_BYTES_MAX, PROPOSAL_MESSAGES_MAX};
use crate::consumer_bias::ConsumerBias;
use crate::counters::Counters;
use crate::error::BrokerError;
use crate::mutant_replies;
use crate::position::Position;
use crate::{leadership, upgrade, work};

/// One caller's requests, which go into a single entry in order.
#[derive(Clone, Default)]
pub(crate) struct Proposal {
    pub(crate) requests: Vec<Request>,
    pub(crate) contents: Vec<Bytes>,
}

impl Proposal {
    /// Returns the encoded size, or an error if the proposal is too large for one entry.
    pub(crate) fn checked_bytes(&self) -> Result<usize, BrokerError> {
        let (bytes, messages) = (
            batch::encoded_len(&self.requests, &self.contents),
            self.contents.len(),
        );
        if bytes <= PROPOSAL_BYTES_MAX && messages <= PROPOSAL_MESSAGES_MAX {
            return Ok(bytes);
        }
        Err(BrokerError::Invalid {
            field: "request",
            problem: format!(
                "one request or frame may put {PROPOSAL_MESSAGES_MAX} messages and {PROPOSAL_BYTES_MAX} bytes into the \
                 log, not {messages} and {bytes}; send it in smaller parts"
            ),
        })
    }
}

fn settlement_count(request: &Request) -> usize {
    match &request.command {
        Command::Settle { settlements } | Command::Transact { settlements, .. } => settlements.len(),
        _ => 0,
    }
}

/// Requests that were applied.
#[derive(Clone, Debug)]
pub(crate) struct Committed {
    /// Index of their entry.
    pub index: u64,
    /// Term of the leader that proposed it.
    pub term: u64,
    /// Cluster time of the entry.
    pub at: Timestamp,
    /// One for each request, in order.
    pub outcomes: Vec<Outcome>,
    /// The requests that were duplicates of earlier ones, in order.
    pub repeated: Vec<Repeated>,
}

impl Committed {
    /// The log position and outcome of a proposal with one request.
    pub(crate) fn into_answer(self) -> (Position, Outcome) {
        let mut answers = self.into_answers();
        answers.next().expect("one outcome for one request")
    }

    /// The outcomes in order, each with the log position at which its request was executed.
    pub(crate) fn into_answers(self) -> impl Iterator<Item = (Position, Outcome)> {
        let Self { index, term, at, .. } = self;
        let mut repeated = self.repeated.into_iter().peekable();
        (0..).zip(self.outcomes).map(move |(ordinal, outcome)| {
            let (index, at) = match repeated.next_if(|next| next.ordinal == ordinal) {
                Some(before) => (before.index, before.at),
                None => (index, at),
            };
            (Position { index, term, at }, outcome)
        })
    }
}

type Answer = Result<Committed, BrokerError>;

/// A sequence of requests that enter the log in submission order. Once one is refused or has an unknown
/// outcome, all later ones are refused. Clones share the same sequence.
#[derive(Clone, Debug, Default)]
pub struct Sequence {
    // Only the batcher task reads and writes this.
    state: Arc<SequenceState>,
}

#[derive(Debug, Default)]
struct SequenceState {
    /// A request of the sequence was refused or has an unknown outcome.
    broken: AtomicBool,
    /// Number of the last proposed entry that contains a request of the sequence.
    last: AtomicU64,
}

impl Sequence {
    fn is_broken(&self) -> bool {
        self.state.broken.load(Ordering::Relaxed)
    }

    fn fail(&self) {
        self.state.broken.store(true, Ordering::Relaxed);
    }

    fn last(&self) -> u64 {
        self.state.last.load(Ordering::Relaxed)
    }

    fn hand_over(&self, number: u64) {
        self.state.last.store(number, Ordering::Relaxed);
    }
}

/// A caller that waits for its response.
struct Caller {
    sequence: Sequence,
    reply: oneshot::Sender<Answer>,
    /// Buffer space, released when the response is sent.
    _reservation: Reservation,
}

impl Caller {
    /// Responds with an error and fails the caller's sequence.
    fn fail(self, error: BrokerError) {
        self.sequence.fail();
        // An error means that the caller has stopped waiting.
        let _ = self.reply.send(Err(error));
    }
}

struct Waiting {
    proposal: Proposal,
    /// [`Proposal::checked_bytes`], its [`work::weight`], and [`MESSAGE_BYTES`] for each message.
    weight: usize,
    /// The request is not proposed after this time.
    deadline: Instant,
    caller: Caller,
}

/// Handle for submitting requests to the batcher task.
#[derive(Clone)]
pub(crate) struct Batcher {
    consensus: Consensus,
    queue: mpsc::Sender<Waiting>,
    /// Buffer space of the publish lane: requests that carry messages.
    publish: ByteBudget,
    /// Buffer space of the control lane: all other requests.
    control: ByteBudget,
}

/// Bytes added to an entry's weight per message, which approximates a message's processing cost. It keeps
/// entries of small messages from taking longer than others.
const MESSAGE_BYTES: usize = 2 << 10;
/// The weight, in bytes, of messages that cost about as much as one consensus round.
const ROUND_WEIGHT: usize = 160 << 10;
/// The longest that a batch lingers after the previous entry was proposed, up to timer resolution. A longer
/// round is bound by the disk or the network, and then several entries in flight pay off.
const LINGER_FOR_ENTRY: Duration = Duration::from_millis(5);
/// How long a batch waits for the next requests of publishers that were just confirmed. If none come, the
/// whole wait is added latency.
const LINGER_FOR_PUBLISHERS: Duration = Duration::from_micros(400);
/// The batcher is congested when the waiting weight exceeds this many full entries.
const CONGESTION_ENTRIES: usize = 16;
/// The control lane's buffer is the size of the publish lane's divided by this.
const CONTROL_BUFFER_DIVISOR: usize = 4;
/// Bytes of buffer space that a request takes in addition to its encoded size.
const REQUEST_BYTES: usize = 256;
/// A request waits for buffer space for its timeout divided by this. The wait is short because more requests
/// of its stream are queued behind it, unread.
const BUFFER_WAIT_DIVISOR: u32 = 10;
/// A request is refused if it is not in an entry after its timeout divided by this.
const ENTRY_WAIT_DIVISOR: u32 = 2;
/// Capacity of the submission channel, in calls. Their bytes are bounded separately.
const QUEUE_CALLS: usize = 65_536;
/// Calls taken from the queue at a time.
const CALLS_AT_ONCE: usize = 1024;
/// Times that the task yields before it builds an entry, so that other tasks can add requests. A yield takes
/// a few microseconds on an idle runtime.
const YIELDS: usize = 2;

impl Batcher {
    /// Starts the task. It ends when the last handle is dropped.
    pub(crate) fn start(
        consensus: Consensus,
        clock: Arc<ClusterClock>,
        counters: Arc<Counters>,
        limits: Limits,
    ) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_CALLS);
        let publish = ByteBudget::new(limits.proposal_bytes);
        let control = ByteBudget::new(limits.proposal_bytes / CONTROL_BUFFER_DIVISOR);
        let leadership = consensus.leadership();
        let appended = consensus.appended();
        let task = Task {
            consensus: consensus.clone(),
            clock,
            counters,
            limits,
            role: Role::Following(None),
            waiting: Lanes::default(),
            in_flight: FuturesUnordered::new(),
            entries: 0,
            last_entry_at: Instant::now(),
            undecided: Undecided::default(),
            appended,
        };
        tokio::spawn(task.run(waiting, leadership));
        Self {
            consensus,
            queue,
            publish,
            control,
        }
    }

    /// Submits requests, waiting for buffer space if necessary. Requests that carry messages enter the log in
    /// submission order, and so do the others among themselves. `work` is the sum of their [`work::weight`].
    pub(crate) async fn submit(
        &self,
        proposal: Proposal,
        work: usize,
        sequence: &Sequence,
        deadline: Instant,
    ) -> Result<Submitted, BrokerError> {
        upgrade::check(&self.consensus, &proposal.requests).await?;
        let bytes = proposal.checked_bytes()?;
        let held = bytes + proposal.requests.len() * REQUEST_BYTES;
        let (budget, held) = if proposal.contents.is_empty() {
            (&self.control, held)
        } else {
            (&self.publish, held + work)
        };
        let now = Instant::now();
        let time = deadline.saturating_duration_since(now);
        let reservation = budget.take(held, now + time / BUFFER_WAIT_DIVISOR).await?;
        let (reply, answer) = oneshot::channel();
        let waiting = Waiting {
            weight: bytes + work + proposal.contents.len() * MESSAGE_BYTES,
            proposal,
            deadline: now + time / ENTRY_WAIT_DIVISOR,
            caller: Caller {
                sequence: sequence.clone(),
                reply,
                _reservation: reservation,
            },
        };
        self.queue
            .send(waiting)
            .await
            .map_err(|_| BrokerError::ShuttingDown)?;
        Ok(Submitted { answer, deadline })
    }

    /// Proposes requests and waits until they are applied. The caller must have [checked](work::weight) each.
    pub(crate) async fn propose(&self, proposal: Proposal, deadline: Instant) -> Answer {
        let commands = proposal.requests.iter().map(|request| &request.command);
        let work = commands
            .map(|command| work::estimate(&self.consensus, command))
            .sum();
        self.submit(proposal, work, &Sequence::default(), deadline)
            .await?
            .answer()
            .await
    }

    /// Waits until every submitted request that carries messages has its response.
    pub(crate) async fn publishes_answered(&self, deadline: Instant) -> Result<(), BrokerError> {
        self.publish.take(usize::MAX, deadline).await.map(drop)
    }
}

/// Requests that are in flight.
pub(crate) struct Submitted {
    answer: oneshot::Receiver<Answer>,
    deadline: Instant,
}

impl Submitted {
    /// Waits until the requests are applied or refused. After the deadline their outcome is unknown.
    pub(crate) async fn answer(self) -> Answer {
        match tokio::time::timeout_at(self.deadline, self.answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(BrokerError::Unknown(
                "the node stopped while it was in flight".to_owned(),
            )),
            Err(_) if mutant!("time-out-is-refused") => Err(BrokerError::Overloaded),
            Err(_) => Err(BrokerError::Unknown(
                "the deadline passed while it was in flight".to_owned(),
            )),
        }
    }
}

enum Role {
    /// Not leading: requests are redirected to the leader.
    Following(Option<quorate_raft::LeaderInfo>),
    /// Leading, but cluster time is not known yet: requests are queued.
    Starting(Leadership, BoxFuture<'static, Option<Timestamp>>),
    /// Leading.
    Leading(Leadership),
}

/// The two lanes of requests that wait for an entry.
#[derive(Default)]
struct Lanes {
    /// The control lane: requests without messages. Served first.
    control: VecDeque<Waiting>,
    /// The publish lane: requests with messages.
    publish: VecDeque<Waiting>,
    /// Total weight of both lanes, in bytes.
    weight: usize,
    /// The expected length of the publish lane, and until when to wait for it.
    expected: Option<(usize, Instant)>,
    consumer_bias: ConsumerBias,
}

impl Lanes {
    fn join(&mut self, waiting: Waiting) {
        self.weight += waiting.weight;
        if waiting.proposal.contents.is_empty() {
            self.control.push_back(waiting);
        } else {
            self.publish.push_back(waiting);
        }
    }

    fn drain(&mut self) -> impl Iterator<Item = Waiting> {
        (self.weight, self.expected) = (0, None);
        self.control.drain(..).chain(self.publish.drain(..))
    }

    /// The maximum number of entries in flight and the maximum weight of one. Congestion reduces the number,
    /// so that acks commit sooner. The more consumers lag, the lower the weight.
    fn allowance(&self, limits: &Limits) -> (usize, usize) {
        if self.weight <= limits.entry_bytes * CONGESTION_ENTRIES {
            return (limits.entries_in_flight, limits.entry_bytes);
        }
        match self.consumer_bias.throttle(limits.entry_bytes) {
            None => (limits.entries_in_flight.div_ceil(2), limits.entry_bytes),
            Some(weight) => (1, weight),
        }
    }

    /// Records that `answered` publishers were just confirmed. If other requests are waiting, the next batch
    /// waits for those publishers; otherwise the two groups would keep alternating, with one round each.
    fn expect_back(&mut self, answered: usize, now: Instant) {
        if !self.publish.is_empty() || !self.control.is_empty() {
            self.expected = Some((self.publish.len() + answered, now + LINGER_FOR_PUBLISHERS));
        }
    }

    /// Until when the next batch should wait for more requests, or None to propose it now.
    fn linger(&self, in_flight: usize, last_entry_at: Instant) -> Option<Instant> {
        if self.weight + self.control.len() * MESSAGE_BYTES >= ROUND_WEIGHT {
            None
        } else if in_flight > 0 {
            Some(last_entry_at + LINGER_FOR_ENTRY)
        } else {
            let (count, until) = self.expected?;
            (self.publish.len() < count).then_some(until)
        }
    }

    /// Whether the front request of either lane is not blocked by an undecided entry.
    fn has_next(&self, undecided: &Undecided) -> bool {
        let fronts = [self.control.front(), self.publish.front()];
        fronts
            .into_iter()
            .flatten()
            .any(|waiting| !undecided.holds(&waiting.caller.sequence))
    }
}

struct Task {
    consensus: Consensus,
    clock: Arc<ClusterClock>,
    counters: Arc<Counters>,
    limits: Limits,
    role: Role,
    waiting: Lanes,
    /// Each future yields its entry's number and how many of its callers were publishers.
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, usize)>>,
    /// Number of entries proposed so far.
    entries: u64,
    last_entry_at: Instant,
    undecided: Undecided,
    appended: watch::Receiver<Appended>,
}

/// Proposed entries that are not yet known to be appended or refused.
#[derive(Debug, Default)]
struct Undecided {
    numbers: Vec<u64>,
    /// The leadership under which the newest was proposed.
    epoch: Epoch,
    /// All are in the log once the count of appended batches reaches this. A lower count does not show which
    /// are.
    all_at: u64,
}

impl Undecided {
    /// Records a proposed entry. `appended` is the state of the log at that moment.
    fn hand_over(&mut self, number: u64, epoch: Epoch, appended: Appended) {
        self.all_at = if self.numbers.is_empty() {
            appended.batches + 1
        } else if self.epoch == epoch {
            self.all_at.saturating_add(1)
        } else {
            // Followers append batches too, so the count says nothing across leaderships. The earlier entries
            // stay undecided until they complete.
            u64::MAX
        };
        self.epoch = epoch;
        self.numbers.push(number);
    }

    /// Clears the entries if `appended` shows that all are in the log.
    fn look_at(&mut self, appended: Appended) {
        if appended.epoch == self.epoch && appended.batches >= self.all_at {
            self.numbers.clear();
        }
    }

    /// An entry was applied, or has failed.
    fn end(&mut self, number: u64) {
        self.numbers.retain(|undecided| *undecided != number);
    }

    fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Whether an undecided entry contains a request of this sequence.
    fn holds(&self, sequence: &Sequence) -> bool {
        self.numbers.contains(&sequence.last())
    }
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
                Some((number, publishers)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.undecided.end(number);
                    self.waiting.expect_back(publishers, Instant::now());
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
        let applied = self.consensus.with_state(quorate_core::Broker::now);
        let base = applied.max(sample);
        info!(term = leadership.term, cluster_time_ms = base.0, "leading");
        self.clock.start(base);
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
                    if let Some(until) = self.waiting.linger(self.in_flight.len(), self.last_entry_at)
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
        if mutant!("ack-before-commit") {
            let index = self.consensus.status().last_log_index + 1;
            if let Some(outcomes) = mutant_replies::outcomes(&requests, index) {
                let (term, repeated) = (leadership.term, Vec::new());
                let proposed = Proposed {
                    index,
                    term,
                    outcomes,
                    repeated,
                };
                distribute(std::mem::take(&mut callers), at, Ok(proposed));
            }
        }
        let fabricate_for = mutant!("ack-before-apply").then(|| requests.clone());
        let content_bytes = contents.iter().map(Bytes::len).sum();
        self.counters.entry(requests.len(), content_bytes);
        let version = self.consensus.with_state(quorate_core::Broker::machine_version);
        let entry = batch::encode(version, at, &requests, &contents);
        drop((requests, contents));
        self.entries += 1;
        self.last_entry_at = now;
        let number = self.entries;
        for (_, caller) in &callers {
            caller.sequence.hand_over(number);
        }
        self.undecided
            .hand_over(number, leadership.epoch, *self.appended.borrow());
        let proposed = self.consensus.propose(entry, leadership.epoch);
        self.in_flight.push(Box::pin(async move {
            let mut proposed = proposed.await;
            if let (Ok(proposed), Some(requests)) = (&mut proposed, fabricate_for) {
                mutant_replies::replace(proposed, &requests);
            }
            distribute(callers, at, proposed);
            (number, publishers)
        }));
    }
}

/// The requests and contents of one entry.
struct Merged {
    requests: Vec<Request>,
    contents: Vec<Bytes>,
    /// Each with the number of its requests.
    callers: Vec<(usize, Caller)>,
    /// How many of the callers publish messages.
    publishers: usize,
}

/// Takes as many waiting requests as fit into one entry. The control lane goes first, and gets at most half
/// of the request limit if publishes are waiting too. Each lane is taken in order, up to a request that is
/// blocked by an undecided entry. Requests that have timed out, or whose sequence has failed, are refused.
fn merge(lanes: &mut Lanes, undecided: &Undecided, limits: &Limits, now: Instant) -> Merged {
    let mut merged = Merged {
        requests: Vec::new(),
        contents: Vec::new(),
        callers: Vec::new(),
        publishers: 0,
    };
    lanes.expected = None;
    let mut weight = 0;
    let (_, weight_max) = lanes.allowance(limits);
    let control_max = if lanes.publish.is_empty() {
        limits.entry_requests
    } else {
        limits.entry_requests / 2
    };
    for (queue, requests_max) in [
        (&mut lanes.control, control_max),
        (&mut lanes.publish, limits.entry_requests),
    ] {
        while let Some(waiting) = queue.front() {
            // Otherwise a steady stream of acks would starve a large message or frame.
            let is_first_publish = merged.publishers == 0
                && !waiting.proposal.contents.is_empty()
                && weight <= limits.entry_bytes;
            let fits = is_first_publish
                || weight + waiting.weight <= weight_max
                    && merged.requests.len() + waiting.proposal.requests.len() <= requests_max;
            if !fits && !merged.requests.is_empty() || undecided.holds(&waiting.caller.sequence) {
                break;
            }
            let waiting = queue.pop_front().expect("there is a front");
            lanes.weight -= waiting.weight;
            if waiting.caller.sequence.is_broken() {
                waiting.caller.fail(BrokerError::NoLeader);
                continue;
            }
            if waiting.deadline <= now {
                waiting.caller.fail(BrokerError::Overloaded);
                continue;
            }
            weight += waiting.weight;
            merged.publishers += usize::from(!waiting.proposal.contents.is_empty());
            merged
                .callers
                .push((waiting.proposal.requests.len(), waiting.caller));
            merged.requests.extend(waiting.proposal.requests);
            merged.contents.extend(waiting.proposal.contents);
        }
    }
    let settled = merged.requests.iter().map(settlement_count).sum();
    lanes.consumer_bias.add(merged.contents.len(), settled);
    merged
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

fn distribute(callers: Vec<(usize, Caller)>, at: Timestamp, result: Result<Proposed, ProposeError>) {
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

#[cfg(test)]
mod tests {
    use quorate_core::command::{Settlement, Verdict};
    use quorate_core::ids::{NodeId, QueueId, Token};
    use quorate_core::outcome::Reply;

    use super::*;

    /// A waiting request, with or without a message, and the receiver of its response.
    fn waiting(
        sequence: &Sequence,
        contents: Vec<Bytes>,
        deadline: Instant,
    ) -> (Waiting, oneshot::Receiver<Answer>) {
        let (reply, answer) = oneshot::channel();
        let request = Request {
            id: None,
            command: Command::Settle {
                settlements: Vec::new(),
            },
        };
        let waiting = Waiting {
            weight: contents.iter().map(Bytes::len).sum(),
            proposal: Proposal {
                requests: vec![request],
                contents,
            },
            deadline,
            caller: caller(&ByteBudget::new(1), sequence, reply),
        };
        (waiting, answer)
    }

    #[test]
    fn who_acks_does_not_stand_behind_those_who_publish() {
        let now = Instant::now();
        let later = now + Limits::default().request_timeout;
        let mut lanes = Lanes::default();
        let mut join = |contents: Vec<Bytes>| lanes.join(waiting(&Sequence::default(), contents, later).0);
        let body = Bytes::from(vec![0; 400 << 10]);
        for _ in 0..3 {
            join(vec![body.clone()]);
        }
        for _ in 0..3_000 {
            join(Vec::new());
        }
        let mut entry = || {
            let merged = merge(&mut lanes, &Undecided::default(), &Limits::default(), now);
            (merged.requests.len(), merged.contents.len())
        };
        assert_eq!(entry(), (2_050, 2), "half of them, and as many bytes as fit");
        assert_eq!(entry(), (953, 1));
        assert_eq!(entry(), (0, 0));
        assert_eq!(lanes.weight, 0);
    }

    fn add_publish(lanes: &mut Lanes, bytes: usize) {
        let later = Instant::now() + Limits::default().request_timeout;
        lanes.join(waiting(&Sequence::default(), vec![vec![0; bytes].into()], later).0);
    }

    fn next_entry(lanes: &mut Lanes) -> Merged {
        merge(lanes, &Undecided::default(), &Limits::default(), Instant::now())
    }

    #[test]
    fn a_lone_publisher_never_lingers_and_two_come_to_share_a_round() {
        let (mut lanes, made) = (Lanes::default(), Instant::now());
        let answered = made + Duration::from_millis(3);
        lanes.expect_back(1, made);
        add_publish(&mut lanes, 100);
        assert_eq!(lanes.linger(0, made), None);
        let first = next_entry(&mut lanes);

        add_publish(&mut lanes, 100);
        assert_eq!(lanes.linger(1, made), Some(made + LINGER_FOR_ENTRY));
        lanes.expect_back(first.publishers, answered);
        assert_eq!(lanes.linger(0, made), Some(answered + LINGER_FOR_PUBLISHERS));
        add_publish(&mut lanes, 100);
        assert_eq!(lanes.linger(0, made), None);
        assert_eq!(next_entry(&mut lanes).publishers, 2);

        add_publish(&mut lanes, 100);
        assert_eq!(lanes.linger(0, made), None, "nobody is expected any more");
        add_publish(&mut lanes, ROUND_WEIGHT);
        assert_eq!(lanes.linger(1, made), None, "it is worth a round");
    }

    #[test]
    fn an_ack_waits_for_publishers_that_were_just_answered_and_for_no_others() {
        let (mut lanes, now) = (Lanes::default(), Instant::now());
        lanes.join(waiting(&Sequence::default(), Vec::new(), now).0);
        lanes.expect_back(0, now);
        assert_eq!(lanes.linger(0, now), None);
        lanes.expect_back(1, now);
        assert_eq!(lanes.linger(0, now), Some(now + LINGER_FOR_PUBLISHERS));
        add_publish(&mut lanes, 100);
        assert_eq!(lanes.linger(0, now), None);
    }

    #[test]
    fn entries_are_fewer_while_it_is_crowded_and_smaller_until_consumers_have_caught_up() {
        let (mut lanes, limits) = (Lanes::default(), Limits::default());
        lanes.consumer_bias.add(100_000, 50_000);
        assert_eq!(
            lanes.allowance(&limits),
            (4, limits.entry_bytes),
            "there is room for all"
        );
        for _ in 0..8 * CONGESTION_ENTRIES {
            add_publish(&mut lanes, limits.entry_bytes / 4);
        }
        assert_eq!(lanes.allowance(&limits).0, 1);
        let (mut acks, _) = waiting(&Sequence::default(), Vec::new(), lanes.publish[0].deadline);
        let token = Token {
            queue: QueueId(1),
            position: 1,
            attempt: 1,
            grant: 1,
        };
        let settlements = vec![
            Settlement {
                token,
                verdict: Verdict::Ack
            };
            50_000
        ];
        acks.proposal.requests[0].command = Command::Settle { settlements };
        lanes.join(acks);
        assert_eq!(next_entry(&mut lanes).publishers, 1);
        assert_eq!(lanes.allowance(&limits).0, 2);
        assert_eq!(next_entry(&mut lanes).publishers, 4);
    }

    #[test]
    fn a_large_message_does_not_wait_for_acks_to_cease() {
        let mut lanes = Lanes::default();
        add_publish(&mut lanes, 2 * Limits::default().entry_bytes);
        let later = Instant::now() + Limits::default().request_timeout;
        lanes.join(waiting(&Sequence::default(), Vec::new(), later).0);
        assert_eq!(next_entry(&mut lanes).requests.len(), 2);
    }

    #[test]
    fn a_frame_of_many_publishes_does_not_wait_for_acks_to_cease() {
        let mut lanes = Lanes::default();
        add_publish(&mut lanes, 100);
        let requests = &mut lanes.publish[0].proposal.requests;
        requests.resize(Limits::default().entry_requests, requests[0].clone());
        let later = lanes.publish[0].deadline;
        lanes.join(waiting(&Sequence::default(), Vec::new(), later).0);
        assert_eq!(next_entry(&mut lanes).callers.len(), 2);
    }

    fn caller(budget: &ByteBudget, sequence: &Sequence, reply: oneshot::Sender<Answer>) -> Caller {
        Caller {
            sequence: sequence.clone(),
            reply,
            _reservation: budget.try_take(1).unwrap(),
        }
    }

    #[tokio::test]
    async fn nothing_of_an_order_gets_in_after_something_was_refused() {
        let (one, other) = (Sequence::default(), Sequence::default());
        let now = Instant::now();
        let mut lanes = Lanes::default();
        let mut hand_in = |sequence: &Sequence, deadline: Instant| {
            let (waiting, answer) = waiting(sequence, Vec::new(), deadline);
            lanes.join(waiting);
            let undecided = Undecided::default();
            (merge(&mut lanes, &undecided, &Limits::default(), now), answer)
        };
        let later = now + Limits::default().request_timeout;
        let (taken, _answer) = hand_in(&one, later);
        assert_eq!(taken.callers.len(), 1);
        let refused = Err(ProposeError::NotLeader { leader: None });
        distribute(taken.callers, Timestamp(1), refused);
        // Submitted before the caller learned of the refusal.
        let (taken, mut answer) = hand_in(&one, later);
        assert!(taken.requests.is_empty() && taken.callers.is_empty());
        assert!(matches!(answer.try_recv(), Ok(Err(BrokerError::NoLeader))));
        assert_eq!(hand_in(&other, later).0.callers.len(), 1);
        assert!(
            hand_in(&other, now).0.callers.is_empty(),
            "it has waited for too long"
        );
        assert!(hand_in(&other, later).0.callers.is_empty());
        assert_eq!(hand_in(&Sequence::default(), later).0.callers.len(), 1);
    }

    #[test]
    fn an_order_waits_for_its_own_entries_until_all_are_in_the_log() {
        let first = Epoch::default();
        let appended = |batches| Appended {
            epoch: first,
            batches,
        };
        let (one, other) = (Sequence::default(), Sequence::default());
        let mut undecided = Undecided::default();
        assert!(!undecided.holds(&one), "nothing was handed over");
        one.hand_over(1);
        undecided.hand_over(1, first, appended(7));
        assert!(undecided.holds(&one) && !undecided.holds(&other));
        other.hand_over(2);
        undecided.hand_over(2, first, appended(7));
        // One of the two may have been refused.
        undecided.look_at(appended(8));
        assert!(undecided.holds(&one) && undecided.holds(&other));
        undecided.look_at(appended(9));
        assert!(undecided.is_empty());

        undecided.hand_over(3, first, appended(9));
        one.hand_over(3);
        undecided.end(3);
        assert!(!undecided.holds(&one), "it has failed, or was applied");
    }

    #[test]
    fn what_was_handed_over_under_an_earlier_leadership_is_undecided_until_it_ends() {
        let sequence = Sequence::default();
        let mut undecided = Undecided::default();
        let (first, second) = (Epoch::of(1, NodeId(1)), Epoch::of(2, NodeId(1)));
        sequence.hand_over(1);
        undecided.hand_over(1, first, Appended::default());
        undecided.hand_over(2, second, Appended::default());
        undecided.look_at(Appended {
            epoch: second,
            batches: 1_000,
        });
        assert!(undecided.holds(&sequence));
        undecided.end(1);
        assert!(!undecided.holds(&sequence));
    }

    #[test]
    fn each_caller_is_told_where_its_own_requests_stand() {
        let budget = ByteBudget::new(3);
        let (mut callers, mut answers) = (Vec::new(), Vec::new());
        for count in [2, 1, 3] {
            let (reply, answer) = oneshot::channel();
            callers.push((count, caller(&budget, &Sequence::default(), reply)));
            answers.push(answer);
        }
        let repeated = |ordinal, index| Repeated {
            ordinal,
            index,
            at: Timestamp(index * 10),
        };
        let proposed = Proposed {
            index: 9,
            term: 2,
            outcomes: vec![Ok(Reply::Done); 6],
            repeated: vec![repeated(1, 4), repeated(3, 5), repeated(5, 6)],
        };
        distribute(callers, Timestamp(95), Ok(proposed));
        let positions = answers.into_iter().map(|mut answer| {
            let answers = answer.try_recv().unwrap().unwrap().into_answers();
            let places = answers.map(|(position, _)| (position.index, position.term, position.at.0));
            places.collect::<Vec<_>>()
        });
        assert_eq!(
            positions.collect::<Vec<_>>(),
            [
                vec![(9, 2, 95), (4, 2, 40)],
                vec![(9, 2, 95)],
                vec![(5, 2, 50), (9, 2, 95), (6, 2, 60)],
            ]
        );
    }
}
