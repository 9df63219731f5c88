//! Events: the state changes of messages, in order.
//!
//! The journal stores events. They are derived from log entries and are not part of the state, so a caller without a
//! journal can drop them.

use serde::{Deserialize, Serialize};

use crate::effect::DeadReason;
use crate::ids::{
    ClientId, ConsumerId, ExchangeName, MessageId, Millis, NodeId, QueueId, QueueName, SessionId, Timestamp,
};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{MessageState, RemovalReason};

/// Something happened to a message, at the index and time of its entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The message.
    pub message: MessageId,
    /// Where. For an [unroutable](Change::Unroutable) message, the id and the name are those of its exchange.
    pub queue: QueueId,
    /// Name of that queue.
    pub queue_name: QueueName,
    /// What.
    pub change: Change,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// It entered the queue by a publish.
    Published {
        /// The exchange it was published to.
        exchange: Option<ExchangeName>,
        /// Not ready before this.
        delayed_until: Option<Timestamp>,
        /// Empty if it has none.
        dedup_id: String,
    },
    /// It was published, reached no queue, and was dropped.
    Unroutable {
        /// As it was published.
        routing_key: String,
        /// Empty if it has none.
        dedup_id: String,
    },
    /// It entered the queue as a dead letter, moved or redriven.
    Arrived {
        /// The queue it came from.
        from: QueueName,
        /// How it left that one.
        removal: RemovalReason,
    },
    /// A later publish with its dedup id was dropped as a duplicate.
    Duplicate {
        /// The id that the other would have had.
        refused: MessageId,
    },
    /// Its delay has passed.
    Due,
    /// A lease began.
    Leased {
        /// The lease's broker-wide sequence number.
        grant: u64,
        /// From 1.
        attempt: u32,
        /// Who holds it.
        holder: LeasedBy,
        /// It ends here.
        until: Timestamp,
        /// Since it became due; set for its first lease in this queue.
        waited: Option<Millis>,
    },
    /// The lease ends later, or earlier, than it would have.
    Extended {
        /// Now here.
        until: Timestamp,
    },
    /// A lease ended, and the message is requeued.
    Returned {
        /// Why.
        reason: Returned,
        /// The error that the holder gave.
        error: String,
        /// Ready from here; None = at once.
        until: Option<Timestamp>,
    },
    /// An operator changed its delivery time, or a get has set it aside as a duplicate.
    Rescheduled {
        /// Ready from here; None = at once.
        until: Option<Timestamp>,
    },
    /// It entered the queue's dead set.
    Died {
        /// Why.
        reason: DeadReason,
        /// The error that the last holder gave.
        error: String,
    },
    /// A redrive made it ready again, in its place.
    Redriven,
    /// That was undone.
    RedriveUndone,
    /// It left the queue. There is one such event or one [`Replaced`](Self::Replaced) for each exit that is
    /// counted; of messages that were purged or deleted with their queue it comes
    /// when their contents are dropped, which may be some entries later.
    Left {
        /// How.
        removal: RemovalReason,
        /// As a dead letter: why.
        reason: Option<DeadReason>,
        /// For a dead letter: the error that the last holder gave, or empty.
        error: String,
        /// The queues it went to, if any.
        to: Vec<QueueName>,
        /// Since the current lease began; set if it was acked.
        held: Option<Millis>,
    },
    /// It left the queue, because a later message or a cancel has its dedup id.
    Replaced {
        /// That message or cancel.
        successor: MessageId,
    },
    /// It reached a queue as a cancel, and did not enter it.
    Cancel {
        /// The id that it cancels.
        dedup_id: String,
    },
}

/// Who holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LeasedBy {
    /// The client that pulled it; None if the request had no id.
    Puller(Option<ClientId>),
    /// A consumer.
    Consumer {
        /// Its session.
        session: SessionId,
        /// Within the session.
        consumer: ConsumerId,
        /// The node that holds its connection.
        node: NodeId,
    },
}

/// Why a leased message is requeued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Returned {
    /// Its holder failed.
    Nacked,
    /// The lease ran out.
    LeaseExpired,
    /// Its holder gave it back.
    Released,
    /// The session of its holder ended. With an error, its connection broke and the attempt counts.
    SessionEnded,
}

impl Event {
    /// Whether its message only enters or leaves this group, because its queue moves.
    #[must_use]
    pub fn is_of_move(&self) -> bool {
        match &self.change {
            Change::Arrived { from, removal } => *removal == RemovalReason::Moved && *from == self.queue_name,
            Change::Left { removal, to, .. } => *removal == RemovalReason::Moved && to.is_empty(),
            _ => false,
        }
    }
}

impl Change {
    /// As traces spell it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Published { .. } => "published",
            Self::Unroutable { .. } => "unroutable",
            Self::Arrived { .. } => "arrived",
            Self::Duplicate { .. } => "duplicate",
            Self::Due => "due",
            Self::Leased { .. } => "leased",
            Self::Extended { .. } => "extended",
            Self::Returned { reason, error, .. } => match reason {
                Returned::Nacked => "nacked",
                Returned::LeaseExpired => "lease-expired",
                Returned::Released => "released",
                Returned::SessionEnded if error.is_empty() => "session-ended",
                Returned::SessionEnded => "connection-broke",
            },
            Self::Rescheduled { .. } => "rescheduled",
            Self::Died { .. } => "died",
            Self::Redriven => "redriven",
            Self::RedriveUndone => "redrive-undone",
            Self::Replaced { .. } => "replaced",
            Self::Cancel { .. } => "cancel",
            Self::Left { removal, .. } => MessageState::Gone(*removal).as_str(),
        }
    }

    /// A `Left` event without details.
    pub(crate) fn left(removal: RemovalReason) -> Self {
        Self::Left {
            removal,
            reason: None,
            error: String::new(),
            to: Vec::new(),
            held: None,
        }
    }
}

impl StateMachine {
    /// Emits an event for a message of a queue.
    #[inline]
    pub(crate) fn emit_event(&mut self, queue: QueueId, message: MessageId, change: Change) {
        let queue_name = self.existing_queue(queue).head.name.clone();
        self.events.push(Event {
            message,
            queue,
            queue_name,
            change,
        });
    }
}
