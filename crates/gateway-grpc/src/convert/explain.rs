//! Converts the explanation of why a queue does not deliver.

use quorate_node::broker::{Explanation, Finding};
use quorate_node::types::WallOffset;
use quorate_proto::v1;

use super::queue_info;

pub(crate) fn explanation(
    read_index: u64,
    explanation: &Explanation,
    offset: WallOffset,
) -> v1::ExplainQueueResponse {
    let obstacle = |finding: Finding| v1::Obstacle {
        kind: finding.kind.to_owned(),
        message: finding.message,
        messages: finding.messages,
        until_ms: offset.show(finding.until),
    };
    v1::ExplainQueueResponse {
        queue: Some(queue_info(&explanation.queue, offset)),
        obstacles: explanation.findings().map(obstacle).collect(),
        read_index,
    }
}
