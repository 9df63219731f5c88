//! A copy-on-write map from position to item, which snapshots can share. It holds a queue's records and anything else
//! that grows with the queue's length.
//!
//! A page holds the items of 64 positions, and a `Directory` holds 64 pages. A snapshot clones only the `Directory`
//! handles. A write to a page that a snapshot still holds first copies that page and the page handles of its
//! `Directory`. Taking a snapshot therefore costs one handle per 4,096 items, and holding it costs a copy of the pages
//! that change meanwhile.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Items by position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pages<T> {
    /// In the order of their numbers.
    directories: VecDeque<(u64, Arc<Directory<T>>)>,
}

/// The items of 64 positions that follow each other. Persisted in snapshots.
pub(crate) type Page<T> = Sparse<T>;

type Directory<T> = Sparse<Arc<Page<T>>>;

/// Up to 64 items by number. None of those that are kept is ever empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sparse<T> {
    /// Bit *n* says that there is an item of number *n*.
    present: u64,
    /// Those, in order. Most go from the front: that moves none of the others.
    items: VecDeque<T>,
}

const ITEMS: u64 = u64::BITS as u64;

impl<T: Clone> Pages<T> {
    pub(crate) fn get(&self, position: u64) -> Option<&T> {
        let (directory, page) = numbers(position);
        self.directories[self.find(directory).ok()?]
            .1
            .get(page)?
            .get(position)
    }

    /// If the item exists, first copies any page that a snapshot shares.
    pub(crate) fn get_mut(&mut self, position: u64) -> Option<&mut T> {
        let (directory, page) = numbers(position);
        let at = self.find(directory).ok()?;
        let directory = &mut self.directories[at].1;
        directory.get(page)?.get(position)?;
        Arc::make_mut(Arc::make_mut(directory).get_mut(page)?).get_mut(position)
    }

    /// The position must be free.
    pub(crate) fn insert(&mut self, position: u64, item: T) {
        let (directory, page) = numbers(position);
        let directory = self.shelf_mut(directory);
        if directory.get(page).is_none() {
            // A page is likely to fill as far as the previous one.
            let room = directory.items.back().map_or(0, |before| before.items.len());
            let items = VecDeque::with_capacity(room.next_power_of_two());
            directory.insert(page, Arc::new(Page { present: 0, items }));
        }
        let page = directory
            .get_mut(page)
            .expect("it was inserted if it was not there");
        Arc::make_mut(page).insert(position, item);
    }

    /// Inserts the item that `other` has at a free position, if it has one.
    pub(crate) fn copy_from(&mut self, other: &Self, position: u64) {
        if let Some(item) = other.get(position) {
            self.insert(position, item.clone());
        }
    }

    pub(crate) fn remove(&mut self, position: u64) -> Option<T> {
        let (shelf_number, page_number) = numbers(position);
        let at = self.find(shelf_number).ok()?;
        let directory = &mut self.directories[at].1;
        directory.get(page_number)?.get(position)?;
        let directory = Arc::make_mut(directory);
        let page = Arc::make_mut(directory.get_mut(page_number)?);
        let item = page.remove(position);
        if page.is_empty() {
            directory.remove(page_number);
        }
        if directory.is_empty() {
            self.directories.remove(at);
        }
        item
    }

    /// Frees the unused space of the page of a position, if that is more than half of it.
    pub(crate) fn shrink_page(&mut self, position: u64) {
        let (directory, page) = numbers(position);
        let directory = self
            .find(directory)
            .ok()
            .and_then(|at| Arc::get_mut(&mut self.directories[at].1));
        if let Some(Page { items, .. }) =
            directory.and_then(|directory| Arc::get_mut(directory.get_mut(page)?))
            && 2 * items.len() < items.capacity()
        {
            items.shrink_to_fit();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    pub(crate) fn first_position(&self) -> Option<u64> {
        let (directory, pages) = self.directories.front()?;
        let page = directory * ITEMS + u64::from(pages.present.trailing_zeros());
        Some(page * ITEMS + u64::from(pages.items.front()?.present.trailing_zeros()))
    }

    pub(crate) fn last_position(&self) -> Option<u64> {
        let (directory, pages) = self.directories.back()?;
        let page = directory * ITEMS + u64::from(pages.present.checked_ilog2()?);
        Some(page * ITEMS + u64::from(pages.items.back()?.present.checked_ilog2()?))
    }

    pub(crate) fn first(&self) -> Option<&T> {
        self.directories.front()?.1.items.front()?.items.front()
    }

    pub(crate) fn last(&self) -> Option<&T> {
        self.directories.back()?.1.items.back()?.items.back()
    }

    /// Inserts an item behind the last.
    pub(crate) fn push(&mut self, item: T) {
        self.insert(self.last_position().map_or(0, |last| last + 1), item);
    }

    pub(crate) fn pop_first(&mut self) -> Option<T> {
        self.remove(self.first_position()?)
    }

    /// The position behind the leading items that meet a condition, by a binary search. The positions must have no gaps.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> u64 {
        let (mut low, mut high) = self
            .first_position()
            .zip(self.last_position().map(|it| it + 1))
            .unwrap_or((0, 0));
        while low < high {
            let middle = low + (high - low) / 2;
            match self.get(middle).is_some_and(&is_before) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }

    /// How many items there are. Walks the pages.
    pub(crate) fn count(&self) -> usize {
        self.pages().map(|(_, page)| page.items.len()).sum()
    }

    /// All items, by position.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.iter_from(0)
    }

    /// The items at a position and behind it. What lies before is not walked.
    pub(crate) fn iter_from(&self, position: u64) -> impl Iterator<Item = (u64, &T)> {
        self.pages_from(position / ITEMS).flat_map(move |(number, page)| {
            let first = number * ITEMS;
            page.iter_from(position.saturating_sub(first))
                .map(move |(offset, item)| (first + offset, item))
        })
    }

    /// All pages, by number.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (u64, &Page<T>)> {
        self.pages_from(0)
    }

