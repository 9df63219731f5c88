//! Finding a message by its id or its dedup id.
//!
//! There is no map of all ids, because it would take as much memory as the records. Published messages enter in id
//! order and records are stored in arrival order, so a binary search finds them. Messages that arrived another way
//! (dead-lettered, moved, or in the position of a replaced message) have their own index, and so do messages with a dedup id.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Queue;
use super::pages::Pages;
use super::record::Record;
use crate::command::Selector;
use crate::ids::MessageId;

/// An index of the messages that the binary search by id cannot find, and of dedup ids.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Lookup {
    /// Those that did not come by a publish, with their positions.
    arrived: BTreeSet<(MessageId, u64)>,
    /// Those with a dedup id that are [replaceable](Record::is_replaceable).
    replaceable: DedupIds,
    /// The others with a dedup id. They are apart, so that no publish walks through the dead messages with its id.
    irreplaceable: DedupIds,
}

type DedupIds = BTreeSet<(Arc<str>, MessageId, u64)>;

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
        }
    }

    /// The number of messages that have a dedup id.
    pub(crate) fn dedup_ids(&self) -> usize {
        self.replaceable.len() + self.irreplaceable.len()
    }

    /// The positions of the replaceable messages with a dedup id, in the order of their ids.
    pub(crate) fn replaceable(&self, dedup_id: &Arc<str>) -> impl Iterator<Item = u64> {
        with_dedup_id(&self.replaceable, dedup_id).map(|(_, position)| position)
    }

    fn arrived(&self, id: MessageId) -> impl DoubleEndedIterator<Item = u64> {
        let positions = self.arrived.range((id, 0)..=(id, u64::MAX));
        positions.map(|(_, position)| *position)
    }
}

fn with_dedup_id<'a>(
    index: &'a DedupIds,
    dedup_id: &Arc<str>,
) -> impl DoubleEndedIterator<Item = (MessageId, u64)> + use<'a> {
    let first = (Arc::clone(dedup_id), MessageId { index: 0, number: 0 }, 0);
    let last = (Arc::clone(dedup_id), MessageId::MAX, u64::MAX);
    index
        .range(first..=last)
        .map(|(_, id, position)| (*id, *position))
}

impl Queue {
    /// Where the message is that a selector names.
    pub(crate) fn find(&self, selector: &Selector) -> Option<u64> {
        match selector {
            Selector::Message(id) => self.with_id(*id).next_back(),
            Selector::DedupId(dedup_id) => self.last_with_dedup_id(dedup_id),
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
    pub(crate) fn with_dedup_id(&self, dedup_id: &str) -> impl Iterator<Item = u64> {
        let found = self.by_dedup_id(dedup_id).into_iter().flatten();
        found.map(|(_, position)| position)
    }

    /// Where the message is that was published with a dedup id last.
    pub(crate) fn last_with_dedup_id(&self, dedup_id: &str) -> Option<u64> {
        let last = (self.by_dedup_id(dedup_id).into_iter()).filter_map(|mut found| found.next_back());
        last.max().map(|(_, position)| position)
    }

    fn by_dedup_id(&self, dedup_id: &str) -> [impl DoubleEndedIterator<Item = (MessageId, u64)>; 2] {
        let dedup_id = dedup_id.into();
        [&self.lookup.replaceable, &self.lookup.irreplaceable].map(|index| with_dedup_id(index, &dedup_id))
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
                Box::new(Extra {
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
