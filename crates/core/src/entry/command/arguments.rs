//! The arguments of commands: publishes, bindings, selectors and settlements.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{ExchangeName, MessageId, Millis, QueueId, QueueName, Timestamp, Token};
use crate::message::annotations::Annotations;
use crate::stream::Letter;

/// Messages for one target. Their contents are the next `messages.len()` contents of the batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// Where to.
    pub target: Target,
    /// One for each content.
    pub messages: Vec<NewMessage>,
}

/// Where a publish goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// One queue, which must exist: what AMQP calls the default exchange.
    Queue(QueueName),
    /// The queues to which an exchange routes each message.
    Exchange {
        /// Its name.
        name: ExchangeName,
        /// Refuse the publish if a message has no route. Else such messages are
        /// named in the reply, and dropped.
        mandatory: bool,
    },
    /// As `Exchange` without `mandatory`, by each message's own key and by further ones. A queue gets one copy.
    ExchangeWithKeys {
        /// Its name.
        name: ExchangeName,
        /// Up to 64.
        extra_keys: Vec<String>,
    },
    /// As `Queue`, for messages that another broker has routed. A queue that would drop a message for them refuses them
    /// instead. Their exchange and routing key are only in their contents, where a dead-letter exchange reads them.
    Import(QueueName),
    /// As `Import`, for messages that a node has read from a [stream](crate::stream) or a history. No client supplies their
    /// contents, so it needs only the permission to write.
    Replay(QueueName),
    /// As `Replay`, with what the messages had besides their contents.
    Replayed {
        /// The queue that gets them.
        queue: QueueName,
        /// The queue that has kept them. If that is the same queue, its history does not keep them again.
        source: QueueId,
        /// How they had come as dead letters, by their places in the publish.
        letters: BTreeMap<u32, Letter>,
    },
}

impl Target {
    /// The exchange, if it is one.
    #[must_use]
    pub fn exchange(&self) -> Option<&ExchangeName> {
        match self {
            Self::Queue(_) | Self::Import(_) | Self::Replay(_) | Self::Replayed { .. } => None,
            Self::Exchange { name, .. } | Self::ExchangeWithKeys { name, .. } => Some(name),
        }
    }

    /// The name of its vhost.
    #[must_use]
    pub fn vhost(&self) -> &str {
        match self {
            Self::Queue(name)
            | Self::Import(name)
            | Self::Replay(name)
            | Self::Replayed { queue: name, .. } => name.vhost(),
            Self::Exchange { name, .. } | Self::ExchangeWithKeys { name, .. } => name.vhost(),
        }
    }

    /// Whether a message that reaches no queue is refused.
    pub(crate) fn is_mandatory(&self) -> bool {
        matches!(self, Self::Exchange { mandatory: true, .. })
    }

    /// The further keys, if it has any.
    #[must_use]
    pub fn extra_keys(&self) -> Option<&[String]> {
        match self {
            Self::ExchangeWithKeys { extra_keys, .. } => Some(extra_keys),
            Self::Queue(_)
            | Self::Import(_)
            | Self::Replay(_)
            | Self::Replayed { .. }
            | Self::Exchange { .. } => None,
        }
    }
}

/// The metadata of one published message. Its content (properties and body) is in the batch.
/// `codec::new_message` encodes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewMessage {
    /// Not delivered before this has passed.
    pub delay: Millis,
    /// Not delivered before this time; zero = now. If a delay is set too the
    /// later counts.
    pub deliver_at: Timestamp,
    /// Zero = the queue's TTL. If both are set, the shorter applies. The TTL starts when the delay has passed.
    pub ttl: Millis,
    /// Higher ones are leased first, up to the queue's `priority_max`.
    pub priority: u8,
    /// Its publisher has given it the priority 0. Only `strict_priorities` tell that from none. It needs machine version 7.
    pub is_lowest: bool,
    /// Boxed, because few messages have these fields.
    pub routing_fields: Option<Box<RoutingFields>>,
}

impl NewMessage {
    /// Its group; empty if it has none.
    #[must_use]
    pub fn group(&self) -> &str {
        self.routing_fields
            .as_ref()
            .map_or("", |routing_fields| &routing_fields.group)
    }
}

