//! The JSON records of the audit log.
//!
//! They are separate from the state machine's types because readers do not link the state machine. Fields
//! with a default value (absent, empty, false, no delay) are omitted. Random 64-bit ids (node, client,
//! session) are decimal strings, so that readers with floating-point numbers do not round them. [`FORMAT`]
//! changes only when a reader of the previous format would misread a record; new fields and kinds do not
//! change it. See `docs/audit-log.md`.

use serde::{Deserialize, Serialize};

/// The version that [`Record::Opened`] names.
pub const FORMAT: u32 = 1;

/// One line of an audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Record {
    /// A process opened the data directory. The entries replayed after its last snapshot follow.
    Opened(Opened),
    /// The state was replaced by that of a snapshot, on start or because the log was too far behind.
    Restored(Restored),
    /// An entry was applied.
    Entry(Entry),
}

/// The start of a node's incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opened {
    /// See [`FORMAT`].
    pub format: u32,
    /// The node's id, decimal.
    pub node: String,
}

/// The state was replaced by a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// Index of the snapshot's last entry.
    pub index: u64,
    /// Term of the leader that wrote that entry.
    pub term: u64,
    /// Cluster time there, in milliseconds.
    pub at_ms: u64,
    /// State hash there: 32 hexadecimal digits.
    pub hash: String,
}

/// An entry of the replicated log, with its results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its log index. One more than in the previous record, except after a restart or a snapshot.
    pub index: u64,
    /// Term of the leader that wrote it.
    pub term: u64,
    /// Cluster time after it, in milliseconds.
    pub at_ms: u64,
    /// State hash after it: 32 hexadecimal digits.
    pub hash: String,
    /// The new membership, if this is a membership entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<Members>,
    /// In the order in which they were applied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<Request>,
    /// Message events in order: first those of due deadlines, then those of each request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
}

/// The cluster's membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The voter sets that each need a quorum: one, or two during a membership change.
    pub voters: Vec<Vec<String>>,
    /// The non-voting members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<String>,
}

/// One request of a client, or of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// `client-sequence`, both decimal. Absent for requests that a node makes itself or on behalf of a
    /// stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The command and its reply.
    #[serde(flatten)]
    pub command: Command,
    /// The API's reason code if the request was refused, such as `QUEUE_FULL`. Absent on success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// For a retry: the index of the entry that executed the request. The retry changed nothing and got the
    /// original outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeats: Option<u64>,
}

