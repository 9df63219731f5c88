//! The root decides when a placed queue ends, and cannot see into its shards. So its leader tells it which shards are
//! unavailable, renews the queues that have leases, ends abandoned delete checks, and deletes the backlog queues whose partitions are all empty.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::command::Command;
use quorate_core::ids::{Millis, QueueId, QueueName};
use quorate_core::placement::{DeleteCheckStep, PlacementChange};

use crate::groups::RaftGroups;
use crate::requests::{Requester, delete_check_command};
use crate::shard::COMMIT_WITHIN;

/// An older check was abandoned, by a node that failed or a caller that went away.
const CHECK_AGE_MAX: Millis = Millis(10_000);

const OUTAGES_EVERY: Duration = Duration::from_millis(250);

/// Longer than the time between two rounds, so that no queue expires between them.
const RENEWAL_MARGIN: Millis = Millis(2_500);

const BACKLOGS_EVERY: Duration = Duration::from_secs(1);

/// The task of the root's leader.
pub(crate) struct Lifetimes {
    node: Requester,
}

impl Lifetimes {
    pub(crate) fn new(groups: &RaftGroups) -> Self {
        Self {
            node: Requester::of_node(groups),
        }
    }

    /// A queue that is about to expire stays if a partition has a lease, or does not answer.
    async fn renew_leased_queues(&self) {
        let now = self.groups().root().time();
        let queues = self.groups().look_at_root(|state| {
            let queues = state.placed_queues_near_expiry(now, RENEWAL_MARGIN);
            Vec::from_iter(queues.map(|(id, name)| (id, name.clone())))
        });
        let renew = async |(id, name): (QueueId, QueueName)| {
            let shards = self.groups().groups_of(&name).await.into_iter();
            let uses = join_all(shards.map(|shard| self.node.query_use_before(shard, id, None))).await;
            if !uses
                .iter()
                .all(|used| matches!(used, Ok(Some(used)) if !used.has_leases()))
            {
                self.node.renew_idle_time(&name);
            }
        };
        join_all(queues.into_iter().map(renew)).await;
    }

    /// On the root's leader.
    async fn end_abandoned_delete_checks(&self) {
        let now = self.groups().root().time();
        let ends = self.groups().look_at_root(|state| {
            let abandoned = state
                .delete_checks()
                .filter(|(_, it)| now.since(it.since) > CHECK_AGE_MAX);
            Vec::from_iter(
                abandoned.map(|(name, it)| delete_check_command(name, DeleteCheckStep::End(it.id))),
            )
        });
        let end = |command| self.groups().root().propose_own_as_leader(command, COMMIT_WITHIN);
        join_all(ends.into_iter().map(end)).await;
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        self.node.groups()
    }

    pub(crate) async fn run(self) {
        self.groups().wait_for_a_placement().await;
        let is_due = || self.groups().root().is_leading();
        let outages = async {
            loop {
                if is_due() {
                    self.record_outages().await;
                }
                tokio::time::sleep(OUTAGES_EVERY).await;
            }
        };
        let backlogs = async {
            loop {
                if is_due() {
                    self.renew_leased_queues().await;
                    self.end_abandoned_delete_checks().await;
                    self.node.delete_empty_backlog_queues().await;
                }
                tokio::time::sleep(BACKLOGS_EVERY).await;
            }
        };
        tokio::join!(biased; outages, backlogs);
    }

    async fn record_outages(&self) {
        let unavailable = BTreeSet::from_iter(
            self.groups()
                .ready_shards()
                .into_iter()
                .filter(|it| self.groups().leader_of(*it).is_none()),
        );
        if self
            .groups()
            .look_at_placements(|all| all.unavailable != unavailable)
        {
            let change = Box::new(PlacementChange::SetUnavailable(unavailable));
            self.groups()
                .root()
                .propose_own_as_leader(Command::ChangePlacement(change), COMMIT_WITHIN)
                .await;
        }
    }
}
