//! Converts the times that clients were shown to cluster time, in which the checkers measure durations.
//!
//! A node adds the root's wall offset to every time that it shows. It uses the offset that it has applied when it
//! responds, which need not be that of the entry in question. So each record is converted with the offset that makes it
//! agree with the log. A time that no offset of the root explains stays wrong, and the checkers report it.

use std::collections::{BTreeMap, BTreeSet};

use crate::audit::{Audit, Entry};
use crate::history::{History, Place};

/// The history in the cluster time of `log`, which is the log of the root or of a shard. The records and their order are
/// the same.
#[must_use]
pub fn in_cluster_time(history: &History, log: &Audit, root: &Audit) -> History {
    let mut history = history.clone();
    let set = root.entries().flat_map(Entry::wall_offsets);
    let known = BTreeSet::from_iter(set.chain([0]));
    let offsets = || Offsets {
        known: &known,
        last: 0,
    };
    let mut of_publishes = offsets();
    for publish in &mut history.publishes {
        of_publishes.convert_place(&mut publish.place, log);
    }
    let mut of_operations = offsets();
    for operation in &mut history.operations {
        of_operations.convert_place(&mut operation.place, log);
    }
    let ends = lease_ends(log);
    let ends_of = |fence| ends.get(&fence).map_or(&[][..], Vec::as_slice);
    let (mut of_deliveries, mut fences) = (offsets(), BTreeMap::new());
    for delivery in &mut history.deliveries {
        of_deliveries.convert_place(&mut delivery.place, log);
        of_deliveries.convert(&mut delivery.leased_until_ms, ends_of(delivery.fence));
        of_deliveries.convert(&mut delivery.published_at_ms, &[]);
        fences.insert(&delivery.token, delivery.fence);
    }
    let mut of_settles = offsets();
    for settle in &mut history.settles {
        of_settles.convert_place(&mut settle.place, log);
        if let (Some(until_ms), Some(&fence)) = (&mut settle.leased_until_ms, fences.get(&settle.token)) {
            of_settles.convert(until_ms, ends_of(fence));
        }
    }
    history
}

/// The offsets that may have been added to a series of times.
struct Offsets<'a> {
    known: &'a BTreeSet<i64>,
    /// That of the time before. It is tried first, and is used where the log does not decide.
    last: i64,
}

impl Offsets<'_> {
    fn convert_place(&mut self, place: &mut Option<Place>, log: &Audit) {
        if let Some(place) = place {
            let logged = log.entry(place.index).map(|entry| entry.at_ms);
            self.convert(&mut place.time_ms, logged.as_slice());
        }
    }

    fn convert(&mut self, shown_ms: &mut u64, logged: &[u64]) {
        let without = |offset: i64| shown_ms.saturating_add_signed(-offset);
        let mut candidates = [self.last].into_iter().chain(self.known.iter().copied());
        let fitting = candidates.find(|offset| logged.contains(&without(*offset)));
        self.last = fitting.unwrap_or(self.last);
        *shown_ms = without(self.last);
    }
}

/// Every end that each lease has had, by fence.
fn lease_ends(log: &Audit) -> BTreeMap<u64, Vec<u64>> {
    let (mut current, mut ends) = (BTreeMap::new(), BTreeMap::<u64, Vec<u64>>::new());
    for event in log.entries().flat_map(|entry| &entry.events) {
        let stay = (event.queue_id, event.message);
        let fence = match event.change.as_str() {
            "leased" => event.fence,
            "extended" => current.get(&stay).copied(),
            _ => None,
        };
        if let Some(fence) = fence {
            current.insert(stay, fence);
            ends.entry(fence).or_default().extend(event.until_ms);
        }
    }
    ends
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::replay::testing::audit;
    use crate::check::what_is_delivered_is_in_the_log;
    use crate::history::{Delivery, MessageId, Settle};

    const LOG: &str = "
        10000 lease queue=q / 1-0 leased fence=1 attempt=1 until_ms=11000
        10100 set-wall-offset offset_ms=-5000
        10200 settle / 1-0 extended until_ms=12000
        10300 set-wall-offset offset_ms=70000
    ";

    fn converted(leased_until_ms: u64, extended_until_ms: u64) -> History {
        let history = History {
            deliveries: vec![Delivery {
                queue: "q".to_owned(),
                message: MessageId::of("1-0"),
                fence: 1,
                attempt: 1,
                leased_until_ms,
                ..Delivery::default()
            }],
            settles: vec![Settle {
                leased_until_ms: Some(extended_until_ms),
                ..Settle::default()
            }],
            ..History::default()
        };
        in_cluster_time(&history, &audit(LOG), &audit(LOG))
    }

    #[test]
    fn each_time_loses_the_offset_with_which_it_was_shown() {
        for (leased, extended) in [(11_000, 7_000), (6_000, 82_000), (81_000, 12_000)] {
            let history = converted(leased, extended);
            assert_eq!(history.deliveries[0].leased_until_ms, 11_000);
            assert_eq!(history.settles[0].leased_until_ms, Some(12_000));
        }
    }

    #[test]
    fn a_time_that_no_offset_explains_is_rejected() {
        let rejected = |shown| what_is_delivered_is_in_the_log(&converted(shown, 0), &audit(LOG)).len();
        assert_eq!([6_000, 6_001, 16_000].map(rejected), [0, 1, 1]);
    }
}
