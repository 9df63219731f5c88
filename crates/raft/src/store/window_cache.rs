//! Keeps the windows that were read, and decides the size of the next ones.
//!
//! A consumer has a limited number of messages in flight, so every wait for the disk lowers its rate. But each queue, and each group
//! of messages, is at a place of its own in the log, and large windows for all of them would evict each other. So a window is earned,
//! as in a kernel (Wu, Xi and Xu, *On the design of a new Linux readahead framework*, 2008): the first at a place is small, and a
//! reader that passes the middle of one gets the next at twice the size. One whose window is evicted begins again.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::ids::MessageId;

use super::window::{CONTENT_OVERHEAD_BYTES, Span, Window};

/// The bytes of the first window at a place, unless many places share the cache.
const FIRST_BYTES_MAX: usize = 32 << 10;
/// The bytes at which windows stop growing.
pub(super) const WINDOW_BYTES_MAX: usize = 2 << 20;
/// A reader earns a further window only if it has used at least `1 / SPARSE` of the bytes of the last.
const SPARSE: usize = 64;
/// A miss continues a window that ends at most this many entries before it. Those may have no contents.
const NEAR_ENTRIES: u64 = 16;
/// What the cache spends on each window.
const WINDOW_OVERHEAD_BYTES: usize = 256;

/// The least recently used window is evicted first.
#[derive(Default)]
pub(super) struct WindowCache {
    /// By their first ids. They do not overlap.
    windows: BTreeMap<MessageId, Cached>,
    /// The first id of each window, by its `used_at`.
    by_use: BTreeMap<u64, MessageId>,
    /// Advances whenever another window is used.
    clock: u64,
    bytes: usize,
    /// The windows that are [`Unread`](Progress::Unread): about one for each place that is being read.
    unread_count: usize,
}

struct Cached {
    window: Window,
    used_at: u64,
    used_bytes: usize,
    /// It continues another window, or has been used before. So its reader is going through the log.
    is_sequential: bool,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Unread,
    /// A reader has passed its middle.
    Passed,
    /// The next window has been asked for.
    Continued,
}

impl WindowCache {
    /// Finds a content. If its reader has earned the next window, `read_ahead` is asked for that, and returns whether it will be read.
    pub(super) fn find(&mut self, id: MessageId, read_ahead: impl FnOnce(Span) -> bool) -> Option<Bytes> {
        let (first, cached) = self.windows.range_mut(..=id).next_back()?;
        let (place, content) = cached.window.find(id)?;
        let content = content.clone();
        if cached.used_at != self.clock {
            self.clock += 1;
            self.by_use
                .remove(&std::mem::replace(&mut cached.used_at, self.clock));
            self.by_use.insert(self.clock, *first);
        }
        cached.used_bytes += content.len() + CONTENT_OVERHEAD_BYTES;
        if cached.progress == Progress::Unread && place >= cached.window.contents.len() / 2 {
            cached.progress = Progress::Passed;
            self.unread_count -= 1;
        }
        let is_sequential = std::mem::replace(&mut cached.is_sequential, true);
        if is_sequential && cached.progress == Progress::Passed && cached.is_earned() {
            let (first, next) = (*first, cached.span_from(cached.window.next));
            if self.has(next.from) || read_ahead(next) {
                self.windows
                    .entry(first)
                    .and_modify(|cached| cached.progress = Progress::Continued);
            }
        }
        Some(content)
    }

    /// The window to read for a content that is not here, and whether it continues another.
    pub(super) fn plan(&self, id: MessageId, bytes_max: usize) -> (Span, bool) {
        let is_continued = |before: &&Cached| {
            let next = before.window.next;
            let is_near = id.number == 0 && id.index <= next.index + NEAR_ENTRIES;
            before.is_earned() && (id == next || is_near)
        };
        let before = self.windows.range(..id).next_back().map(|(_, before)| before);
        if let Some(before) = before.filter(is_continued) {
            return (before.span_from(id), true);
        }
        let bytes = FIRST_BYTES_MAX.min(bytes_max / 2 / (self.unread_count + 1));
        (Span { from: id, bytes }, false)
    }

