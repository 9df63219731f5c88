//! The messages of a stream, and the results of a trim and a replay. Times are in milliseconds since 1970.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_client as client;
pub use quorate_client::{NamedReaderInfo, ReaderReset, Replayed, StreamInfo, StreamReaderInfo};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::{Body, DeadLetter};
use crate::{Position, Properties};

/// A message that was read from a stream.
#[derive(Serialize, ToSchema)]
pub struct StreamMessage {
    /// Its place in the stream.
    pub offset: u64,
    /// The broker's id, for a trace. It is not the AMQP property.
    pub message_id: String,
    /// The message's body.
    #[serde(flatten)]
    pub body: Body,
    /// With their values as text.
    pub headers: BTreeMap<String, String>,
    /// When it was published.
    pub published_at_ms: u64,
    /// When it entered the stream. That is later for a dead letter or a moved message.
    pub entered_at_ms: u64,
    /// The exchange that it was published to.
    pub exchange: Option<String>,
    /// As it was published.
    pub routing_key: Option<String>,
    /// As it was published. A stream ignores it.
    pub priority: u32,
    /// As it was published.
    pub group: Option<String>,
    /// As it was published.
    pub dedup_id: Option<String>,
    /// Its origin, if it came here as a dead letter.
    pub dead_letter: Option<DeadLetter>,
    /// Its AMQP properties.
    pub properties: Option<Properties>,
}

/// Offsets that a stream does not have: retention has removed them before they were read, or a recovery has skipped them.
#[derive(Serialize, ToSchema)]
pub struct Missed {
    /// The first of them.
    pub first_offset: u64,
    /// The offset after the last one, where the reader continues.
    pub next_offset: u64,
}

/// The result of trimming a stream or a history.
#[derive(Serialize, ToSchema)]
pub struct Trimmed {
    /// Its log entry.
    #[serde(flatten)]
    pub position: Position,
    /// The number of messages removed.
    pub trimmed: u64,
}

impl From<client::StreamMessage> for StreamMessage {
    fn from(message: client::StreamMessage) -> Self {
        Self {
            offset: message.offset,
            message_id: message.message_id,
            body: message.body.into(),
            headers: message.headers,
            published_at_ms: message.published_at_ms,
            entered_at_ms: message.entered_at_ms,
            exchange: message.exchange,
            routing_key: message.routing_key,
            priority: message.priority,
            group: message.group,
            dedup_id: message.dedup_id,
            dead_letter: message.dead_letter,
            properties: message.properties_json.as_deref().and_then(Properties::parse),
        }
    }
}

impl From<Range<u64>> for Missed {
    fn from(offsets: Range<u64>) -> Self {
        Self {
            first_offset: offsets.start,
            next_offset: offsets.end,
        }
    }
}

impl From<client::Removed> for Trimmed {
    fn from(removed: client::Removed) -> Self {
        Self {
            position: removed.commit,
            trimmed: removed.count,
        }
    }
}
