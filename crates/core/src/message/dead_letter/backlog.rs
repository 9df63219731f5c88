//! The dead letters of a queue that wait for their targets, and the order in which they are retried.
//!
//! Those that wait for the same full queue form a line. Only the first of each line is retried, so a full
//! target costs one attempt per retry and holds up only its own dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use crate::ids::QueueId;
use crate::queue::Pages;

/// Dereferences to the positions of all waiting dead letters.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// By position: the queue that a dead letter waits for, which is full or in another placement.
    /// Persisted in snapshots. The other fields are indexes.
    pub(crate) full_targets: Pages<QueueId>,
    all: BTreeSet<u64>,
    /// By target. No line is empty.
    lines: BTreeMap<QueueId, BTreeSet<u64>>,
    /// Those that are in no line, and the first of each line.
    retried: BTreeSet<u64>,
}

impl Backlog {
    /// Adds a dead letter, to its line if it has a full target.
    pub(crate) fn insert(&mut self, position: u64) {
        self.all.insert(position);
        if let Some(&target) = self.full_targets.get(position) {
            let first = self.first_in_line(target);
            self.lines.entry(target).or_default().insert(position);
            match first {
                Some(first) if first < position => return,
                Some(first) => drop(self.retried.remove(&first)),
                None => {}
            }
        }
        self.retried.insert(position);
    }

    pub(crate) fn remove(&mut self, position: u64) {
        self.all.remove(&position);
        self.retried.remove(&position);
        if let Some(target) = self.full_targets.remove(position) {
            if let Some(line) = self.lines.get_mut(&target)
                && line.remove(&position)
                && line.is_empty()
            {
                self.lines.remove(&target);
            }
            self.retried.extend(self.first_in_line(target));
        }
    }

    /// Moves a dead letter to the line of a full queue, or out of its line.
    pub(super) fn set_full_target(&mut self, position: u64, target: Option<QueueId>) {
        if self.full_targets.get(position).copied() != target {
            self.remove(position);
            target.inspect(|target| self.full_targets.insert(position, *target));
            self.insert(position);
        }
    }

    /// Adds the dead letter that `other` has at a position, if it has one.
    pub(crate) fn copy_from(&mut self, other: &Self, position: u64) {
        if other.contains(&position) {
            self.full_targets.copy_from(&other.full_targets, position);
            self.insert(position);
        }
    }

    /// The first position from this one on that a retry looks at.
    pub(super) fn next_retried(&self, from: u64) -> Option<u64> {
        self.retried.range(from..).next().copied()
    }

    /// Each target that dead letters wait for, and their number.
    pub(super) fn line_lengths(&self) -> impl Iterator<Item = (QueueId, u64)> {
        self.lines
            .iter()
            .map(|(target, line)| (*target, line.len() as u64))
    }

    /// Whether the indexes follow from the positions and their full targets.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut rebuilt = Self::default();
        self.iter()
            .for_each(|position| rebuilt.copy_from(self, *position));
        self.full_targets.count() == self.lines.values().map(BTreeSet::len).sum::<usize>()
            && (&rebuilt.lines, &rebuilt.retried) == (&self.lines, &self.retried)
    }

    fn first_in_line(&self, target: QueueId) -> Option<u64> {
        self.lines.get(&target)?.first().copied()
    }
}

impl Deref for Backlog {
    type Target = BTreeSet<u64>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}
