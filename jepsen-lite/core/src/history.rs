//! The history: every client request and its response.
//!
//! Times come from the harness's monotonic clock, relative to the start of the history. The broker's fences, log
//! positions and cluster time are stored separately and never mixed with them. The broker's times are recorded as it
//! showed them, and are cluster time [once converted](crate::wall_time).
//!
//! Each operation belongs to a *process*, a number unique to one participant of the run; a replacement participant
//! gets a new number. A process may have several operations in flight. If it gives up or is killed before the
//! response, the outcome is [unknown](Outcome::Unknown).
//!
//! A transaction has no record of its own. Its publishes and settlements are recorded like any others, and share
//! their times, request id, log position and [`transaction`](Publish::transaction) number.
//!
//! On disk, a history is one [`Record`] per line, in order of completion.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::definition::{Definition, Permit};
pub use crate::ids::{MessageId, RequestId};
use crate::view::{Counts, Obstacle, Seen, Settings};

/// The reason code for settling a lease that is not current.
pub const STALE_LEASE: &str = "STALE_LEASE";
/// The reason code for publishing to a full queue.
pub const QUEUE_FULL: &str = "QUEUE_FULL";

/// The response time of a request whose response never arrived, and whose outcome was [resolved](crate::resolve)
/// from the log.
pub const NEVER: Duration = Duration::MAX;

/// The outcome of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome<T> {
    /// It took effect.
    Done(T),
    /// It did not take effect and never will. Holds the reason code, such as `QUEUE_FULL`, if the broker refused
    /// it.
    Refused(Option<String>),
    /// It may have taken effect, or may still do so.
    #[default]
    Unknown,
}

/// The log position at which a request took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Place {
    /// Index of the entry.
    pub index: u64,
    /// Term of the leader that answered.
    pub term: u64,
    /// Cluster time of the entry.
    pub time_ms: u64,
    /// The node that answered, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
}

/// One publish of one message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Publish {
    /// The publishing process. One process's publishes are ordered.
    pub process: u32,
    /// When the request was sent.
    #[serde(with = "nanos")]
    pub invoked: Duration,
    /// When the response arrived, or the client stopped waiting.
    #[serde(with = "nanos")]
    pub answered: Duration,
    /// The request id, which makes retries idempotent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
    /// Its position in the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    /// Messages of one process with the same number were one batch, in this order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch: Option<u64>,
    /// The transaction it belonged to, as a number unique in the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transaction: Option<u64>,
    /// Unique, and stored at the start of the body. Retries of a message under its dedup id have the same key.
    pub key: u64,
    /// The destination: a queue, unless `exchange` is set.
    pub queue: String,
    /// `queue` names an exchange.
    #[serde(skip_serializing_if = "is_false")]
    pub exchange: bool,
    /// Its routing key, followed by its `CC` keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routing_keys: Vec<String>,
    /// The group of the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The priority, 0 to 9.
    #[serde(skip_serializing_if = "is_zero")]
    pub priority: u32,
    /// Its dedup id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup_id: Option<String>,
    /// The delay before the message becomes ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// Its TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// It was dropped as a duplicate of a known dedup id; the outcome names the first message.
    #[serde(skip_serializing_if = "is_false")]
    pub duplicate: bool,
    /// The outcome.
    pub outcome: Outcome<MessageId>,
}

