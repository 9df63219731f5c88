//! The deduplication window: the most recent dedup ids, limited by count and by age.
//!
//! The settings alone decide whether an id is in the window. Expired ids are removed incrementally, a few with each new
//! id, so no publish pays for a whole expired window. When no new ids arrive, a timer removes them in small batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{MessageId, Millis, QueueId, Timestamp};
use crate::limits::{DEDUP_COUNT_MAX, DEDUP_FORGOTTEN_AT_ONCE, DEDUP_SWEEP};
use crate::outcome::{MessageState, Rejection, RemovalReason};
use crate::queue::{Page, Pages, Record, check_span, invalid};

/// The most recent dedup ids. `remembered` is the persisted state.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// In arrival order. Entries are removed only from the front.
    remembered: Pages<DedupEntry>,
    /// The number of the next entry. Derived from the last one.
    next: u64,
    /// Index: the last of each id.
    by_id: BTreeMap<Arc<str>, u64>,
}

/// One entry of a window: a dedup id and its original message. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DedupEntry {
    dedup_id: Arc<str>,
    pub(crate) at: Timestamp,
    pub(crate) first: MessageId,
    /// The queue that took it; of several the one of the lowest id.
    pub(crate) queue: QueueId,
    /// How it left that queue last, if it did.
    pub(crate) removal: Option<RemovalReason>,
}

/// The limits of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// Zero turns deduplication off.
    pub(crate) time: Millis,
    pub(crate) count_max: u32,
}

/// The dedup ids that planned publishes will add to one window.
#[derive(Debug, Default)]
pub(crate) struct PendingWindow {
    by_id: BTreeMap<Arc<str>, PendingId>,
    pub(crate) count: u64,
}

#[derive(Debug)]
struct PendingId {
    number: u64,
    known: Original,
}

/// The original message of a duplicate id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Original {
    pub(crate) first: MessageId,
    pub(crate) state: MessageState,
    /// The queue that `state` refers to.
    pub(crate) queue: QueueId,
}

/// Maximum number of expired entries removed per new id. More than one, so that a window shrinks after its limits are
/// lowered.
const CLEARED_MAX: usize = 4;

impl Window {
    /// The entry for an id, if it is still in the window after `more` further ids are added.
    pub(crate) fn get(&self, dedup_id: &str, span: Span, now: Timestamp, more: u64) -> Option<&DedupEntry> {
        let number = *self.by_id.get(dedup_id)?;
        let last = number + u64::from(span.count_max) >= self.next + more;
        let found = self.remembered.get(number)?;
        (last && now < found.at.after(span.time)).then_some(found)
    }

    /// Adds an id, unless deduplication is off.
    pub(crate) fn remember(&mut self, remembered: DedupEntry, span: Span) {
        if span.time == Millis(0) {
            return;
        }
        let now = remembered.at;
        let dedup_id = Arc::clone(&remembered.dedup_id);
        self.remembered.insert(self.next, remembered);
        self.by_id.insert(dedup_id, self.next);
        self.next += 1;
        let mut cleared = 0;
        while cleared < CLEARED_MAX && !self.knows_oldest(span, now) {
            self.forget_oldest();
            cleared += 1;
        }
    }

    /// The time by which all its ids have expired, if it has any. It is rounded up to a multiple of [`DEDUP_SWEEP`], so
    /// most new ids do not change it.
    pub(crate) fn end(&self, span: Span) -> Option<Timestamp> {
        let newest = self.remembered.get(self.next.checked_sub(1)?)?;
        Some(newest.at.after(span.time).rounded_up(DEDUP_SWEEP))
    }

    /// Merges an entry that a move brings with the same one from another partition or an earlier copy. Returns false if
    /// there is none.
    pub(crate) fn merge(&mut self, copy: &DedupEntry) -> bool {
        let own = (self.by_id.get(&copy.dedup_id)).and_then(|number| self.remembered.get_mut(*number));
        let Some(own) = own.filter(|own| own.first.as_moved() == copy.first.as_moved()) else {
            return false;
        };
        own.removal = copy.removal.or(own.removal);
        true
    }

