//! Packing: the leader reads the oldest loose messages of a stream, and proposes one block in their place.
//!
//! A *run* ends at the limits of a block, or at a gap in the offsets. A short run is not worth a second write: it consists
//! of large messages, or one follows it. Its messages stay as they are.

use std::ops::Bound;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::{Chunk, Stream};
use crate::ids::{MessageId, QueueId};
use crate::limits::{BLOCK_BYTES_MAX, BLOCK_MESSAGES_MAX, BLOCK_MESSAGES_MIN};
use crate::machine::hash::encoded_len;
use crate::machine::state_machine::{Contents, StateMachine};
use crate::message::contents::ContentRef;
use crate::outcome::{Outcome, Reply};
use crate::queue::{Tally, invalid};

/// Replaces the oldest loose messages of a stream by a block, which is the next content of the entry. Persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// The queue of the stream.
    pub queue: QueueId,
    /// Of the first message. The command is refused unless that is the oldest loose one.
    pub offset: u64,
    /// The messages in the block.
    pub count: u32,
}

/// The messages of a future block.
#[derive(Clone, Debug)]
pub struct Run {
    /// The command that goes with the block.
    pub pack: Pack,
    /// One for each message.
    pub chunks: Vec<Chunk>,
}

impl StateMachine {
    /// Whether any stream waits for a block.
    #[must_use]
    pub fn has_runs(&self) -> bool {
        self.packable
            .iter()
            .any(|id| !self.existing_queue(*id).is_sealed())
    }

    /// Up to `count_max` runs, in the order in which they must be packed. The streams take turns, from the one behind `after`.
    #[must_use]
    pub fn runs(&self, after: Option<QueueId>, count_max: usize, with_histories: bool) -> Vec<Run> {
        let later =
            (self.packable).range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let earlier = self.packable.iter().take_while(|id| Some(**id) <= after);
        let queues = later.chain(earlier).map(|id| self.existing_queue(*id));
        let queues = queues.filter(|it| with_histories || it.head.settings.is_stream());
        let streams =
            queues.filter_map(|it| Some((it.head.id, it.stream.as_ref().filter(|_| !it.is_sealed())?)));
        Vec::from_iter(streams.flat_map(|(id, stream)| stream.runs(id)).take(count_max))
    }

    /// For a leader that is short of memory: up to `count_max` runs that do not fill a block, one of each stream from the one behind
    /// `after`.
    #[must_use]
    pub fn partial_runs(&self, after: Option<QueueId>, count_max: usize) -> Vec<Run> {
        let later = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let queues = self.queues.range(later).filter(|(_, queue)| !queue.is_sealed());
        let runs = queues.filter_map(|(id, queue)| queue.stream.as_ref()?.long_run(*id, 0));
        runs.take(count_max).collect()
    }

    /// The messages of all histories.
    #[must_use]
    pub fn history_messages(&self) -> u64 {
        let queues = self
            .queues
            .values()
            .filter(|queue| !queue.head.settings.is_stream());
        queues
            .filter_map(|queue| Some(queue.stream.as_ref()?.tally.count))
            .sum()
    }

    /// The chunks of all streams, apart from histories. Each takes memory until it is packed or removed.
    #[must_use]
    pub fn stream_chunks(&self) -> u64 {
        let queues = self
            .queues
            .values()
            .filter(|queue| queue.head.settings.is_stream());
        let streams = queues.filter_map(|queue| queue.stream.as_ref());
        streams
            .map(|stream| (stream.packed.count() + stream.loose.count()) as u64)
            .sum()
    }

    pub(crate) fn pack(&mut self, pack: Pack, mut contents: Contents<'_>) -> Outcome {
        let changed = || invalid("offset", "the stream has changed since it was read".to_owned());
        let (number, &[content_bytes]) = contents.next(1) else {
            return Err(invalid("contents", "a block is one content".to_owned()));
        };
        let queue = self.queues.get_mut(&pack.queue).filter(|it| !it.is_sealed());
        let stream = queue
            .and_then(|it| it.stream.as_deref_mut())
            .ok_or_else(changed)?;
        let count = pack.count as usize;
        let is_first = |first: &Chunk| first.offset == pack.offset || mutant!("stream-packs-changed-run");
        if count == 0
            || !stream.loose.first().is_some_and(is_first)
            || stream.run(0).take(count).count() < count
        {
            return Err(changed());
        }
        let messages = Vec::from_iter(std::iter::from_fn(|| stream.pop_loose()).take(count));
        let id = MessageId {
            index: self.index,
            number,
        };
        stream.packed.push(Chunk {
            offset: messages[0].offset,
            ordinal: messages[0].ordinal,
            count: pack.count,
            bytes: messages.iter().map(|it| it.bytes).sum(),
            at: messages[count - 1].at,
            content: ContentRef {
                id,
                bytes: content_bytes,
                is_shared: false,
            },
            details: None,
        });
        messages.iter().for_each(|it| self.drop_content(it.content));
        self.dirty_queues.insert(pack.queue);
        Ok(Reply::Done)
    }
}

impl Stream {
    /// Whether its loose messages fill a block.
    pub(crate) fn is_packable(&self) -> bool {
        fills_block(self.loose_tally)
    }

    /// Passes over short runs, so that a stream which is [packable](Self::is_packable) begins with a long one.
    pub(super) fn skip_short_runs(&mut self) {
        while self.is_packable()
            && let length @ ..BLOCK_MESSAGES_MIN = self.run(0).take(BLOCK_MESSAGES_MIN).count()
        {
            self.leave_unpacked(length as u64);
        }
    }

    /// Takes the oldest loose messages as they are.
    pub(super) fn leave_unpacked(&mut self, count: u64) {
        for _ in 0..count {
            let chunk = self.pop_loose().expect("they were counted");
            self.packed.push(chunk);
        }
    }

    fn runs(&self, queue: QueueId) -> impl Iterator<Item = Run> {
        let mut taken = Tally::default();
        std::iter::from_fn(move || {
            let run =
                fills_block(self.loose_tally.minus(taken)).then(|| self.long_run(queue, taken.count))??;
            taken = taken.plus(run.chunks.iter().map(Chunk::tally).sum());
            Some(run)
        })
    }

    /// The [run](Self::run), unless it is short.
    fn long_run(&self, queue: QueueId, skipped: u64) -> Option<Run> {
        self.run(skipped).nth(BLOCK_MESSAGES_MIN - 1)?;
        let chunks = Vec::from_iter(self.run(skipped).cloned());
        let (offset, count) = (chunks[0].offset, chunks.len() as u32);
        let pack = Pack { queue, offset, count };
        Some(Run { pack, chunks })
    }

    /// The run behind the oldest `skipped` loose messages. It has at least one message, if there is one.
    fn run(&self, skipped: u64) -> impl Iterator<Item = &Chunk> {
        let (mut bytes, mut end) = (0, None);
        let first = self.loose.first_position().unwrap_or(0) + skipped;
        let chunks = self.loose.iter_from(first).map(|(_, chunk)| chunk);
        chunks.take(BLOCK_MESSAGES_MAX).take_while(move |chunk| {
            let letter = chunk.details.as_ref().and_then(|it| it.letter.as_ref());
            bytes += chunk.bytes as usize + letter.map_or(0, encoded_len);
            (end.replace(chunk.end())).is_none_or(|end| end == chunk.offset && bytes <= BLOCK_BYTES_MAX)
        })
    }
}

fn fills_block(loose: Tally) -> bool {
    loose.bytes >= BLOCK_BYTES_MAX as u64 || loose.count >= BLOCK_MESSAGES_MAX as u64
}