/// One delivery that a process received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Delivery {
    /// The receiving process.
    pub process: u32,
    /// When the process received it.
    #[serde(with = "nanos")]
    pub received: Duration,
    /// The source queue.
    pub queue: String,
    /// The message id.
    pub message: MessageId,
    /// The key in the body; `None` if the body is corrupt.
    pub key: Option<u64>,
    /// The group of the message, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The priority, 0 to 9.
    #[serde(skip_serializing_if = "is_zero")]
    pub priority: u32,
    /// The dedup id of the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup_id: Option<String>,
    /// The lease token.
    pub token: String,
    /// Orders all leases of all messages.
    pub fence: u64,
    /// As reported by the broker.
    pub attempt: u32,
    /// As reported by the broker.
    #[serde(skip_serializing_if = "is_false")]
    pub redelivered: bool,
    /// The requested lease duration, in cluster time.
    pub lease_ms: u64,
    /// When it ends, in cluster time.
    pub leased_until_ms: u64,
    /// When the message was published, in cluster time.
    pub published_at_ms: u64,
    /// Only expiry or a settlement can end the lease: it was pulled, or its consumer stays open.
    pub ends_by_time: bool,
    /// The log position of the grant, or of the session's resumption if it was resumed since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    /// The connection it arrived on, as a number unique in the run; 0 if unknown.
    #[serde(skip_serializing_if = "is_zero")]
    pub stream: u32,
    /// Its consumer, as a number unique in the run, and that consumer's prefetch. Set if these are to be checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<(u64, u32)>,
    /// For a dead letter: the reported reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub died_of: Option<String>,
    /// For a dead letter: the reported source queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub died_in: Option<String>,
    /// For a dead letter: the reported number of attempts in the source queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub died_after: Option<u32>,
    /// Set if a schedule published the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<Occurrence>,
}

/// The headers that a schedule adds to its message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occurrence {
    /// The schedule's name.
    pub schedule: String,
    /// The planned time, as RFC 3339 in UTC with milliseconds. Such texts sort by time.
    pub planned: String,
}

/// The kind of a settlement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SettleKind {
    /// Processing succeeded.
    #[default]
    Ack,
    /// Processing failed.
    Nack,
    /// Returns the message without using an attempt.
    Release,
    /// Dead-letters the message.
    DeadLetter,
    /// Extends the lease.
    Extend,
}

/// One settlement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settle {
    /// The requesting process.
    pub process: u32,
    /// When the request was sent.
    #[serde(with = "nanos")]
    pub invoked: Duration,
    /// When the response arrived, or the client stopped waiting.
    #[serde(with = "nanos")]
    pub answered: Duration,
    /// The request id, which makes retries idempotent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
    /// Its position in the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    /// The transaction it belonged to, as a number unique in the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transaction: Option<u64>,
    /// The lease token.
    pub token: String,
    /// The kind of settlement.
    pub wish: SettleKind,
    /// For a nack: the delay before the message is ready again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// For a successful extend: the new end of the lease, in cluster time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leased_until_ms: Option<u64>,
    /// The outcome.
    pub outcome: Outcome<()>,
}

/// A pull request. Its deliveries are recorded separately. The request is recorded because one of unknown outcome
/// may have leased messages that no client received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Receive {
    /// The requesting process.
    pub process: u32,
    /// When the request was sent.
    #[serde(with = "nanos")]
    pub invoked: Duration,
    /// When the response arrived, or the client stopped waiting.
    #[serde(with = "nanos")]
    pub answered: Duration,
    /// The request id, which makes retries idempotent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
    /// The source queue.
    pub queue: String,
    /// The maximum number of messages requested.
    pub max: u32,
    /// The number of messages received.
    pub outcome: Outcome<u32>,
}

/// A read of a queue's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Read {
    /// The requesting process.
    pub process: u32,
    /// When the request was sent.
    #[serde(with = "nanos")]
    pub invoked: Duration,
    /// When the response arrived.
    #[serde(with = "nanos")]
    pub answered: Duration,
    /// Which queue.
    pub queue: String,
    /// The response reflects everything up to this log index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_index: Option<u64>,
    /// The result.
    pub view: View,
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum View {
    /// Its counts.
    Counts(Counts),
    /// Its messages; all of them if `whole`.
    Messages {
        /// There were no others.
        whole: bool,
        /// By position.
        messages: Vec<Seen>,
    },
    /// Its delivery obstacles, and its counts at the same moment.
    Obstacles {
        /// Its counts.
        counts: Counts,
        /// In the order of the response.
        obstacles: Vec<Obstacle>,
    },
}

/// A step of a reader of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderStep {
    /// The reading process.
    pub process: u32,
    /// The reader, as a number unique in the run.
    pub reader: u64,
    /// When the process received it. For the first step, when it asked for the reader.
    #[serde(with = "nanos")]
    pub at: Duration,
    /// The stream.
    pub queue: String,
    /// Where the step begins.
    pub offset: u64,
    /// What the reader got there.
    pub item: Item,
}