/// The fields used for routing, ordering and deduplication. Empty = none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingFields {
    /// For the exchange; up to 255 bytes.
    pub routing_key: String,
    /// Messages of one group are in order, one at a time; up to 255 bytes.
    pub group: String,
    /// A later message with this id is dropped as a duplicate, or replaces this one; up to 255 bytes and its
    /// [marks](super::DedupMarks).
    pub dedup_id: String,
    /// By name. The proposer includes them only where an exchange may match on them: in publishes to exchanges, to
    /// queues with a dead-letter exchange or a `dedup_header`, and in a cancel.
    pub headers: BTreeMap<String, String>,
}

/// How an exchange routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ExchangeKind {
    /// To bindings whose key is the routing key.
    Direct,
    /// To all bindings.
    Fanout,
    /// To bindings whose key, words between dots, matches the routing key: `*`
    /// stands for one word, `#` for any number of them.
    Topic,
    /// To bindings whose header match fits.
    Headers,
    /// To one binding, by a hash of the routing key or of the `hash_header`. A binding's key is its weight. When
    /// bindings change, only the keys of those bindings move.
    ConsistentHash,
    /// To one binding: the hash of the routing key, modulo the number of bindings.
    ModulusHash,
    /// To one of the bound queues, at random. Every node serves every queue, so all of them count as local.
    LocalRandom,
}

/// From an exchange to a queue or an exchange. Two that differ in any part are
/// two bindings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Binding {
    /// The exchange that routes.
    pub source: ExchangeName,
    /// Receives the matching messages.
    pub destination: Destination,
    /// The key of direct and topic exchanges; up to 255 bytes. Others only keep it.
    pub routing_key: String,
    /// For headers exchanges. Others only keep it.
    pub headers: Option<HeaderMatch>,
}

/// What a binding leads to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Destination {
    /// A queue.
    Queue(QueueName),
    /// Another exchange.
    Exchange(ExchangeName),
}

/// Which headers a message needs to be routed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeaderMatch {
    /// One of them is enough. Else it needs all of them.
    pub any: bool,
    /// Name and value; no value = any.
    pub headers: BTreeMap<String, Option<String>>,
}

/// Which states a purge empties. Leased messages stay with their holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)] // named after the states
pub struct PurgeStates {
    pub ready: bool,
    pub delayed: bool,
    pub dead: bool,
}

impl PurgeStates {
    /// What waits to be leased: all but the dead set.
    pub const WAITING: Self = Self {
        ready: true,
        delayed: true,
        dead: false,
    };
}

impl Publish {
    /// The routing keys of its messages, and the further ones of its target.
    pub fn routing_keys(&self) -> impl Iterator<Item = &str> {
        let own = self.messages.iter().map(|message| {
            message
                .routing_fields
                .as_ref()
                .map_or("", |fields| &fields.routing_key)
        });
        own.chain(self.target.extra_keys().into_iter().flatten().map(String::as_str))
    }

    /// To one queue.
    #[must_use]
    pub fn to_queue(queue: QueueName, messages: Vec<NewMessage>) -> Self {
        Self {
            target: Target::Queue(queue),
            messages,
        }
    }
}

/// One message of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    /// By id. A queue that holds several copies of it: the one that entered last.
    Message(MessageId),
    /// By dedup id: the message in the queue that was published with it last.
    DedupId(String),
    /// By id and position: one of several copies.
    Copy(CopyId),
}

/// One copy of a message in a queue, written `17-0@5`. A queue gives a position only to the message that replaces its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyId {
    /// The id that all copies have.
    pub message: MessageId,
    /// This copy's position in the queue.
    pub position: u64,
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.message, self.position)
    }
}

/// As it is said of a message: `message 17-0`, `message with dedup id order-9`.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(id) => id.fmt(f),
            Self::Copy(copy) => copy.fmt(f),
            Self::DedupId(dedup_id) => write!(f, "with dedup id {dedup_id}"),
        }
    }
}

