//! Transactions: settlements and publishes that are applied atomically.

use quorate_core::command::{Command, Settlement};
use quorate_core::ids::RequestId;
use quorate_core::outcome::{Reply, Settled};
use quorate_mutants::mutant;

use super::Broker;
use crate::common::config::check_count;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::common::publication::{Encoder, Publish, Published};

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transacted {
    /// In the order of the settlements.
    pub settled: Vec<Settled>,
    /// In the order of the publishes.
    pub published: Vec<Published>,
}

impl Broker {
    /// Settles leases and publishes messages atomically, as one command. The publishes' own request ids are
    /// ignored.
    pub async fn transact(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
        publishes: Vec<Publish>,
    ) -> Answered<Transacted> {
        if settlements.is_empty() && publishes.is_empty() {
            return Err(BrokerError::Invalid {
                field: "settlements",
                problem: "a transaction needs at least one, or one publish".to_owned(),
            });
        }
        if !settlements.is_empty() {
            check_count("settlements", settlements.len())?;
        }
        let encoding = self.encoding_of(&publishes);
        let mut encoder = Encoder::new(&encoding, self.limits());
        let publishes = publishes
            .into_iter()
            .map(|publish| encoder.publish(publish))
            .collect::<Result<Vec<_>, _>>()?;
        let (settlements, settled_before) = if mutant!("transact-in-two-commands") && !publishes.is_empty() {
            (Vec::new(), self.settle_first(settlements).await?)
        } else {
            (settlements, Vec::new())
        };
        let command = Command::Transact {
            settlements,
            publishes,
        };
        let (position, reply) = self.propose_with_contents(id, command, encoder.contents).await?;
        match reply {
            Reply::Transacted { settled, published } => {
                let settled = [settled_before, settled].concat();
                let published = published.into_iter().map(Into::into).collect();
                Ok((position, Transacted { settled, published }))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Commits a transaction's settlements separately. Used only by a mutant.
    async fn settle_first(&self, settlements: Vec<Settlement>) -> Result<Vec<Settled>, BrokerError> {
        if settlements.is_empty() {
            return Ok(Vec::new());
        }
        let publishes = Vec::new();
        let command = Command::Transact {
            settlements,
            publishes,
        };
        match self.propose(None, command).await? {
            (_, Reply::Transacted { settled, .. }) => Ok(settled),
            (_, other) => Err(unexpected(&other)),
        }
    }
}
