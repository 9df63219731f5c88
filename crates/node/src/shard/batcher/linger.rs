//! How long a small batch waits for more requests. It follows from the measured rounds.
//!
//! A short round is bound by the CPU, so a batch waits for the entry in flight, and then for the publishers that this has
//! confirmed. A long round is mostly spent waiting for disks and the network, so entries overlap. Under a light load no batch
//! waits at all, because no CPU time needs to be saved.

use std::time::Duration;

use tokio::time::Instant;

/// Entries overlap if no recent round was shorter than this.
const OVERLAP_FROM: Duration = Duration::from_millis(3);
/// The interval between overlapping entries is the round divided by this. Closer ones would share a flush anyway.
const OVERLAP_DIVISOR: u32 = 5;
/// The longest wait after the previous entry was proposed.
const FOR_ENTRY_MAX: Duration = Duration::from_millis(5);
/// The bounds of the wait for publishers, which is two thirds of their round. If none come, all of it is added latency.
const FOR_PUBLISHERS_MIN: Duration = Duration::from_micros(400);
const FOR_PUBLISHERS_MAX: Duration = Duration::from_millis(2);
/// How many rounds and entries count as recent.
const ROUNDS: usize = 32;

#[derive(Default)]
pub(super) struct Linger {
    /// A ring, and the place of the next round in it. Entries do not overlap until it is full.
    rounds: [Duration; ROUNDS],
    next: usize,
    /// The number of small entries since the last large one.
    small_entries: usize,
    /// When the last entry was proposed.
    proposed_at: Option<Instant>,
    /// How many publishes should be waiting, and until when to wait for that.
    expected: Option<(usize, Instant)>,
}

impl Linger {
    pub(super) fn on_proposed(&mut self, is_small: bool, now: Instant) {
        (self.proposed_at, self.expected) = (Some(now), None);
        self.small_entries = if is_small { self.small_entries + 1 } else { 0 };
    }

    /// Records an entry's round, and for how many publishes the next batch should wait.
    pub(super) fn on_applied(&mut self, round: Duration, expected: usize, now: Instant) {
        self.rounds[self.next] = round;
        self.next = (self.next + 1) % ROUNDS;
        let wait = (round * 2 / 3).clamp(FOR_PUBLISHERS_MIN, FOR_PUBLISHERS_MAX);
        self.expected = Some((expected, now + wait));
    }

    /// Whether all recent entries were small, and their rounds long.
    pub(super) fn is_load_light(&self) -> bool {
        self.small_entries >= ROUNDS && self.rounds.iter().all(|round| *round >= OVERLAP_FROM)
    }

    /// Until when a batch with this many publishes waits. None if it does not.
    pub(super) fn until(&self, entries_in_flight: usize, publishes: usize) -> Option<Instant> {
        let shortest = self.rounds.into_iter().min()?;
        match (entries_in_flight, shortest >= OVERLAP_FROM) {
            (0, true) => None,
            _ if self.is_load_light() => None,
            (0, false) => self
                .expected
                .filter(|(count, _)| publishes < *count)
                .map(|(_, until)| until),
            (_, true) => Some(self.proposed_at? + (shortest / OVERLAP_DIVISOR).min(FOR_ENTRY_MAX)),
            (_, false) => Some(self.proposed_at? + FOR_ENTRY_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn after_a_short_round_a_batch_waits_for_the_entry_and_then_for_its_publishers() {
        let (mut linger, now) = (Linger::default(), Instant::now());
        linger.on_proposed(true, now);
        assert_eq!(linger.until(1, 1), Some(now + FOR_ENTRY_MAX));
        for (round, wait) in [(0, 400), (1_500, 1_000), (9_000, 2_000)] {
            linger.on_applied(Duration::from_micros(round), 2, now);
            assert_eq!(linger.until(0, 1), Some(now + Duration::from_micros(wait)));
        }
        assert_eq!(linger.until(0, 2), None);
        linger.on_proposed(true, now);
        assert_eq!(linger.until(0, 1), None);
    }

    #[test]
    fn entries_overlap_while_all_recent_rounds_are_long() {
        let (mut linger, now) = (Linger::default(), Instant::now());
        linger.on_proposed(true, now);
        (0..ROUNDS).for_each(|_| linger.on_applied(5 * MS, 2, now));
        assert_eq!((linger.until(0, 1), linger.until(1, 1)), (None, Some(now + MS)));
        linger.on_applied(MS, 2, now);
        assert_eq!(linger.until(1, 1), Some(now + FOR_ENTRY_MAX));
    }

    #[test]
    fn no_batch_waits_while_all_recent_entries_are_small_and_their_rounds_long() {
        let (mut linger, now) = (Linger::default(), Instant::now());
        for _ in 0..ROUNDS {
            linger.on_proposed(true, now);
            linger.on_applied(5 * MS, 2, now);
        }
        assert_eq!(linger.until(1, 1), None);
        linger.on_proposed(false, now);
        assert_eq!(linger.until(1, 1), Some(now + MS));
    }
}
