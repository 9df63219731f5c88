//! Streams: sequences of messages that are read by offset, and that only retention shortens.
//!
//! A queue of the type stream appends every message that enters it. Any other queue with `keep_acked` appends its acked
//! messages, which are its *history*. Only the offsets of named readers are part of the state.
//!
//! A stream is a list of [chunks](Chunk). A new message is a chunk of its own, and the leader later packs runs of
//! those into blocks, so that memory grows with the bytes of a stream and not with its messages.
//!
//! | file | purpose |
//! | --- | --- |
//! | `block` | the stored format of a block, and the messages of a chunk |
//! | `pack` | which messages become a block |
//! | `read` | finds chunks by offset or by time |
//! | `readers` | the stored offsets of named readers |
//! | `retention` | removes the oldest chunks |
//! | `settings` | the type of a queue, and what a stream refuses |

mod block;
mod pack;
mod read;
mod readers;
mod retention;
mod settings;

use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

pub use self::block::{BlockError, KeptMessage, encode_block};
pub use self::pack::{Pack, Run};
pub use self::read::{Backlog, Extent, Slice, Start};
pub use self::readers::{NamedReader, ReaderCaller, ReaderChange, check_reader_name};
pub(crate) use self::readers::{NamedReaders, ReadersByName};
pub use self::settings::parse_max_age;
use crate::cluster::wall_time::WallOffset;
use crate::effect::DeadLetter;
use crate::history::DeathRecords;
use crate::ids::{MessageId, QueueId, Timestamp};
use crate::legacy::{OldRule, Rules};
use crate::machine::state_machine::StateMachine;
use crate::message::annotations::{Annotations, annotation_bytes};
use crate::message::contents::ContentRef;
use crate::queue::{Page, Pages, Queue, Record, Tally};

/// The stream or the history of a queue. `head`, `packed` and `loose` are its state, and the rest are indexes.
///
/// Offsets rise from chunk to chunk, with gaps only where a recovery has skipped some, and times never fall.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stream {
    pub(crate) head: StreamHead,
    /// The older chunks, by consecutive numbers: blocks, and messages that are not worth packing.
    pub(crate) packed: Pages<Chunk>,
    /// The newest messages, by consecutive numbers.
    pub(crate) loose: Pages<Chunk>,
    /// Of all its messages.
    pub(crate) tally: Tally,
    loose_tally: Tally,
    /// Its entry in the broker's deadlines.
    deadline: Option<Timestamp>,
}

/// Persisted in snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamHead {
    pub(crate) next_offset: u64,
    /// The messages that it has had in this group.
    appended: u64,
    /// Lower offsets are trimmed, and may still wait for their removal.
    trimmed_before: u64,
}

/// Messages with consecutive offsets and one content: a single message, or a block. Persisted in snapshots and moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// Of its first message.
    offset: u64,
    /// The messages that were appended before it. Unlike offsets, these numbers have no gaps.
    ordinal: u64,
    /// A block whose beginning was trimmed stores more messages, before these.
    count: u32,
    /// Of the contents of its messages.
    bytes: u32,
    /// When its last message entered, in cluster time.
    pub(crate) at: Timestamp,
    pub(crate) content: ContentRef,
    /// None for a block, which stores the details of its messages.
    details: Option<Details>,
}

/// What a stream keeps of a message besides its id and its content. Its times are wall times, so no move changes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// When it entered the stream. For a history, that is the time of its ack.
    pub entered_at: Timestamp,
    /// When it was published.
    pub published_at: Timestamp,
    /// Its leases in the queue that has acked it. 0 in a stream.
    pub deliveries: u32,
    /// Set if it came as a dead letter.
    pub letter: Option<Box<Letter>>,
}

/// How a message came into its queue as a dead letter. Persisted, as `codec::annotated` encodes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Letter {
    /// Its last death.
    pub dead_letter: DeadLetter,
    /// None if no queue has kept one.
    pub history: Option<DeathRecords>,
    /// Those that the holders of its leases have attached.
    pub annotations: Annotations,
}

