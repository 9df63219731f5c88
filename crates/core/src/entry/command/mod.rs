//! The commands of the state machine, with the subject of each. Each log entry is a [batch](crate::batch) of commands from many clients.

mod arguments;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::arguments::*;
use crate::access::AccessChange;
pub use crate::delivery::deferral::DEFERRAL_TOKEN;
pub use crate::message::annotations::{Annotations, annotation_bytes, check_annotations, keep_shortest};

pub use crate::config::setting_value::{Given, Literal};
pub use crate::config::settings::{
    DelayedRetry, DelayedReturns, ExchangeSettings, ExchangeSettingsPatch, Settings, SettingsPatch,
};
pub use crate::exchange::names_delayed_type;
use crate::ids::{
    ConsumerId, ExchangeName, Incarnation, Millis, NodeId, QueueId, QueueName, RequestId, ScheduleName,
    SessionId, Token, VhostName,
};
pub use crate::message::dead_letter::{
    CopyLimits, LettersOf, LocatedLetters, Locations, StoredFields, UnreadLetter,
};
pub use crate::message::dedup::id::{DEDUP_ORIGIN_HEADER, DedupMarks, Origin, dedup_id_without_marks};
use crate::placement::{Define, PlacementChange, ShardChange};
use crate::policy::{Policy, PolicyId};
use crate::schedule::ScheduleChange;

use crate::version::MachineVersion;

/// The name of a vhost's exchange that routes by queue name.
pub const DEFAULT_EXCHANGE: &str = "amq.default";

/// The topic exchange whose routing keys are the pub/sub channels of its vhost.
pub const PUBSUB_EXCHANGE: &str = "amq.pubsub";

/// The queues of direct replies have this name, a dot and a random suffix.
pub const REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// The prefix of an exclusive queue that only stands for a name which one connection has at a time. It needs machine version 7.
pub const SOLE_NAME: &str = "amq.rabbitmq.reply-to.sole.";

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
        settings: Box<SettingsPatch>,
    },
    /// Changes the set fields of a queue's settings.
    UpdateQueue {
        /// Its name.
        name: QueueName,
        /// Unset fields stay unchanged.
        settings: Box<SettingsPatch>,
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
        /// Most unsettled deliveries: 0 (paused) to [`UNLIMITED_CREDIT`](crate::limits::UNLIMITED_CREDIT).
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
        /// Most unsettled deliveries: 0 (paused) to [`UNLIMITED_CREDIT`](crate::limits::UNLIMITED_CREDIT).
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
        /// A line with a JSON object or nothing, and optionally a line with their types. A binding that already has such arguments keeps them.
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
    /// [`ChangeReaderAs`](Self::ChangeReaderAs) for a caller without a login or a permission. Nodes propose it under machine version 6.
    ChangeReader {
        /// The stream.
        queue: QueueName,
        /// 1 to 255 bytes.
        reader: String,
        /// What to do.
        change: crate::stream::ReaderChange,
    },
    /// Sets a consumer's link credit, which from then on takes the place of its own credit. Deliveries use it up, and settlements do
    /// not give it back. Idempotent. The reply is [`LinkCredit`](crate::outcome::Reply::LinkCredit).
    SetLinkCredit {
        /// The session.
        session: SessionId,
        /// The consumer.
        consumer: ConsumerId,
        /// The highest [grant](Token::grant) of this group that the node has passed on to its client.
        passed: u64,
        /// Most deliveries after that one: 0 to [`UNLIMITED_CREDIT`](crate::limits::UNLIMITED_CREDIT).
        credit: u32,
    },
    /// In the root: changes the [stored offset](crate::stream::NamedReader) of a reader, unless its name is another user's. The reply to
    /// a reset or a delete is [`FormerOffset`](crate::outcome::Reply::FormerOffset).
    ChangeReaderAs {
        /// The stream.
        queue: QueueName,
        /// 1 to 255 bytes.
        reader: String,
        /// What to do.
        change: crate::stream::ReaderChange,
        /// As the node that received the request has found.
        caller: Box<crate::stream::ReaderCaller>,
    },
    /// As `Get`, for the first delayed message whose [deferral token](DEFERRAL_TOKEN) is this one.
    GetDeferred {
        /// The session.
        session: SessionId,
        /// The queue.
        queue: QueueName,
        /// As the annotation has it.
        token: Bytes,
        /// None = until the session ends.
        lease: Option<Millis>,
    },
}

