//! The commands of the state machine. Each log entry is a [batch](crate::batch) of commands from many clients.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::AccessChange;
pub use crate::dead_letter::{CopyLimits, LettersOf, LocatedLetters, Locations, StoredFields, UnreadLetter};
pub use crate::exchange::names_delayed_type;
use crate::ids::{
    ConsumerId, ExchangeName, Incarnation, MessageId, Millis, NodeId, QueueId, QueueName, RequestId,
    ScheduleName, SessionId, Timestamp, Token, VhostName,
};
use crate::placement::{Define, PlacementChange, ShardChange};
use crate::policy::{Policy, PolicyId};
use crate::schedule::ScheduleChange;
pub use crate::setting_value::{Given, Literal};
pub use crate::settings::{
    DelayedRetry, DelayedReturns, ExchangeSettings, ExchangeSettingsPatch, Settings, SettingsPatch,
};
use crate::stream::Letter;
pub use crate::subject::Subject;
use crate::version::MachineVersion;

/// The name of a vhost's exchange that routes by queue name.
pub const DEFAULT_EXCHANGE: &str = "amq.default";

/// The topic exchange whose routing keys are the pub/sub channels of its vhost.
pub const PUBSUB_EXCHANGE: &str = "amq.pubsub";

/// The queues of direct replies have this name, a dot and a random suffix.
pub const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// The queue of an exchange of type `x-delayed-message` has this name, followed by that of the exchange.
pub const DELAY_QUEUE_PREFIX: &str = "amq.delayed.";
/// The name of a [backlog queue](Settings::is_backlog_queue) begins with this.
pub const BACKLOG_QUEUE_PREFIX: &str = "amq.backlog.";

/// A command, and the request id under which its outcome is remembered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// None for commands that nodes propose themselves, which are idempotent.
    pub id: Option<RequestId>,
    /// What to do.
    pub command: Command,
}

