//! The sizes and the first messages of queues in one partition.

use bytes::Bytes;
use quorate_core::QueueProbe;
use quorate_core::ids::{MessageId, QueueId, QueueName};
use serde::{Deserialize, Serialize};

use super::Requester;

/// Of one partition. A format between nodes.
#[derive(Serialize, Deserialize)]
pub(crate) struct PartitionGauges {
    pub(crate) queue: QueueId,
    pub(crate) ready_bytes: u64,
    pub(crate) leased_bytes: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) heads: Vec<Head>,
}

/// A message, and the bytes of its content.
pub(crate) type Head = (MessageId, u32);

impl Requester {
    /// The AMQP properties of messages in the group of its member. None for one that cannot be read.
    pub(super) async fn read_properties(&self, heads: Vec<Head>) -> Vec<Option<Bytes>> {
        let mut found = Vec::new();
        for (message, bytes) in heads {
            // Discarded: None stands for unknown properties.
            let content = self.find_content(message, bytes, None).await.ok();
            // A slice would keep the body in memory.
            found.push(content.map(|content| Bytes::copy_from_slice(&content.amqp_properties)));
        }
        found
    }
}

impl PartitionGauges {
    pub(crate) fn of(state: &quorate_core::StateMachine, queues: &[QueueName]) -> Vec<Self> {
        let of = |queue: QueueProbe<'_>| {
            let (ready_bytes, leased_bytes) = queue.ready_and_leased_bytes();
            Self {
                queue: queue.id(),
                ready_bytes,
                leased_bytes,
                memory_bytes: queue.memory_bytes(),
                heads: queue.heads().collect(),
            }
        };
        queues
            .iter()
            .filter_map(|name| state.probe(name))
            .map(of)
            .collect()
    }
}
