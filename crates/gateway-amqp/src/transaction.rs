//! The methods of the class `tx`.

use std::sync::Arc;

use amq_protocol::protocol::tx;
use quorate_node::broker::Publish;
use quorate_node::config::{COMMAND_BYTES_MAX, MESSAGES_PER_REQUEST_MAX};
use quorate_node::connection::{ChannelMode, Connection as Handle};
use quorate_node::types::{ExchangeName, Reply, SETTLEMENTS_MAX, Settlement};

use crate::channel::{Mode, Transaction};
use crate::connection::{Connection, not_for_servers};
use crate::error::{Code, Result};
use crate::publish::Returnable;

type Buffered = (Publish, Option<Box<Returnable>>);
/// A message without a route, and its exchange.
type Unrouted = (Option<ExchangeName>, Option<Box<Returnable>>);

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

    fn start_commit(&mut self, id: u16, publishes: Vec<Buffered>, settlements: Vec<Settlement>) {
        self.handle.counter().acks(&settlements);
        let work = async move |handle: Arc<Handle>| {
            let mut unrouted = Vec::new();
            let committed = commit(&handle, id, publishes, &settlements, &mut unrouted).await;
            (committed, unrouted)
        };
        self.wait_for(id, work, move |connection, (committed, unrouted)| {
            for (exchange, returnable) in unrouted {
                connection.drop_or_return(id, exchange.as_ref(), returnable);
            }
            committed?;
            if let Mode::Transaction(transaction) = &mut connection.channel(id)?.mode {
                for (_, sent, is_ack) in std::mem::take(transaction).offsets {
                    connection.settle_offset(sent, is_ack);
                }
            }
            connection
                .wire
                .send(id, tx::AMQPMethod::CommitOk(tx::CommitOk {}));
            Ok(())
        });
    }
}

/// Commits in one atomic command if that is within the limits of a command. A larger transaction takes several, with the
/// settlements last, so that a failure can repeat messages but not lose them.
async fn commit(
    handle: &Handle,
    id: u16,
    mut publishes: Vec<Buffered>,
    settlements: &[Settlement],
    unrouted: &mut Vec<Unrouted>,
) -> Result<()> {
    let mut parts = settlements.chunks(SETTLEMENTS_MAX);
    loop {
        let rest = publishes.split_off(count_of_first_command(&publishes).min(publishes.len()));
        let (first, returnables): (Vec<_>, Vec<_>) =
            std::mem::replace(&mut publishes, rest).into_iter().unzip();
        let exchanges = Vec::from_iter(first.iter().map(|it| it.target.exchange().cloned()));
        let part = publishes.is_empty().then(|| parts.next()).flatten();
        let reply = handle.transact(id, part.unwrap_or_default().to_vec(), first);
        if let Reply::Transacted { published, .. } = reply.await? {
            let all = published.iter().zip(exchanges.into_iter().zip(returnables));
            unrouted.extend(
                all.filter(|(it, _)| !it.unroutable.is_empty())
                    .map(|(_, message)| message),
            );
        }
        if publishes.is_empty() && parts.len() == 0 {
            return Ok(());
        }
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