/// What a command acts on. Permissions, reserved names and the routing to shards all follow from it.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// The definition of a queue.
    Queue(&'a QueueName),
    /// The ready messages of a queue, which it takes as a worker.
    Deliveries(&'a QueueName),
    /// The stored messages of a queue, which it changes as an operator. A node sends it to each partition, and adds up
    /// their [`Reply::Purged`](crate::outcome::Reply::Purged), unless it is [`Command::Operate`].
    Messages(&'a QueueName),
    /// The definition of an exchange.
    Exchange(&'a ExchangeName),
    /// A binding.
    Binding(&'a Binding),
    /// A session, or nothing.
    Session,
    /// Anything else: several targets or leases, a schedule, a policy, or the cluster.
    Other,
}

// Every request is moved many times on its way to the log, so a large variant must box its fields.
const _: () = assert!(size_of::<Command>() <= 192);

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
            _ => self
                .publishes()
                .iter()
                .map(|publish| publish.messages.len())
                .sum(),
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

    /// What it acts on.
    #[must_use]
    pub fn subject(&self) -> Subject<'_> {
        // No wildcard: a new command must say what it acts on.
        match self {
            Self::DeclareQueue { name, .. }
            | Self::UpdateQueue { name, .. }
            | Self::PauseQueue { name, .. }
            | Self::DeleteQueue { name, .. }
            | Self::DeleteQueueIgnoringLeases { name, .. } => Subject::Queue(name),
            Self::Lease { queue, .. }
            | Self::Consume { queue, .. }
            | Self::Subscribe { queue, .. }
            | Self::Get { queue, .. }
            | Self::GetDeferred { queue, .. } => Subject::Deliveries(queue),
            Self::PurgeQueue { name: queue, .. }
            | Self::TrimStream { name: queue, .. }
            | Self::Operate { queue, .. } => Subject::Messages(queue),
            Self::DeclareExchange { name, .. }
            | Self::UpdateExchange { name, .. }
            | Self::DeleteExchange { name, .. }
            | Self::DeleteExchangeIfNoSource { name } => Subject::Exchange(name),
            Self::Bind(binding) | Self::BindAsDeclared { binding, .. } | Self::Unbind(binding) => {
                Subject::Binding(binding)
            }
            Self::AttachSession { .. }
            | Self::AttachConnection { .. }
            | Self::InterruptSession { .. }
            | Self::CloseSession { .. }
            | Self::DetachSession { .. }
            | Self::AbortSession { .. }
            | Self::CancelConsumer { .. }
            | Self::SetCredit { .. }
            | Self::SetCreditInEpoch { .. }
            | Self::SetLinkCredit { .. }
            | Self::SetSharedCredit { .. }
            | Self::Tick => Subject::Session,
            Self::Publish(_)
            | Self::Offer(_)
            | Self::Settle { .. }
            | Self::Transact { .. }
            | Self::ChangeSchedule { .. }
            | Self::SetPolicy(_)
            | Self::ClearPolicy(_)
            | Self::DeclareVhost { .. }
            | Self::DeleteVhost { .. }
            | Self::ChangeAccess(_)
            | Self::ChangePlacement(_)
            | Self::Define(_)
            | Self::NodeUp { .. }
            | Self::NodeDown { .. }
            | Self::NodeSilent { .. }
            | Self::NodeGone { .. }
            | Self::SetWallOffset(_)
            | Self::RouteLetters { .. }
            | Self::Pack(_)
            | Self::ChangeReader { .. }
            | Self::ChangeReaderAs { .. }
            | Self::SetCopyLimits(_)
            | Self::ChangeShard(_)
            | Self::ChangeSites(_)
            | Self::Upgrade { .. }
            | Self::BeginLeadership => Subject::Other,
        }
    }

    /// The version that must be in force before a node proposes this command: the first that has it, or
    /// [the floor](MachineVersion::FLOOR). A node that supports only older ones cannot decode it.
    #[must_use]
    pub fn machine_version(&self) -> MachineVersion {
        match self {
            Self::ChangeReaderAs { .. } | Self::GetDeferred { .. } => MachineVersion::V7,
            Self::DeclareQueue { settings, .. } | Self::UpdateQueue { settings, .. }
                if settings.needs_version_7() =>
            {
                MachineVersion::V7
            }
            _ if (self.publishes().iter()).any(|publish| publish.messages.iter().any(|it| it.is_lowest)) => {
                MachineVersion::V7
            }
            Self::SetPolicy(policy) if policy.queue.needs_version_7() => MachineVersion::V7,
            Self::Settle { settlements } | Self::Transact { settlements, .. }
                if (settlements.iter()).any(|settlement| {
                    matches!(
                        settlement.verdict,
                        Verdict::Reject { .. } | Verdict::Return { .. }
                    )
                }) =>
            {
                MachineVersion::V7
            }
            Self::Upgrade { to } => MachineVersion::FLOOR.max(*to),
            _ => MachineVersion::FLOOR,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Variants are added last. One without an arm in `machine_version` would stop the nodes of the last release.
    #[test]
    fn the_last_command_has_its_machine_version() {
        let unknown = serde::de::value::StrDeserializer::<serde::de::value::Error>::new("");
        let variants = Command::deserialize(unknown).unwrap_err().to_string();
        assert!(
            variants.ends_with("`GetDeferred`"),
            "give the new command an arm in `machine_version`, and name it here"
        );
    }
}
