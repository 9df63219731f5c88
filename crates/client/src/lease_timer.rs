//! Tracks a lease's expiry and next extension on the local monotonic clock.
//!
//! The broker reports the end of a lease and the timestamp of the log entry that set it, both in cluster
//! time. Their difference is the remaining time, which is measured on Tokio's clock. The local wall clock is
//! never used.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_proto::v1;
use tokio::time::Instant;

use crate::error::Result;
use crate::message::commit;
use crate::reason::Reason;
use crate::settle::Settled;

/// The delay before a failed extension is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Shared by a delivery and its session.
#[derive(Debug)]
pub(crate) struct LeaseTimer(Mutex<State>);

#[derive(Debug)]
struct State {
    arrived: Instant,
    /// The end in cluster time, as the broker last stated it.
    until_ms: u64,
    /// The end by the local clock. `None` if the broker did not report one.
    ends: Option<Instant>,
    /// The longest duration granted to the consumer, excluding extensions by the application.
    length: Duration,
    /// When the next extension is due.
    due: Option<Instant>,
    /// How much earlier the extension may be sent, to share a request with others.
    slack: Duration,
    extension: Extension,
    handed_out: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extension {
    Idle,
    /// An extension has been in flight since this instant.
    Asked(Instant),
    /// The lease is not extended any more.
    Stopped,
}

impl LeaseTimer {
    pub(crate) fn new(delivery: &v1::Delivery, now: Instant) -> Self {
        let mut state = State {
            arrived: now,
            until_ms: 0,
            ends: None,
            length: Duration::ZERO,
            due: None,
            slack: Duration::ZERO,
            extension: Extension::Idle,
            handed_out: false,
        };
        state.granted(
            delivery.leased_until_ms,
            commit(delivery.commit).cluster_time_ms,
            now,
        );
        Self(Mutex::new(state))
    }

    /// Updates the remaining time from a delivery that was resent on a resumed session.
    pub(crate) fn resumed(&self, delivery: &v1::Delivery, now: Instant) {
        self.state().granted(
            delivery.leased_until_ms,
            commit(delivery.commit).cluster_time_ms,
            now,
        );
    }

    /// Records an extension by the application.
    pub(crate) fn extended_by_holder(&self, settled: &Settled, now: Instant) {
        let until_ms = settled.leased_until_ms.unwrap_or(0);
        self.state()
            .set_end(until_ms, settled.commit.cluster_time_ms, now);
    }

    pub(crate) fn until_ms(&self) -> u64 {
        self.state().until_ms
    }

    /// Marks the delivery as returned to the application. Returns false if its lease has expired.
    pub(crate) fn hand_out(&self, now: Instant) -> bool {
        let mut state = self.state();
        state.handed_out = state.ends.is_none_or(|ends| now < ends);
        state.handed_out
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.state().ends.is_some_and(|ends| ends <= now)
    }

    /// Whether the user holds the delivery and relies on its extension.
    pub(crate) fn is_in_use(&self, now: Instant, hold_max: Duration) -> bool {
        let state = self.state();
        state.handed_out && state.extension != Extension::Stopped && now - state.arrived < hold_max
    }

    /// When the next extension is due. `None` while one is in flight, or if extension has stopped.
    pub(crate) fn due(&self) -> Option<Instant> {
        let state = self.state();
        state.due.filter(|_| state.extension == Extension::Idle)
    }

    /// Returns whether to send an extension now. One is sent even if the lease has expired by the local
    /// clock, because only the broker knows how much time an outage has added.
    pub(crate) fn begin_extension(&self, now: Instant, hold_max: Duration) -> bool {
        let mut state = self.state();
        if state.extension != Extension::Idle || state.due.is_none_or(|due| due > now + state.slack) {
            return false;
        }
        if now - state.arrived >= hold_max {
            state.extension = Extension::Stopped;
            return false;
        }
        state.extension = Extension::Asked(now);
        true
    }

    pub(crate) fn end_extension(&self, result: &Result<Settled>, now: Instant) {
        let mut state = self.state();
        let Extension::Asked(asked) = state.extension else {
            return;
        };
        state.extension = Extension::Idle;
        match result {
            // Measure from the request: the response may be a replay of one from before a failover.
            Ok(settled) => {
                let until_ms = settled.leased_until_ms.unwrap_or(0);
                state.granted(until_ms, settled.commit.cluster_time_ms, asked);
            }
            Err(error) if error.reason() == Some(Reason::StaleLease) => {
                state.ends = Some(asked);
                state.extension = Extension::Stopped;
            }
            Err(_) => {
                state.due = Some(now + RETRY_PAUSE);
                state.slack = Duration::ZERO;
            }
        }
    }

