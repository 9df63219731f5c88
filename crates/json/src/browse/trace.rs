//! The history of messages.

use quorate_client::{JournalGap, TracedNode};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{FailedNode, failed_nodes, id};

/// The events of the matching messages, and the range that the journals cover.
#[derive(Serialize, ToSchema)]
pub struct Trace {
    /// By message, and then in log order.
    pub events: Vec<TraceEvent>,
    /// Ranges that no journal has.
    pub gaps: Vec<TraceGap>,
    /// The nodes that answered.
    pub nodes: Vec<TraceNode>,
    /// Whether the search reached a size or time limit.
    pub truncated: bool,
    /// The nodes that did not answer.
    pub failed: Vec<FailedNode>,
}

impl From<&quorate_client::Trace> for Trace {
    fn from(trace: &quorate_client::Trace) -> Self {
        Self {
            events: trace.events.iter().map(Into::into).collect(),
            gaps: trace.gaps.iter().map(Into::into).collect(),
            nodes: trace.nodes.iter().map(Into::into).collect(),
            truncated: trace.truncated,
            failed: failed_nodes(&trace.failed),
        }
    }
}

/// One event in a message's history.
#[derive(Serialize, ToSchema)]
pub struct TraceEvent {
    /// The message.
    pub message_id: String,
    /// The index of the log entry.
    pub log_index: u64,
    /// The event's position among those of the entry.
    pub ordinal: u32,
    /// The cluster time of the entry.
    pub at_ms: u64,
    /// Empty for an unroutable message.
    pub queue: String,
    /// Such as `published`, `leased`, `nacked`, `dead-lettered` or `acked`.
    pub change: String,
    /// The attempt number of a lease.
    pub attempt: Option<u32>,
    /// The fence of a lease.
    pub fence: Option<u64>,
    /// The consumer's session.
    pub session: Option<String>,
    /// The consumer's number in its session.
    pub consumer: Option<u32>,
    /// The consumer's name.
    pub consumer_name: Option<String>,
    /// The node that the consumer is connected to.
    pub node_id: Option<String>,
    /// The client of a lease request.
    pub client: Option<String>,
    /// For a first lease, the time since the message became due. For an ack, the time since the lease.
    pub took_ms: Option<u64>,
    /// Why the message died or left the queue.
    pub reason: Option<String>,
    /// The error that the consumer reported.
    pub error: Option<String>,
    /// The queues that the message went to or came from.
    pub queues: Vec<String>,
    /// The end of a lease or a delay.
    pub until_ms: Option<u64>,
    /// The exchange that it was published to.
    pub exchange: Option<String>,
    /// The dedup id that it was published with.
    pub dedup_id: Option<String>,
}

impl From<&quorate_client::TraceEvent> for TraceEvent {
    fn from(event: &quorate_client::TraceEvent) -> Self {
        Self {
            message_id: event.message_id.clone(),
            log_index: event.log_index,
            ordinal: event.ordinal,
            at_ms: event.at_ms,
            queue: event.queue.clone(),
            change: event.change.clone(),
            attempt: event.attempt,
            fence: event.fence,
            session: event.session.map(id),
            consumer: event.consumer,
            consumer_name: event.consumer_name.clone(),
            node_id: event.node_id.map(id),
            client: event.client.map(id),
            took_ms: event.took_ms,
            reason: event.reason.clone(),
            error: event.error.clone(),
            queues: event.queues.clone(),
            until_ms: event.until_ms,
            exchange: event.exchange.clone(),
            dedup_id: event.dedup_id.clone(),
        }
    }
}

/// A range of the log that is missing from the journals.
#[derive(Serialize, ToSchema)]
pub struct TraceGap {
    /// The first missing index.
    pub from: u64,
    /// The last missing index.
    pub to: u64,
}

impl From<&JournalGap> for TraceGap {
    fn from(gap: &JournalGap) -> Self {
        Self {
            from: gap.from,
            to: gap.to,
        }
    }
}

/// The range of the log that a node's journal covers.
#[derive(Serialize, ToSchema)]
pub struct TraceNode {
    /// The node's address.
    pub address: String,
    /// The node's id.
    pub node_id: String,
    /// The first index, or 0 if the node has no journal.
    pub begins_at_index: u64,
    /// The cluster time of that entry.
    pub begins_at_ms: u64,
    /// The last index.
    pub read_index: u64,
}

impl From<&TracedNode> for TraceNode {
    fn from(node: &TracedNode) -> Self {
        Self {
            address: node.address.clone(),
            node_id: id(node.node_id),
            begins_at_index: node.begins_at_index,
            begins_at_ms: node.begins_at_ms,
            read_index: node.read_index,
        }
    }
}
