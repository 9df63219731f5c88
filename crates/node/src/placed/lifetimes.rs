//! The root decides when a placed queue ends, and cannot see into its shards. So its leader tells it which shards are
//! unavailable, ends abandoned delete checks, and deletes the backlog queues whose partitions are all empty.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::MachineVersion;
use quorate_core::command::Command;
use quorate_core::ids::QueueName;
use quorate_core::placement::PlacementChange;

use super::link::PATIENCE;
use crate::broker::Broker;

const OUTAGES_EVERY: Duration = Duration::from_millis(250);
const BACKLOGS_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn run(broker: Broker) {
    broker.wait_for_a_placement().await;
    let is_due = || broker.root().is_leading() && broker.root().machine_version() >= MachineVersion::V4;
    let outages = async {
        loop {
            if is_due() {
                broker.record_outages().await;
            }
            tokio::time::sleep(OUTAGES_EVERY).await;
        }
    };
    let backlogs = async {
        loop {
            if is_due() {
                broker.end_abandoned_delete_checks().await;
                broker.delete_empty_backlog_queues().await;
            }
            tokio::time::sleep(BACKLOGS_EVERY).await;
        }
    };
    tokio::join!(biased; outages, backlogs);
}

impl Broker {
    async fn record_outages(&self) {
        let unavailable = BTreeSet::from_iter(
            self.ready_shards()
                .into_iter()
                .filter(|it| self.leader_of(*it).is_none()),
        );
        if self.look_at_placements(|all| all.unavailable != unavailable) {
            let change = Box::new(PlacementChange::SetUnavailable(unavailable));
            self.root()
                .propose_own_as_leader(Command::ChangePlacement(change), PATIENCE)
                .await;
        }
    }

    /// No message can enter a backlog queue, so one that was read as empty stays so.
    pub(crate) async fn delete_empty_backlog_queues(&self) {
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
