//! Queues, and why they deliver nothing.

use std::collections::BTreeMap;

use quorate_client::{self as client, QueueInfo, SettingValues};
use serde::Serialize;
use utoipa::ToSchema;

use crate::settings::queue_settings;
use crate::{AppliedPolicies, QueueSettings};

/// A queue with its counts and settings.
#[derive(Serialize, ToSchema)]
pub struct Queue {
    /// The name of the single active consumer, if the queue has one.
    pub active_consumer: Option<String>,
    /// Its messages and consumers.
    pub counts: QueueCounts,
    /// A queue that is deleted and declared again gets a new id.
    pub id: u64,
    /// The name within its vhost.
    pub name: String,
    /// The publish time of the message that has been leased the longest.
    pub oldest_leased_published_at_ms: Option<u64>,
    /// The publish time of the next message to be leased.
    pub oldest_ready_published_at_ms: Option<u64>,
    /// A paused queue delivers no messages.
    pub paused: bool,
    /// The settings in force.
    pub settings: QueueSettings,
}

/// The counts of a queue, all from the same log index.
#[derive(Serialize, ToSchema)]
pub struct QueueCounts {
    /// Messages that were acked.
    pub acked: u64,
    /// Total bytes of the ready, delayed, leased and dead messages.
    pub bytes: u64,
    /// The number of consumers.
    pub consumers: u64,
    /// Messages in the queue's dead set.
    pub dead: u64,
    /// Dead messages waiting for capacity in the dead-letter target.
    pub dead_letter_backlog: u64,
    /// Messages that went to another queue as dead letters.
    pub dead_lettered: u64,
    /// Messages waiting for a scheduled time or a retry backoff.
    pub delayed: u64,
    /// Messages that a purge or an operator removed.
    pub deleted: u64,
    /// Messages discarded by the overflow policy, or as dead letters in a queue that discards them.
    pub dropped: u64,
    /// Publishes discarded as duplicates by their dedup id.
    pub duplicates: u64,
    /// Messages whose TTL expired.
    pub expired: u64,
    /// Groups that have messages.
    pub groups: u64,
    /// Messages that are currently leased.
    pub leased: u64,
    /// Messages that an operator moved or redrove to another queue.
    pub moved: u64,
    /// Messages enqueued since the queue was declared.
    pub published: u64,
    /// Messages that can be leased now.
    pub ready: u64,
    /// Leases of messages that had been leased before.
    pub redelivered: u64,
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

/// Marks counts and rates that are not current, because a partition of a queue does not answer.
#[derive(Clone, Copy, Serialize, ToSchema)]
pub struct Partial {
    /// The age of the read of that partition that they include. Null if they leave it out.
    pub age_ms: Option<u64>,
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

/// A condition that blocks deliveries.
#[derive(Serialize, ToSchema)]
pub struct Obstacle {
    /// For programs, such as `paused`, `no-consumer` or `full`.
    pub kind: String,
    /// For people, with a suggested action.
    pub message: String,
    /// The number of affected messages, or 0.
    pub messages: u64,
    /// When the condition clears by itself, if it does.
    pub until_ms: Option<u64>,
}

/// With the settings that [`QueueInfo`] has.
impl From<&QueueInfo> for Queue {
    fn from(queue: &QueueInfo) -> Self {
        queue_with_settings(queue, &queue.settings.clone().into())
    }
}

fn queue_with_settings(queue: &QueueInfo, settings: &SettingValues) -> Queue {
    let counts = &queue.counts;
    Queue {
        active_consumer: queue.active_consumer.clone(),
        counts: QueueCounts {
            acked: counts.acked,
            bytes: counts.bytes,
            consumers: counts.consumers,
            dead: counts.dead,
            dead_letter_backlog: counts.dead_letter_backlog,
            dead_lettered: counts.dead_lettered,
            delayed: counts.delayed,
            deleted: counts.deleted,
            dropped: counts.dropped,
            duplicates: counts.duplicates,
            expired: counts.expired,
            groups: counts.groups,
            leased: counts.leased,
            moved: counts.moved,
            published: counts.published,
            ready: counts.ready,
            redelivered: counts.redelivered,
        },
        id: queue.id,
        name: queue.name.clone(),
        oldest_leased_published_at_ms: queue.oldest_leased_published_at_ms,
        oldest_ready_published_at_ms: queue.oldest_ready_published_at_ms,
        paused: queue.paused,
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
    partial: Option<client::Partial>,
) -> QueueWithPolicies {
    QueueWithPolicies {
        queue: queue_with_settings(queue, settings),
        policies: applied.into(),
        partial: partial.map(|it| Partial {
            age_ms: it.age.map(crate::millis),
        }),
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
        transient: details.transient,
    }
}

/// Converts an explanation.
pub fn explanation(explanation: &client::Explanation) -> Explanation {
    let obstacle = |obstacle: &client::Obstacle| Obstacle {
        kind: obstacle.kind.clone(),
        message: obstacle.message.clone(),
        messages: obstacle.messages,
        until_ms: obstacle.until_ms,
    };
    Explanation {
        obstacles: explanation.obstacles.iter().map(obstacle).collect(),
        queue: (&explanation.queue).into(),
        read_index: explanation.read_index,
    }
}
