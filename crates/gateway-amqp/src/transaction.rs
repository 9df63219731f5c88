//! The methods of the class `tx`.

use amq_protocol::protocol::tx;
use quorate_node::broker::Publish;
use quorate_node::config::{COMMAND_BYTES_MAX, MESSAGES_PER_REQUEST_MAX};
use quorate_node::connection::ChannelMode;
use quorate_node::types::{Reply, SETTLEMENTS_MAX, Settlement};

use crate::channel::{Mode, Transaction};
use crate::connection::{Connection, not_for_servers};
use crate::error::{Code, Result};
use crate::publish::Returnable;

type Buffered = (Publish, Option<Box<Returnable>>);

impl Connection {
    pub(crate) async fn on_tx_method(&mut self, id: u16, method: &tx::AMQPMethod) -> Result<()> {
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
                let publishes = std::mem::take(&mut transaction.publishes);
                // They stay until the commit has succeeded, so that a channel that is closed for it requeues them.
                let settlements = Vec::from_iter(transaction.settlements.iter().map(|(_, it)| it.clone()));
                self.commit(id, publishes, &settlements).await?;
                self.channel(id)?.mode = Mode::Transaction(Transaction::default());
                self.buffered_bytes -= buffered_bytes;
                Tx::CommitOk(tx::CommitOk {})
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

    /// Commits in one atomic command if that is within the limits of a command. A larger transaction takes several, with the
    /// settlements last, so that a failure can repeat messages but not lose them.
    async fn commit(
        &mut self,
        id: u16,
        mut publishes: Vec<Buffered>,
        settlements: &[Settlement],
    ) -> Result<()> {
        self.handle.counter().acks(settlements);
        while let count = count_of_first_command(&publishes)
            && count < publishes.len()
        {
            let rest = publishes.split_off(count);
            self.transact(id, std::mem::replace(&mut publishes, rest), &[])
                .await?;
        }
        let mut parts = settlements.chunks(SETTLEMENTS_MAX);
        self.transact(id, publishes, parts.next().unwrap_or_default())
            .await?;
        for part in parts {
            self.transact(id, Vec::new(), part).await?;
        }
        Ok(())
    }

    async fn transact(
        &mut self,
        id: u16,
        publishes: Vec<Buffered>,
        settlements: &[Settlement],
    ) -> Result<()> {
        let (publishes, returnables): (Vec<_>, Vec<_>) = publishes.into_iter().unzip();
        let exchanges = Vec::from_iter(publishes.iter().map(|it| it.target.exchange().cloned()));
        let reply = self.handle.transact(id, settlements.to_vec(), publishes);
        if let Reply::Transacted { published, .. } = self.wire.during(reply).await?? {
            for ((published, exchange), returnable) in published.iter().zip(exchanges).zip(returnables) {
                if !published.unroutable.is_empty() {
                    self.drop_or_return(id, exchange.as_ref(), returnable);
                }
            }
        }
        Ok(())
    }
}

/// How many of the first publishes fit into one command. One always does.
fn count_of_first_command(publishes: &[Buffered]) -> usize {
    let mut bytes = 0;
    let fits = |(publish, _): &&Buffered| {
        let contents = publish.messages.iter().map(|it| &it.content);
        bytes += contents
            .map(|it| it.body.len() + it.headers_bytes())
            .sum::<usize>();
        bytes <= COMMAND_BYTES_MAX
    };
    publishes
        .iter()
        .take(MESSAGES_PER_REQUEST_MAX)
        .take_while(fits)
        .count()
        .max(1)
}
