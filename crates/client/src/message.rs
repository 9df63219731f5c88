//! Outgoing messages and publish results.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;

use crate::error::{Error, Result};
use crate::request_id::RequestId;
use crate::state::MessageState;

/// A message to publish.
///
/// ```
/// use std::time::Duration;
/// use quorate_client::Message;
///
/// let message = Message::new("resize 17.png")
///     .header("trace", "a1b2")
///     .delay(Duration::from_secs(10));
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message {
    pub(crate) wire: v1::OutgoingMessage,
}

/// The log entry in which a request was applied. For a retried request, this is the entry that first applied
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = Position))]
pub struct Commit {
    /// The index of the log entry.
    pub log_index: u64,
    /// The term of the leader that responded. It equals the entry's term unless the request was retried.
    pub term: u64,
    /// The cluster time of the entry, in milliseconds since the Unix epoch.
    pub cluster_time_ms: u64,
}

/// The confirm of a publish: the messages are on disk on a majority of the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// The log entry that applied the request.
    pub commit: Commit,
    /// The id of each message, in request order. A duplicate gets the id of the original message.
    pub message_ids: Vec<String>,
    /// The zero-based indexes of the messages that the exchange could not route, and
    /// [was allowed](crate::Target::allow_unroutable) to drop.
    pub unroutable: Vec<usize>,
    /// Messages discarded as duplicates by their dedup id.
    pub duplicates: Vec<Duplicate>,
    /// The request id. For a publish in a transaction, the transaction's request id.
    pub request_id: Option<RequestId>,
}

/// The confirm of a publish, with the messages that it has replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishDetails {
    /// The confirm.
    pub published: Published,
    /// The messages that have replaced or cancelled a waiting one.
    pub replacements: Vec<Replacement>,
}

/// A message that has replaced or cancelled a waiting one with its dedup id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replacement {
    /// The message's zero-based index in the request.
    pub place: usize,
    /// The message that was removed. Of several, it is the newest in the oldest queue.
    pub replaced_message_id: String,
}

/// A message that was discarded as a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Duplicate {
    /// The message's zero-based index in the request.
    pub place: usize,
    /// The current state of the original message.
    pub state: MessageState,
}

/// The maximum number of messages in one atomic publish.
pub const PUBLISH_MESSAGES_MAX: usize = 4_096;

/// The maximum total size of the bodies in one publish, in bytes.
pub const PUBLISH_BYTES_MAX: usize = 16 << 20;