/// Everything that changes the state. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Declares a queue. Idempotent.
    DeclareQueue {
        /// Its name.
        name: QueueName,
        /// An unset field is the default for a new queue, and is not compared for an existing one.
        settings: SettingsPatch,
    },
    /// Changes the set fields of a queue's settings.
    UpdateQueue {
        /// Its name.
        name: QueueName,
        /// Unset fields stay unchanged.
        settings: SettingsPatch,
    },
    /// Removes the messages in certain states.
    PurgeQueue {
        /// Its name.
        name: QueueName,
        /// The states to purge.
        states: PurgeStates,
    },
    /// Deletes a queue, its messages and its consumers.
    DeleteQueue {
        /// Its name.
        name: QueueName,
        /// Refuse if it holds messages in any state.
        if_empty: bool,
        /// Refuse if it has consumers.
        if_unused: bool,
    },
    /// Adds messages to a queue, or to all queues to which an exchange routes
    /// them: all of them or none.
    Publish(Publish),
    /// Leases up to `count_max` messages now, or the first that become ready within `wait`.
    Lease {
        /// The queue.
        queue: QueueName,
        /// 1 to 1,000.
        count_max: u32,
        /// None = the queue's default.
        lease: Option<Millis>,
        /// Zero = answer at once.
        wait: Millis,
        /// The node that holds the caller. It receives later leases as an effect.
        node: NodeId,
    },
    /// Settles leases, each independently.
    Settle {
        /// The leases and their verdicts.
        settlements: Vec<Settlement>,
    },
    /// Opens a session on a node, or moves an existing one there, with its
    /// consumers and leases.
    AttachSession {
        /// The session.
        session: SessionId,
        /// The node that now holds its connection.
        node: NodeId,
        /// Of that node.
        incarnation: Incarnation,
    },
    /// Ends a session, unless it has been attached again since: removes its consumers and releases its leases.
    CloseSession {
        /// The session.
        session: SessionId,
        /// From the outcome of the attach.
        epoch: u64,
    },
    /// Adds a consumer to a session. If one with that id and queue exists, only its credit is updated.
    Consume {
        /// The session.
        session: SessionId,
        /// Within the session.
        consumer: ConsumerId,
        /// The queue.
        queue: QueueName,
        /// Most unsettled deliveries: 0 (paused) to 65,535.
        credit: u32,
        /// None = the queue's default.
        lease: Option<Millis>,
        /// For listings; up to 255 bytes.
        name: String,
        /// A consumer receives nothing while one of a higher priority can take the message.
        priority: i32,
    },
    /// Removes a consumer. Its leases stay with the session.
    CancelConsumer {
        /// The session.
        session: SessionId,
        /// Within the session.
        consumer: ConsumerId,
    },
    /// Sets a consumer's credit.
    SetCredit {
        /// The session.
        session: SessionId,
        /// Within the session.
        consumer: ConsumerId,
        /// Most unsettled deliveries: 0 (paused) to [`MachineVersion::credit_max`].
        credit: u32,
    },
    /// A node's process has started. Waiting lease requests of its earlier incarnations are cancelled, and their
    /// sessions end after [`SESSION_GRACE`](crate::limits::SESSION_GRACE) unless they are attached again, on any node.
    NodeUp {
        /// The node.
        node: NodeId,
        /// Its new incarnation.
        incarnation: Incarnation,
    },
    /// A node is presumed dead: the sessions and waiting lease requests of that incarnation end at once. If it is still
    /// running, it can attach sessions again.
    NodeDown {
        /// The node.
        node: NodeId,
        /// The incarnation that ended.
        incarnation: Incarnation,
    },
    /// Only advances time.
    Tick,
    /// Declares an exchange. Idempotent.
    DeclareExchange {
        /// Its name.
        name: ExchangeName,
        /// How it routes; cannot be changed later.
        kind: ExchangeKind,
        /// An unset field is the default for a new exchange, and is not compared for an existing one.
        settings: ExchangeSettingsPatch,
    },
    /// Changes the set fields of an exchange's settings.
    UpdateExchange {
        /// Its name.
        name: ExchangeName,
        /// Unset fields stay unchanged.
        settings: ExchangeSettingsPatch,
    },
    /// Deletes an exchange and the bindings from and to it.
    DeleteExchange {
        /// Its name.
        name: ExchangeName,
        /// Refuse if a binding leads from or to it.
        if_unused: bool,
    },
    /// Adds a binding. Idempotent.
    Bind(Binding),
    /// Removes a binding, if it is there.
    Unbind(Binding),
    /// Pauses or resumes delivery from a queue. Consumers stay attached, leases keep running, and publishes are
    /// accepted.
    PauseQueue {
        /// Its name.
        name: QueueName,
        /// False = resume.
        paused: bool,
    },
    /// Settles leases and publishes messages atomically.
    Transact {
        /// Each must name a different lease.
        settlements: Vec<Settlement>,
        /// In order.
        publishes: Vec<Publish>,
    },
    /// A session has lost its connection and may be resumed. It receives no messages, keeps its leases, and ends after
    /// [`SESSION_GRACE`](crate::limits::SESSION_GRACE) unless it is attached again.
    DetachSession {
        /// The session.
        session: SessionId,
        /// From the outcome of the attach.
        epoch: u64,
    },
    /// A node is unresponsive: the sessions of that and earlier incarnations are detached, and the waiting lease
    /// requests of its callers are cancelled.
    NodeSilent {
        /// The node.
        node: NodeId,
        /// The unresponsive incarnation.
        incarnation: Incarnation,
    },
    /// Applies an operation to selected messages of a queue, to each independently.
    Operate {
        /// The queue that holds them.
        queue: QueueName,
        /// 1 to 4,096.
        messages: Vec<Selector>,
        /// The operation.
        operation: Operation,
    },
    /// Raises the machine version for the entries after this one. It never goes down.
    Upgrade {
        /// Every member of the cluster supports it.
        to: MachineVersion,
    },
    /// Ends a session whose client's connection broke, if it has not been attached again since.
    /// Each of its leases counts as a failed attempt.
    AbortSession {
        /// The session.
        session: SessionId,
        /// From the outcome of the attach.
        epoch: u64,
    },
    /// The first command of a leadership, and the first of its entry: the time since the
    /// previous entry is added to running leases.
    BeginLeadership,
    /// Like `Consume`, for a consumer whose leases last as long as its session, or that is exclusive. A stream accepts one without
    /// credit, which lists a reader among its consumers.
    Subscribe {
        /// The session.
        session: SessionId,
        /// Within the session.
        consumer: ConsumerId,
        /// The queue.
        queue: QueueName,
        /// Most unsettled deliveries: 0 (paused) to [`MachineVersion::credit_max`].
        credit: u32,
        /// None = until the session ends.
        lease: Option<Millis>,
        /// For listings; up to 255 bytes.
        name: String,
        /// A consumer receives nothing while one of a higher priority can take the message.
        priority: i32,
        /// Refuse if the queue has a consumer, and refuse others while this one stays.
        exclusive: bool,
    },
    /// Leases the next message, if one is ready, until it is settled or the session ends.
    Get {
        /// The session.
        session: SessionId,
        /// The consumer id that the lease is counted under. No such consumer need exist.
        consumer: ConsumerId,
        /// The queue.
        queue: QueueName,
    },
    /// Limits the unsettled deliveries of a [group](ConsumerId::group) of consumers together.
    SetSharedCredit {
        /// The session.
        session: SessionId,
        /// Within the session.
        group: u16,
        /// 0 to 65,535; None = no limit.
        credit: Option<u32>,
    },
    /// Declares a vhost. Idempotent.
    DeclareVhost {
        /// Its name.
        name: VhostName,
    },
    /// Deletes a vhost with its queues and exchanges.
    DeleteVhost {
        /// Its name.
        name: VhostName,
        /// Refuse if one of its queues holds a message.
        if_empty: bool,
    },
    /// Changes users, permissions, tokens, quotas or their enforcement.
    ChangeAccess(Box<AccessChange>),
    /// Like `Publish`, but each queue takes or refuses the messages by itself. If some refuse, the reply is
    /// [`Overflowed`](crate::outcome::Reply::Overflowed). Messages for a missing queue are unroutable messages of the
    /// [default exchange](DEFAULT_EXCHANGE).
    Offer(Publish),
    /// Like `AttachSession`, for a session that no client can resume. It ends as soon as its node's process is gone.
    AttachConnection {
        /// The session.
        session: SessionId,
        /// The node that holds its connection.
        node: NodeId,
        /// Of that node.
        incarnation: Incarnation,
    },
    /// Like `CloseSession`, when the broker and not the client ends the session. No durable queue is deleted for it.
    InterruptSession {
        /// The session.
        session: SessionId,
        /// From the outcome of the attach.
        epoch: u64,
    },
    /// A node's process has ended. Its sessions that cannot be resumed end at once, and the others are detached.
    NodeGone {
        /// The node.
        node: NodeId,
        /// The incarnation that ended.
        incarnation: Incarnation,
    },
    /// Like `DeleteQueue`, but leased messages do not count, neither for `if_empty` nor in the reply.
    DeleteQueueIgnoringLeases {
        /// Its name.
        name: QueueName,
        /// Refuse if it holds messages that are not leased.
        if_empty: bool,
        /// Refuse if it has consumers.
        if_unused: bool,
    },
    /// Like `DeleteExchange` with `if_unused`, but bindings to the exchange do not count.
    DeleteExchangeIfNoSource {
        /// Its name.
        name: ExchangeName,
    },
    /// Adds or replaces a policy. In a large vhost, later entries apply it.
    SetPolicy(Box<Policy>),
    /// Removes a policy, if it is there.
    ClearPolicy(PolicyId),
    /// Adds, changes, deletes or advances a schedule.
    ChangeSchedule {
        /// Its name.
        name: ScheduleName,
        /// What to do.
        change: Box<ScheduleChange>,
    },
    /// In the root: changes a placement or the replicas of a shard.
    ChangePlacement(Box<PlacementChange>),
    /// In a shard: applies definitions of the root.
    Define(Box<Define>),
    /// In a shard: as [`SetCredit`](Self::SetCredit), but refused if the session was attached again since. So a node
    /// that a consumer has left cannot add to the credit that its new node divides.
    SetCreditInEpoch {
        /// The session.
        session: SessionId,
        /// The epoch of its attach.
        epoch: u64,
        /// The consumer.
        consumer: ConsumerId,
        /// The new credit.
        credit: u32,
    },
    /// Sets the offset of wall time to cluster time, after the nodes' clocks have changed.
    SetWallOffset(crate::WallOffset),
    /// Routes the dead letters that waited for the leader to read their contents. Idempotent.
    RouteLetters {
        /// The queue that holds them.
        queue: QueueId,
        /// By position. None for a content that cannot be decoded, whose message stays in the dead set.
        letters: BTreeMap<u64, Option<StoredFields>>,
    },
    /// Tells dead-letter exchanges when to make no copies.
    SetCopyLimits(CopyLimits),
    /// Applies what a node has learnt from other groups.
    ChangeShard(ShardChange),
    /// [`Bind`](Self::Bind) with arguments that the binding does not determine, for listings and exports.
    BindAsDeclared {
        /// It alone identifies the binding.
        binding: Binding,
        /// A JSON object. A binding that has such arguments already keeps them.
        arguments: String,
    },
    /// Records zones and standbys.
    ChangeSites(Box<crate::sites::SiteChange>),
    /// Removes the oldest messages of a [stream](crate::stream) or a history. The reply is
    /// [`Purged`](crate::outcome::Reply::Purged).
    TrimStream {
        /// Its queue.
        name: QueueName,
        /// The first offset that stays. One beyond the end removes all messages, and no later ones.
        before: u64,
    },
    /// Replaces messages of a stream or a history by a block.
    Pack(crate::stream::Pack),
}

