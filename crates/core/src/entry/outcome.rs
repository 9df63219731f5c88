//! Outcomes of commands: replies and rejections, identical on all nodes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::Selector;
use crate::effect::Leased;
use crate::ids::{
    ExchangeName, MessageId, PlacementName, QueueName, ScheduleName, Timestamp, UserName, VhostName,
};
use crate::schedule::Occurrence;

/// The result of one command.
pub type Outcome = Result<Reply, Rejection>;

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Success without data.
    Done,
    /// Of DeclareQueue.
    Declared {
        /// False if it already existed with the same settings.
        created: bool,
    },
    /// Of PurgeQueue and TrimStream.
    Purged {
        /// Messages removed.
        count: u64,
    },
    /// Of DeleteQueue and DeleteVhost.
    Deleted {
        /// Messages removed.
        count: u64,
    },
    /// Of Publish.
    Published(Published),
    /// Of Lease: the granted leases. Empty if no message was ready and `wait` was zero, or if the wait timed out.
    Leased(Vec<Leased>),
    /// Of Lease with a wait: nothing was free, and the leases will come as
    /// [`Effect::LeaseAnswered`](crate::effect::Effect::LeaseAnswered).
    Waiting,
    /// Of Settle, in the order of the settlements.
    Settled(Vec<Result<Settled, Rejection>>),
    /// Of AttachSession.
    Attached {
        /// Grows with each attach of this session.
        epoch: u64,
        /// The session existed. Its leases are redelivered as effects.
        resumed: bool,
    },
    /// Of DeclareExchange, DeclareVhost and Bind: false = it was there.
    Created(bool),
    /// Of Transact: what each publish answers. The settlements are done; see
    /// [`Settled`] for those that extend.
    Transacted {
        /// In the order of the settlements.
        settled: Vec<Settled>,
        /// In the order of the publishes.
        published: Vec<Published>,
    },
    /// Of Operate.
    Operated {
        /// In the order of the messages: the id of each.
        results: Vec<Result<MessageId, Rejection>>,
        /// Of a redrive: the queues that hold the redriven messages, each once, in the order of their ids.
        queues: Vec<QueueName>,
    },
    /// Of Offer: at least one queue was full. The others took the messages.
    Overflowed(Published),
    /// Of ChangeSchedule, if it has an occurrence.
    Occurred(Occurrence),
    /// Of SetLinkCredit, after the queue's messages were assigned.
    LinkCredit {
        /// The consumer's grants that its node has yet to report.
        unreported: u32,
        /// The consumer has unused credit, and the queue has no message for it now. False while the queue continues its assignment in
        /// a later entry, is sealed by a move, or has its messages in another group.
        is_empty: bool,
    },
    /// The offset of a reader's name before its reset or delete. None if the name is new.
    FormerOffset(Option<u64>),
}

/// Messages were accepted: they have the id `first`, and the `count - 1` numbers
/// after it, except those that are named as duplicates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    from = "crate::entry::codec::published::Stored",
    into = "crate::entry::codec::published::Stored"
)]
pub struct Published {
    /// Id of the first message.
    pub first: MessageId,
    /// How many.
    pub count: u32,
    /// The unroutable messages, by index in the publish. They were dropped.
    pub unroutable: Vec<u32>,
    /// The messages that were dropped as duplicates, in order.
    pub duplicates: Vec<Duplicate>,
    /// The messages that have replaced a waiting one, in order.
    pub replacements: Vec<Replacement>,
}

/// A message that has replaced a waiting one with its dedup id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// Its place in the publish, from 0.
    pub place: u32,
    /// The removed message. Of several, it is the newest in the queue with the lowest id.
    pub replaced: MessageId,
}

/// A message that had been published before, by its dedup id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicate {
    /// Its place in the publish, from 0.
    pub place: u32,
    /// Id of the original message.
    pub first: MessageId,
    /// The current state of the original message. If an exchange routed it to several queues, its state in the queue
    /// with the lowest id.
    pub state: MessageState,
}

/// The state of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MessageState {
    /// Can be leased.
    Ready,
    /// Becomes ready later.
    Delayed,
    /// A consumer or a pulling client holds it.
    Leased,
    /// In the dead set.
    Dead,
    /// It left.
    Gone(RemovalReason),
}