impl Message {
    /// Creates a message with a body of up to 16 MiB.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self {
            wire: v1::OutgoingMessage {
                body: body.into(),
                ..Default::default()
            },
        }
    }

    /// Makes it a cancel. A queue whose `dedup_mode` is `replace` removes the waiting message with its [dedup id](Self::dedup_id),
    /// and does not enqueue it. To other queues it is an ordinary message.
    #[must_use]
    pub fn cancel(self) -> Self {
        self.header("x-dedup-cancel", "true")
    }

    /// Adds a header. Names and values are limited to 64 KiB in total.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.wire.headers.insert(name.into(), value.into());
        self
    }

    /// Replaces the headers.
    #[must_use]
    pub fn headers(mut self, headers: BTreeMap<String, String>) -> Self {
        self.wire.headers = headers;
        self
    }

    /// Delays delivery by this much cluster time: up to 10 years, in whole milliseconds.
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.wire.delay_ms = millis(delay);
        self
    }

    /// Sets the message's TTL, in whole milliseconds and at least 1 ms. It starts after any delay, and the
    /// message does not expire while it is leased. If the queue also has a TTL, the shorter one applies.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.wire.ttl_ms = millis(ttl).max(1);
        self
    }

    /// Delays delivery until this cluster time (milliseconds since the Unix epoch). If a
    /// [`delay`](Self::delay) is also set, the later time applies.
    #[must_use]
    pub fn deliver_at_ms(mut self, at_ms: u64) -> Self {
        self.wire.deliver_at_ms = at_ms;
        self
    }

    /// Sets the priority: 0 (default) to 9. Messages with a higher priority are leased first.
    #[must_use]
    pub fn priority(mut self, priority: u32) -> Self {
        self.wire.priority = priority;
        self
    }

    /// Sets the message group: up to 255 bytes; empty means none. Messages in a group are delivered in order,
    /// one at a time unless the queue's group concurrency allows more.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.wire.group = group.into();
        self
    }

    /// Sets the dedup id: up to 255 bytes; empty means none. While the queue or exchange remembers the id, it
    /// discards later messages with the same id. Their confirms carry the original message's id and
    /// [state](Published::duplicates).
    #[must_use]
    pub fn dedup_id(mut self, id: impl Into<String>) -> Self {
        self.wire.dedup_id = id.into();
        self
    }

    /// Sets the key that direct and topic exchanges route by: up to 255 bytes.
    #[must_use]
    pub fn routing_key(mut self, key: impl Into<String>) -> Self {
        self.wire.routing_key = key.into();
        self
    }

    pub(crate) fn bytes(&self) -> usize {
        let headers = self
            .wire
            .headers
            .iter()
            .map(|(name, value)| name.len() + value.len());
        self.wire.body.len() + headers.sum::<usize>()
    }

    /// Checks the limits of one publish and converts the messages to their wire format.
    pub(crate) fn into_wire(messages: Vec<Self>) -> Result<Vec<v1::OutgoingMessage>> {
        let bytes = body_bytes(&messages);
        if messages.is_empty() || messages.len() > PUBLISH_MESSAGES_MAX {
            let count = messages.len();
            return Err(Error::Invalid(format!(
                "a publish must have 1 to {PUBLISH_MESSAGES_MAX} messages, not {count}"
            )));
        }
        if bytes > PUBLISH_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "a publish can have at most {PUBLISH_BYTES_MAX} bytes of bodies, not {bytes}"
            )));
        }
        Ok(messages.into_iter().map(|message| message.wire).collect())
    }
}

/// Returns the total size of the bodies, which the publish limit applies to.
pub(crate) fn body_bytes(messages: &[Message]) -> usize {
    messages.iter().map(|message| message.wire.body.len()).sum()
}

impl<B: Into<Bytes>> From<B> for Message {
    fn from(body: B) -> Self {
        Self::new(body)
    }
}

impl Published {
    /// Returns the id of the first (or only) message.
    #[must_use]
    pub fn message_id(&self) -> &str {
        self.message_ids.first().map_or("", String::as_str)
    }

    /// If the first message was discarded as a duplicate, returns the current state of the original.
    #[must_use]
    pub fn duplicate(&self) -> Option<MessageState> {
        let mut duplicates = self.duplicates.iter();
        duplicates
            .find(|duplicate| duplicate.place == 0)
            .map(|duplicate| duplicate.state)
    }
}

impl From<v1::PublishResponse> for Published {
    fn from(wire: v1::PublishResponse) -> Self {
        let duplicates = wire.duplicates.into_iter().map(|duplicate| Duplicate {
            place: duplicate.place as usize,
            state: MessageState::from_wire(duplicate.state),
        });
        Self {
            commit: commit(wire.commit),
            message_ids: wire.message_ids,
            unroutable: wire.unroutable.into_iter().map(|place| place as usize).collect(),
            duplicates: duplicates.collect(),
            request_id: None,
        }
    }
}

pub(crate) fn commit(wire: Option<v1::Commit>) -> Commit {
    let wire = wire.unwrap_or_default();
    Commit {
        log_index: wire.log_index,
        term: wire.term,
        cluster_time_ms: wire.cluster_time_ms,
    }
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub(crate) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Maps an empty wire string to `None`.
pub(crate) fn given<T: AsRef<str>>(text: T) -> Option<T> {
    Some(text).filter(|text| !text.as_ref().is_empty())
}

/// Maps a zero wire number to `None`.
pub(crate) fn nonzero<N: Default + PartialEq>(number: N) -> Option<N> {
    Some(number).filter(|number| *number != N::default())
}
