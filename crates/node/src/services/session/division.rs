//! The rules that the division of a [prefetch](super::divider) and that of [link credit](super::link_credit) have in common.

use std::time::Duration;

use tokio::time::Instant;

/// How long a partition keeps credit that another one with a backlog lacks.
pub(super) const TURN: Duration = Duration::from_millis(100);

/// How long a partition without a leader keeps its credit from the others. It is longer than an election.
pub(super) const LEND_AFTER: Duration = Duration::from_secs(2);

/// Whether a partition's shard has a leader. Without one it reports nothing, and must neither get credit nor stop the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leader {
    Known,
    MissingSince(Instant),
}

impl Leader {
    pub(super) fn observe(&mut self, is_led: bool, now: Instant) {
        if is_led {
            *self = Self::Known;
        } else if self.is_known() {
            *self = Self::MissingSince(now);
        }
    }

    pub(super) fn is_known(self) -> bool {
        self == Self::Known
    }

    /// The part of a partition's `occupied` credit that is unavailable to the others.
    pub(super) fn counted(self, occupied: u32, now: Instant) -> u32 {
        match self {
            Self::MissingSince(since) if now >= since + LEND_AFTER => 0,
            _ => occupied,
        }
    }
}

/// Adds `credit` to the targets of the `takers`, in equal parts. The first takers get the remainder.
pub(super) fn add_evenly(credit: u32, takers: &[usize], targets: &mut [u32]) {
    let count = takers.len() as u32;
    for (rank, place) in (0..).zip(takers) {
        targets[*place] += credit / count + u32::from(rank < credit % count);
    }
}
