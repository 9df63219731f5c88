//! Schedules and their occurrences. Times are in milliseconds since 1970.

pub use quorate_client::schedule::{Occurrence, ScheduleCounts, ScheduleMessage, ScheduleRun};
use quorate_client::{Destination, schedule as client};
use serde::Serialize;
use utoipa::ToSchema;

use crate::Position;

/// A schedule, which publishes a message repeatedly.
#[derive(Serialize, ToSchema)]
pub struct Schedule {
    /// Its definition and state.
    #[serde(flatten)]
    pub info: client::ScheduleInfo,
    /// The destination, if it is a queue.
    pub queue: Option<String>,
    /// The destination, if it is an exchange.
    pub exchange: Option<String>,
}

/// The result of setting, pausing or resuming a schedule.
#[derive(Serialize, ToSchema)]
pub struct ScheduleChanged {
    /// Its log entry.
    #[serde(flatten)]
    pub position: Position,
    /// The request added the schedule.
    pub created: bool,
    /// Null if it has been deleted since.
    pub schedule: Option<Schedule>,
}

impl From<&client::ScheduleInfo> for Schedule {
    fn from(info: &client::ScheduleInfo) -> Self {
        let (queue, exchange) = match info.target.clone() {
            Destination::Queue(name) => (Some(name), None),
            Destination::Exchange(name) => (None, Some(name)),
        };
        Self {
            info: info.clone(),
            queue,
            exchange,
        }
    }
}

impl From<&client::ScheduleChanged> for ScheduleChanged {
    fn from(changed: &client::ScheduleChanged) -> Self {
        Self {
            position: changed.commit,
            created: changed.created,
            schedule: changed.schedule.as_ref().map(Into::into),
        }
    }
}
