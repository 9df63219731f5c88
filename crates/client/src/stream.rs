//! The messages, the description and the trimming of a stream or a history.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::v1;

use crate::client::Client;
use crate::delivery::DeadLetterInfo;
use crate::error::Result;
use crate::message::{commit, given, nonzero};
use crate::offsets::NamedReaderInfo;
use crate::queue::Removed;
use crate::wire::from_wire;

/// A position in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StreamStart {
    /// The oldest message.
    First,
    /// The newest message.
    Last,
    /// The next message that is published.
    Next,
    /// This offset, which may lie beyond the end.
    Offset(u64),
    /// The first message that entered at or after this cluster time (milliseconds since the Unix epoch), or else the next one.
    AtMs(u64),
}

/// A message that was read from a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamMessage {
    /// Its place in the stream. Every reader gets the same message at an offset.
    pub offset: u64,
    /// The id that its publish has returned.
    pub message_id: String,
    /// The publish time, in cluster time (milliseconds since the Unix epoch).
    pub published_at_ms: u64,
    /// When it entered the stream. That is later than its publish for a dead letter or a moved message.
    pub entered_at_ms: u64,
    /// The body.
    pub body: Bytes,
    /// The headers.
    pub headers: BTreeMap<String, String>,
    /// The exchange that it was published to, if any.
    pub exchange: Option<String>,
    /// The routing key that it was published with, if any.
    pub routing_key: Option<String>,
    /// The priority that it was published with. A stream ignores it.
    pub priority: u32,
    /// The message group, if any.
    pub group: Option<String>,
    /// The dedup id that it was published with.
    pub dedup_id: Option<String>,
    /// Set if it was dead-lettered into the stream.
    pub dead_letter: Option<DeadLetterInfo>,
    /// As [`MessageDetails::properties_json`](crate::MessageDetails::properties_json). Set only if the reader has
    /// [asked for it](crate::ReadStream::with_properties).
    pub properties_json: Option<String>,
}

/// What a stream or the history of a queue holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct StreamInfo {
    /// The offset of the oldest message, or the next offset if the stream is empty. A history has none.
    pub first_offset: Option<u64>,
    /// The offset that the next message gets. A history has none.
    pub next_offset: Option<u64>,
    /// The number of messages.
    pub messages: u64,
    /// The size of their bodies and headers.
    pub bytes: u64,
    /// When the oldest message entered the stream or was acked, in cluster time (milliseconds since the Unix epoch).
    pub oldest_at_ms: Option<u64>,
    /// The same of the newest message.
    pub newest_at_ms: Option<u64>,
    /// The readers of a stream, on all nodes.
    pub readers: Vec<StreamReaderInfo>,
    /// Readers may be missing, because a node has not answered or there are too many to list.
    pub lacks_readers: bool,
    /// The stored offsets of a stream, by name.
    pub named_readers: Vec<NamedReaderInfo>,
}

/// A reader of a stream, in any protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct StreamReaderInfo {
    /// As its client calls it; may be empty.
    pub name: String,
    /// The node that serves it.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// The next offset that the node sends to it.
    pub offset: u64,
    /// The messages from that offset on, whether or not they pass its filter.
    pub lag: u64,
}

impl Client {
    /// Returns what a stream or the history of a queue holds, and the readers of a stream.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`, or with `WRONG_QUEUE_TYPE` if the queue is no stream and has no
    /// history. [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn stream_info(&self, queue: impl Into<String>) -> Result<StreamInfo> {
        let answer = self.call(v1::GetStreamRequest { queue: queue.into() }).await?;
        Ok(StreamInfo {
            first_offset: answer.offsets.map(|it| it.first_offset),
            next_offset: answer.offsets.map(|it| it.next_offset),
            messages: answer.messages,
            bytes: answer.bytes,
            oldest_at_ms: nonzero(answer.oldest_at_ms),
            newest_at_ms: nonzero(answer.newest_at_ms),
            readers: answer.readers.into_iter().map(Into::into).collect(),
            lacks_readers: answer.lacks_readers,
            named_readers: answer.named_readers.into_iter().map(Into::into).collect(),
        })
    }

    /// Removes the messages of a stream before a position. [`StreamStart::Next`] removes all, and also empties a history.
    ///
    /// # Errors
    ///
    /// As for [`stream_info`](Self::stream_info), `INVALID_ARGUMENT` for an offset beyond the end, and [`Unknown`](crate::Error::Unknown).
    pub async fn trim_stream(&self, queue: impl Into<String>, before: StreamStart) -> Result<Removed> {
        let request = v1::TrimStreamRequest {
            request_id: None,
            queue: queue.into(),
            before: Some(before.into_wire()),
        };
        let answer = self.call(request).await?;
        Ok(Removed {
            commit: commit(answer.commit),
            count: answer.trimmed,
        })
    }
}

impl StreamStart {
    pub(crate) fn into_wire(self) -> v1::StreamStart {
        use v1::stream_start::Start as Wire;
        let start = match self {
            Self::First => Wire::Edge(v1::StreamEdge::First.into()),
            Self::Last => Wire::Edge(v1::StreamEdge::Last.into()),
            Self::Next => Wire::Edge(v1::StreamEdge::Next.into()),
            Self::Offset(offset) => Wire::Offset(offset),
            Self::AtMs(ms) => Wire::AtMs(ms),
        };
        v1::StreamStart { start: Some(start) }
    }
}

impl From<v1::StreamMessage> for StreamMessage {
    fn from(wire: v1::StreamMessage) -> Self {
        Self {
            offset: wire.offset,
            message_id: wire.message_id,
            published_at_ms: wire.published_at_ms,
            entered_at_ms: wire.entered_at_ms,
            body: wire.body,
            headers: wire.headers,
            exchange: given(wire.exchange),
            routing_key: given(wire.routing_key),
            priority: wire.priority,
            group: given(wire.group),
            dedup_id: given(wire.dedup_id),
            dead_letter: wire.dead_letter.map(Into::into),
            properties_json: given(wire.properties_json),
        }
    }
}

from_wire! {
    StreamReaderInfo => StreamReaderInfo { name, node_id, offset, lag }
}
