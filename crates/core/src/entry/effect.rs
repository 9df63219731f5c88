//! Effects: the actions that a node performs outside the state machine, as plain data.
//!
//! Every node computes every effect, but an effect that names a node is performed only by that node. Performing one
//! twice is harmless: deliveries carry their token, and responses carry their request id.

use serde::{Deserialize, Serialize};

use crate::ids::{ConsumerId, MessageId, NodeId, QueueId, QueueName, RequestId, SessionId, Timestamp, Token};

/// Something to do outside of the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Pass a lease on to a consumer.
    Deliver {
        /// Holds the session.
        node: NodeId,
        /// The session.
        session: SessionId,
        /// The epoch of the attach that this is meant for.
        epoch: u64,
        /// Within the session.
        consumer: ConsumerId,
        /// The lease and its message.
        leased: Leased,
    },
    /// Answer a waiting Lease command; empty if it timed out.
    LeaseAnswered {
        /// Holds the caller.
        node: NodeId,
        /// The Lease command's.
        request: RequestId,
        /// Up to what it asked for.
        leased: Vec<Leased>,
    },
    /// Tell a consumer that it was cancelled, because its queue was deleted.
    ConsumerCancelled {
        /// Holds the session.
        node: NodeId,
        /// The session.
        session: SessionId,
        /// The epoch of the attach that this is meant for.
        epoch: u64,
        /// Within the session.
        consumer: ConsumerId,
        /// The queue that is gone.
        queue: QueueName,
    },
    /// The session ended or moved to another stream: detach from it.
    SessionLost {
        /// Held the session.
        node: NodeId,
        /// The session.
        session: SessionId,
        /// Of the attach that ended.
        epoch: u64,
    },
    /// No message refers to this content any more.
    ContentDropped {
        /// Its key in storage.
        id: MessageId,
    },
}

/// A granted lease, as its holder sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leased {
    /// Names the lease.
    pub token: Token,
    /// The message, and the key of its content.
    pub message: MessageId,
    /// Name of its queue.
    pub queue: QueueName,
    /// Bytes of the content, to check what storage returns.
    pub content_bytes: u32,
    /// The message was leased before in this queue, or an operator has moved it here with the annotations of an earlier lease.
    pub redelivered: bool,
    /// The lease ends here.
    pub leased_until: Timestamp,
    /// When it was published.
    pub published_at: Timestamp,
    /// The error of the last failed attempt; empty if none was given.
    pub last_error: String,
    /// Where it comes from, if it was dead-lettered into this queue. Boxed, because it would double the size of every effect.
    pub dead_letter: Option<Box<DeadLetter>>,
}

impl Leased {
    /// Tells the message from one with the same id in another log. It is cluster time, which a correction of the clocks leaves alone.
    #[must_use]
    pub fn publish_stamp(&self) -> u64 {
        self.published_at.0
    }
}

/// Why and where from a message was dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The queue it came from.
    pub origin: QueueName,
    /// That queue's id.
    pub origin_id: QueueId,
    /// Why.
    pub reason: DeadReason,
    /// Attempts made there.
    pub attempts: u32,
    /// The error of the first attempt; empty if none was given.
    pub first_error: String,
    /// The error of the last attempt; empty if none was given.
    pub last_error: String,
    /// When it left the origin.
    pub at: Timestamp,
}

/// Why a message was dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DeadReason {
    /// Its holder rejected it.
    Rejected,
    /// Its attempts are used up.
    DeliveriesMax,
    /// Its TTL ran out, and its queue has a dead-letter target.
    Expired,
    /// Its queue was full with drop-head.
    DroppedByLimit,
}

impl DeadReason {
    /// Every one.
    pub const ALL: [Self; 4] = [
        Self::Rejected,
        Self::DeliveriesMax,
        Self::Expired,
        Self::DroppedByLimit,
    ];

    /// As RabbitMQ's dead-letter headers spell it.
    #[must_use]
    pub fn header_value(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::DeliveriesMax => "delivery_limit",
            Self::Expired => "expired",
            Self::DroppedByLimit => "maxlen",
        }
    }

    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::DeliveriesMax => "max-deliveries",
            Self::Expired => "expired",
            Self::DroppedByLimit => "dropped-by-limit",
        }
    }
}