    /// Whether an id of this time would be the newest.
    pub(crate) fn is_no_later_than(&self, at: Timestamp) -> bool {
        let newest = self
            .next
            .checked_sub(1)
            .and_then(|last| self.remembered.get(last));
        newest.is_none_or(|newest| newest.at <= at)
    }

    /// Removes one batch of the oldest ids, once the whole window has expired.
    pub(crate) fn forget_some(&mut self) {
        for _ in 0..DEDUP_FORGOTTEN_AT_ONCE {
            self.forget_oldest();
        }
    }

    /// Whether the oldest entry is within both the age and the count limit.
    fn knows_oldest(&self, span: Span, now: Timestamp) -> bool {
        self.remembered.iter().next().is_some_and(|(number, oldest)| {
            let many = number + u64::from(span.count_max) < self.next;
            !many && now < oldest.at.after(span.time)
        })
    }

    fn forget_oldest(&mut self) {
        let Some(number) = self.remembered.first_position() else {
            return;
        };
        let oldest = self.remembered.remove(number).expect("it was seen just now");
        if self.by_id.get(&oldest.dedup_id) == Some(&number) {
            self.by_id.remove(&oldest.dedup_id);
        }
        // Reset the numbering, so that an emptied window equals a restored one.
        if self.by_id.is_empty() {
            self.next = 0;
        }
    }