    pub(crate) fn stop_extending(&self) {
        self.state().extension = Extension::Stopped;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn granted(&mut self, until_ms: u64, stated_ms: u64, at: Instant) {
        self.length = self
            .length
            .max(remaining(until_ms, stated_ms).unwrap_or_default());
        self.set_end(until_ms, stated_ms, at);
    }

    /// Records that the lease ends at `until_ms`, as of cluster time `stated_ms`, which corresponds to `at`.
    fn set_end(&mut self, until_ms: u64, stated_ms: u64, at: Instant) {
        let moved_back = until_ms < self.until_ms;
        if until_ms != 0 {
            self.until_ms = until_ms;
        }
        let remaining = remaining(until_ms, stated_ms);
        let Some((remaining, ends)) = remaining.and_then(|span| Some((span, at.checked_add(span)?))) else {
            self.due = None;
            return;
        };
        self.ends = if moved_back {
            Some(ends)
        } else {
            self.ends.max(Some(ends))
        };
        // Two thirds of a lease are left for the extension to get through.
        let lead = self.length.min(remaining) * 2 / 3;
        self.due = Some(ends - lead);
        self.slack = lead / 4;
    }
}

fn remaining(until_ms: u64, stated_ms: u64) -> Option<Duration> {
    (until_ms != 0 && stated_ms != 0).then(|| Duration::from_millis(until_ms.saturating_sub(stated_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Commit;
    use crate::settle::unknown;

    const SECOND: Duration = Duration::from_secs(1);

    fn delivery(stated_s: u64, until_s: u64) -> v1::Delivery {
        v1::Delivery {
            leased_until_ms: until_s * 1_000,
            commit: Some(v1::Commit {
                cluster_time_ms: stated_s * 1_000,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn extended(stated_s: u64, until_s: u64) -> Settled {
        Settled {
            leased_until_ms: Some(until_s * 1_000),
            commit: Commit {
                cluster_time_ms: stated_s * 1_000,
                ..Default::default()
            },
            request_id: None,
        }
    }

    #[test]
    fn a_lease_lasts_its_length_and_a_resumed_one_what_remains() {
        let start = Instant::now();
        let timer = LeaseTimer::new(&delivery(100, 130), start);
        assert!(timer.hand_out(start + 29 * SECOND));
        assert!(!timer.hand_out(start + 30 * SECOND));
        // An outage has added 40 s.
        timer.resumed(&delivery(150, 170), start + 50 * SECOND);
        assert!(timer.hand_out(start + 69 * SECOND));
        assert!(!timer.hand_out(start + 70 * SECOND));
    }

    #[test]
    fn an_extension_counts_from_its_request() {
        let start = Instant::now();
        let timer = LeaseTimer::new(&delivery(100, 130), start);
        assert!(!timer.begin_extension(start + SECOND, Duration::MAX));
        assert!(timer.begin_extension(start + 10 * SECOND, Duration::MAX));
        assert!(!timer.begin_extension(start + 11 * SECOND, Duration::MAX));
        timer.end_extension(&Ok(extended(110, 140)), start + 25 * SECOND);
        assert_eq!(timer.due(), Some(start + 20 * SECOND));
        assert!(timer.hand_out(start + 39 * SECOND));
        assert!(!timer.hand_out(start + 40 * SECOND));
    }

    #[test]
    fn a_failed_extension_is_repeated_past_the_end_of_the_lease_up_to_the_bound() {
        let (start, hold_max) = (Instant::now(), 100 * SECOND);
        let timer = LeaseTimer::new(&delivery(100, 130), start);
        for seconds in [10, 50, 99] {
            assert!(timer.begin_extension(start + seconds * SECOND, hold_max));
            timer.end_extension(&Err(unknown(String::new())), start + seconds * SECOND);
        }
        assert!(!timer.begin_extension(start + hold_max, hold_max));
        assert_eq!(timer.due(), None);
    }

    #[test]
    fn a_longer_extension_by_the_holder_is_not_cut_short() {
        let start = Instant::now();
        let timer = LeaseTimer::new(&delivery(100, 130), start);
        timer.extended_by_holder(&extended(100, 700), start);
        assert_eq!(timer.due(), Some(start + 580 * SECOND));
    }
}
