//! The journal: the history of message events, for tracing.
//!
//! The journal follows the log. The events of each applied entry are encoded (`codec`) into the *tail*, an
//! in-memory buffer. A full tail is sealed as a chunk, which the storage writes asynchronously. So the cost
//! on a message's path is a few dozen bytes appended to a buffer.
//!
//! A restart replays the log after the last snapshot, which emits those events again. The journal knows which
//! entries its chunks cover and skips them. Events that will not be replayed are made durable before a
//! snapshot becomes the restart point (`keep`). If that fails, or if a snapshot from another node skips
//! entries, the journal has a *gap*, which traces report.
//!
//! The journal is derived data, so a journal error never fails a node or a message. See
//! `docs/adr/0013-the-journal-is-derived.md`.

mod codec;
#[cfg(test)]
mod tests;
mod trace;

use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_core::StateMachine;
use quorate_core::event::Event;
use quorate_core::ids::Timestamp;
use quorate_raft::{Coverage, Journal as Chunks};
use tokio::sync::Semaphore;

pub(crate) use self::trace::{EVENTS_MAX, MESSAGES_MAX, Search};
pub use self::trace::{Trace, TraceOf, Traced};

/// Maximum concurrent searches. Others wait.
const SEARCHES_MAX: usize = 2;

/// The journal of a node.
#[derive(Debug)]
pub(crate) struct Journal {
    /// Unset if the journal is disabled.
    chunks: OnceLock<Chunks>,
    tail: Mutex<Tail>,
    pub(crate) searches: Arc<Semaphore>,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            chunks: OnceLock::new(),
            tail: Mutex::default(),
            searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
        }
    }
}

/// The unsealed events. They cover the entries `first..next`.
#[derive(Debug)]
struct Tail {
    first: u64,
    next: u64,
    writer: codec::Writer,
    /// Time of the first event in it.
    from: Option<Timestamp>,
    /// Time of the last event, in it or before.
    until: Timestamp,
}

/// A snapshot of the readable chunks and the tail.
struct View {
    chunks: Vec<Coverage>,
    /// What the tail covers, if anything.
    tail: Option<(Coverage, Vec<u8>)>,
    /// The first entry that the tail covers, or is going to.
    tail_first: u64,
    /// The first entry that nothing covers yet.
    next: u64,
}

impl Default for Tail {
    fn default() -> Self {
        Self {
            first: 1,
            next: 1,
            writer: codec::Writer::new(),
            from: None,
            until: Timestamp(0),
        }
    }
}

impl Tail {
    fn is_empty(&self) -> bool {
        self.first == self.next
    }

    fn coverage(&self) -> Coverage {
        Coverage {
            first: self.first,
            last: self.next - 1,
            from_ms: self.from.unwrap_or(self.until).0,
            until_ms: self.until.0,
            lowest: self.writer.lowest(),
        }
    }

    /// Starts an empty tail at entry `first`.
    fn begin(&mut self, first: u64) {
        *self = Self {
            first,
            next: first,
            until: self.until,
            ..Self::default()
        };
    }

    /// Seals the tail as a chunk.
    fn seal(&mut self, chunks: &Chunks) {
        if self.is_empty() {
            return;
        }
        let coverage = self.coverage();
        let writer = std::mem::replace(&mut self.writer, codec::Writer::new());
        // A lost chunk shows as a gap, and the storage logs the cause.
        chunks.append(coverage, writer.into_bytes().into());
        self.begin(self.next);
    }
}

impl Journal {
    /// Resumes after the last stored chunk, once the storage is open.
    pub(crate) fn opened(&self, chunks: Chunks) {
        if !chunks.is_on() {
            return;
        }
        let last = chunks.chunks().last().copied();
        let mut tail = self.tail.lock();
        if let Some(last) = last {
            tail.until = Timestamp(last.until_ms);
            tail.begin(last.last + 1);
        }
        self.chunks.get_or_init(|| chunks);
    }

    /// Whether the journal is enabled.
    pub(crate) fn is_on(&self) -> bool {
        self.chunks.get().is_some()
    }

    /// Records the events of an entry, unless they are already recorded.
    pub(crate) fn applied(&self, index: u64, events: &[Event], state: &StateMachine) {
        let Some(chunks) = self.chunks.get() else {
            return;
        };
        // A consumer that was already removed has no name.
        let name = |session, consumer| {
            state
                .name_of_consumer(session, consumer)
                .unwrap_or_default()
                .to_owned()
        };
        let mut tail = self.tail.lock();
        if index < tail.next {
            return;
        }
        tail.next = index + 1;
        if events.is_empty() {
            return;
        }
        let at = state.now();
        tail.writer.entry(index, at, events, name);
        tail.from.get_or_insert(at);
        tail.until = at;
        if tail.writer.bytes().len() >= chunks.chunk_bytes() {
            tail.seal(chunks);
        }
    }

    /// The state was replaced by a snapshot at `index`. Entries up to it that are not recorded yet become a
    /// gap.
    pub(crate) fn restored(&self, index: u64) {
        let Some(chunks) = self.chunks.get() else {
            return;
        };
        let mut tail = self.tail.lock();
        if index < tail.next {
            return;
        }
        tail.seal(chunks);
        if chunks.last().is_some() {
            tracing::info!(
                from = tail.next,
                to = index,
                "the journal has a gap: a snapshot skipped these entries"
            );
        }
        tail.begin(index + 1);
    }

    /// Makes the events up to the applied entry `index` durable. Blocks on the disk, for a few seconds at most: the events that
    /// are not durable by then are a gap after a restart, unless the disk catches up before it.
    pub(crate) fn keep(&self, index: u64) {
        let Some(chunks) = self.chunks.get() else {
            return;
        };
        // Drain the pending chunks first, so that the write queue has capacity for the tail.
        chunks.sync();
        {
            let mut tail = self.tail.lock();
            // Entries without commands are not reported to the journal, but count as covered.
            tail.next = tail.next.max(index + 1);
            tail.seal(chunks);
        }
        chunks.sync();
    }

    /// Whether the journal has processed all entries up to `index`.
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        self.chunks.get().is_none() || self.tail.lock().next > index
    }

    /// Time of the journal's first event.
    pub(crate) fn begins(&self) -> Option<Timestamp> {
        let (_, at) = self.view(self.chunks.get()?).begins()?;
        Some(at)
    }

    fn view(&self, chunks: &Chunks) -> View {
        let tail = self.tail.lock();
        View {
            chunks: chunks.chunks(),
            tail: (!tail.is_empty()).then(|| (tail.coverage(), tail.writer.bytes().to_vec())),
            tail_first: tail.first,
            next: tail.next,
        }
    }
}

impl View {
    /// The ranges of entries that are missing between chunks.
    fn gaps(&self) -> Vec<RangeInclusive<u64>> {
        let firsts = self.chunks.iter().skip(1).map(|chunk| chunk.first);
        let lasts = self.chunks.iter().map(|chunk| chunk.last);
        lasts
            .zip(firsts.chain([self.tail_first]))
            .map(|(last, first)| last + 1..=first - 1)
            .filter(|gap| !gap.is_empty())
            .collect()
    }

    /// Index and time of the journal's start.
    fn begins(&self) -> Option<(u64, Timestamp)> {
        let tail = self.tail.as_ref().map(|(coverage, _)| coverage);
        let first = self.chunks.first().or(tail)?;
        Some((first.first, Timestamp(first.from_ms)))
    }
}
