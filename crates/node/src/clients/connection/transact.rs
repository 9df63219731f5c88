//! The transactions of a connection.
//!
//! A transaction is one command, and the group that has its leases decides whether they are current. This node's state may
//! lag, so it only leaves out the settlements of queues that it knows to be deleted. As in RabbitMQ, those refuse nothing.

use bytes::Bytes;
use quorate_core::command::{self, Command, Settlement};
use quorate_core::outcome::Reply;
use quorate_mutants::mutant;

use super::Connection;
use crate::common::error::BrokerError;
use crate::common::publication::{Encoder, Publish};

/// A transaction whose messages are encoded for the log.
#[derive(Clone)]
struct Encoded {
    settlements: Vec<Settlement>,
    publishes: Vec<command::Publish>,
    contents: Vec<Bytes>,
}

impl Connection {
    /// Settles and publishes atomically, as a publisher of [that channel](Self::offer_run). It is refused as a whole if it is
    /// too large for the node's memory, if it spans shards, or if one of its leases has ended while the queue still exists.
    pub async fn transact(
        &self,
        channel: u16,
        settlements: Vec<Settlement>,
        publishes: Vec<Publish>,
    ) -> Result<Reply, BrokerError> {
        let messages = publishes.iter().map(|publish| publish.messages.len()).sum();
        let limits = self.broker.limits();
        check_size("messages", messages, limits.transaction_messages())?;
        check_size("settlements", settlements.len(), limits.transaction_settlements())?;
        if mutant!("transaction-in-parts") && !publishes.is_empty() && !settlements.is_empty() {
            let published = Box::pin(self.commit(channel, Vec::new(), publishes)).await?;
            Box::pin(self.commit(channel, settlements, Vec::new())).await?;
            return Ok(published);
        }
        self.commit(channel, settlements, publishes).await
    }

    /// A refusal changes nothing, so the command is sent again if this node had not known that a queue was deleted.
    async fn commit(
        &self,
        channel: u16,
        settlements: Vec<Settlement>,
        publishes: Vec<Publish>,
    ) -> Result<Reply, BrokerError> {
        let mut transaction = self.encode(settlements, publishes)?;
        self.skip_deleted_queues(&mut transaction.settlements);
        while !transaction.settlements.is_empty() {
            let refusal = match self.submit_transaction(channel, transaction.clone()).await {
                Err(refusal) if refusal.is_stale_transaction() => refusal,
                result => return result,
            };
            // If this fails, the refusal stands. It is true in any case that nothing was applied.
            self.requester.catch_up_if_possible().await;
            if mutant!("transaction-drops-stale-acks") {
                transaction.settlements.clear();
            } else if !self.skip_deleted_queues(&mut transaction.settlements) {
                return Err(refusal);
            }
        }
        match transaction.publishes.is_empty() {
            true => Ok(Reply::Done),
            false => self.submit_transaction(channel, transaction).await,
        }
    }

    fn encode(&self, settlements: Vec<Settlement>, publishes: Vec<Publish>) -> Result<Encoded, BrokerError> {
        let encoding = self.broker.encoding_of(&publishes);
        let mut encoder = Encoder::for_transaction(&encoding, self.broker.limits());
        let publishes = publishes.into_iter().map(|publish| encoder.publish(publish));
        Ok(Encoded {
            settlements,
            publishes: publishes.collect::<Result<_, _>>()?,
            contents: encoder.contents,
        })
    }

    /// Returns whether it has removed a settlement.
    fn skip_deleted_queues(&self, settlements: &mut Vec<Settlement>) -> bool {
        let count = settlements.len();
        if count > 0 {
            self.look(|state| {
                settlements.retain(|settlement| !state.is_queue_deleted(settlement.token.queue));
            });
        }
        settlements.len() < count
    }

    async fn submit_transaction(&self, channel: u16, transaction: Encoded) -> Result<Reply, BrokerError> {
        let command = Command::Transact {
            settlements: transaction.settlements,
            publishes: transaction.publishes,
        };
        match transaction.contents.is_empty() {
            true if self.requester.login().has_expired() => {
                Ok(self.broker.for_settling().propose(None, command).await?.1)
            }
            true => Ok(self.broker.propose(None, command).await?.1),
            false => self.enqueue(channel, command, transaction.contents).await?.await,
        }
    }
}

fn check_size(parts: &str, count: usize, max: usize) -> Result<(), BrokerError> {
    if count <= max {
        return Ok(());
    }
    Err(BrokerError::Invalid {
        field: "transaction",
        problem: format!(
            "it may have {max} {parts}, not {count}; nothing was applied, so commit fewer at a time"
        ),
    })
}