/// An operator's action on a message. Leased messages are always refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Removes it, in any state but leased. Of a delayed message this is the
    /// cancellation of its schedule.
    Delete,
    /// Appends it to another queue, as ready and with no attempts made.
    Move {
        /// Must exist and have capacity.
        to: QueueName,
    },
    /// A ready or delayed message becomes ready at that time; now if it is past.
    Reschedule {
        /// From now.
        delay: Millis,
        /// Or at a time, if that is later.
        deliver_at: Timestamp,
    },
    /// A message of the dead set becomes ready again in its old position; one
    /// that came as a dead letter goes back to the queue it came from. Attempts
    /// start anew.
    Redrive {
        /// Where to instead; must exist.
        to: Option<QueueName>,
        /// Index of the entry with which this redrive began: at most that of this
        /// one. None = it begins here.
        continues: Option<u64>,
    },
    /// Restores a redriven message to its state before the redrive.
    UndoRedrive {
        /// Index of the entry with which that redrive began.
        redrive: u64,
    },
}

/// One lease and its end, or its extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settlement {
    /// Which lease.
    pub token: Token,
    /// What becomes of it.
    pub verdict: Verdict,
}

impl Settlement {
    /// Gives a lease back without using an attempt.
    #[must_use]
    pub fn release(token: Token) -> Self {
        let verdict = Verdict::Release;
        Self { token, verdict }
    }
}

/// How a holder settles or extends its lease, or annotates its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// Done: the message leaves.
    Ack,
    /// Failed: counts as an attempt.
    Nack {
        /// None = the queue's backoff.
        delay: Option<Millis>,
        /// Kept as the last error; up to 1,024 bytes.
        reason: String,
    },
    /// Given back untouched, to its old position, at once.
    Release,
    /// To the dead-letter queue or the dead set.
    DeadLetter {
        /// Kept as the last error; up to 1,024 bytes.
        reason: String,
    },
    /// The lease ends this long from now instead. None = the queue's default.
    Extend {
        /// From now.
        lease: Option<Millis>,
    },
    /// Merges annotations into those of the message, and leaves the lease as it is. If the result would exceed the
    /// [limits](super::check_annotations), they replace the old ones. In a transaction, it must come before the lease's other verdict.
    Annotate(Annotations),
    /// RabbitMQ's rejection without a requeue: as `DeadLetter`, but a queue with `discard_dead_letters` and no dead-letter
    /// target drops the message.
    Reject {
        /// Kept as the last error; up to 1,024 bytes.
        reason: String,
    },
    /// Given back by its consumer, without using an attempt. Unlike a release, it may be delayed, and shows that the consumer works.
    Return {
        /// None = the queue's backoff, by the message's deliveries.
        delay: Option<Millis>,
        /// For the trace; up to 1,024 bytes.
        reason: String,
    },
}

/// What to do when a queue is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Overflow {
    /// Refuse the publish.
    #[default]
    Reject,
    /// Drop ready messages from the head, dead-lettering them if the queue has a dead-letter target.
    DropHead,
}

impl Overflow {
    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Reject => "reject",
            Self::DropHead => "drop-head",
        }
    }
}

/// What a queue does with a message whose dedup id it knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DedupMode {
    /// Drop the new message.
    #[default]
    Drop,
    /// Replace the waiting message.
    Replace,
}

impl DedupMode {
    /// The mode with this name, in any case.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        ([Self::Drop, Self::Replace].into_iter()).find(|mode| mode.name().eq_ignore_ascii_case(name))
    }

    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Drop => "drop",
            Self::Replace => "replace",
        }
    }
}

/// In a queue that [replaces](DedupMode::Replace), a message with this header only removes the waiting message with its dedup id.
pub const DEDUP_CANCEL_HEADER: &str = "x-dedup-cancel";

/// Whether a value of [`DEDUP_CANCEL_HEADER`] is true. The type of an AMQP value follows it after a space.
#[must_use]
pub fn means_cancel(value: &str) -> bool {
    let word = value.split_whitespace().next().unwrap_or_default();
    (["true", "yes", "1"].iter()).any(|known| word.eq_ignore_ascii_case(known))
}
