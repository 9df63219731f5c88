//! Finding a message by its id or its dedup id.
//!
//! There is no map of all ids, because it would take as much memory as the records. Published messages enter in id
//! order and records are stored in arrival order, so a binary search finds them. Messages that arrived another way
//! (dead-lettered, moved, or in the position of a replaced message) have their own index, and so do messages with a dedup id.

use std::collections::BTreeSet;
use std::collections::btree_set::Range;
use std::iter::Map;
use std::sync::Arc;

use super::Queue;
use super::pages::Pages;
use super::record::Record;
use crate::command::Selector;
use crate::ids::MessageId;
use crate::message::dedup::id::{OWN_MARK, PLUGIN_MARK};
use crate::placement::ATTEMPT_SEPARATOR;

/// Most messages with one dedup id and different marks that are compared to find the last.
const MARKED_COMPARED_MAX: usize = 16;

/// An index of the messages that the binary search by id cannot find, and of dedup ids.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Lookup {
    /// Those that did not come by a publish, with their positions.
    arrived: BTreeSet<(MessageId, u64)>,
    /// Those with a dedup id that are [replaceable](Record::is_replaceable).
    replaceable: DedupIds,
    /// The others with a dedup id. They are apart, so that no publish walks through the dead messages with its id.
    irreplaceable: DedupIds,
    /// How many of those ids have [marks](crate::message::dedup::id).
    marked: usize,
}

type DedupIds = BTreeSet<Indexed>;
type Indexed = (Arc<str>, MessageId, u64);
/// Messages and their positions.
type Found<'a> = Map<Range<'a, Indexed>, fn(&Indexed) -> (MessageId, u64)>;

impl Lookup {
    /// A record entered the queue.
    pub(crate) fn insert(&mut self, position: u64, record: &Record) {
        if record.extra.is_none() && !record.id.is_moved() {
            return;
        }
        if record.arrived().is_some() {
            self.arrived.insert((record.id, position));
        }
        if let Some(dedup_id) = record.dedup_id() {
            let index = match record.is_replaceable() {
                true => &mut self.replaceable,
                false => &mut self.irreplaceable,
            };
            index.insert((Arc::clone(dedup_id), record.id, position));
            self.marked += usize::from(record.published_dedup_id().len() < dedup_id.len());
        }
    }

    /// A record left the queue.
    pub(crate) fn remove(&mut self, position: u64, record: &Record) {
        if record.extra.is_none() && !record.id.is_moved() {
            return;
        }
        self.arrived.remove(&(record.id, position));
        if let Some(dedup_id) = record.dedup_id() {
            let key = (Arc::clone(dedup_id), record.id, position);
            if !self.replaceable.remove(&key) {
                self.irreplaceable.remove(&key);
            }
            self.marked -= usize::from(record.published_dedup_id().len() < dedup_id.len());
        }
    }

    /// The number of messages that have a dedup id.
    pub(crate) fn dedup_ids(&self) -> usize {
        self.replaceable.len() + self.irreplaceable.len()
    }

    /// The positions of the replaceable messages with a key: in the order of their ids, and then those with marks.
    pub(crate) fn replaceable<'a>(
        &'a self,
        key: &str,
        with_marks: bool,
    ) -> impl Iterator<Item = u64> + use<'a> {
        let marked = (with_marks && self.marked > 0).then(|| with_mark(&self.replaceable, key, OWN_MARK));
        let found = with_dedup_id(&self.replaceable, key).chain(marked.into_iter().flatten());
        found.map(|(_, position)| position)
    }

    /// Whether a message in any state has this dedup id, with or without marks.
    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.last(key, true).is_some()
    }

    /// Where the message is that was published with a dedup id last. Of many with different marks, it may be another.
    pub(crate) fn last(&self, dedup_id: &str, with_marks: bool) -> Option<u64> {
        let last =
            (self.ranges(dedup_id, with_marks)).flat_map(|found| found.rev().take(MARKED_COMPARED_MAX));
        last.max().map(|(_, position)| position)
    }

    /// The parts of both indexes that have a dedup id.
    fn ranges<'a>(&'a self, dedup_id: &'a str, with_marks: bool) -> impl Iterator<Item = Found<'a>> {
        let marks: &[&str] = match with_marks && self.marked > 0 {
            true => &[OWN_MARK, PLUGIN_MARK],
            false => &[],
        };
        [&self.replaceable, &self.irreplaceable]
            .into_iter()
            .flat_map(move |index| {
                let marked = marks.iter().map(move |mark| with_mark(index, dedup_id, mark));
                std::iter::once(with_dedup_id(index, dedup_id)).chain(marked)
            })
    }

    fn arrived(&self, id: MessageId) -> impl DoubleEndedIterator<Item = u64> {
        let positions = self.arrived.range((id, 0)..=(id, u64::MAX));
        positions.map(|(_, position)| *position)
    }
}

