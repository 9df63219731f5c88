//! Cluster time on a node that does not lead, and the wall clock of a quorum (ADR 0003).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::ids::{Millis, Timestamp};
use tokio::time::Instant;

use crate::clock::Clock;

/// Wall clocks that differ by no more than this agree.
pub const CLOCK_TOLERANCE: Millis = Millis(2_000);

/// A time that advances with a node's monotonic clock, so a step of its wall clock has no effect on it.
#[derive(Clone, Copy, Debug)]
pub struct RunningTime {
    shown: Timestamp,
    at: Instant,
}

impl RunningTime {
    /// Starts at this time now.
    #[must_use]
    pub fn start(shown: Timestamp, clock: &Clock) -> Self {
        Self {
            shown,
            at: clock.now(),
        }
    }

    /// The time by the clock that started it.
    #[must_use]
    pub fn now(self, clock: &Clock) -> Timestamp {
        self.shown
            .after(millis(clock.now().saturating_duration_since(self.at)))
    }
}

/// A node's estimate of the cluster time, which all its Raft groups share. A new leader continues from the estimates of a
/// quorum. There is none after a start, until the node has heard from the root's leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TimeEstimate {
    clock: Clock,
    running: Arc<Mutex<Option<RunningTime>>>,
}

impl TimeEstimate {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            running: Arc::default(),
        }
    }

    pub(crate) fn now(&self) -> Option<Timestamp> {
        self.running.lock().map(|time| time.now(&self.clock))
    }

    /// Takes the leader's time, which is up to `delay` old. An estimate within that range stays.
    pub(crate) fn correct(&self, reported: Timestamp, delay: Duration) {
        let latest = reported.after(millis(delay));
        let now = self.now().map_or(reported, |now| now.clamp(reported, latest));
        *self.running.lock() = Some(RunningTime::start(now, &self.clock));
    }
}

/// The wall clocks of a group's voters.
#[derive(Clone, Copy, Debug)]
pub struct QuorumClock {
    /// Their lower median.
    pub time: RunningTime,
    /// A majority of the voters is within [`CLOCK_TOLERANCE`] of it. Otherwise it may be the clock of one faulty node.
    pub is_agreed: bool,
}

impl QuorumClock {
    /// None unless a majority of the voters has given a sample.
    pub(crate) fn of(mut samples: Vec<Timestamp>, voters: usize, clock: &Clock) -> Option<Self> {
        let median = lower_median(&mut samples).filter(|_| samples.len() > voters / 2)?;
        let agreeing = samples
            .iter()
            .filter(|it| it.0.abs_diff(median.0) <= CLOCK_TOLERANCE.0);
        Some(Self {
            time: RunningTime::start(median, clock),
            is_agreed: agreeing.count() > voters / 2,
        })
    }
}

/// Of two samples it is the lower, because expiring late is safe and expiring early is not.
pub(crate) fn lower_median(samples: &mut [Timestamp]) -> Option<Timestamp> {
    samples.sort_unstable();
    samples.get(samples.len().checked_sub(1)? / 2).copied()
}

pub(crate) fn millis(span: Duration) -> Millis {
    Millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_wrong_clock_is_never_agreed_on() {
        let clock = Clock::starting_at(0);
        let of = |samples: &[u64]| {
            let quorum = QuorumClock::of(samples.iter().copied().map(Timestamp).collect(), 3, &clock)?;
            Some((quorum.time.now(&clock).0, quorum.is_agreed))
        };
        assert_eq!(of(&[50_000, 1_000, 50_100]), Some((50_000, true)));
        assert_eq!(of(&[50_000, 1_000]), Some((1_000, false)));
        assert_eq!(of(&[50_000]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_does_not_set_the_estimate_back() {
        let estimate = TimeEstimate::new(Clock::starting_at(0));
        estimate.correct(Timestamp(10_000), Duration::ZERO);
        estimate.correct(Timestamp(9_500), Duration::from_millis(600));
        assert_eq!(estimate.now(), Some(Timestamp(10_000)));
        estimate.correct(Timestamp(9_500), Duration::from_millis(100));
        assert_eq!(estimate.now(), Some(Timestamp(9_600)));
    }
}