/// What a reader of a stream gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Item {
    /// The reader is open.
    Start,
    /// A message.
    Message {
        /// Its id.
        id: MessageId,
        /// The key in its body; `None` if the body is corrupt.
        key: Option<u64>,
    },
    /// The stream has no message before this offset.
    Gap(u64),
    /// The reader began at the oldest message, and has read all that the stream had then.
    End,
}

/// An operator's request on a queue or exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Operation {
    /// The requesting process.
    pub process: u32,
    /// When the request was sent.
    #[serde(with = "nanos")]
    pub invoked: Duration,
    /// When the response arrived, or the client stopped waiting.
    #[serde(with = "nanos")]
    pub answered: Duration,
    /// The request id, which makes retries idempotent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestId>,
    /// Its position in the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    /// Which queue or exchange.
    pub queue: String,
    /// The requested action.
    pub act: Act,
    /// The number of messages, queues or bindings affected.
    pub outcome: Outcome<u64>,
}

/// An operator action.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Act {
    /// Ensures that it exists.
    Declare(Settings),
    /// Ensures that an exchange of this kind exists.
    DeclareExchange(String),
    /// Binds it to this exchange.
    Bind(String),
    /// Removes its messages, except leased ones.
    #[default]
    Purge,
    /// Deletes it.
    Delete,
    /// Redrives dead letters.
    Redrive,
    /// Removes, moves or reschedules single messages.
    Operate(String),
    /// Sets a schedule that publishes to it.
    Schedule {
        /// The schedule's name.
        name: String,
        /// The key in the body of all its messages.
        key: u64,
    },
    /// Adds a definition.
    Define(Definition),
    /// Removes a definition, or lets the broker remove it at any time.
    Undefine(Definition),
    /// From here on the broker may do this with the queue's messages. Nothing is sent.
    Permit(Permit),
    /// An AMQP connection, from its opening to its end. It is done if the client closed it in order, refused if the broker
    /// closed it, and unknown if it broke.
    Connect {
        /// As in [`Delivery::stream`].
        number: u32,
        /// The node, counted from 0.
        node: usize,
    },
    /// The connection with this number consumes the queue with automatic acks.
    ConsumeWithoutAcks(u32),
}

/// A lock holder's write to a register outside the broker.
///
/// The register accepts a write only if it has seen no higher fence, so it refuses a former holder. The holder has
/// read the register under the same fence, and writes that value plus one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Write {
    /// The writing process.
    pub process: u32,
    /// The time of the write, which is instantaneous.
    #[serde(with = "nanos")]
    pub at: Duration,
    /// The fence of the lock that the process believes it holds.
    pub fence: u64,
    /// The value it had read.
    pub read: u64,
    /// Whether the register accepted the write.
    pub taken: bool,
}

/// A process was killed, with its in-flight requests and unsettled deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kill {
    /// The killed process.
    pub process: u32,
    /// The time of the kill.
    #[serde(with = "nanos")]
    pub at: Duration,
}

/// A phase marker written by the harness: `load`, `heal`, `whole`, `drain`, `drained`, `barrier`. Checkers use
/// [`Mark::WHOLE`] and [`Mark::DRAINED`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mark {
    /// The time of the marker.
    #[serde(with = "nanos")]
    pub at: Duration,
    /// The name of the phase.
    pub name: String,
    /// Human-readable detail.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The last log index at that moment, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
}

/// All records of a run, by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// In order of completion.
    pub publishes: Vec<Publish>,
    /// In the order of receipt.
    pub deliveries: Vec<Delivery>,
    /// In order of completion.
    pub settles: Vec<Settle>,
    /// In order of completion.
    pub receives: Vec<Receive>,
    /// In order of completion.
    pub reads: Vec<Read>,
    /// In the order of each reader.
    pub reader_steps: Vec<ReaderStep>,
    /// In order of completion.
    pub operations: Vec<Operation>,
    /// In the order in which the register saw them.
    pub writes: Vec<Write>,
    /// In chronological order.
    pub kills: Vec<Kill>,
    /// In chronological order.
    pub marks: Vec<Mark>,
}

