//! Takes all messages in some states out of a queue. The time grows with the smaller part: either the few that leave are
//! unindexed, or new indexes are built for the few that stay.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::mem::take;

use super::{Pages, Queue, Record, State, Tallies};

/// Indexes that nothing uses any more. Freeing them takes long.
pub(crate) type Garbage = Box<dyn Debug + Send + Sync>;

/// The indexes of up to this many messages are freed at once, because that costs less than passing them to another thread.
const FREED_IN_PLACE_MAX: u64 = 1_000;

impl Queue {
    /// Returns the records of the `count` selected messages. `selected` treats all leased messages alike, and all delayed ones.
    pub(crate) fn split_off(
        &mut self,
        count: u64,
        selected: impl Fn(&State) -> bool,
    ) -> (Pages<Record>, Option<Garbage>) {
        let others = self.tallies.all().count - count;
        if count < others {
            return (self.take_out(&self.positions(count, selected)), None);
        }
        let (records, garbage) = self.keep_only(&self.positions(others, |state| !selected(state)));
        (records, (count > FREED_IN_PLACE_MAX).then_some(garbage))
    }

    /// The positions of the `count` selected messages. The records are read only up to the last one that is ready or dead.
    fn positions(&self, count: u64, selected: impl Fn(&State) -> bool) -> BTreeSet<u64> {
        let is_selected = |position: &u64| self.records.get(*position).is_some_and(|it| selected(&it.state));
        let leased = self.order.leased.values().copied().take_while(is_selected);
        let delayed = self.order.delayed.iter().map(|(_, position)| *position);
        let mut positions = BTreeSet::from_iter(leased.chain(delayed.take_while(is_selected)));
        let others = self
            .records
            .iter()
            .filter_map(|(position, Record { state, .. })| {
                (matches!(state, State::Ready | State::Dead { .. }) && selected(state)).then_some(position)
            });
        positions.extend(others.take(count as usize - positions.len()));
        positions
    }

    fn take_out(&mut self, positions: &BTreeSet<u64>) -> Pages<Record> {
        let mut removed = Pages::default();
        for &position in positions {
            self.strike(position);
            self.backlog.remove(position);
            removed.insert(position, self.remove(position));
        }
        removed
    }

    /// Returns the other records, and the old indexes.
    fn keep_only(&mut self, positions: &BTreeSet<u64>) -> (Pages<Record>, Garbage) {
        let mut removed = take(&mut self.records);
        let (order, groups, lookup) = (
            take(&mut self.order),
            take(&mut self.groups),
            take(&mut self.lookup),
        );
        let (due_times, delivery_times) = (take(&mut self.due_times), take(&mut self.delivery_times));
        let (fields, backlog) = (take(&mut self.fields), take(&mut self.backlog));
        let mut kept_groups = BTreeSet::from_iter(self.all_buckets().map(|(number, _)| number));
        for &position in positions {
            let record = removed.remove(position).expect("it was seen just now");
            kept_groups.insert(record.group);
            self.lookup.insert(position, &record);
            self.due_times.copy_from(&due_times, position);
            self.delivery_times.copy_from(&delivery_times, position);
            self.fields.copy_from(&fields, position);
            self.backlog.copy_from(&backlog, position);
            self.records.insert(position, record);
        }
        self.isolated.retain(|position| positions.contains(position));
        for number in kept_groups {
            self.groups.heads.copy_from(&groups.heads, number.into());
        }
        self.count_groups();
        self.tallies = Tallies::default();
        for &position in positions {
            self.enlist(position);
        }
        let garbage = (order, groups, lookup, due_times, delivery_times, fields, backlog);
        (removed, Box::new(garbage))
    }
}