/// Why a message was removed from a queue. The list is exhaustive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RemovalReason {
    /// Its holder was done with it.
    Acked,
    /// Its TTL passed.
    Expired,
    /// As a dead letter, to other queues.
    DeadLettered,
    /// Evicted by a queue limit, or discarded as a dead letter without a target.
    Dropped,
    /// By a user: purged, cancelled, or with its queue.
    Deleted,
    /// By a user, to another queue of the broker: moved or redriven.
    Moved,
    /// By a later message with its dedup id, or by a cancel.
    Replaced,
}

/// One settlement was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    /// Of an extend: when the lease now ends.
    pub leased_until: Option<Timestamp>,
}

/// A command was refused, on all nodes alike, and changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// There is no queue of that name.
    #[error("there is no queue {0}")]
    QueueNotFound(QueueName),
    /// A declare differs from what is there.
    #[error("queue {queue} exists with other settings: {}", differing.join("; "))]
    QueueConflict {
        /// The queue.
        queue: QueueName,
        /// `field: is X, asked Y` for each.
        differing: Vec<String>,
    },
    /// `if_empty` and it is not.
    #[error("queue {queue} is not empty: it holds {}, delayed and dead ones included", counted(*count, "message"))]
    QueueNotEmpty {
        /// The queue.
        queue: QueueName,
        /// In any state.
        count: u64,
    },
    /// `if_unused` and it is not.
    #[error("queue {queue} is in use: it has {}", counted(*consumers, "consumer"))]
    QueueInUse {
        /// The queue.
        queue: QueueName,
        /// How many.
        consumers: u64,
    },
    /// A limit of the queue or a byte quota would be exceeded.
    #[error("queue {queue} is full: {limit}")]
    QueueFull {
        /// The queue.
        queue: QueueName,
        /// Which limit, with its value.
        limit: String,
    },
    /// A field is out of bounds.
    #[error("{field}: {problem}")]
    InvalidArgument {
        /// Which.
        field: String,
        /// What is wrong, with the bound.
        problem: String,
    },
    /// Not the current lease of its message.
    #[error("the lease is not current: it expired, was settled, or its message is gone")]
    StaleLease,
    /// Older than what is remembered, or of a client that is no longer known.
    #[error("the request id is older than what is remembered: its outcome is not known any more")]
    RequestForgotten,
    /// No such session.
    #[error("the session does not exist, or has ended")]
    SessionNotFound,
    /// A limit of the cluster.
    #[error("limit reached: {0}")]
    LimitExceeded(String),
    /// There is no exchange of that name.
    #[error("there is no exchange {0}")]
    ExchangeNotFound(ExchangeName),
    /// A declare differs from what is there.
    #[error("exchange {exchange} exists with other settings: {}", differing.join("; "))]
    ExchangeConflict {
        /// The exchange.
        exchange: ExchangeName,
        /// `field: is X, asked Y` for each.
        differing: Vec<String>,
    },
    /// `if_unused` and it is not.
    #[error("exchange {exchange} is in use: {} from or to it", counted(*bindings, "binding"))]
    ExchangeInUse {
        /// The exchange.
        exchange: ExchangeName,
        /// From it and to it.
        bindings: u64,
    },
    /// The publish is mandatory and a message has no route.
    #[error("exchange {exchange} has no route for the key {routing_key:?}")]
    Unroutable {
        /// The exchange.
        exchange: ExchangeName,
        /// Of the first message that has none.
        routing_key: String,
    },
    /// No such message in the queue.
    #[error("queue {queue} holds no message {message}")]
    MessageNotFound {
        /// The queue.
        queue: QueueName,
        /// How it was asked for.
        message: Selector,
    },
    /// The message is in a state in which this cannot be done.
    #[error("message {message} is {state}: {problem}")]
    WrongState {
        /// The message.
        message: MessageId,
        /// Its state.
        state: MessageState,
        /// What can be done.
        problem: String,
    },
    /// A lease of a queue that has a single active consumer.
    #[error("queue {0} gives messages to its single active consumer only: consume from it")]
    SingleActiveConsumer(QueueName),
    /// A part of a transaction cannot be done, so nothing of it was.
    #[error("{part} of the transaction: {cause}")]
    TransactionRefused {
        /// `settlement N` or `publish N`, from 0.
        part: String,
        /// Why.
        cause: Box<Rejection>,
    },
    /// There is no vhost of that name.
    #[error("there is no vhost {0}")]
    VhostNotFound(VhostName),
    /// There is no user of that name.
    #[error("there is no user {0}")]
    UserNotFound(UserName),
    /// There is a user of that name.
    #[error("user {0} exists")]
    UserExists(UserName),
    /// The queue is owned by another session than was asked for.
    #[error("queue {0} is exclusive to another connection, or was declared with another exclusive flag")]
    QueueLocked(QueueName),
    /// The queue has an exclusive consumer, or one was asked for and it has others.
    #[error("queue {0} is in exclusive use")]
    ExclusiveConsumer(QueueName),
    /// Authentication would be enabled with nobody to administer the cluster.
    #[error("authentication needs a user other than guest with the role admin and a password; add one first")]
    AdminRequired,
    /// There is no schedule of that name.
    #[error("there is no schedule {0}")]
    ScheduleNotFound(ScheduleName),
    /// A schedule of that name has another definition.
    #[error("schedule {0} exists with another timing, target or message; replace it, or choose another name")]
    ScheduleConflict(ScheduleName),
    /// The request needs two placements or partitions to act as one.
    #[error("{0}")]
    CrossPlacement(String),
    /// There is no placement of that name.
    #[error("there is no placement {0}")]
    PlacementNotFound(PlacementName),
    /// A placement differs from the one asked for, is in use, or is not ready.
    #[error("placement {placement} {problem}")]
    PlacementConflict {
        /// The placement.
        placement: PlacementName,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// The request must be routed and sent again, when the [move](crate::placement::Move) with this id has ended, or [at once](Self::REROUTE).
    /// It is not remembered as the outcome of its request id. A bind that is refused in this way may have begun the move.
    #[error("a queue is being moved to another placement; try again in a moment")]
    Moving(u64),
    /// The request does not apply to a queue of this type, such as a lease from a [stream](crate::stream).
    #[error("queue {queue} {problem}")]
    WrongQueueType {
        /// The queue.
        queue: QueueName,
        /// What it is, and what to do.
        problem: String,
    },
    /// The stream stores no offset under that name.
    #[error("stream {0} has no stored offset for a reader {1:?}")]
    ReaderNotFound(QueueName, String),
    /// A reader of that name is active.
    #[error("reader {1:?} of stream {0} is active; stop it first")]
    ReaderActive(QueueName, String),
    /// Another reader has taken the name since, or its offset was reset or deleted.
    #[error(
        "this is no longer the active reader {1:?} of stream {0}: another has taken over, or its offset was reset"
    )]
    StaleReader(QueueName, String),
    /// The name is not the caller's, who may not configure the stream.
    #[error(
        "this user does not own reader {1:?} of stream {0}; choose another name, or get the permission to configure the stream"
    )]
    ForeignReader(QueueName, String),
}