/// A line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
#[allow(missing_docs)] // each is told of with its type
pub enum Record {
    Publish(Publish),
    Delivery(Delivery),
    Settle(Settle),
    Receive(Receive),
    Read(Read),
    ReaderStep(ReaderStep),
    Operation(Operation),
    Write(Write),
    Kill(Kill),
    Mark(Mark),
}

/// Counts of the operations recorded so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Publishes that were confirmed.
    pub confirmed: usize,
    /// Deliveries that were received.
    pub delivered: usize,
    /// Settlements that succeeded.
    pub settled: usize,
    /// Deliveries of messages that had been leased before.
    pub redelivered: usize,
    /// Publishes and settlements of unknown outcome.
    pub unknown: usize,
    /// Settlements that were refused, most of them for a stale token.
    pub refused: usize,
}

impl<T> Outcome<T> {
    /// The result, if the request took effect.
    pub fn done(&self) -> Option<&T> {
        match self {
            Self::Done(value) => Some(value),
            Self::Refused(_) | Self::Unknown => None,
        }
    }

    /// Whether the request is known to have taken effect.
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }

    /// Whether the request is known to have had no effect.
    pub fn is_refused(&self) -> bool {
        matches!(self, Self::Refused(_))
    }

    /// Whether the outcome is unknown.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown)
    }

    /// Maps the result of a successful request.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Self::Done(value) => Outcome::Done(change(value)),
            Self::Refused(reason) => Outcome::Refused(reason),
            Self::Unknown => Outcome::Unknown,
        }
    }
}

impl SettleKind {
    /// Whether it ends the lease.
    #[must_use]
    pub fn is_final(self) -> bool {
        self != Self::Extend
    }
}

impl Default for View {
    fn default() -> Self {
        Self::Counts(Counts::default())
    }
}

impl View {
    /// The counts, if it shows them.
    #[must_use]
    pub fn counts(&self) -> Option<&Counts> {
        match self {
            Self::Counts(counts) | Self::Obstacles { counts, .. } => Some(counts),
            Self::Messages { .. } => None,
        }
    }
}

impl Delivery {
    /// When the lease began, in cluster time.
    #[must_use]
    pub fn granted_at_ms(&self) -> u64 {
        self.leased_until_ms.saturating_sub(self.lease_ms)
    }
}

impl Occurrence {
    /// Reads the headers of a message. `None` if it names no schedule.
    #[must_use]
    pub fn of(headers: &BTreeMap<String, String>) -> Option<Self> {
        Some(Self {
            schedule: headers.get("x-schedule")?.clone(),
            planned: headers.get("x-scheduled-at").cloned().unwrap_or_default(),
        })
    }
}

impl Mark {
    /// All faults are undone and the cluster serves again.
    pub const WHOLE: &'static str = "whole";
    /// The queues were drained: a message not delivered by this point is not in the broker.
    pub const DRAINED: &'static str = "drained";
    /// A shard was first seen on these nodes. The detail is like `2 on nodes 0 3 4`.
    pub const SHARD: &'static str = "shard";
    /// The operator sees another move of queues running, whose id is the marker's index, or none.
    pub const MOVE: &'static str = "move";
    /// The runbooks begin that may lose confirmed entries.
    pub const RESTORE: &'static str = "restore";
    /// Those runbooks have ended.
    pub const RESTORED: &'static str = "restored";
}

impl Record {
    /// The time of completion.
    #[must_use]
    pub fn at(&self) -> Duration {
        match self {
            Self::Publish(publish) => publish.answered,
            Self::Delivery(delivery) => delivery.received,
            Self::Settle(settle) => settle.answered,
            Self::Receive(receive) => receive.answered,
            Self::Read(read) => read.answered,
            Self::ReaderStep(step) => step.at,
            Self::Operation(operation) => operation.answered,
            Self::Write(write) => write.at,
            Self::Kill(kill) => kill.at,
            Self::Mark(mark) => mark.at,
        }
    }
}

