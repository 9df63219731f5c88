//! The size of a queue's rounds. A round is what a failure returns to RabbitMQ, at the cost of one attempt for each message.

use std::time::Duration;

/// The most messages that a failure duplicates or returns.
const ROUND_MAX: u16 = 2_000;
/// RabbitMQ keeps unacked messages in memory, so a round of large messages is smaller.
const ROUND_BYTES: usize = 32 << 20;
/// A round should take this long, so that a link that breaks again and again does not return the same messages each time.
const ROUND_TIME: Duration = Duration::from_millis(500);
/// On a link with a long round trip, it may take this many times as long as the fastest round.
const FASTEST_FACTOR: u32 = 4;
/// A round is at most this many times the one before it.
const GROWTH: usize = 8;

pub(super) struct Pace {
    /// The most messages of the next round. The first has one, so a run that can store nothing holds one message.
    pub(super) round_max: u16,
    fastest: Duration,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self {
            round_max: 1,
            fastest: Duration::MAX,
        }
    }

    /// Adapts to a round of `count` messages, of which the largest had `largest_bytes`.
    pub(super) fn observe(&mut self, count: usize, largest_bytes: usize, took: Duration) {
        self.fastest = self.fastest.min(took);
        let target = ROUND_TIME.max(FASTEST_FACTOR * self.fastest);
        let in_time = (count as f64 * target.div_duration_f64(took)) as usize;
        let fitting = in_time
            .min(GROWTH * count)
            .min(ROUND_BYTES / largest_bytes.max(1));
        self.round_max = fitting.clamp(1, ROUND_MAX.into()) as u16;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size at which rounds settle.
    fn settled(bytes: usize, round_trips_ms: u64, per_message_us: u64) -> u16 {
        let mut pace = Pace::new();
        for _ in 0..20 {
            let micros = 1_000 * round_trips_ms + per_message_us * u64::from(pace.round_max);
            pace.observe(pace.round_max.into(), bytes, Duration::from_micros(micros));
        }
        pace.round_max
    }

    #[test]
    fn rounds_are_limited_by_bytes_and_by_a_slow_link_but_not_by_a_distant_one() {
        assert_eq!(settled(1_000, 0, 0), ROUND_MAX);
        assert_eq!(settled(1_000, 600, 50), ROUND_MAX);
        assert_eq!(settled(8 << 20, 1, 50), 4);
        assert!((90..=100).contains(&settled(1_000, 10, 5_000)));
    }
}
