//! The node's part of [schedules](quorate_core::schedule).
//!
//! | file | purpose |
//! | --- | --- |
//! | `calendar` | the times of a schedule: intervals, cron expressions and time zones |
//! | `message` | the message of an occurrence |
//! | `pace` | the pauses of occurrences that are tried again |
//! | `scheduler` | the leader's task, which proposes the occurrences that are due |

pub(crate) mod calendar;
pub(crate) mod message;
mod pace;
mod placed;
mod scheduler;

use quorate_core::ids::{Millis, Timestamp};
use quorate_core::schedule::{Next, Refusal, Schedule};

pub(crate) use self::calendar::Calendar;
pub use self::calendar::cron_timing;
pub use self::message::HEADERS;
pub(crate) use self::placed::{awaited_shard, is_schedule_placed, publish_placed_occurrence};
pub(crate) use self::scheduler::Scheduler;
use crate::common::error::Reason;

/// An occurrence that is published in time is due for less than this.
const OVERDUE_AFTER: Millis = Millis(5_000);

/// Whether an occurrence waits, for room or for a leader. `now` is wall time.
pub(crate) fn is_overdue(schedule: &Schedule, now: Timestamp) -> bool {
    matches!(schedule.next, Next::At(due) if now.since(due) > OVERDUE_AFTER)
}

/// The reason code and the message of the error of a schedule's last refused occurrence.
pub(crate) fn last_refusal(schedule: &Schedule) -> Option<(String, String)> {
    Some(match schedule.last_refused.clone()?.1 {
        Refusal::ByLeader { reason, error } => (reason, error),
        Refusal::Rejected(rejection) => (Reason::of(&rejection).name().to_owned(), rejection.to_string()),
    })
}