impl History {
    /// Adds a record.
    pub fn push(&mut self, record: Record) {
        match record {
            Record::Publish(publish) => self.publishes.push(publish),
            Record::Delivery(delivery) => self.deliveries.push(delivery),
            Record::Settle(settle) => self.settles.push(settle),
            Record::Receive(receive) => self.receives.push(receive),
            Record::Read(read) => self.reads.push(read),
            Record::ReaderStep(step) => self.reader_steps.push(step),
            Record::Operation(operation) => self.operations.push(operation),
            Record::Write(write) => self.writes.push(write),
            Record::Kill(kill) => self.kills.push(kill),
            Record::Mark(mark) => self.marks.push(mark),
        }
    }

    /// All records, in order of completion.
    #[must_use]
    pub fn records(&self) -> Vec<Record> {
        let mut records: Vec<Record> = Vec::new();
        records.extend(self.publishes.iter().cloned().map(Record::Publish));
        records.extend(self.deliveries.iter().cloned().map(Record::Delivery));
        records.extend(self.settles.iter().cloned().map(Record::Settle));
        records.extend(self.receives.iter().cloned().map(Record::Receive));
        records.extend(self.reads.iter().cloned().map(Record::Read));
        records.extend(self.reader_steps.iter().cloned().map(Record::ReaderStep));
        records.extend(self.operations.iter().cloned().map(Record::Operation));
        records.extend(self.writes.iter().copied().map(Record::Write));
        records.extend(self.kills.iter().copied().map(Record::Kill));
        records.extend(self.marks.iter().cloned().map(Record::Mark));
        records.sort_by_key(Record::at);
        records
    }

    /// Writes one record a line.
    ///
    /// # Errors
    ///
    /// When it cannot be written.
    pub fn write(&self, to: &mut impl std::io::Write) -> Result<()> {
        for record in self.records() {
            serde_json::to_writer(&mut *to, &record).context("write a record")?;
            to.write_all(b"\n").context("write a record")?;
        }
        Ok(())
    }

    /// Reads one record per line. Skips an incomplete last line, which a killed writer leaves behind.
    ///
    /// # Errors
    ///
    /// When it cannot be read, or another line is no record.
    pub fn read(from: impl BufRead) -> Result<Self> {
        let mut history = Self::default();
        crate::lines::read(from, |record| history.push(record))?;
        Ok(history)
    }

