//! Deletes the backlog queues of placements when all their partitions are empty, which the root cannot see.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::command::Command;
use quorate_core::ids::QueueName;

use super::link::PATIENCE;
use crate::broker::Broker;

/// How often the root's leader reads the backlog queues.
const CHECK_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn run(broker: Broker) {
    broker.wait_for_a_placement().await;
    loop {
        if broker.root().is_leading() {
            broker.delete_empty_backlog_queues().await;
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

impl Broker {
    /// No message can enter a backlog queue, so one that was read as empty stays so.
    pub(super) async fn delete_empty_backlog_queues(&self) {
        let names = self.look_at_root(|state| Vec::from_iter(state.placed_backlog_queues().cloned()));
        let delete = |name: QueueName| {
            let command = Command::DeleteQueue {
                name,
                if_empty: false,
                if_unused: false,
            };
            self.root().propose_own(command, PATIENCE)
        };
        join_all(self.empty_queues(names).await.into_iter().map(delete)).await;
    }
}
