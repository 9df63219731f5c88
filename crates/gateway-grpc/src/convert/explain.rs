//! Converts the explanation of why a queue does not deliver.

use quorate_node::broker::{Explanation, Finding};
use quorate_proto::v1;

use super::queue_info;

pub(crate) fn explanation(read_index: u64, explanation: &Explanation) -> v1::ExplainQueueResponse {
    let obstacle = |finding: Finding| v1::Obstacle {
        kind: finding.kind.to_owned(),
        message: finding.message,
        messages: finding.messages,
        until_ms: finding.until.map_or(0, |until| until.0),
    };
    v1::ExplainQueueResponse {
        queue: Some(queue_info(&explanation.queue)),
        obstacles: explanation.findings().map(obstacle).collect(),
        read_index,
    }
}
