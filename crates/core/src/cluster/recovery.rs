//! Prepares the state of a recovered group, and keeps it from reusing message ids, fences and offsets.
//!
//! A recovery does not know how far the lost log had come, and the same backup may be restored twice. So the log continues at
//! an index that follows from the wall clock, and that no log can have reached yet. Message ids derive from the index, and the
//! fences and the offsets of streams skip in proportion.

use std::collections::BTreeSet;

use crate::ids::{NodeId, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::placement::PARTITION_BITS;
use crate::sites::Superseded;

/// Every recovery continues at this index or above, which no log reaches otherwise.
pub const RECOVERED_INDEX_MIN: u64 = 1 << 40;
/// 2026-01-01, from when the indexes are counted.
const EPOCH: Timestamp = Timestamp(1_767_225_600_000);
/// More than a group writes. The 48 bits of an index last for 69 years at this rate.
const ENTRIES_PER_MS: u64 = 128;
/// A later time than this index stands for is taken for a wrong clock, which must not use up the indexes.
const BY_CLOCK_MAX: u64 = 3 << 46;
/// Entries that are skipped if the clock is wrong: those of nine hours at the rate above.
const ENTRIES_SKIPPED: u64 = 1 << 32;
/// That is 64,000 leases a second in a shard, and keeps fences below 2^53 for 17 years, so that JSON holds them exactly.
const GRANTS_PER_ENTRY: u64 = 128;
/// That is 16 million messages a second in a stream. Offsets stay below 2^53 for as long as fences do.
pub(crate) const OFFSETS_PER_ENTRY: u64 = 128;

/// The index at which a log continues that is recovered at wall time `now`, and whose last entry has index `last`.
#[must_use]
pub fn index_after(last: u64, now: Timestamp) -> u64 {
    let by_clock = index_by_clock(now).filter(|index| *index > last);
    by_clock.unwrap_or((last + ENTRIES_SKIPPED).max(RECOVERED_INDEX_MIN))
}

/// The index that a wall time stands for. None if the clock that shows it must be wrong.
#[must_use]
pub fn index_by_clock(now: Timestamp) -> Option<u64> {
    let index = (now.since(EPOCH).0.saturating_mul(ENTRIES_PER_MS)).saturating_add(RECOVERED_INDEX_MIN);
    (now > EPOCH && index < BY_CLOCK_MAX).then_some(index)
}

/// The first offset of a stream that is declared at this index. In a recovered log it is above those of any lost stream, whose
/// readers would otherwise wait for offsets that they have seen.
pub(crate) fn first_offset(index: u64) -> u64 {
    match index >= RECOVERED_INDEX_MIN {
        true => index * OFFSETS_PER_ENTRY,
        false => 0,
    }
}

impl StateMachine {
    /// Skips the fences and offsets that the lost entries before `index` may have used. No entry records this, so the recovered log
    /// must begin with a snapshot.
    pub fn skip_fences(&mut self, index: u64) {
        let skipped = (index - self.index) * GRANTS_PER_ENTRY;
        let skipped = skipped.max((index * GRANTS_PER_ENTRY).saturating_sub(self.grants));
        self.grants += skipped.next_multiple_of(1 << PARTITION_BITS);
        self.skip_offsets(index);
    }

    /// Makes a root that is recovered at `index` switch to these voters and standbys, which keep their replicas of shards. As with
    /// the fences, no entry records this.
    pub fn continue_with(
        &mut self,
        index: u64,
        voters: BTreeSet<NodeId>,
        standbys: BTreeSet<NodeId>,
        superseded: impl IntoIterator<Item = Superseded>,
    ) {
        (self.sites.switching_to, self.sites.standbys) = (Some(voters), standbys);
        superseded.into_iter().for_each(|old| self.sites.supersede(old));
        if self.placements.changed_at != 0 {
            self.assign_standbys();
            self.placements.changed_at = index;
            // The lost entries may have used the next revisions.
            for placement in self.placements.by_name.values_mut() {
                placement.revision = placement.revision.max(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Millis;

    #[test]
    fn a_later_recovery_continues_above_an_earlier_one_whatever_it_starts_from() {
        let (now, later) = (
            EPOCH.after(Millis(1 << 35)),
            EPOCH.after(Millis((1 << 35) + 1_000)),
        );
        let first = index_after(500, now);
        for last in [0, 500, first, first + 50_000] {
            assert!(index_after(last, later) > first + 50_000, "from {last}");
        }
    }

    #[test]
    fn a_wrong_clock_skips_a_fixed_number_of_entries() {
        let last = index_after(500, EPOCH.after(Millis(1 << 35)));
        for now in [Timestamp(0), EPOCH.after(Millis(1)), Timestamp::NEVER] {
            assert_eq!(index_after(last, now), last + ENTRIES_SKIPPED);
        }
        assert_eq!(index_after(500, Timestamp(0)), RECOVERED_INDEX_MIN);
    }
}