/// A command, tagged by `kind`, with its reply. The reply's fields are absent if the command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[allow(missing_docs)] // as in the API
pub enum Command {
    Publish(Publish),
    Lease {
        queue: String,
        max_messages: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease_ms: Option<u64>,
        #[serde(default, skip_serializing_if = "is_zero")]
        wait_ms: u64,
        /// Tokens of the leases granted immediately. Later grants appear only in the events.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        leased: Vec<String>,
        /// No message was available, so the call waits.
        #[serde(default, skip_serializing_if = "is_false")]
        waits: bool,
    },
    Settle {
        settlements: Vec<Settlement>,
    },
    /// Applied or refused as a whole.
    Transact {
        settlements: Vec<Settlement>,
        publishes: Vec<Publish>,
    },
    Operate {
        queue: String,
        /// `delete`, `move`, `reschedule`, `redrive`, `undo-redrive`.
        operation: String,
        messages: Vec<Operated>,
    },
    DeclareQueue {
        queue: String,
        #[serde(default, skip_serializing_if = "is_false")]
        created: bool,
        /// The settings after the entry. Absent if the queue was deleted by then.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        settings: Option<Settings>,
    },
    UpdateQueue {
        queue: String,
        /// The settings after the entry. Absent if there is no such queue.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        settings: Option<Settings>,
    },
    PurgeQueue {
        queue: String,
        /// Of `ready`, `delayed`, `dead`.
        states: Vec<String>,
        #[serde(default, skip_serializing_if = "is_zero")]
        purged: u64,
    },
    PauseQueue {
        queue: String,
        paused: bool,
    },
    DeleteQueue {
        queue: String,
        #[serde(default, skip_serializing_if = "is_zero")]
        deleted: u64,
    },
    DeclareExchange {
        exchange: String,
        #[serde(default, skip_serializing_if = "is_false")]
        created: bool,
    },
    UpdateExchange {
        exchange: String,
    },
    DeleteExchange {
        exchange: String,
    },
    Bind(Binding),
    Unbind(Binding),
    AttachSession {
        session: String,
        node: String,
        incarnation: u64,
        #[serde(default, skip_serializing_if = "is_zero")]
        epoch: u64,
        #[serde(default, skip_serializing_if = "is_false")]
        resumed: bool,
    },
    DetachSession {
        session: String,
        epoch: u64,
    },
    CloseSession {
        session: String,
        epoch: u64,
    },
    AbortSession {
        session: String,
        epoch: u64,
    },
    BeginLeadership,
    Consume {
        session: String,
        consumer: u32,
        queue: String,
        credit: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease_ms: Option<u64>,
    },
    CancelConsumer {
        session: String,
        consumer: u32,
    },
    SetCredit {
        session: String,
        consumer: u32,
        credit: u32,
    },
    NodeUp {
        node: String,
        incarnation: u64,
    },
    NodeDown {
        node: String,
        incarnation: u64,
    },
    NodeSilent {
        node: String,
        incarnation: u64,
    },
    NodeGone {
        node: String,
        incarnation: u64,
    },
    /// Wall time is this much ahead of cluster time from now on.
    SetWallOffset {
        offset_ms: i64,
    },
    /// The leader has read this many dead letters.
    RouteLetters {
        letters: usize,
    },
    /// From now on, dead letters make no copies if `is_alarm`.
    SetCopyLimits {
        is_alarm: bool,
    },
    /// Only advances cluster time.
    Tick,
    /// The machine version is raised.
    Upgrade {
        machine_version: u8,
    },
    SetSharedCredit {
        session: String,
        group: u16,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        credit: Option<u32>,
    },
    /// One message is leased for a session; the events say which.
    Get {
        session: String,
        queue: String,
    },
    DeclareVhost {
        vhost: String,
    },
    DeleteVhost {
        vhost: String,
    },
    /// Users, permissions, tokens or quotas are changed.
    ChangeAccess {
        change: String,
    },
    SetSchedule {
        schedule: String,
        #[serde(default, skip_serializing_if = "is_zero")]
        every_ms: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        cron: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        zone: String,
        #[serde(default, skip_serializing_if = "is_false")]
        skip_if_pending: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        queue: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exchange: Option<String>,
        #[serde(default, skip_serializing_if = "is_false")]
        created: bool,
    },
    PauseSchedule {
        schedule: String,
        #[serde(default, skip_serializing_if = "is_false")]
        paused: bool,
    },
    DeleteSchedule {
        schedule: String,
    },
    /// The leader decides the occurrence that is due, if there is one, and stores the next time.
    AdvanceSchedule {
        schedule: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        planned_ms: Option<u64>,
        /// The number of earlier times that are passed over.
        #[serde(default, skip_serializing_if = "is_zero")]
        missed: u64,
        /// Absent if there is no further time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_ms: Option<u64>,
        #[serde(flatten)]
        occurrence: Occurrence,
    },
    RunSchedule {
        schedule: String,
        planned_ms: u64,
        #[serde(flatten)]
        occurrence: Occurrence,
    },
}

/// The result of a schedule's occurrence. Empty if there was none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Occurrence {
    /// `published`, `pending`, `duplicate`, `unroutable`, `refused`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub result: String,
    /// One if the result is `published`. It is a list, as in a transaction.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publishes: Vec<Publish>,
}

/// Messages for one queue or exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// The target, if it is a queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The target, if it is an exchange.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    /// Number of messages.
    pub count: u32,
    /// The options of each message. Omitted if all are defaults.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<PublishOptions>,
    /// Id of the first, `index-number`; the others have the numbers after it. Absent if it was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<String>,
    /// The messages that were deduplicated by their dedup id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<Duplicate>,
    /// Indexes of the messages that matched no binding.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unroutable: Vec<u32>,
}

/// The publish options of one message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)] // as in the API
pub struct PublishOptions {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub routing_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dedup_id: String,
    #[serde(skip_serializing_if = "is_zero_u8")]
    pub priority: u8,
    #[serde(skip_serializing_if = "is_zero")]
    pub delay_ms: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub deliver_at_ms: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub ttl_ms: u64,
}

/// A message that was deduplicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicate {
    /// Its zero-based index in the publish.
    pub place: u32,
    /// Id of the original message.
    pub first: String,
    /// State of the original message: `ready`, `leased`, `acked`, …
    pub state: String,
}

