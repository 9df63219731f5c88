//! How long a worker may hold a message before it counts as stuck.
//!
//! A lease with a timeout states that itself. An AMQP delivery has none, and healthy workers hold one during a long task, behind
//! a long task, or until a task's countdown ends. The broker cannot tell those from a hung worker, except by waiting.

use quorate_core::command::Settings;
use quorate_core::ids::{Millis, Timestamp};
use quorate_core::limits::SESSION_LEASE;
use quorate_core::{OldestHolder, OldestLease};

/// For a lease without a timeout. After this time RabbitMQ closes the channel, so its applications stay below it.
const UNTIMED: Millis = Millis(30 * 60 * 1_000);
/// For such a lease while its consumer goes on taking other messages.
const SET_ASIDE: Millis = Millis(24 * 60 * 60 * 1_000);
/// A consumer without a prefetch limit always has at least this much free credit, also when it hangs.
const UNLIMITED_FREE_CREDIT: u32 = 128;

/// How the oldest lease of a queue has been held.
pub(super) struct Stall {
    pub(super) lease: OldestLease,
    pub(super) since: Timestamp,
    pub(super) now: Timestamp,
    /// Other messages were acked meanwhile.
    pub(super) has_other_acks: bool,
}

impl Stall {
    /// Whether it lasts longer than expected. `holder` is called only after [`UNTIMED`].
    pub(super) fn is_too_long(
        &self,
        settings: &Settings,
        holder: impl FnOnce() -> Option<OldestHolder>,
    ) -> bool {
        let duration = self.now.since(self.since);
        if let Some(stated) = self.stated(settings) {
            return duration > stated;
        }
        duration > SET_ASIDE || duration > UNTIMED && !holder().is_some_and(|it| self.is_set_aside(it))
    }

    /// The time that the worker or the queue's settings state, if they do.
    fn stated(&self, settings: &Settings) -> Option<Millis> {
        let granted = self.lease.until.since(self.lease.since);
        // A worker that pulls states with each lease and extension how long it needs.
        if self.lease.is_pulled {
            return Some(granted);
        }
        if settings.lease != Settings::default().lease {
            return Some(settings.lease);
        }
        let argument = settings.arguments.get("x-consumer-timeout");
        let argument = argument.and_then(|ms| ms.parse().ok()).map(Millis);
        let timeouts = argument.into_iter().chain(settings.consumer_timeout);
        let timeout = timeouts.filter(|timeout| *timeout <= granted).max();
        (granted < SESSION_LEASE).then(|| timeout.unwrap_or(Millis(0)).max(settings.lease))
    }

    fn is_set_aside(&self, holder: OldestHolder) -> bool {
        match holder.free_credit {
            0 => self.now.since(holder.leased_at) <= UNTIMED,
            1..UNLIMITED_FREE_CREDIT => true,
            _ => self.has_other_acks,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// The first minute in which a lease that began at 0 is held too long.
    fn minutes(
        settings: &Settings,
        granted: Millis,
        has_other_acks: bool,
        holder: impl Fn(Timestamp) -> (u32, Timestamp),
    ) -> Option<u64> {
        let since = Timestamp(0);
        (1..2_000).find(|minute| {
            let (now, until) = (Timestamp(minute * MINUTE_MS), since.after(granted));
            let lease = OldestLease {
                grant: 1,
                since,
                until,
                is_pulled: false,
            };
            let (free_credit, leased_at) = holder(now);
            let stall = Stall {
                lease,
                since,
                now,
                has_other_acks,
            };
            stall.is_too_long(settings, || {
                Some(OldestHolder {
                    free_credit,
                    leased_at,
                })
            })
        })
    }

    #[test]
    fn a_long_task_gets_half_an_hour_and_a_countdown_a_day() {
        let settings = Settings::default();
        let idle = |free_credit, has_other_acks| {
            minutes(&settings, SESSION_LEASE, has_other_acks, |_| {
                (free_credit, Timestamp(0))
            })
        };
        assert_eq!(idle(0, false), Some(31), "a long task, or a hung worker");
        assert_eq!(idle(0, true), Some(31), "a hung worker beside healthy ones");
        assert_eq!(
            idle(200, false),
            Some(31),
            "a hung worker without a prefetch limit"
        );
        assert_eq!(idle(4, false), Some(1_441), "a countdown in an idle worker");
        assert_eq!(idle(200, true), Some(1_441), "a countdown in a large worker");
        let busy = minutes(&settings, SESSION_LEASE, true, |now| (0, now));
        assert_eq!(busy, Some(1_441), "a countdown in a worker with a backlog");
    }

    #[test]
    fn a_lease_or_a_consumer_timeout_of_the_queue_states_the_time() {
        let hung = |settings, granted| minutes(&settings, granted, false, |_| (4, Timestamp(0)));
        let (lease, timeout) = (Millis(5 * MINUTE_MS), Millis(120 * MINUTE_MS));
        let with_lease = Settings {
            lease,
            ..Settings::default()
        };
        assert_eq!(hung(with_lease, SESSION_LEASE), Some(6));
        let with_timeout = Settings {
            consumer_timeout: Some(timeout),
            ..Settings::default()
        };
        assert_eq!(hung(with_timeout.clone(), timeout), Some(121));
        assert_eq!(
            hung(with_timeout, lease),
            Some(1),
            "it is only for AMQP consumers"
        );
    }
}
