//! Finds the chunks of a stream by offset or by time, with a binary search.

use serde::{Deserialize, Serialize};

use super::{Chunk, Stream};
use crate::ids::{MessageId, QueueId, Timestamp};
use crate::limits::BLOCK_MESSAGES_MAX;
use crate::machine::state_machine::StateMachine;
use crate::queue::Pages;

/// Where a read begins. A format between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// At the oldest message.
    First,
    /// At the newest message.
    Last,
    /// At the next message that is appended.
    #[default]
    Next,
    /// At this offset, or at the first one after it that the stream has. It may lie beyond the end.
    Offset(u64),
    /// At the first message that entered at this wall time or later, or else at the next.
    At(Timestamp),
}

/// What a stream or a history holds. A format between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Of its oldest message, or `next_offset` if it has none.
    pub first_offset: u64,
    /// The offset that the next message gets.
    pub next_offset: u64,
    /// Its messages.
    pub messages: u64,
    /// Of their contents.
    pub bytes: u64,
    /// When its newest message entered, in wall time.
    pub newest_at: Option<Timestamp>,
}

/// Chunks whose offsets follow each other. A format between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    /// Of the whole stream.
    pub extent: Extent,
    /// The first offset from the start on that has a message, or may still get one. For a time, it is the beginning of the
    /// chunk that has the wanted message.
    pub from: u64,
    /// The first may begin before `from`. Empty at the end of the stream.
    pub chunks: Vec<Chunk>,
}

/// What a reader at some offset has still to read. A format between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// Its messages.
    pub lag: u64,
    /// The larger of its shares of the stream's `max_age` and `max_bytes`. At 100, retention may remove its oldest message.
    pub retention_percent: u64,
    /// The stream begins after the offset, so the reader will miss messages.
    pub is_overtaken: bool,
}

impl StateMachine {
    /// The chunks of a queue's stream or history from `start` on, until they have `bytes` of contents and annotations. None unless
    /// this group has the messages of that queue.
    #[must_use]
    pub fn read_stream(&self, id: QueueId, start: Start, bytes: usize) -> Option<Slice> {
        let empty = Stream::default();
        let stream = self.readable_stream(id)?.unwrap_or(&empty);
        let wanted = match start {
            Start::First => 0,
            Start::Last => stream.last().map_or(0, |last| last.end() - 1),
            Start::Next => stream.head.next_offset,
            Start::Offset(offset) => offset,
            Start::At(wall) => {
                let at = self.wall_offset.to_cluster(wall);
                let first = stream.chunks_from(|chunk| chunk.at < at).next();
                first.map_or(stream.head.next_offset, Chunk::offset)
            }
        };
        let from = stream.offset_from(wanted);
        let (mut read, mut end) = (0, from);
        let chunks = stream
            .chunks_at(from)
            .take(BLOCK_MESSAGES_MAX)
            .take_while(|chunk| {
                let is_wanted = read < bytes && chunk.offset <= end;
                (read, end) = (read + chunk.read_bytes(), chunk.end());
                is_wanted
            });
        let extent = Extent {
            first_offset: stream.offset_from(0),
            next_offset: stream.head.next_offset,
            messages: stream.messages_from(0),
            bytes: stream.tally.bytes,
            newest_at: stream.last().map(|last| self.wall_offset.to_wall(last.at)),
        };
        let chunks = chunks.cloned().collect();
        Some(Slice { extent, from, chunks })
    }

    /// The messages that a reader at this offset has still to read. None as for [`read_stream`](Self::read_stream).
    #[must_use]
    pub fn stream_lag(&self, id: QueueId, offset: u64) -> Option<u64> {
        Some(self.readable_stream(id)?.map_or(0, |it| it.messages_from(offset)))
    }

