//! Metrics of the shards, as their nodes have reported them to this one.

use std::time::Duration;

use super::{Families, table as metric};
use crate::broker::Broker;
use crate::controllers::placed::{ReplicaRole, ShardState};

pub(super) fn collect(broker: &Broker, families: &mut Families) {
    let (view, node) = (broker.local_placements(), broker.node_id());
    if view.placements.is_empty() {
        return;
    }
    families.count(metric::SHARD_MOVES_LEFT, &[], view.moves_left as u64);
    let paused_ms = view.running_move.as_ref().map_or(0, |it| it.paused.0);
    families.number(
        metric::MOVE_PAUSED_SECONDS,
        &[],
        Duration::from_millis(paused_ms).as_secs_f64(),
    );
    for placement in &view.placements {
        for shard in &placement.shards {
            let id = shard.shard.to_string();
            let labels = [("placement", placement.name.as_str()), ("shard", &id)];
            if shard.replicas.iter().any(|it| it.role == ReplicaRole::Leader) {
                families.count(metric::SHARD_MESSAGES, &labels, shard.messages);
            }
            for state in ShardState::ALL {
                let labels = [labels[0], labels[1], ("state", state.name())];
                families.count(metric::SHARD_STATE, &labels, (shard.state == state).into());
            }
            if let Some(replica) = shard.replicas.iter().find(|replica| replica.node == node) {
                families.count(metric::SHARD_APPLIED_INDEX, &labels, replica.applied_index);
                // It is 0 until it has been measured.
                if replica.disk_bytes > 0 {
                    families.count(metric::SHARD_DISK_BYTES, &labels, replica.disk_bytes);
                }
                families.count(
                    metric::SHARD_LEADING,
                    &labels,
                    (replica.role == ReplicaRole::Leader).into(),
                );
            }
        }
    }
}