impl Command {
    /// Releases leases without using an attempt.
    pub fn release(tokens: impl IntoIterator<Item = Token>) -> Self {
        Self::Settle {
            settlements: tokens.into_iter().map(Settlement::release).collect(),
        }
    }

    /// How many contents of the batch belong to it.
    #[must_use]
    pub fn contents(&self) -> usize {
        match self {
            Self::ChangeShard(ShardChange::Import(import)) => import.contents(),
            Self::Pack(_) => 1,
            _ => self.publishes().iter().map(|it| it.messages.len()).sum(),
        }
    }

    /// Its publishes, in the order of their contents.
    #[must_use]
    pub fn publishes(&self) -> &[Publish] {
        match self {
            Self::Publish(publish) | Self::Offer(publish) => std::slice::from_ref(publish),
            Self::Transact { publishes, .. } => publishes,
            Self::ChangeSchedule { change, .. } => change.publish().map_or(&[], std::slice::from_ref),
            _ => &[],
        }
    }
}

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
    /// As `Replay`, with what the messages had besides their contents. From machine version 6 on.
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// A later message with this id is dropped as a duplicate; up to 255 bytes.
    pub dedup_id: String,
    /// By name. The proposer includes them only where an exchange may match on them: in publishes to exchanges, and to
    /// queues with a dead-letter exchange or a `dedup_header`.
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

/// One copy of a message in a queue, written `17-0@5`. A queue never reuses a position.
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

/// How a holder settles or extends its lease.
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