impl Letter {
    fn with_times(mut self, convert: impl Fn(Timestamp) -> Timestamp) -> Self {
        let deaths = self.history.iter_mut().flat_map(|it| &mut it.deaths);
        for at in deaths
            .map(|death| &mut death.at)
            .chain([&mut self.dead_letter.at])
        {
            *at = convert(*at);
        }
        self
    }

    /// Makes a replayed message the dead letter that its original was.
    pub(crate) fn give_to(&self, record: &mut Record, offset: WallOffset, rules: Rules) {
        let Self {
            dead_letter,
            history,
            annotations,
        } = self.clone().with_times(|at| offset.to_cluster(at));
        record.set_annotations(annotations.into(), rules);
        let extra = record.extra_mut();
        (extra.dead_letter, extra.history) = (Some(Box::new(dead_letter)), history.map(Box::new));
    }
}

impl Chunk {
    /// The offset of its first message.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The offset after its last message.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.count)
    }

    /// The id and the length of its content.
    #[must_use]
    pub fn content(&self) -> (MessageId, u32) {
        (self.content.id, self.content.bytes)
    }

    /// Whether it is a block, and not a single message.
    #[must_use]
    pub fn is_block(&self) -> bool {
        self.details.is_none()
    }

    /// The annotations of a single dead letter, if it has any. Those in a block are a part of its content.
    pub(crate) fn annotations(&self) -> Option<&Annotations> {
        let letter = self.details.as_ref()?.letter.as_ref()?;
        Some(&letter.annotations).filter(|annotations| !annotations.is_empty())
    }

    /// The bytes of its content and its annotations.
    fn read_bytes(&self) -> usize {
        self.content.bytes as usize + self.annotations().map_or(0, annotation_bytes)
    }

    fn tally(&self) -> Tally {
        Tally::new(self.count.into(), self.bytes.into())
    }
}

impl StateMachine {
    /// Appends a message that enters a stream, or that has left its queue by an ack. The stream takes over its content.
    pub(crate) fn append_to_stream(&mut self, id: QueueId, record: Record) {
        let wall = |time| self.wall_offset.to_wall(time);
        let content = record.content();
        let letter = (record.extra.filter(|extra| extra.dead_letter.is_some())).and_then(|extra| {
            let extra = Arc::unwrap_or_clone(extra);
            let (dead_letter, history) = (*extra.dead_letter?, extra.history.map(|it| *it));
            let annotations = extra.annotations.map_or_default(Arc::unwrap_or_clone);
            let letter = Letter {
                dead_letter,
                history,
                annotations,
            };
            Some(Box::new(letter.with_times(wall)))
        });
        let counted = letter
            .as_ref()
            .filter(|_| !self.rules.has(OldRule::AnnotationsUncounted));
        let annotation_bytes = counted.map_or(0, |letter| annotation_bytes(&letter.annotations));
        let details = Details {
            entered_at: wall(self.now),
            published_at: wall(record.published_at),
            deliveries: record.grants,
            letter,
        };
        let chunk = Chunk {
            offset: 0,
            ordinal: 0,
            count: 1,
            bytes: content.bytes + annotation_bytes as u32,
            at: self.now,
            content,
            details: Some(details),
        };
        if self.existing_queue(id).stream.is_none() && !self.rules.has(OldRule::HistoryBeginsAtZero) {
            let first = crate::recovery::first_offset(self.index);
            self.existing_queue_mut(id).continue_stream_at(first);
        }
        self.append_chunk(id, chunk);
    }

    /// Notes that the history of a queue has the original of the message at this position. A stream has no such record.
    pub(crate) fn mark_replayed(&mut self, id: QueueId, position: u64) {
        if let Some(record) = self.existing_queue_mut(id).records.get_mut(position) {
            record.extra_mut().is_replayed = true;
        }
    }

