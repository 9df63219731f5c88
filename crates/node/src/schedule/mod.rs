//! The node's part of [schedules](quorate_core::schedule).
//!
//! | file | purpose |
//! | --- | --- |
//! | `calendar` | the times of a schedule: intervals, cron expressions and time zones |
//! | `message` | the message of an occurrence |
//! | `scheduler` | the leader's task, which proposes the occurrences that are due |

pub(crate) mod calendar;
pub(crate) mod message;
mod placed;
pub(crate) mod scheduler;

pub use self::calendar::cron_timing;
pub use self::message::HEADERS;
