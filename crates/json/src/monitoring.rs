//! Findings, rates, history and cluster events.

use quorate_client::monitoring as client;
use serde::Serialize;
use utoipa::ToSchema;

use crate::millis;
use crate::outcome::{FailedNode, failed_nodes};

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

/// The queues that need attention.
#[derive(Serialize, ToSchema)]
pub struct Findings {
    /// By severity, and then the most messages first.
    pub findings: Vec<Finding>,
    /// The number of findings left out.
    pub findings_omitted: u64,
}

/// One reason why a queue needs attention.
#[derive(Serialize, ToSchema)]
pub struct Finding {
    /// The queue's vhost.
    pub vhost: String,
    /// The queue's name.
    pub queue: String,
    /// `full`, `stuck-consumer`, `paused`, `no-consumer`, `dead-letters` or `dropping`. Later releases may add kinds.
    pub kind: String,
    /// The number of messages affected.
    pub messages: u64,
    /// What is wrong, as the words that follow the queue's name.
    pub problem: String,
    /// What to do about it.
    pub repair: String,
}

/// The rates of a queue over the last 5 to 10 seconds, and the age of its messages.
#[derive(Clone, Serialize, ToSchema)]
pub struct Activity {
    /// Messages that entered.
    pub in_per_second: f64,
    /// Messages that left in any way, or entered a dead set.
    pub out_per_second: f64,
    /// How long the backlog lasts at these rates. Null if there is none, or the queue does not shrink.
    pub drain_ms: Option<u64>,
    /// When the next ready message or the longest leased one became due, whichever is earlier.
    pub oldest_due_at_ms: Option<u64>,
}

/// Rates and depths over time.
#[derive(Serialize, ToSchema)]
pub struct History {
    /// The node that took the samples.
    node_name: String,
    /// The time between two samples.
    step_ms: u64,
    /// Oldest first. The steps in which the node was down or had no leader are missing.
    samples: Vec<HistorySample>,
}

/// One step of a history. Rates are averages over the step, and depths are those at its end.
#[derive(Serialize, ToSchema)]
pub struct HistorySample {
    /// The end of the step, in cluster time (milliseconds since the Unix epoch).
    at_ms: u64,
    /// Messages that entered.
    in_per_second: f64,
    /// Messages that left in any way, or entered a dead set.
    out_per_second: f64,
    /// Messages that were acked.
    acked_per_second: f64,
    /// Messages that were leased again.
    redelivered_per_second: f64,
    /// Ready messages.
    ready: u64,
    /// Delayed messages.
    delayed: u64,
    /// Leased messages.
    leased: u64,
    /// Dead messages.
    dead: u64,
}

/// The events of all nodes.
#[derive(Serialize, ToSchema)]
pub struct ClusterEvents {
    /// Newest first.
    events: Vec<ClusterEvent>,
    /// The members that did not respond.
    failed: Vec<FailedNode>,
}

/// Something that happened to the cluster or to a connection.
#[derive(Serialize, ToSchema)]
pub struct ClusterEvent {
    /// When it was seen, by the node's clock, in milliseconds since the Unix epoch.
    at_ms: u64,
    /// The node that saw it first.
    node_name: String,
    /// `election`, `alarm`, `member`, `connection-closed` (by the node) or `connection-ended`.
    kind: String,
    /// What happened. It may contain control characters.
    message: String,
}

impl From<&client::Findings> for Findings {
    fn from(all: &client::Findings) -> Self {
        Self {
            findings: all.findings.iter().map(Into::into).collect(),
            findings_omitted: all.omitted,
        }
    }
}

impl From<&client::Finding> for Finding {
    fn from(finding: &client::Finding) -> Self {
        Self {
            vhost: finding.vhost.clone(),
            queue: finding.queue.clone(),
            kind: finding.kind.clone(),
            messages: finding.messages,
            problem: finding.problem.clone(),
            repair: finding.repair.clone(),
        }
    }
}

impl From<&client::QueueActivity> for Activity {
    fn from(queue: &client::QueueActivity) -> Self {
        Self {
            in_per_second: queue.in_per_second,
            out_per_second: queue.out_per_second,
            drain_ms: queue.time_to_drain.map(millis),
            oldest_due_at_ms: queue
                .oldest_ready_due_at_ms
                .into_iter()
                .chain(queue.oldest_leased_due_at_ms)
                .min(),
        }
    }
}

impl From<&client::History> for History {
    fn from(history: &client::History) -> Self {
        Self {
            node_name: history.node_name.clone(),
            step_ms: millis(history.step),
            samples: history.samples.iter().map(Into::into).collect(),
        }
    }
}

impl From<&client::Sample> for HistorySample {
    fn from(sample: &client::Sample) -> Self {
        Self {
            at_ms: sample.at_ms,
            in_per_second: sample.in_per_second,
            out_per_second: sample.out_per_second,
            acked_per_second: sample.acked_per_second,
            redelivered_per_second: sample.redelivered_per_second,
            ready: sample.ready,
            delayed: sample.delayed,
            leased: sample.leased,
            dead: sample.dead,
        }
    }
}

impl From<&client::Events> for ClusterEvents {
    fn from(all: &client::Events) -> Self {
        Self {
            events: all.events.iter().map(Into::into).collect(),
            failed: failed_nodes(&all.failed),
        }
    }
}

impl From<&client::Event> for ClusterEvent {
    fn from(event: &client::Event) -> Self {
        Self {
            at_ms: event.at_ms,
            node_name: event.node_name.clone(),
            kind: event.kind.clone(),
            message: event.message.clone(),
        }
    }
}