    /// Appends a chunk that a move brings. A stream keeps its offsets, and the histories of several partitions become one.
    pub(crate) fn import_chunk(&mut self, id: QueueId, mut chunk: Chunk, key: MessageId) {
        let ignores_skips = !self.rules.has(OldRule::RecoveryRenumbersMovedStream);
        let queue = self.existing_queue_mut(id);
        if !queue.head.settings.is_stream_or_keeps_history() {
            return;
        }
        let stream = queue.stream.get_or_insert_default();
        let next_offset = stream.head.next_offset;
        if queue.head.settings.is_stream() && !mutant!("move-renumbers-stream") {
            // Offsets that a recovery has skipped during the copy come after all that the move brings.
            let lowest = match ignores_skips {
                true => stream.last().map_or(0, Chunk::end),
                false => next_offset,
            };
            stream.head.next_offset = chunk.offset.max(lowest);
        }
        chunk.content = self.add_moved_content(chunk.content, key);
        self.append_chunk(id, chunk);
        self.existing_queue_mut(id).continue_stream_at(next_offset);
    }

    /// Continues the offsets of a moved stream, and a trim that its source has not finished.
    pub(crate) fn import_stream_head(&mut self, id: QueueId, head: StreamHead) {
        let own = &mut self.existing_queue_mut(id).stream.get_or_insert_default().head;
        (own.next_offset, own.trimmed_before) = (own.next_offset.max(head.next_offset), head.trimmed_before);
        self.dirty_queues.insert(id);
    }

    fn append_chunk(&mut self, id: QueueId, chunk: Chunk) {
        let (queue, tally) = (self.existing_queue_mut(id), chunk.tally());
        queue.stream.get_or_insert_default().append(chunk);
        if queue.head.settings.is_stream() {
            queue.head.totals.published += tally.count;
            queue.head.next_position += tally.count;
            self.count_bytes(id, tally.bytes.cast_signed());
        }
        // Retention runs after the command, when all copies of its messages have their references.
        self.dirty_queues.insert(id);
    }

    /// Makes each stream and each history continue above the offsets that the entries before `index` may have used.
    pub(crate) fn skip_offsets(&mut self, index: u64) {
        let (floor, lost) = (crate::recovery::first_offset(index), index - self.index);
        if mutant!("recovery-reuses-offsets") {
            return;
        }
        let is_root = self.shard_role.is_none();
        for id in Vec::from_iter(self.queues.keys().copied()) {
            let queue = self.existing_queue_mut(id);
            // The lost entries may have ended its move, and the target may have continued where the source has stopped.
            if is_root && queue.is_sealed() && queue.head.settings.is_stream() {
                Arc::make_mut(&mut queue.head.settings).offset_min = Some(floor);
            }
            if let Some(Stream { head, .. }) = queue.stream.as_deref_mut() {
                // A stream is above the floor only if it has come from a group whose clock was ahead.
                head.next_offset = match head.next_offset < floor {
                    true => floor,
                    false => head.next_offset + lost * crate::recovery::OFFSETS_PER_ENTRY,
                };
            }
        }
    }
}

impl Queue {
    /// The messages that count as its own: those of all states, or those of its stream. A history does not count.
    pub(crate) fn stored(&self) -> Tally {
        self.tallies.all().plus(self.streamed())
    }

    /// The acked messages that it keeps.
    pub(crate) fn history_count(&self) -> u64 {
        let history = self.stream.as_ref().filter(|_| !self.head.settings.is_stream());
        history.map_or(0, |history| history.tally.count)
    }

    /// The messages of a queue that is a stream.
    pub(crate) fn streamed(&self) -> Tally {
        let stream = self.stream.as_ref().filter(|_| self.head.settings.is_stream());
        stream.map_or_else(Tally::default, |stream| stream.tally)
    }