/// The settlement of one lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settlement {
    /// `queue.position.attempt.fence`, decimal.
    pub token: String,
    /// `ack`, `nack`, `release`, `dead-letter`, `extend`.
    pub verdict: String,
    /// The redelivery delay of a nack, or the new duration of an extend. Absent = the queue's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// Why this settlement was refused, as in [`Request::refused`]. Absent on success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// The new lease deadline after an extend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
}

/// A message that an operator named.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operated {
    /// Its id; absent if it was named by its dedup id and not found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Its dedup id, if it was selected by that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_id: Option<String>,
    /// Why the operation was refused for this message. Absent on success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

/// From an exchange to a queue or an exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The source exchange.
    pub exchange: String,
    /// The destination, if it is a queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_queue: Option<String>,
    /// The destination, if it is an exchange.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_exchange: Option<String>,
    /// The binding key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub routing_key: String,
}

/// The queue settings that affect messages. Zero = off or unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)] // as in the API
pub struct Settings {
    pub lease_ms: u64,
    pub max_deliveries: u32,
    pub max_length: u64,
    pub max_bytes: u64,
    /// `reject`, `drop-head`.
    pub overflow: String,
    pub message_ttl_ms: u64,
    pub backoff_initial_ms: u64,
    pub backoff_max_ms: u64,
    pub priority_ageing_ms: u64,
    pub group_concurrency: u32,
    pub single_active_consumer: bool,
    pub dedup_window_ms: u64,
    pub dedup_max_ids: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_exchange: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<Rate>,
    /// Zero = the default for the rate.
    #[serde(skip_serializing_if = "is_zero")]
    pub rate_burst: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_rate_limit: Option<Rate>,
    /// Zero = the default for the rate.
    #[serde(skip_serializing_if = "is_zero")]
    pub group_rate_burst: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub max_leased: u64,
}

/// A rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    /// The number of lease grants.
    pub count: u32,
    /// The time in which they are allowed.
    pub per_ms: u64,
}

/// A message event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Its id, `index-number`.
    pub message: String,
    /// Name of the queue where it happened.
    pub queue: String,
    /// Id of that queue. A queue that is recreated with the same name has a new id.
    pub queue_id: u64,
    /// The kind of event and its details.
    #[serde(flatten)]
    pub change: Change,
}

/// A kind of event, tagged by `change` with the name that the API's trace uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
#[allow(missing_docs)] // as in the API
pub enum Change {
    /// It entered the queue by a publish.
    Published {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exchange: Option<String>,
        /// Not ready before this.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until_ms: Option<u64>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        dedup_id: String,
    },
    /// It entered the queue from another one.
    Arrived {
        from: String,
        /// How it left that one: `dead-lettered`, `moved`.
        exit: String,
    },
    /// Another publish with its dedup id was deduplicated.
    Duplicate {
        /// The id that the duplicate would have had.
        refused: String,
    },
    /// It reached no queue. `queue` and `queue_id` are those of its exchange.
    Unroutable,
    /// Its delay has passed.
    Due,
    /// A lease began.
    Leased {
        /// Grows with every lease of every message: the last part of the token.
        fence: u64,
        /// From 1.
        attempt: u32,
        /// When the lease ends.
        until_ms: u64,
        #[serde(flatten)]
        holder: Holder,
    },
    /// The lease deadline was changed.
    Extended {
        until_ms: u64,
    },
    Nacked(Returned),
    LeaseExpired(Returned),
    Released(Returned),
    SessionEnded(Returned),
    ConnectionBroke(Returned),
    /// An operator changed its delivery time.
    Rescheduled {
        /// When it becomes ready. Absent = at once.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until_ms: Option<u64>,
    },
    /// It entered the dead set of the queue.
    Died {
        /// `rejected`, `max-deliveries`, `expired`, `dropped-by-limit`.
        reason: String,
    },
    Redriven,
    RedriveUndone,
    /// It was acknowledged.
    Acked,
    Expired,
    /// It was dead-lettered to these queues, possibly none.
    DeadLettered {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        to: Vec<String>,
    },
    Dropped,
    Deleted,
    /// It was moved to these queues.
    Moved {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        to: Vec<String>,
    },
}

/// A lease ended, and the message will be redelivered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Returned {
    /// When it becomes ready. Absent = at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
}

/// Who holds a lease: a consumer of a session, or a client that pulled it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)] // as in the API
pub struct Holder {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde asks for it
fn is_zero(value: &u64) -> bool {
    *value == 0
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde asks for it
fn is_zero_u8(value: &u8) -> bool {
    *value == 0
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde asks for it
fn is_false(value: &bool) -> bool {
    !*value
}