    /// Counts the recorded operations.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let mut progress = Progress {
            delivered: self.deliveries.len(),
            redelivered: self
                .deliveries
                .iter()
                .filter(|delivery| delivery.redelivered)
                .count(),
            ..Progress::default()
        };
        for publish in &self.publishes {
            match publish.outcome {
                Outcome::Done(_) => progress.confirmed += 1,
                Outcome::Unknown => progress.unknown += 1,
                Outcome::Refused(_) => {}
            }
        }
        for settle in &self.settles {
            match settle.outcome {
                Outcome::Done(()) => progress.settled += 1,
                Outcome::Unknown => progress.unknown += 1,
                Outcome::Refused(_) => progress.refused += 1,
            }
        }
        progress
    }

    /// Every lease once, at its first receipt. A lease may be delivered again to a holder whose settlement has an
    /// unknown outcome.
    pub fn leases(&self) -> impl Iterator<Item = &Delivery> {
        let mut seen = BTreeSet::new();
        self.deliveries
            .iter()
            .filter(move |delivery| seen.insert(delivery.fence))
    }

    /// The leases of each message in each queue, by fence.
    #[must_use]
    pub fn leases_by_place(&self) -> BTreeMap<(&str, MessageId), Vec<&Delivery>> {
        self.leases_by(|delivery| (delivery.queue.as_str(), delivery.message))
    }

    /// The leases of each message over all queues, by fence.
    #[must_use]
    pub fn leases_by_message(&self) -> BTreeMap<MessageId, Vec<&Delivery>> {
        self.leases_by(|delivery| delivery.message)
    }

    fn leases_by<'a, K: Ord>(&'a self, key: impl Fn(&'a Delivery) -> K) -> BTreeMap<K, Vec<&'a Delivery>> {
        let mut leases: BTreeMap<_, Vec<&Delivery>> = BTreeMap::new();
        for delivery in self.leases() {
            leases.entry(key(delivery)).or_default().push(delivery);
        }
        for group in leases.values_mut() {
            group.sort_by_key(|delivery| delivery.fence);
        }
        leases
    }

    /// The settlements of each lease, by its token, in request order.
    #[must_use]
    pub fn settles_by_token(&self) -> BTreeMap<&str, Vec<&Settle>> {
        let mut settles: BTreeMap<_, Vec<&Settle>> = BTreeMap::new();
        for settle in &self.settles {
            settles.entry(settle.token.as_str()).or_default().push(settle);
        }
        for of_token in settles.values_mut() {
            of_token.sort_by_key(|settle| settle.invoked);
        }
        settles
    }
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde asks for it
fn is_false(value: &bool) -> bool {
    !value
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde asks for it
fn is_zero(value: &u32) -> bool {
    *value == 0
}

/// Times as whole nanoseconds.
mod nanos {
    use std::time::Duration;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_record_survives_its_line() -> Result<()> {
        let at = Duration::from_nanos;
        let message = MessageId { index: 7, number: 1 };
        let request = Some(RequestId {
            client: u64::MAX,
            sequence: 3,
        });
        let mut history = History::default();
        history.push(Record::Publish(Publish {
            answered: at(1),
            request,
            place: Some(Place {
                index: 7,
                term: 2,
                time_ms: 5,
                node: Some(1),
            }),
            outcome: Outcome::Done(message),
            ..Publish::default()
        }));
        history.push(Record::Publish(Publish {
            answered: at(2),
            outcome: Outcome::Refused(Some(QUEUE_FULL.to_owned())),
            duplicate: true,
            ..Publish::default()
        }));
        history.push(Record::Delivery(Delivery {
            received: at(3),
            message,
            key: Some(9),
            ..Delivery::default()
        }));
        history.push(Record::Settle(Settle {
            answered: at(4),
            outcome: Outcome::Done(()),
            ..Settle::default()
        }));
        history.push(Record::Receive(Receive {
            answered: at(5),
            ..Receive::default()
        }));
        for (time, view) in [
            (6, View::default()),
            (
                7,
                View::Messages {
                    whole: true,
                    messages: vec![Seen::default()],
                },
            ),
            (
                8,
                View::Obstacles {
                    counts: Counts::default(),
                    obstacles: vec![Obstacle::default()],
                },
            ),
        ] {
            history.push(Record::Read(Read {
                answered: at(time),
                view,
                ..Read::default()
            }));
        }
        history.push(Record::Operation(Operation {
            answered: at(9),
            act: Act::Declare(Settings::default()),
            ..Operation::default()
        }));
        history.push(Record::Write(Write {
            at: at(9),
            fence: 5,
            taken: true,
            ..Write::default()
        }));
        for item in [
            Item::Start,
            Item::Gap(3),
            Item::Message {
                id: message,
                key: Some(9),
            },
        ] {
            history.push(Record::ReaderStep(ReaderStep {
                process: 1,
                reader: 2,
                at: at(9),
                queue: "events".to_owned(),
                offset: 1 << 50,
                item,
            }));
        }
        history.push(Record::Kill(Kill {
            process: 4,
            at: at(10),
        }));
        history.push(Record::Mark(Mark {
            at: at(11),
            name: Mark::DRAINED.to_owned(),
            ..Mark::default()
        }));

        let mut lines = Vec::new();
        history.write(&mut lines)?;
        assert_eq!(lines.iter().filter(|&&byte| byte == b'\n').count(), 15);
        assert_eq!(History::read(&lines[..])?, history);

        let torn = &lines[..lines.len() - 5];
        assert_eq!(History::read(torn)?.marks, []);
        let mut broken = lines;
        broken[3] = b'#';
        assert!(History::read(&broken[..]).is_err());
        Ok(())
    }
}