    /// Its history, or the messages of its stream.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.stream.iter().flat_map(|stream| stream.chunks())
    }

    /// Applies [`offset_min`](crate::command::Settings::offset_min). The target of a move takes the offsets of its source instead.
    pub(crate) fn follow_offset_min(&mut self) {
        let settings = &self.head.settings;
        let is_target = settings.seal.is_some_and(|seal| seal.is_target);
        if let Some(offset) = settings.offset_min.filter(|_| !is_target) {
            self.continue_stream_at(offset);
        }
    }

    /// Raises the next offset of its stream.
    pub(crate) fn continue_stream_at(&mut self, offset: u64) {
        let head = &mut self.stream.get_or_insert_default().head;
        head.next_offset = head.next_offset.max(offset);
    }
}

impl Stream {
    /// All, oldest first.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.packed
            .iter()
            .chain(self.loose.iter())
            .map(|(_, chunk)| chunk)
    }

    /// Adds a page from a snapshot. Returns false if it is malformed or out of order.
    pub(crate) fn restore(&mut self, is_loose: bool, number: u64, page: Page<Chunk>) -> bool {
        let tally: Tally = page.items().map(Chunk::tally).sum();
        self.tally = self.tally.plus(tally);
        if is_loose {
            self.loose_tally = self.loose_tally.plus(tally);
            return self.loose.restore(number, page);
        }
        self.packed.restore(number, page)
    }

    /// Whether its chunks are in order and agree with its head and its tallies.
    pub(crate) fn is_consistent(&self) -> bool {
        let is_dense = |chunks: &Pages<Chunk>| {
            let numbers = chunks.first_position().zip(chunks.last_position());
            numbers.is_none_or(|(first, last)| last - first + 1 == chunks.count() as u64)
        };
        let follows = |(one, next): (&Chunk, &Chunk)| {
            one.end() <= next.offset
                && one.at <= next.at
                && one.ordinal + u64::from(one.count) == next.ordinal
        };
        let ends = |last: &Chunk| {
            last.end() <= self.head.next_offset && last.ordinal + u64::from(last.count) == self.head.appended
        };
        is_dense(&self.packed)
            && is_dense(&self.loose)
            && self.chunks().zip(self.chunks().skip(1)).all(follows)
            && self.last().is_none_or(ends)
            && self
                .chunks()
                .all(|it| it.count == 1 || it.is_block() && it.count > 0)
            && self.loose.iter().all(|(_, chunk)| !chunk.is_block())
            && self.tally == self.chunks().map(Chunk::tally).sum()
            && self.loose_tally == self.loose.iter().map(|(_, chunk)| chunk.tally()).sum()
    }

    /// Gives a chunk the next offsets.
    fn append(&mut self, mut chunk: Chunk) {
        (chunk.offset, chunk.ordinal) = (self.head.next_offset, self.head.appended);
        // The chunks that a move brings from another partition or clock may be older than the last one.
        chunk.at = self.last().map_or(chunk.at, |last| last.at.max(chunk.at));
        self.head.next_offset = chunk.end();
        self.head.appended += u64::from(chunk.count);
        self.tally = self.tally.plus(chunk.tally());
        if chunk.is_block() {
            self.leave_unpacked(self.loose_tally.count);
            self.packed.push(chunk);
        } else {
            self.loose_tally = self.loose_tally.plus(chunk.tally());
            self.loose.push(chunk);
        }
    }

    fn first(&self) -> Option<&Chunk> {
        self.packed.first().or_else(|| self.loose.first())
    }

    fn last(&self) -> Option<&Chunk> {
        self.loose.last().or_else(|| self.packed.last())
    }

    fn pop_loose(&mut self) -> Option<Chunk> {
        let chunk = self.loose.pop_first()?;
        self.loose_tally = self.loose_tally.minus(chunk.tally());
        Some(chunk)
    }
}