    /// Adds a window, without the contents that others have. It stays even if it alone exceeds `bytes_max`.
    pub(super) fn keep(&mut self, mut window: Window, is_sequential: bool, bytes_max: usize) {
        let known = window.contents.iter().take_while(|(id, _)| self.has(*id)).count();
        window.contents.drain(..known);
        let Some(&(first, _)) = window.contents.first() else {
            return;
        };
        if let Some((later, _)) = self.windows.range(first..).next()
            && *later < window.next
        {
            window.contents.retain(|(id, _)| id < later);
            window.next = *later;
        }
        self.bytes += window.bytes + WINDOW_OVERHEAD_BYTES;
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            let evicted = self.windows.remove(&oldest).expect("both maps have each window");
            self.bytes -= evicted.window.bytes + WINDOW_OVERHEAD_BYTES;
            self.unread_count -= usize::from(evicted.progress == Progress::Unread);
        }
        self.clock += 1;
        self.unread_count += 1;
        self.by_use.insert(self.clock, first);
        let cached = Cached {
            window,
            used_at: self.clock,
            used_bytes: 0,
            is_sequential,
            progress: Progress::Unread,
        };
        self.windows.insert(first, cached);
    }

    fn has(&self, id: MessageId) -> bool {
        let before = self.windows.range(..=id).next_back();
        before.is_some_and(|(_, cached)| cached.window.find(id).is_some())
    }
}

impl Cached {
    /// Whether the window after it is worth reading.
    fn is_earned(&self) -> bool {
        self.progress != Progress::Unread && self.used_bytes >= self.window.bytes / SPARSE
    }

    fn span_from(&self, from: MessageId) -> Span {
        let bytes = (2 * self.window.bytes).min(WINDOW_BYTES_MAX);
        Span { from, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CACHE_BYTES: usize = 16 << 20;
    static CONTENT: [u8; 1_024] = [0; 1_024];

    /// Delivers these contents of one long entry. Returns the reads, and the contents that they brought, for 100 deliveries.
    fn cost(numbers: impl Iterator<Item = u32>) -> (usize, usize) {
        let (mut cache, mut reads, mut contents, mut deliveries) = (WindowCache::default(), 0, 0, 0);
        let id = |number| MessageId { index: 1, number };
        let mut read = |Span { from, bytes }| {
            let count = bytes.div_ceil(CONTENT.len()).max(1);
            let numbers = from.number..from.number + count as u32;
            (reads, contents) = (reads + 1, contents + count);
            Window {
                next: id(numbers.end),
                contents: numbers.map(|number| (id(number), CONTENT[..].into())).collect(),
                bytes: count * CONTENT.len(),
            }
        };
        for wanted in numbers.map(id) {
            let mut ahead = None;
            while cache.find(wanted, |span| ahead.replace(span).is_none()).is_none() {
                let (span, is_sequential) = cache.plan(wanted, CACHE_BYTES);
                cache.keep(read(span), is_sequential, CACHE_BYTES);
            }
            if let Some(span) = ahead {
                cache.keep(read(span), true, CACHE_BYTES);
            }
            assert!(cache.bytes <= CACHE_BYTES);
            deliveries += 1;
        }
        (100 * reads / deliveries, 100 * contents / deliveries)
    }

    /// Each group has a burst of 600 messages, and the groups take turns.
    fn in_turns(groups: u32, rounds: u32) -> impl Iterator<Item = u32> {
        (0..rounds).flat_map(move |round| (0..groups).map(move |group| 600 * group + round))
    }

    #[test]
    fn a_reader_in_log_order_reads_each_content_once_in_few_reads() {
        assert_eq!(cost(0..100_000), (0, 102));
    }

    #[test]
    fn groups_that_take_turns_do_not_read_the_backlog_again() {
        for (groups, rounds, reads_max) in [(30, 600, 2), (100, 600, 5), (1_000, 100, 25)] {
            let (reads, contents) = cost(in_turns(groups, rounds));
            assert!(
                reads <= reads_max && contents <= 400,
                "{groups}: {reads} {contents}"
            );
        }
    }

    #[test]
    fn reads_far_from_each_other_bring_little_else() {
        let (reads, contents) = cost((0..20_000).map(|number| 1_000 * number));
        assert!(reads == 100 && contents <= 500, "{reads} {contents}");
    }
}
