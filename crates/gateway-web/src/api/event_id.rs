//! The event ids of a stream's reader, such as `41@196608.5e0c77a1`.
//!
//! An id has the offset before the next message that the reader needs. So that is the offset of the last message, also of one that
//! was filtered out or missed, and -1 before offset 0. The tag of the stream follows.

use axum::http::HeaderMap;
use quorate_node::broker::StreamTag;

use crate::problem::{Problem, Result};

const HEADER: &str = "last-event-id";

/// Where a reader resumes.
#[derive(Clone, Copy)]
pub(super) struct EventId {
    pub(super) next_offset: u64,
    /// None for a named reader, whose stored offset belongs to its stream, and in an id that a person has written.
    pub(super) stream: Option<StreamTag>,
}

impl EventId {
    /// That of `Last-Event-ID`.
    pub(super) fn of(headers: &HeaderMap) -> Result<Option<Self>> {
        let text = headers
            .get(HEADER)
            .map(|id| String::from_utf8_lossy(id.as_bytes()));
        Self::parse("Last-Event-ID", &text.unwrap_or_default())
    }

    /// None if the text is empty.
    pub(super) fn parse(field: &str, text: &str) -> Result<Option<Self>> {
        if text.is_empty() {
            return Ok(None);
        }
        let invalid = || {
            Problem::of_field(
                field,
                format_args!("{field}: give the id of an event as it was sent, an offset, or -1"),
            )
        };
        let (offset, stream) = text.trim().split_once('@').unzip();
        let offset: i128 = offset.unwrap_or(text.trim()).parse().map_err(|_| invalid())?;
        Ok(Some(Self {
            next_offset: offset.saturating_add(1).try_into().map_err(|_| invalid())?,
            stream: stream.map(str::parse).transpose().map_err(|_| invalid())?,
        }))
    }

    /// The line of an event.
    pub(super) fn line(self) -> String {
        let offset = i128::from(self.next_offset) - 1;
        match self.stream {
            Some(stream) => format!("id: {offset}@{stream}\n"),
            None => format!("id: {offset}\n"),
        }
    }
}