    fn pages_from(&self, page: u64) -> impl Iterator<Item = (u64, &Page<T>)> {
        let (Ok(at) | Err(at)) = self.find(page / ITEMS);
        self.directories.range(at..).flat_map(move |(number, directory)| {
            let first = number * ITEMS;
            directory
                .iter_from(page.saturating_sub(first))
                .map(move |(offset, page)| (first + offset, &**page))
        })
    }

    /// Adds a page from a snapshot. Returns false if it is malformed or out of order.
    pub(crate) fn restore(&mut self, number: u64, page: Page<T>) -> bool {
        let last = self
            .directories
            .back()
            .and_then(|(directory, pages)| pages.iter().last().map(|(offset, _)| directory * ITEMS + offset));
        let follows = last.is_none_or(|last| last < number);
        let sound = !page.is_empty() && page.is_sound() && number <= u64::MAX / ITEMS;
        if follows && sound {
            self.shelf_mut(number / ITEMS).insert(number, Arc::new(page));
        }
        follows && sound
    }

    /// The index of a `Directory`, or its insertion point. Counting from the back finds it in constant time unless
    /// there are gaps after it.
    #[inline]
    fn find(&self, directory: u64) -> Result<usize, usize> {
        let counted = self.directories.back().and_then(|(last, _)| {
            let behind = usize::try_from(last.checked_sub(directory)?).ok()?;
            (self.directories.len() - 1).checked_sub(behind)
        });
        match counted {
            Some(at) if self.directories[at].0 == directory => Ok(at),
            _ => self.search(directory),
        }
    }

    #[cold]
    fn search(&self, directory: u64) -> Result<usize, usize> {
        self.directories
            .binary_search_by_key(&directory, |(number, _)| *number)
    }

    /// Makes it if it is not there.
    fn shelf_mut(&mut self, directory: u64) -> &mut Directory<T> {
        let at = self.find(directory).unwrap_or_else(|at| {
            self.directories.insert(at, (directory, Arc::default()));
            at
        });
        Arc::make_mut(&mut self.directories[at].1)
    }
}

/// The `Directory` number and the global page number of a position.
fn numbers(position: u64) -> (u64, u64) {
    (position / ITEMS / ITEMS, position / ITEMS)
}

/// Numbers count modulo 64 here: the caller found the right 64.
impl<T> Sparse<T> {
    fn get(&self, number: u64) -> Option<&T> {
        self.has(number).then(|| &self.items[self.rank(number)])
    }

    fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let rank = self.rank(number);
        self.has(number).then(|| &mut self.items[rank])
    }

    fn insert(&mut self, number: u64, item: T) {
        assert!(!self.has(number), "{number} is taken");
        self.items.insert(self.rank(number), item);
        self.present |= bit(number);
    }

    fn remove(&mut self, number: u64) -> Option<T> {
        if !self.has(number) {
            return None;
        }
        self.present &= !bit(number);
        self.items.remove(self.rank(number))
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = &T> {
        self.items.iter()
    }

    pub(crate) fn items_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.items.iter_mut()
    }

    fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.iter_from(0)
    }

    /// Those of that number, below 64, and behind.
    fn iter_from(&self, number: u64) -> impl Iterator<Item = (u64, &T)> {
        let items = self.items.iter().skip(self.rank(number));
        (number..ITEMS).filter(|number| self.has(*number)).zip(items)
    }

    fn is_empty(&self) -> bool {
        self.present == 0
    }

    fn is_sound(&self) -> bool {
        self.present.count_ones() as usize == self.items.len()
    }

    fn has(&self, number: u64) -> bool {
        self.present & bit(number) != 0
    }

    /// How many items come before that number.
    fn rank(&self, number: u64) -> usize {
        (self.present & (bit(number) - 1)).count_ones() as usize
    }
}

