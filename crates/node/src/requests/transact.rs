//! A transaction that only settles, and whose leases are in several groups.
//!
//! Each group applies its part by itself. So that none does while another refuses, all are asked first. If a lease ends
//! between that check and the commit, or a group fails then, the outcome is unknown.

use futures_util::future::try_join_all;
use quorate_core::command::{Command, Settlement};
use quorate_core::ids::{RequestId, ShardId};

use super::Requester;
use crate::common::error::BrokerError;
use quorate_core::outcome::Rejection;

impl Requester {
    /// Refuses the transaction if one of its groups would. A retry passes, so that it gets its first outcome.
    pub(super) async fn check_parts_of_transaction(
        &self,
        id: Option<RequestId>,
        settlements: &[Settlement],
    ) -> Result<(), BrokerError> {
        if !self.groups().has_placements() {
            return Ok(());
        }
        let routed_at = self.groups().regrouped_at();
        let parts = self.groups().route_settlements(settlements.to_vec()).await?;
        if parts.len() < 2 {
            return Ok(());
        }
        let settlements = settlements.to_vec();
        self.check_before_forwarding(&Command::Settle { settlements })
            .await?;
        if parts.iter().any(|(group, ..)| *group == ShardId::ROOT) {
            // The query reads this node's copy.
            self.groups().root().catch_up().await?;
        }
        let id = self.callers_id(id);
        let asked = parts.into_iter().map(|(shard, numbers, settlements)| {
            self.query_refusal(shard, id, numbers.into_iter().zip(settlements).collect())
        });
        let refusal = match try_join_all(asked).await {
            Ok(answers) if answers.iter().any(|answer| answer.is_known) => None,
            Ok(answers) => (answers.into_iter()).find_map(|answer| answer.refusal.map(BrokerError::from)),
            Err(error) => Some(error),
        };
        let Some(refusal) = refusal else {
            return Ok(());
        };
        // A query passes no fence, and a group that a queue has left calls its leases stale.
        let is_current = self.groups().root().catch_up_if_possible().await;
        match is_current && self.groups().regrouped_at() == routed_at {
            true => Err(refusal),
            false => Err(Rejection::REROUTE.into()),
        }
    }
}
