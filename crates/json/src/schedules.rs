//! Schedules and their occurrences. Times are in milliseconds since 1970.

use std::collections::BTreeMap;

pub use quorate_client::schedule::{Occurrence, ScheduleCounts, ScheduleRun};
use quorate_client::{Destination, schedule as client};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::Body;
use crate::{Position, Properties, millis};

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
    /// Null except when this one schedule is read by a caller who may see its message.
    pub message: Option<ScheduleMessage>,
}

/// The message of a schedule, with the fields of a publish.
#[derive(Serialize, ToSchema)]
pub struct ScheduleMessage {
    /// The body.
    #[serde(flatten)]
    pub body: Body,
    /// Each occurrence also gets `x-schedule` and `x-scheduled-at`.
    pub headers: BTreeMap<String, String>,
    /// Its AMQP properties.
    pub properties: Option<Properties>,
    /// The key that an exchange compares with its bindings.
    pub routing_key: Option<String>,
    /// Higher ones are leased first.
    pub priority: u32,
    /// The message group.
    pub group: Option<String>,
    /// An occurrence is skipped while the destination remembers this id.
    pub dedup_id: Option<String>,
    /// Each message becomes ready after this long.
    pub delay_ms: Option<u64>,
    /// Each message expires after this long.
    pub ttl_ms: Option<u64>,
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
            message: info.message.as_ref().map(Into::into),
        }
    }
}

impl From<&client::ScheduleMessage> for ScheduleMessage {
    fn from(message: &client::ScheduleMessage) -> Self {
        Self {
            body: message.body.clone().into(),
            headers: message.headers.clone(),
            properties: message.properties_json.as_deref().and_then(Properties::parse),
            routing_key: message.routing_key.clone(),
            priority: message.priority,
            group: message.group.clone(),
            dedup_id: message.dedup_id.clone(),
            delay_ms: message.delay.map(millis),
            ttl_ms: message.ttl.map(millis),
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
