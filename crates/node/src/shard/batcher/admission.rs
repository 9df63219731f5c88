//! Admission: reserves buffer space for a request and queues it for the batcher task.

use std::sync::Arc;
use std::time::Duration;

use quorate_mutants::mutant;
use quorate_raft::Consensus;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::lanes::MESSAGE_BYTES;
use super::ordering::Sequence;
use super::proposal::{Answer, Caller, Proposal, Waiting};
use super::task;
use crate::common::config::Limits;
use crate::common::error::BrokerError;
use crate::shard::budget::ByteBudget;
use crate::shard::clock::ClusterClock;
use crate::shard::counters::Counters;
use crate::shard::{upgrade, work};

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
const CHECK_TRANSFER_EVERY: Duration = Duration::from_millis(250);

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
        task::spawn(consensus.clone(), clock, counters, limits, waiting);
        Self {
            consensus,
            queue,
            publish,
            control,
        }
    }

    /// Submits requests, waiting for buffer space if necessary. The publishes of a sequence enter the log in
    /// submission order, and so do all requests without messages. `work` is the sum of their [`work::weight`].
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
            start: 0,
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
        Ok(Submitted {
            answer,
            deadline,
            consensus: self.consensus.clone(),
        })
    }

    /// Proposes requests of the node itself, and waits until they are applied.
    pub(crate) async fn propose(&self, proposal: Proposal, deadline: Instant) -> Answer {
        let commands = proposal.requests.iter().map(|request| &request.command);
        let work = commands
            .map(|command| work::estimate(&self.consensus, command))
            .sum();
        self.propose_admitted(proposal, work, deadline).await
    }

    /// [`propose`](Self::propose) for requests whose `work` is known from their admission.
    pub(crate) async fn propose_admitted(
        &self,
        proposal: Proposal,
        work: usize,
        deadline: Instant,
    ) -> Answer {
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
    consensus: Consensus,
}

impl Submitted {
    /// Waits until the requests are applied or refused. After the deadline their outcome is unknown, but only once the log has
    /// stopped moving to the followers: a retry would send a large entry over a slow link again.
    pub(crate) async fn answer(mut self) -> Answer {
        let mut answer = timeout_at(self.deadline, &mut self.answer).await;
        while answer.is_err() && self.consensus.is_replicating() && !mutant!("transfer-restarted") {
            answer = timeout(CHECK_TRANSFER_EVERY, &mut self.answer).await;
        }
        match answer {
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