fn with_dedup_id<'a>(index: &'a DedupIds, dedup_id: &str) -> Found<'a> {
    let dedup_id = Arc::<str>::from(dedup_id);
    between(index, Arc::clone(&dedup_id), dedup_id)
}

fn with_mark<'a>(index: &'a DedupIds, key: &str, mark: &str) -> Found<'a> {
    let prefix = [key, ATTEMPT_SEPARATOR, mark].concat();
    between(
        index,
        prefix.as_str().into(),
        format!("{prefix}{}", char::MAX).into(),
    )
}

fn between(index: &DedupIds, first: Arc<str>, last: Arc<str>) -> Found<'_> {
    let range = (first, MessageId { index: 0, number: 0 }, 0)..=(last, MessageId::MAX, u64::MAX);
    index.range(range).map(|(_, id, position)| (*id, *position))
}

impl Queue {
    /// Where the message is that a selector names.
    pub(crate) fn find(&self, selector: &Selector) -> Option<u64> {
        match selector {
            Selector::Message(id) => self.with_id(*id).next_back(),
            Selector::DedupId(dedup_id) => self.lookup.last(dedup_id, true),
            Selector::Copy(copy) => {
                let id = self.records.get(copy.position)?.id;
                [copy.message, copy.message.as_moved()]
                    .contains(&id)
                    .then_some(copy.position)
            }
        }
    }

    /// Where the copies of a message are, by position.
    pub(crate) fn with_id(&self, id: MessageId) -> impl DoubleEndedIterator<Item = u64> {
        // A message that returned to the queue it was published to is always behind its original position.
        let published = published_as(&self.records, self.head.next_position, id);
        let returned = (!id.is_moved()).then(|| self.lookup.arrived(id.as_moved()));
        (returned.into_iter().flatten())
            .chain(published)
            .chain(self.lookup.arrived(id))
    }

    /// Where the messages with a dedup id are.
    pub(crate) fn with_dedup_id<'a>(&'a self, dedup_id: &'a str) -> impl Iterator<Item = u64> {
        let found = self.lookup.ranges(dedup_id, true).flatten();
        found.map(|(_, position)| position)
    }
}

/// Binary search for the record that was published with this id. All positions are below `end`.
fn published_as(records: &Pages<Record>, end: u64, id: MessageId) -> Option<u64> {
    let (mut low, mut high) = (0, end);
    while low < high {
        let middle = low + (high - low) / 2;
        match records.iter_from(middle).next() {
            Some((position, record)) if position < high && is_before(record, id) => low = position + 1,
            _ => high = middle,
        }
    }
    // Within one entry, the id of a record that was not published here says nothing about the order.
    records
        .iter_from(low)
        .take_while(|(_, record)| record.entered() == id.index)
        .take_while(|(_, record)| record.id <= id || record.arrived().is_some())
        .find(|(_, record)| record.id == id && record.arrived().is_none())
        .map(|(position, _)| position)
}

/// Whether all records published with this id or a later one come after `record`.
fn is_before(record: &Record, id: MessageId) -> bool {
    match record.arrived() {
        Some(index) => index < id.index,
        None => record.id < id,
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::Extra;
    use super::*;

    fn record(index: u64, number: u32, arrived: Option<u64>) -> Record {
        Record {
            extra: arrived.map(|index| {
                Arc::new(Extra {
                    arrived: Some(index),
                    ..Extra::default()
                })
            }),
            ..Record::ready(MessageId { index, number })
        }
    }

    /// Entries of a few publishes each, with arrivals anywhere among them, and
    /// gaps.
    #[test]
    fn every_published_record_is_found_among_others() {
        let mut records = Pages::default();
        let mut position = 0;
        for index in 10..200_u64 {
            for number in 0..5 {
                if (index * 7 + u64::from(number) * 3) % 4 == 0 {
                    // Under an id that would mislead if it counted.
                    records.insert(position, record(400 - index, number, Some(index)));
                    position += 1;
                }
                records.insert(position, record(index, number, None));
                position += 1 + (index % 9) * 40;
            }
        }
        let published = records.iter().filter(|(_, record)| record.arrived().is_none());
        for (position, record) in published {
            assert_eq!(published_as(&records, 1 << 40, record.id), Some(position));
        }
        for (index, number) in [(9, 0), (10, 5), (200, 0), (399, 1), (0, 0)] {
            assert_eq!(published_as(&records, 1 << 40, MessageId { index, number }), None);
        }
    }
}
