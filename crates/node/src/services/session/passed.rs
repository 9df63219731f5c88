//! Which leases a consumer has passed on, so that one which arrives again is dropped.
//!
//! A group sends its leases in grant order, so the highest grant of each group is enough. A lease that has moved with its queue
//! can arrive from the group that granted it and from the one that has it, in any order among the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::ids::ShardId;
use quorate_core::placement::Arrival;

#[derive(Default)]
pub(crate) struct Passed {
    /// The last move of the consumer's queue.
    pub(super) arrival: Option<Arc<Arrival>>,
    /// By the [index](Arrival::index) of the move after which a group had the queue, and that group.
    highest: Vec<((u64, ShardId), u64)>,
    /// The grants that arrived from another group than their own.
    moved: BTreeSet<u64>,
}

impl Passed {
    /// Of the last move, or 0.
    pub(super) fn arrival_index(&self) -> u64 {
        self.arrival.as_ref().map_or(0, |it| it.index)
    }

    /// Follows a move of the queue, and forgets what none of its leases needs.
    pub(crate) fn follow(&mut self, arrival: Option<Arc<Arrival>>) {
        if let Some(arrival) = arrival.as_ref().filter(|it| it.index != self.arrival_index()) {
            self.moved.retain(|grant| arrival.leases.contains_key(grant));
            self.arrival = Some(arrival.clone());
        }
    }

    /// Whether a lease that a group has was passed on.
    pub(crate) fn contains(&self, shard: ShardId, grant: u64) -> bool {
        let granted = self
            .granted_elsewhere(grant)
            .unwrap_or((self.arrival_index(), shard));
        self.moved.contains(&grant) || self.highest.iter().any(|(of, it)| *of == granted && grant <= *it)
    }

    pub(super) fn insert(&mut self, shard: ShardId, grant: u64) {
        if self.granted_elsewhere(grant).is_some() {
            self.moved.insert(grant);
            return;
        }
        let granted = (self.arrival_index(), shard);
        match self.highest.iter_mut().find(|(of, _)| *of == granted) {
            Some((_, highest)) => *highest = grant,
            None => self.highest.push((granted, grant)),
        }
    }

    pub(super) fn granted_elsewhere(&self, grant: u64) -> Option<(u64, ShardId)> {
        Some(self.arrival.as_ref()?.leases.get(&grant)?.granted)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::placement::MovedLease;

    use super::*;

    #[test]
    fn a_moved_lease_is_passed_on_once_whatever_its_new_group_has_granted() {
        let (target, mut passed) = (ShardId(1), Passed::default());
        passed.insert(ShardId::ROOT, 7);
        let lease = MovedLease {
            granted: (0, ShardId::ROOT),
            shard: target,
        };
        let leases = [7, 8, 9].map(|grant| (grant, lease)).into();
        passed.follow(Some(Arc::new(Arrival { index: 40, leases })));
        passed.insert(target, 256);
        passed.insert(target, 9);
        assert_eq!(
            [7, 8, 9, 256, 512].map(|grant| passed.contains(target, grant)),
            [true, false, true, true, false]
        );
    }
}
