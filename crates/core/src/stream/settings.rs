//! The type of a queue, and the settings, policies and commands that go with a stream.

use crate::command::{NewMessage, Settings, SettingsPatch};
use crate::ids::{Millis, QueueId, QueueName};
use crate::limits::SPAN_MAX;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::policy::{Policy, QueueType};
use crate::queue::invalid;

const MAX_AGE: &str = "max_age_ms";
const MAX_READY_BYTES: &str = "max_ready_bytes";

/// The settings that a stream may have. The others concern leases, dead letters or lifetimes.
const STREAM_SETTINGS: [&str; 6] = [
    MAX_AGE,
    "max_bytes",
    "dedup_window_ms",
    "dedup_max_ids",
    "arguments",
    "declared_by",
];

/// The keys of a policy that have no effect on a stream, and do not keep the policy from matching one. RabbitMQ treats
/// `consumer-timeout` like this. A stream must not lose its retention when a history or a dedup mode is added to a policy that it shares with queues.
const IGNORED_BY_STREAMS: [&str; 5] = [
    "consumer_timeout_ms",
    "keep_acked_ms",
    "keep_bytes",
    "dedup_mode",
    "dedup_delay_max_ms",
];

/// Reads RabbitMQ's `max-age`: a positive number with one of the units `Y`, `M`, `D`, `h`, `m` and `s`. More than ten years
/// count as ten.
#[must_use]
pub fn parse_max_age(text: &str) -> Option<Millis> {
    const DAY: u64 = 24 * 3_600;
    let units = [
        ('Y', 365 * DAY),
        ('M', 30 * DAY),
        ('D', DAY),
        ('h', 3_600),
        ('m', 60),
        ('s', 1),
    ];
    let (digits, seconds) = (units.iter()).find_map(|(unit, it)| Some((text.strip_suffix(*unit)?, it)))?;
    let count: u64 = digits.parse().ok().filter(|_| !digits.starts_with('+'))?;
    (count > 0).then(|| Millis(count.saturating_mul(seconds * 1_000)).min(SPAN_MAX))
}

impl Settings {
    /// Whether the queue is a [stream](crate::stream).
    #[must_use]
    #[inline]
    pub fn is_stream(&self) -> bool {
        self.queue_type == Some(QueueType::Stream)
    }

    /// Whether the queue keeps its acked messages.
    #[must_use]
    #[inline]
    pub fn keeps_history(&self) -> bool {
        self.keep_acked != Millis(0)
    }

    /// Whether the queue has messages that are read by offset.
    #[must_use]
    pub fn is_stream_or_keeps_history(&self) -> bool {
        self.is_stream() || self.keeps_history()
    }

    /// Refuses a read by offset, unless the queue is a stream.
    pub fn check_has_offsets(&self, queue: &QueueName) -> Result<(), Rejection> {
        match self.is_stream() {
            true => Ok(()),
            false => Err(Rejection::WrongQueueType {
                queue: queue.clone(),
                problem: "is no stream, so it has no offsets; consume from it".to_owned(),
            }),
        }
    }

    /// Refuses the declared settings that its type does not have.
    pub fn check_type(&self) -> Result<(), Rejection> {
        let mut names = self.declared_names().into_iter();
        let (refused, problem) = match self.is_stream() {
            true => (
                names.find(|name| !STREAM_SETTINGS.contains(name)),
                "a stream does not have this setting; limit it by max_age_ms or max_bytes",
            ),
            false => (
                names.find(|name| *name == MAX_AGE),
                "only a stream has this setting; use message_ttl_ms, or keep_acked_ms for a history",
            ),
        };
        refused.map_or(Ok(()), |name| Err(invalid(name, problem.to_owned())))
    }
}

impl SettingsPatch {
    /// Whether it sets a limit of a history.
    #[must_use]
    pub fn sets_history(&self) -> bool {
        self.keep_acked.is_some() || self.keep_bytes.is_some()
    }

    /// The `max_bytes` for a stream: the lower of the patch's `max_bytes` and `max_ready_bytes`, which holds RabbitMQ's
    /// `max-length-bytes`. A `max_ready_bytes` of 0 becomes 1 and keeps only the newest message, because a `max_bytes` of 0 is no limit.
    #[must_use]
    pub fn stream_bytes_max(&self) -> Option<u64> {
        let of_ready = self.ready_bytes_max.flatten().map(|max| max.max(1));
        let limits = [self.bytes_max.filter(|max| *max != 0), of_ready];
        limits.into_iter().flatten().min()
    }
}

impl Policy {
    /// Whether a queue of this type has all its keys.
    pub(crate) fn fits(&self, queue_type: QueueType) -> bool {
        match queue_type {
            // A key that one of the other two types lacks belongs to the other one alone, and one that both lack to streams.
            QueueType::Stream => {
                let fits = |name| {
                    name == MAX_READY_BYTES
                        || STREAM_SETTINGS.contains(&name)
                        || IGNORED_BY_STREAMS.contains(&name)
                };
                self.unsupported_by.len() != 1 && self.queue.names().all(fits)
            }
            _ => !self.unsupported_by.contains(&queue_type) && self.queue.max_age.is_none(),
        }
    }

    /// What it sets on a stream. `max-age` is read from the definition, because earlier releases have stored it only there.
    pub(crate) fn stream_patch(&self) -> SettingsPatch {
        let value = self.definition.split_once(r#""max-age":""#);
        let max_age = value.and_then(|(_, rest)| parse_max_age(rest.split_once('"')?.0));
        SettingsPatch {
            max_age: self.queue.max_age.or(max_age),
            bytes_max: self.queue.stream_bytes_max(),
            ready_bytes_max: None,
            keep_acked: None,
            keep_bytes: None,
            dedup_mode: None,
            dedup_delay_max: None,
            ..self.queue.clone()
        }
    }
}

impl StateMachine {
    /// Refuses an action if the queue is a stream. `problem` completes "queue NAME is a stream, ".
    #[inline]
    pub(crate) fn check_not_stream(&self, id: QueueId, problem: &str) -> Result<(), Rejection> {
        let head = &self.existing_queue(id).head;
        match head.settings.is_stream() {
            true => Err(Rejection::WrongQueueType {
                queue: head.name.clone(),
                problem: format!("is a stream, {problem}"),
            }),
            false => Ok(()),
        }
    }

    /// Refuses a lease or a consumer that would take the messages of a stream.
    pub(crate) fn check_leasable(&self, id: QueueId) -> Result<(), Rejection> {
        self.check_not_stream(id, "whose messages are not leased; read it from an offset")
    }

    /// Refuses delayed messages that are addressed to a stream.
    pub(crate) fn check_not_delayed(&self, id: QueueId, messages: &[NewMessage]) -> Result<(), Rejection> {
        match self.existing_queue(id).head.settings.is_stream()
            && messages.iter().any(|message| self.due(message).is_some())
        {
            true => self.check_not_stream(
                id,
                "which cannot delay a message; use a schedule, or a delayed-message exchange",
            ),
            false => Ok(()),
        }
    }
}
