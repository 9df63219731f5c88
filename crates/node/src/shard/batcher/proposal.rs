//! A proposal on its way through the batcher: its requests, its waiting caller and its result.

use bytes::Bytes;
use quorate_core::command::Request;
use quorate_core::ids::Timestamp;
use quorate_core::outcome::Outcome;
use quorate_core::{Repeated, batch};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::ordering::Sequence;
use crate::common::config::{PROPOSAL_BYTES_MAX, PROPOSAL_MESSAGES_MAX};
use crate::common::error::BrokerError;
use crate::common::position::Position;
use crate::shard::budget::Reservation;

/// One caller's requests, which go into a single entry in order.
#[derive(Clone, Default)]
pub(crate) struct Proposal {
    pub(crate) requests: Vec<Request>,
    pub(crate) contents: Vec<Bytes>,
}

impl Proposal {
    /// Removes the requests at these ascending places, with their contents.
    pub(crate) fn without(self, ordinals: impl Iterator<Item = u32>) -> Self {
        let mut ordinals = ordinals.peekable();
        if ordinals.peek().is_none() {
            return self;
        }
        let (mut kept, mut contents) = (Self::default(), self.contents.into_iter());
        for (ordinal, request) in (0..).zip(self.requests) {
            let own = contents.by_ref().take(request.command.contents());
            if ordinals.next_if_eq(&ordinal).is_some() {
                own.for_each(drop);
            } else {
                kept.contents.extend(own);
                kept.requests.push(request);
            }
        }
        kept
    }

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
    /// For a proposal without requests, which is complete in the state of this index.
    pub(crate) fn empty(index: u64) -> Self {
        Self {
            index,
            term: 0,
            at: Timestamp(0),
            outcomes: Vec::new(),
            repeated: Vec::new(),
        }
    }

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

pub(crate) type Answer = Result<Committed, BrokerError>;

pub(super) struct Waiting {
    pub(super) proposal: Proposal,
    /// [`Proposal::checked_bytes`], its `work::weight`, and `MESSAGE_BYTES` for each message.
    pub(super) weight: usize,
    /// The virtual time of its turn in the publish lane.
    pub(super) start: u64,
    /// The request is not proposed after this time.
    pub(super) deadline: Instant,
    pub(super) caller: Caller,
}

/// A caller that waits for its response.
pub(super) struct Caller {
    pub(super) sequence: Sequence,
    pub(super) reply: oneshot::Sender<Answer>,
    /// Buffer space, released when the response is sent.
    pub(super) _reservation: Reservation,
}

impl Caller {
    /// Responds with an error and fails the caller's sequence.
    pub(super) fn fail(self, error: BrokerError) {
        self.sequence.fail();
        #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
        let _ = self.reply.send(Err(error));
    }
}