    /// A message left a queue.
    pub(crate) fn left(&mut self, queue: QueueId, record: &Record, removal: RemovalReason) {
        let Some(dedup_id) = record.dedup_id() else {
            return;
        };
        let key = Some(record.published_dedup_id()).filter(|key| key.len() < dedup_id.len());
        for identity in key.into_iter().chain([&**dedup_id]) {
            let number = self.by_id.get(identity);
            if let Some(found) = number.and_then(|number| self.remembered.get_mut(*number))
                && (found.first, found.queue) == (record.id, queue)
            {
                found.removal = Some(removal);
            }
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// An upper bound on the number of ids in the window.
    pub(crate) fn ids(&self) -> usize {
        self.by_id.len()
    }

    /// Its state, for a snapshot.
    pub(crate) fn remembered(&self) -> &Pages<DedupEntry> {
        &self.remembered
    }

    /// Adds a page from a snapshot. Returns false if it is malformed or out of order.
    pub(crate) fn restore(&mut self, number: u64, page: Page<DedupEntry>) -> bool {
        if !self.remembered.restore(number, page) {
            return false;
        }
        for (number, remembered) in self.remembered.iter_from(self.next) {
            self.by_id.insert(Arc::clone(&remembered.dedup_id), number);
            self.next = number + 1;
        }
        true
    }

    /// Whether the index agrees with the entries.
    pub(crate) fn is_consistent(&self) -> bool {
        let by_id = self.remembered.iter();
        let by_id: BTreeMap<_, _> = by_id
            .map(|(number, remembered)| (Arc::clone(&remembered.dedup_id), number))
            .collect();
        let last = self.remembered.iter().last();
        by_id == self.by_id && self.next == last.map_or(0, |(number, _)| number + 1)
    }
}

impl Span {
    /// It is within its bounds.
    pub(crate) fn check(self) -> Result<(), Rejection> {
        check_span("dedup_window_ms", self.time)?;
        if !(1..=DEDUP_COUNT_MAX).contains(&self.count_max) {
            let problem = format!("1 to {DEDUP_COUNT_MAX}, not {}", self.count_max);
            return Err(invalid("dedup_max_ids", problem));
        }
        Ok(())
    }
}

impl DedupEntry {
    /// A message that enters a queue.
    pub(crate) fn new(dedup_id: Arc<str>, first: MessageId, queue: QueueId, at: Timestamp) -> Self {
        Self {
            dedup_id,
            at,
            first,
            queue,
            removal: None,
        }
    }
}

impl PendingWindow {
    /// Adds a pending id.
    pub(crate) fn note(&mut self, dedup_id: &str, known: Original) {
        let number = self.count;
        self.by_id.insert(dedup_id.into(), PendingId { number, known });
        self.count += 1;
    }

    pub(crate) fn get(&self, dedup_id: &str, span: Span) -> Option<Original> {
        let drafted = self.by_id.get(dedup_id)?;
        let last = drafted.number + u64::from(span.count_max) >= self.count;
        last.then_some(drafted.known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId(1);

    fn remembered(dedup_id: &str, at: u64) -> DedupEntry {
        let first = MessageId { index: at, number: 0 };
        DedupEntry::new(dedup_id.into(), first, QUEUE, Timestamp(at))
    }

    fn known(window: &Window, dedup_id: &str, span: Span, now: u64) -> bool {
        window.get(dedup_id, span, Timestamp(now), 0).is_some()
    }

    #[test]
    fn what_is_cleared_away_was_unknown() {
        let span = Span {
            time: Millis(100),
            count_max: 10,
        };
        let mut window = Window::default();
        for at in 0..1_000_u64 {
            // Mostly new ids, some that come again after they were forgotten.
            window.remember(remembered(&(at % 37).to_string(), at * 7), span);
            assert!(window.is_consistent());
            for back in 0..30.min(at) {
                let id = ((at - back) % 37).to_string();
                let expected = back < 10 && back * 7 < 100;
                assert_eq!(known(&window, &id, span, at * 7), expected, "{back} before {at}");
            }
        }
        assert!(window.remembered.iter().count() <= 10);
    }

    #[test]
    fn a_window_that_was_lowered_shrinks_as_ids_come() {
        let wide = Span {
            time: Millis(100),
            count_max: 1_000,
        };
        let narrow = Span { count_max: 3, ..wide };
        let mut window = Window::default();
        for id in 0..1_000 {
            window.remember(remembered(&id.to_string(), 1), wide);
        }
        assert!(known(&window, "0", wide, 1) && !known(&window, "996", narrow, 1));
        for id in 1_000..1_400 {
            window.remember(remembered(&id.to_string(), 1), narrow);
        }
        assert_eq!(window.remembered.iter().count(), 3);
        assert!(window.is_consistent());
    }

    #[test]
    fn it_ends_when_its_newest_is_too_old_and_is_then_forgotten_from_the_front() {
        let span = Span {
            time: Millis(25_000),
            count_max: 100,
        };
        let mut window = Window::default();
        assert_eq!(window.end(span), None);
        let mut ends = Vec::new();
        for at in 0..40_u64 {
            window.remember(remembered(&at.to_string(), at * 500), span);
            ends.push(window.end(span).unwrap());
        }
        // Not before any of them is too old, and seldom another time.
        for (at, end) in (0..).zip(&ends) {
            assert!(end.0 - 10_000 < at * 500 + 25_000 && at * 500 + 25_000 <= end.0);
        }
        ends.dedup();
        assert_eq!(ends, [30_000, 40_000, 50_000].map(Timestamp));
        while window.ids() > DEDUP_FORGOTTEN_AT_ONCE {
            let before = window.ids();
            window.forget_some();
            assert_eq!(window.ids(), before - DEDUP_FORGOTTEN_AT_ONCE);
            assert_eq!(window.end(span), Some(Timestamp(50_000)));
            assert!(window.is_consistent());
            assert!(known(&window, "39", span, 39 * 500));
        }
        window.forget_some();
        assert_eq!((window.ids(), window.end(span)), (0, None));
        assert!(window.is_consistent());
        window.remember(remembered("39", 60_000), span);
        assert!(window.is_consistent() && known(&window, "39", span, 60_000));
    }

    #[test]
    fn it_comes_back_from_its_pages() {
        let span = Span {
            time: Millis(100),
            count_max: 150,
        };
        let mut window = Window::default();
        for at in 0..400_u64 {
            window.remember(remembered(&(at % 170).to_string(), at / 10), span);
        }
        let mut read = Window::default();
        for (number, page) in window.remembered().pages() {
            assert!(read.restore(number, page.clone()));
        }
        assert!(read.is_consistent());
        assert_eq!((read.next, &read.by_id), (window.next, &window.by_id));
    }
}
