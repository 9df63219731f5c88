//! The transactions of a connection.

use std::collections::BTreeSet;

use quorate_core::command::{Command, Settlement};
use quorate_core::ids::{ShardId, Token};
use quorate_core::outcome::Reply;

use super::Connection;
use crate::error::BrokerError;
use crate::publication::{Encoder, Publish};

impl Connection {
    /// Settles and publishes atomically, as a publisher of [that channel](Self::offer_on). Leases that have ended are skipped.
    pub async fn transact(
        &self,
        channel: u16,
        mut settlements: Vec<Settlement>,
        publishes: Vec<Publish>,
    ) -> Result<Reply, BrokerError> {
        if !settlements.is_empty() {
            self.catch_up().await?;
            let current = self
                .broker
                .groups()
                .between_moves(|| self.current_leases(&settlements))
                .await?;
            settlements.retain(|it| current.contains(&it.token));
        }
        if settlements.is_empty() && publishes.is_empty() {
            return Ok(Reply::Done);
        }
        let routed = self.broker.queues_that_route(&publishes);
        let mut encoder = Encoder::new(&routed, self.broker.limits());
        let publishes = publishes.into_iter().map(|publish| encoder.publish(publish));
        let command = Command::Transact {
            settlements,
            publishes: publishes.collect::<Result<_, _>>()?,
        };
        match encoder.contents.is_empty() {
            true if self.broker.requester().login().has_expired() => {
                Ok(self.broker.for_settling().propose(None, command).await?.1)
            }
            true => Ok(self.broker.propose(None, command).await?.1),
            false => self.enqueue(channel, command, encoder.contents).await?.await,
        }
    }

    /// The tokens of these settlements whose leases have not ended, and maybe others.
    async fn current_leases(&self, settlements: &[Settlement]) -> Result<BTreeSet<Token>, BrokerError> {
        let tokens = settlements.iter().map(|it| it.token);
        let mut current = self.look(|state| {
            BTreeSet::from_iter(tokens.clone().filter(|it| state.lease_details(*it).is_some()))
        });
        let groups = BTreeSet::from_iter(tokens.map(|it| self.broker.groups().group_of_token(it)));
        for shard in groups.into_iter().filter(|it| *it != ShardId::ROOT) {
            let leases = self
                .broker
                .requester()
                .query_outstanding(shard, self.session_id)
                .await?;
            current.extend(leases.into_iter().map(|(_, leased)| leased.token));
        }
        Ok(current)
    }
}