    /// As [`stream_lag`](Self::stream_lag), with how close retention is. `now` is in cluster time.
    #[must_use]
    pub fn stream_backlog(&self, id: QueueId, offset: u64, now: Timestamp) -> Option<Backlog> {
        let Some(stream) = self.readable_stream(id)? else {
            return Some(Backlog::default());
        };
        let (age_max, bytes_max) = self.existing_queue(id).head.settings.retention();
        let lag = stream.messages_from(offset);
        let age = (stream.chunks_at(offset).next()).map_or(0, |chunk| now.since(chunk.at).0);
        // An estimate, because chunks do not know the bytes before them.
        let bytes = u128::from(stream.tally.bytes) * u128::from(lag) / u128::from(stream.tally.count.max(1));
        let percents = [
            age_max.map(|max| age.saturating_mul(100) / max.0),
            bytes_max.map(|max| (bytes * 100 / u128::from(max.max(1))) as u64),
        ];
        Some(Backlog {
            lag,
            retention_percent: percents.into_iter().flatten().max().unwrap_or(0),
            is_overtaken: offset < stream.offset_from(0),
        })
    }

    /// The oldest chunk of each stream and history, if it is a block, by the key of its content. Only those can be trimmed in part.
    pub fn oldest_blocks(&self) -> impl Iterator<Item = (MessageId, Chunk)> {
        let oldest = self
            .queues
            .values()
            .filter_map(|queue| queue.stream.as_ref()?.first());
        (oldest.filter(|chunk| chunk.is_block()))
            .filter_map(|block| Some((self.content_key(block.content.id)?, block.clone())))
    }

    /// The bytes of each history of this group that has messages.
    pub fn history_sizes(&self) -> impl Iterator<Item = (QueueId, u64)> {
        let queues = self.queues.values().filter(|it| !it.head.settings.is_stream());
        let sizes = queues.filter_map(|queue| Some((queue.head.id, queue.stream.as_ref()?.tally.bytes)));
        sizes.filter(|(_, bytes)| *bytes > 0)
    }

    /// The lowest offset before which a stream or a history has these bytes, or else its end.
    #[must_use]
    pub fn offset_after_bytes(&self, id: QueueId, bytes: u64) -> Option<u64> {
        let (stream, mut sum) = (self.readable_stream(id)??, 0);
        let last = stream.chunks().find(|chunk| {
            sum += u64::from(chunk.bytes);
            sum >= bytes
        });
        Some(last.map_or(stream.head.next_offset, Chunk::end))
    }

    /// The inner None is a queue that has never had a history.
    #[allow(clippy::option_option, reason = "the callers treat the two differently")]
    fn readable_stream(&self, id: QueueId) -> Option<Option<&Stream>> {
        let queue = self.queues.get(&id)?;
        let settings = &queue.head.settings;
        let is_here = settings.placement.is_none() && !settings.seal.is_some_and(|seal| seal.is_target);
        is_here.then_some(queue.stream.as_deref())
    }
}

impl Stream {
    /// The chunks that have this offset or later ones.
    pub(crate) fn chunks_at(&self, offset: u64) -> impl Iterator<Item = &Chunk> {
        self.chunks_from(move |chunk| chunk.end() <= offset)
    }

    /// The messages at this offset and later ones that are not trimmed.
    pub(super) fn messages_from(&self, offset: u64) -> u64 {
        let offset = offset.max(self.head.trimmed_before);
        let before = |chunk: &Chunk| chunk.ordinal + offset.saturating_sub(chunk.offset);
        (self.chunks_at(offset).next()).map_or(0, |chunk| self.head.appended - before(chunk))
    }

    /// The first offset from this one on that has a message, or may still get one.
    fn offset_from(&self, offset: u64) -> u64 {
        let offset = offset.max(self.head.trimmed_before);
        offset.max((self.chunks_at(offset).next()).map_or(self.head.next_offset, Chunk::offset))
    }

    /// The chunks from the first one that is not before what is wanted.
    fn chunks_from(&self, is_before: impl Fn(&Chunk) -> bool) -> impl Iterator<Item = &Chunk> {
        let from = |chunks: &Pages<Chunk>| chunks.partition_point(&is_before);
        let (packed, loose) = (from(&self.packed), from(&self.loose));
        let chunks = self.packed.iter_from(packed).chain(self.loose.iter_from(loose));
        chunks.map(|(_, chunk)| chunk)
    }
}