impl Rejection {
    /// The request belongs to another Raft group, so its origin routes it again at once. This group has not executed it, and no
    /// earlier attempt can still take effect here. No move has the id 0, and a released node could not decode a further variant.
    pub const REROUTE: Self = Self::Moving(0);
}

impl MessageState {
    /// The state in a word, such as `dead-lettered`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Delayed => "delayed",
            Self::Leased => "leased",
            Self::Dead => "dead",
            Self::Gone(RemovalReason::Acked) => "acked",
            Self::Gone(RemovalReason::Expired) => "expired",
            Self::Gone(RemovalReason::DeadLettered) => "dead-lettered",
            Self::Gone(RemovalReason::Dropped) => "dropped",
            Self::Gone(RemovalReason::Deleted) => "deleted",
            Self::Gone(RemovalReason::Moved) => "moved",
            Self::Gone(RemovalReason::Replaced) => "replaced",
        }
    }
}

impl fmt::Display for MessageState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// `1 message`, `2 messages`.
fn counted(count: u64, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_agree_with_their_nouns() {
        let told = |count| {
            let queue = QueueName::new("jobs").unwrap();
            Rejection::QueueNotEmpty { queue, count }.to_string()
        };
        assert_eq!(
            told(1),
            "queue jobs is not empty: it holds 1 message, delayed and dead ones included"
        );
        assert_eq!(
            told(2),
            "queue jobs is not empty: it holds 2 messages, delayed and dead ones included"
        );
    }
}