impl<T> Default for Pages<T> {
    fn default() -> Self {
        Self {
            directories: VecDeque::new(),
        }
    }
}

impl<T> Default for Sparse<T> {
    fn default() -> Self {
        Self {
            present: 0,
            items: VecDeque::new(),
        }
    }
}

fn bit(number: u64) -> u64 {
    1 << (number % ITEMS)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::record::Record;
    use super::*;
    use crate::ids::MessageId;

    fn record(number: u32) -> Record {
        Record {
            content_bytes: number,
            ..Record::ready(MessageId { index: 1, number })
        }
    }

    #[test]
    fn keeps_records_in_order_of_position_with_gaps() {
        let mut pages = Pages::default();
        for position in [3, 64, 200, 0, 63, 65, 4_095, 4_096, 70_000] {
            pages.insert(position, record(u32::try_from(position).unwrap()));
        }
        assert_eq!(pages.remove(63), Some(record(63)));
        assert_eq!(pages.remove(63), None);
        let positions: Vec<u64> = pages.iter().map(|(position, _)| position).collect();
        assert_eq!(positions, [0, 3, 64, 65, 200, 4_095, 4_096, 70_000]);
        assert!(
            pages
                .iter()
                .all(|(position, r)| u64::from(r.content_bytes) == position)
        );
        assert_eq!(pages.get(65), Some(&record(65)));
        assert_eq!(pages.get(66), None);
        assert_eq!(pages.first_position(), Some(0));
    }

    #[test]
    fn walks_from_any_position() {
        let mut pages = Pages::default();
        let taken = [0_u64, 3, 63, 64, 200, 4_095, 4_096, 70_000];
        for position in taken {
            pages.insert(position, position);
        }
        for from in [
            0, 1, 3, 4, 63, 64, 65, 201, 4_094, 4_095, 4_096, 4_097, 70_000, 70_001,
        ] {
            let walked: Vec<u64> = pages.iter_from(from).map(|(position, _)| position).collect();
            let expected: Vec<u64> = taken.into_iter().filter(|position| *position >= from).collect();
            assert_eq!(walked, expected, "from {from}");
            assert!(pages.iter_from(from).all(|(position, item)| position == *item));
        }
    }

    proptest! {
        #[test]
        fn it_does_what_a_plain_map_does(steps in prop::collection::vec((0..6_u64, 62..66_u64), 0..100)) {
            let (mut pages, mut plain) = (Pages::default(), BTreeMap::new());
            for position in steps.into_iter().map(|(directory, offset)| directory * ITEMS * ITEMS + offset) {
                let removed = plain.remove(&position);
                prop_assert_eq!(pages.get(position), removed.as_ref());
                prop_assert_eq!(pages.remove(position), removed);
                if removed.is_none() {
                    pages.insert(position, position);
                    plain.insert(position, position);
                }
                let expected = plain.range(position / 2..).map(|(position, item)| (*position, item));
                prop_assert!(pages.iter_from(position / 2).eq(expected));
            }
        }
    }

    #[test]
    fn what_is_empty_goes() {
        let mut pages = Pages::default();
        pages.insert(70, record(70));
        pages.insert(4_100, record(1));
        pages.remove(70);
        assert_eq!(pages.directories.len(), 1);
        pages.remove(4_100);
        assert!(pages.directories.is_empty());
    }

    #[test]
    fn a_clone_does_not_see_later_writes() {
        let mut pages = Pages::default();
        pages.insert(1, record(1));
        let before = pages.clone();
        pages.get_mut(1).unwrap().failures = 9;
        pages.insert(2, record(2));
        assert_eq!(before.get(1), Some(&record(1)));
        assert_eq!(before.get(2), None);
        pages.remove(1);
        assert_eq!(before.get(1), Some(&record(1)));
    }

    #[test]
    fn pages_are_restored_in_order_only() {
        let mut written = Pages::default();
        for position in [1, 70, 5_000] {
            written.insert(position, record(u32::try_from(position).unwrap()));
        }
        let pages: Vec<(u64, Page<Record>)> = written
            .pages()
            .map(|(number, page)| (number, page.clone()))
            .collect();
        let mut read = Pages::default();
        assert!(!read.restore(0, Page::default()));
        for (number, page) in &pages {
            assert!(read.restore(*number, page.clone()));
            assert!(!read.restore(*number, page.clone()));
        }
        assert!(read.iter().eq(written.iter()));
        assert!(!read.restore(
            9_999,
            Page {
                present: 3,
                items: VecDeque::from([record(0)])
            }
        ));
    }
}
