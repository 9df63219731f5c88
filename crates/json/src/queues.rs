//! Queues, and why they deliver nothing.

use quorate_client::{self as client, QueueDeclaration};
pub use quorate_client::{Explanation, Obstacle, Partial, QueueCounts, QueueInfo};
use serde::Serialize;
use utoipa::ToSchema;

/// A queue, and how it was declared.
#[derive(Serialize, ToSchema)]
pub struct DeclaredQueue {
    /// The queue.
    #[serde(flatten)]
    pub queue: QueueInfo,
    /// Its declaration.
    #[serde(flatten)]
    pub declaration: QueueDeclaration,
    /// The same as `counts.replaced`.
    pub replaced: u64,
}

impl From<QueueInfo> for DeclaredQueue {
    fn from(mut queue: QueueInfo) -> Self {
        Self {
            declaration: queue.declaration.take().unwrap_or_default(),
            replaced: queue.counts.replaced,
            queue,
        }
    }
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
