//! Waits until a change of definitions has reached the shards that could answer by the earlier ones: the owners of its queues and
//! exchanges, and their former owners. After that, the fence makes every request follow it, even if its origin does not know it yet.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use quorate_core::command::Destination;
use quorate_core::ids::{PlacementName, ShardId};
use quorate_mutants::mutant;
use tokio::time::Instant;

use super::Requester;
use crate::common::error::BrokerError;

/// What a wait does about a shard that has had no leader for longer than an election.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InOutage {
    Fail,
    /// The shard's next leader catches up with the root before it takes publishes.
    Skip,
}

impl Requester {
    /// Waits until `shards` have these queues and exchanges, and the bindings to them, as this node's root has them, and until their
    /// former owners have dropped them. A shard that has the change already needs no leader.
    pub(crate) async fn wait_until_defined(
        &self,
        shards: &[ShardId],
        subjects: &[Destination],
        outage: InOutage,
    ) -> Result<(), BrokerError> {
        if mutant!("bind-not-awaited") {
            return Ok(());
        }
        let (revision, mut former_owners) = self.groups().look_at_root(|root| {
            let revisions = subjects
                .iter()
                .map(|subject| root.revision_of(subject).unwrap_or(u64::MAX));
            (revisions.max(), root.former_owners(subjects))
        });
        former_owners.retain(|shard, _| !shards.contains(shard) && !mutant!("former-owner-not-awaited"));
        let owners = shards.iter().filter_map(|shard| Some((*shard, revision?)));
        self.wait_for_revisions(owners.collect(), outage).await?;
        self.wait_for_revisions(former_owners, InOutage::Skip).await
    }

    /// Waits until these shards have at least these revisions of their definitions, for a change that is committed.
    pub(crate) async fn wait_for_revisions(
        &self,
        needed: BTreeMap<ShardId, u64>,
        outage: InOutage,
    ) -> Result<(), BrokerError> {
        let waits =
            (needed.into_iter()).map(|(shard, revision)| self.wait_for_revision(shard, revision, outage));
        try_join_all(waits).await.map(drop).map_err(|error| {
            BrokerError::UnknownInShard(format!(
                "the change is committed, and has not reached every partition: {error}"
            ))
        })
    }

    /// Waits until the shards of an empty placement have dropped what has left it. Once it is deleted, no change waits for them, and
    /// replicas on nodes that lag could still take publishes.
    pub(crate) async fn wait_until_vacated(&self, placement: &PlacementName) -> Result<(), BrokerError> {
        let shards = self.groups().look_at_root(|root| {
            let is_empty = root.placed_in(placement).next().is_none();
            let found = root.placements().by_name.get(placement).filter(|_| is_empty);
            found.map(|found| (found.shards.clone(), found.revision))
        });
        let Some((mut shards, revision)) = shards.filter(|_| !mutant!("former-owner-not-awaited")) else {
            return Ok(());
        };
        let ready = self.groups().ready_shards();
        shards.retain(|shard| ready.contains(shard));
        let waits = (shards.into_iter()).map(|shard| self.wait_for_revision(shard, revision, InOutage::Skip));
        try_join_all(waits).await.map(drop)
    }

    /// A leader whose root lags is asked again, until the request times out.
    async fn wait_for_revision(
        &self,
        shard: ShardId,
        revision: u64,
        outage: InOutage,
    ) -> Result<(), BrokerError> {
        let (groups, deadline) = (self.groups(), self.shard().deadline());
        while !groups.has_reported_revision(shard, revision) && !groups.is_deleted(shard) {
            let Err(error) = self.query_defined(shard).await else {
                break;
            };
            let is_led = groups.wait_for_leader(shard).await.is_ok();
            if !is_led && outage == InOutage::Skip {
                break;
            }
            if !is_led || !matches!(error, BrokerError::ShardUnavailable(_)) || Instant::now() >= deadline {
                return Err(error);
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
