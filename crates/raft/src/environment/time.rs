//! Cluster time on a node that does not lead, and the wall clock of a quorum (ADR 0003).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::WallOffset;
use quorate_core::ids::{Millis, Timestamp};
use tokio::time::Instant;

use crate::environment::clock::Clock;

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
    /// The wall clock without the steps that it has made since the node started.
    wall_since_start: RunningTime,
}

impl TimeEstimate {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            wall_since_start: RunningTime::start(Timestamp(clock.wall_ms()), &clock),
            clock,
            running: Arc::default(),
        }
    }

    pub(crate) fn now(&self) -> Option<Timestamp> {
        self.running.lock().map(|time| time.now(&self.clock))
    }

    /// The wall clock by which a new leader measures an outage. Until this node has an estimate, that leaves out the steps
    /// forward since its start, which are corrections and no time that has passed.
    pub(crate) fn wall_for_outage(&self) -> Timestamp {
        let wall = Timestamp(self.clock.wall_ms());
        match self.now() {
            Some(_) => wall,
            None => wall.min(self.wall_since_start.now(&self.clock)),
        }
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

/// The cluster time after an outage that only wall clocks can measure. `last` is the time of the last entry.
///
/// A negative offset records that the clocks were set back. If they now show a gap that is at least as long, they may have
/// been corrected, so that step does not count as a part of the outage. If it was one, messages only expire later.
pub(crate) fn time_after_outage(wall: Timestamp, offset: WallOffset, last: Timestamp) -> Timestamp {
    let may_be_corrected = offset.0 < 0 && wall.after(CLOCK_TOLERANCE) >= last;
    if may_be_corrected {
        wall
    } else {
        offset.to_cluster(wall)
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
    async fn a_step_forward_after_the_start_is_no_part_of_an_outage() {
        let clock = Clock::starting_at(50_000);
        let estimate = TimeEstimate::new(clock.clone());
        tokio::time::sleep(Duration::from_secs(1)).await;
        clock.set_offset_ms(-10_000);
        assert_eq!(estimate.wall_for_outage(), Timestamp(41_000));
        clock.set_offset_ms(10_000);
        assert_eq!(estimate.wall_for_outage(), Timestamp(51_000));
        estimate.correct(Timestamp(51_000), Duration::ZERO);
        assert_eq!(estimate.wall_for_outage(), Timestamp(61_000));
    }

    #[test]
    fn a_step_back_that_is_undone_in_an_outage_is_no_part_of_it() {
        let after =
            |wall, offset| time_after_outage(Timestamp(wall), WallOffset(offset), Timestamp(100_000)).0;
        assert_eq!(after(75_000, -30_000), 105_000, "the clocks are still slow");
        assert_eq!(after(105_000, -30_000), 105_000, "the clocks were corrected");
        assert_eq!(after(135_000, 30_000), 105_000);
        assert_eq!(after(900_000, 0), 900_000);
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
