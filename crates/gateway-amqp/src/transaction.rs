//! The methods of the class `tx`.

use std::sync::Arc;

use amq_protocol::protocol::tx;
use quorate_node::BrokerError;
use quorate_node::broker::Publish;
use quorate_node::connection::{ChannelMode, Connection as Handle};
use quorate_node::types::{Reply, Settlement};

use crate::channel::{Mode, Transaction};
use crate::connection::{Connection, not_for_servers};
use crate::error::{Code, Fault, Result};
use crate::publish::Returnable;

type Buffered = (Publish, Option<Box<Returnable>>);

impl Connection {
    pub(crate) fn on_tx_method(&mut self, id: u16, method: &tx::AMQPMethod) -> Result<()> {
        use tx::AMQPMethod as Tx;
        let channel = self.channel(id)?;
        let buffered_bytes = channel.buffered_bytes();
        let answer = match (method, &mut channel.mode) {
            (Tx::Select(_), Mode::Confirm { .. }) => {
                return Err(Code::PreconditionFailed.because("cannot switch from confirm to tx mode"));
            }
            (Tx::Select(_), Mode::Transaction(_)) => Tx::SelectOk(tx::SelectOk {}),
            (Tx::Select(_), mode) => {
                *mode = Mode::Transaction(Transaction::default());
                self.channel(id)?
                    .status
                    .update(|setup| setup.mode = ChannelMode::Transaction);
                Tx::SelectOk(tx::SelectOk {})
            }
            (Tx::Commit(_), Mode::Transaction(transaction)) => {
                if (transaction.offsets.iter()).any(|(_, sent, decision)| sent.moves_offset(*decision)) {
                    return Err(Code::PreconditionFailed.because(
                        "a stored offset cannot be part of a transaction, so nothing of it was applied; ack the deliveries of \
                         a named reader on a channel without transactions",
                    ));
                }
                let publishes = std::mem::take(&mut transaction.publishes);
                // They stay until the commit has succeeded, so that a channel that is closed for it requeues them.
                let settlements = Vec::from_iter(transaction.settlements.iter().map(|(_, it)| it.clone()));
                transaction.bytes = 0;
                self.buffered_bytes -= buffered_bytes;
                self.running.count_bytes(id, buffered_bytes);
                self.start_commit(id, publishes, settlements);
                return Ok(());
            }
            (Tx::Rollback(_), Mode::Transaction(_)) => {
                channel.roll_back();
                self.buffered_bytes -= buffered_bytes;
                Tx::RollbackOk(tx::RollbackOk {})
            }
            (Tx::Commit(_) | Tx::Rollback(_), _) => {
                return Err(Code::PreconditionFailed.because("channel is not transactional"));
            }
            _ => return Err(not_for_servers()),
        };
        self.wire.send(id, answer);
        Ok(())
    }

    fn start_commit(&mut self, id: u16, buffered: Vec<Buffered>, settlements: Vec<Settlement>) {
        let (publishes, returnables): (Vec<_>, Vec<_>) = buffered.into_iter().unzip();
        let exchanges = Vec::from_iter(publishes.iter().map(|publish| publish.target.exchange().cloned()));
        let commit = async move |handle: Arc<Handle>| handle.transact(id, settlements, publishes).await;
        self.wait_for(id, commit, move |connection, committed| {
            if let Reply::Transacted { published, .. } = committed.map_err(|error| refusal(id, error))? {
                for ((published, exchange), returnable) in published.iter().zip(exchanges).zip(returnables) {
                    if !published.unroutable.is_empty() {
                        connection.drop_or_return(id, exchange.as_ref(), returnable);
                    }
                }
            }
            if let Mode::Transaction(transaction) = &mut connection.channel(id)?.mode {
                let Transaction {
                    settlements, offsets, ..
                } = std::mem::take(transaction);
                connection
                    .handle
                    .counter()
                    .acks(settlements.iter().map(|(_, settlement)| settlement));
                for (_, sent, decision) in offsets {
                    connection.settle_offset(sent, decision);
                }
            }
            connection
                .wire
                .send(id, tx::AMQPMethod::CommitOk(tx::CommitOk {}));
            Ok(())
        });
    }
}

/// A stale lease gets the code and the first words of RabbitMQ's consumer timeout.
fn refusal(channel: u16, error: BrokerError) -> Fault {
    match error.is_stale_transaction() {
        true => Code::PreconditionFailed.because(format_args!(
            "delivery acknowledgement on channel {channel} timed out, or its message was removed; nothing of the transaction \
             was applied"
        )),
        false => error.into(),
    }
}
