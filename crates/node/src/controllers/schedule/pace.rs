//! The pauses of occurrences that are tried again.

use std::time::Duration;

use quorate_core::ids::Timestamp;

/// The shortest pause after an occurrence that its shard has not decided on.
const SHARD_PAUSE: Duration = Duration::from_millis(500);

/// The shortest pause after an occurrence that has found no room.
const ROOM_PAUSE: Duration = Duration::from_secs(1);

/// Those pauses grow by their length for so many schedules in flight, which limits the rate of retries.
const WAITING_PER_PAUSE: u32 = 1_000;

/// How many of the shortest pauses make one pause.
#[derive(Clone, Copy)]
pub(super) struct Pace(u32);

impl Pace {
    pub(super) fn of(waiting: u32) -> Self {
        Self(1 + waiting / WAITING_PER_PAUSE)
    }

    pub(super) fn pause_for_shard(self, now: Timestamp) -> Duration {
        self.pause(SHARD_PAUSE, now)
    }

    pub(super) fn pause_for_room(self, now: Timestamp) -> Duration {
        self.pause(ROOM_PAUSE, now)
    }

    /// Whether a pause leaves time for another try before `next`.
    pub(super) fn retries_before(self, now: Timestamp, next: Timestamp) -> bool {
        Duration::from_millis(next.since(now).0) > ROOM_PAUSE * (self.0 + 1)
    }

    /// It ends at a multiple of `shortest`, so that the retries come together, and need few searches.
    fn pause(self, shortest: Duration, now: Timestamp) -> Duration {
        let elapsed = Duration::from_millis(now.0 % shortest.as_millis() as u64);
        (shortest * self.0).saturating_sub(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_retries_does_not_grow_with_the_waiting_schedules() {
        for waiting in [1, 999, 1_000, 50_000] {
            let pause = Pace::of(waiting).pause_for_room(Timestamp(7_000));
            assert!(f64::from(waiting) / pause.as_secs_f64() < 1_000.0, "{waiting}");
        }
    }

    #[test]
    fn no_occurrence_sleeps_past_the_next() {
        let (now, next) = (Timestamp(7_250), Timestamp(17_250));
        assert!(Pace::of(0).retries_before(now, next));
        for pace in (0..20).map(|thousands| Pace::of(thousands * 1_000)) {
            assert!(!pace.retries_before(now, next) || pace.pause_for_room(now) < Duration::from_secs(9));
        }
    }
}
