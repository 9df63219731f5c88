//! Queues, and why they deliver nothing.

use std::collections::BTreeMap;

use quorate_client::{self as client, QueueInfo, SettingValues};
pub use quorate_client::{Obstacle, Partial, QueueCounts};
use serde::Serialize;
use utoipa::ToSchema;

use crate::settings::queue_settings;
use crate::{AppliedPolicies, QueueSettings};

/// A queue with its counts and settings.
#[derive(Serialize, ToSchema)]
pub struct Queue {
    /// Its name and counts.
    #[serde(flatten)]
    pub info: QueueInfo,
    /// The settings in force.
    pub settings: QueueSettings,
}

/// A queue and its policies.
#[derive(Serialize, ToSchema)]
pub struct QueueWithPolicies {
    /// The queue.
    #[serde(flatten)]
    pub queue: Queue,
    /// Its policies.
    #[serde(flatten)]
    pub policies: AppliedPolicies,
    /// Present if its counts are not current.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

/// A queue, its policies, and what AMQP has declared of it.
#[derive(Serialize, ToSchema)]
pub struct QueueDetails {
    /// The queue.
    #[serde(flatten)]
    pub queue: QueueWithPolicies,
    /// The `x-` arguments that the broker honours, with their values as text.
    pub arguments: BTreeMap<String, String>,
    /// It is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// The settings that it would have without policies.
    pub declared_settings: QueueSettings,
    /// It is deleted when the connection that declared it closes.
    pub exclusive: bool,
    /// Messages that a later one with their dedup id has replaced or cancelled.
    pub replaced: u64,
    /// It was declared as non-durable. It is still replicated.
    pub transient: bool,
}

/// Why a queue delivers nothing.
#[derive(Serialize, ToSchema)]
pub struct Explanation {
    /// In the order to investigate them. Empty if nothing blocks delivery.
    pub obstacles: Vec<Obstacle>,
    /// The queue at the same log index.
    pub queue: Queue,
    /// The answer reflects all log entries up to this index.
    pub read_index: u64,
}

/// The result of deleting a queue or a vhost.
#[derive(Serialize, ToSchema)]
pub struct Deleted {
    /// Its log entry.
    #[serde(flatten)]
    pub position: crate::Position,
    /// The number of messages that it held, with those in histories.
    pub deleted: u64,
    /// Present if that number is not current. It is then at least 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

impl From<(client::Removed, Option<Partial>)> for Deleted {
    fn from((removed, partial): (client::Removed, Option<Partial>)) -> Self {
        Self {
            position: removed.commit,
            deleted: removed.count,
            partial,
        }
    }
}

/// With the settings that [`QueueInfo`] has.
impl From<&QueueInfo> for Queue {
    fn from(queue: &QueueInfo) -> Self {
        queue_with_settings(queue, &queue.settings.clone().into())
    }
}

fn queue_with_settings(queue: &QueueInfo, settings: &SettingValues) -> Queue {
    Queue {
        info: queue.clone(),
        settings: queue_settings(settings),
    }
}

/// Converts an item of a listing.
pub fn listed_queue(queue: &client::ListedQueue) -> QueueWithPolicies {
    with_policies(&queue.info, &queue.settings, &queue.policies, queue.partial)
}

fn with_policies(
    queue: &QueueInfo,
    settings: &SettingValues,
    applied: &client::AppliedPolicies,
    partial: Option<Partial>,
) -> QueueWithPolicies {
    QueueWithPolicies {
        queue: queue_with_settings(queue, settings),
        policies: applied.clone(),
        partial,
    }
}

/// Converts the details of a queue.
pub fn queue_details(details: &client::QueueDetails) -> QueueDetails {
    QueueDetails {
        queue: with_policies(
            &details.info,
            &details.settings,
            &details.policies,
            details.partial,
        ),
        arguments: details.arguments.clone(),
        auto_delete: details.auto_delete,
        declared_settings: queue_settings(&details.declared_settings),
        exclusive: details.exclusive,
        replaced: details.replaced,
        transient: details.transient,
    }
}

/// Converts an explanation.
pub fn explanation(explanation: &client::Explanation) -> Explanation {
    Explanation {
        obstacles: explanation.obstacles.clone(),
        queue: (&explanation.queue).into(),
        read_index: explanation.read_index,
    }
}
