//! The `Trace` RPC: the events of a message, from this node's journal.

use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::{answer_size, convert};

pub(crate) async fn trace(
    broker: Broker,
    vhost: VhostName,
    request: v1::TraceRequest,
) -> Result<v1::TraceResponse, BrokerError> {
    let trace = broker.trace(&vhost, convert::trace_of(request)?).await?;
    let gap = |gap: &std::ops::RangeInclusive<u64>| v1::JournalGap {
        from: *gap.start(),
        to: *gap.end(),
    };
    let (begins_at_index, begins_at_ms) = trace
        .begins
        .map_or((0, 0), |(index, at)| (index, broker.wall_offset().show(at)));
    let mut events = trace
        .events
        .into_iter()
        .map(|event| convert::traced(event, broker.wall_offset()))
        .collect();
    let truncated = answer_size::truncate(&mut events).is_some() || trace.truncated;
    Ok(v1::TraceResponse {
        gaps: trace.gaps.iter().map(gap).collect(),
        events,
        begins_at_index,
        begins_at_ms,
        read_index: trace.read_index,
        node_id: broker.node_id().0,
        truncated,
    })
}
