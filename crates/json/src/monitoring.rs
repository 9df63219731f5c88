//! Findings, rates, history and cluster events.

use quorate_client::monitoring as client;
pub use quorate_client::monitoring::{Events as ClusterEvents, Finding, Findings, History};
use serde::Serialize;
use utoipa::ToSchema;

use crate::millis;

/// An object with further fields, if the cluster could report them.
#[derive(Serialize)]
pub struct Extended<T, M> {
    /// The fields that are always there.
    #[serde(flatten)]
    pub base: T,
    /// The others.
    #[serde(flatten)]
    pub more: Option<M>,
}

/// The rates of a queue over the last 5 to 10 seconds, and the age of its messages.
#[derive(Clone, Serialize, ToSchema)]
pub struct Activity {
    /// Messages that entered.
    pub in_per_second: f64,
    /// Messages that left in any way, or entered a dead set.
    pub out_per_second: f64,
    /// How long the backlog lasts at these rates. Null if there is none, the queue does not shrink, or the rates are partial.
    pub drain_ms: Option<u64>,
    /// When the next ready message or the longest leased one became due, whichever is earlier.
    pub oldest_due_at_ms: Option<u64>,
}

impl From<&client::QueueActivity> for Activity {
    fn from(queue: &client::QueueActivity) -> Self {
        Self {
            in_per_second: queue.in_per_second,
            out_per_second: queue.out_per_second,
            drain_ms: queue.time_to_drain.map(millis),
            oldest_due_at_ms: queue.oldest_due_at_ms(),
        }
    }
}
