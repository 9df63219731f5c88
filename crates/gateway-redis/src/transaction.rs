//! `MULTI`, `EXEC` and `DISCARD`.
//!
//! As in Redis, a command that is refused while it is queued aborts the transaction, and one that fails while it runs does not
//! stop the others. Unlike in Redis, the commands of other connections may run in between.

use bytes::{Bytes, BytesMut};

use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::resp::{Parser, Writer};

/// The most bytes of queued commands, in RESP. It holds the largest message.
const QUEUED_BYTES_MAX: usize = 32 << 20;

/// The transaction of one connection. Commands are kept in RESP, so that they cost about what the client sent.
#[derive(Default)]
pub(crate) enum Transaction {
    #[default]
    None,
    Open {
        commands: Vec<u8>,
        count: usize,
    },
    /// A command was refused, so `EXEC` will be.
    Aborted,
    /// The commands that `EXEC` has not run yet.
    Executing(BytesMut),
}

impl Transaction {
    /// The bytes of the commands that wait.
    pub(crate) fn queued_bytes(&self) -> usize {
        match self {
            Self::None | Self::Aborted => 0,
            Self::Open { commands, .. } => commands.len(),
            Self::Executing(commands) => commands.len(),
        }
    }

    fn is_queueing(&self) -> bool {
        matches!(self, Self::Open { .. } | Self::Aborted)
    }

    fn queue(&mut self, name: &[u8], arguments: &[Bytes]) -> Result<()> {
        if let Self::Open { commands, count } = self {
            let mut writer = Writer {
                output: commands,
                is_resp3: false,
            };
            arguments
                .iter()
                .fold(writer.array(1 + arguments.len()).bulk(name), Writer::bulk);
            *count += 1;
        }
        if self.queued_bytes() > QUEUED_BYTES_MAX {
            return Err(Error::new(format_args!(
                "LIMIT_EXCEEDED a transaction has at most {QUEUED_BYTES_MAX} bytes of commands"
            )));
        }
        Ok(())
    }
}

impl Connection {
    /// Runs or queues a command of the client, and replies.
    pub(crate) async fn submit(&mut self, transaction: &mut Transaction, name: &[u8], arguments: Vec<Bytes>) {
        let Err(mut error) = self.run_or_queue(transaction, name, arguments).await else {
            return self.execute(transaction).await;
        };
        if name == b"EXEC" {
            *transaction = Transaction::None;
            let why = error.0.strip_prefix("ERR ").unwrap_or(&error.0);
            error = Error(format!("EXECABORT Transaction discarded because of: {why}"));
        } else if transaction.is_queueing() {
            *transaction = Transaction::Aborted;
        }
        self.reply().error(&error);
    }

    /// Continues an `EXEC` until it is complete or the output is full. The client's next command must wait for the former.
    pub(crate) async fn execute(&mut self, transaction: &mut Transaction) {
        while let Transaction::Executing(commands) = transaction
            && !self.socket.is_output_full()
        {
            let Ok(Some(mut arguments)) = Parser::default().take(commands, usize::MAX) else {
                *transaction = Transaction::None;
                return;
            };
            let name = arguments.remove(0);
            if let Err(error) = Box::pin(self.on_command(&name, arguments)).await {
                self.reply().error(&error);
            }
            // Nothing is read during a transaction, so nothing else makes the task yield.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// An error aborts the transaction. Errors that do not are written here.
    async fn run_or_queue(
        &mut self,
        transaction: &mut Transaction,
        name: &[u8],
        arguments: Vec<Bytes>,
    ) -> Result<()> {
        self.admit(name, &arguments).await?;
        match (name, transaction.is_queueing()) {
            (b"MULTI", false) => {
                *transaction = Transaction::Open {
                    commands: Vec::new(),
                    count: 0,
                };
                self.reply().simple("OK");
            }
            (b"MULTI", true) => self.reply().error(&Error::new("MULTI calls can not be nested")),
            (b"EXEC", _) => match std::mem::take(transaction) {
                Transaction::Open { commands, count } => {
                    *transaction = Transaction::Executing(Bytes::from(commands).into());
                    self.reply().array(count);
                }
                Transaction::Aborted => self.reply().error(&Error(
                    "EXECABORT Transaction discarded because of previous errors.".to_owned(),
                )),
                _ => self.reply().error(&Error::new("EXEC without MULTI")),
            },
            (b"DISCARD", false) => return Err(Error::new("DISCARD without MULTI")),
            (b"DISCARD", true) => {
                *transaction = Transaction::None;
                self.reply().simple("OK");
            }
            (b"RESET", _) | (_, false) => {
                *transaction = Transaction::None;
                self.on_command(name, arguments).await?;
            }
            (_, true) => {
                match name {
                    b"PUBLISH" | b"SPUBLISH" => self.logged_in().check_may_write()?,
                    b"SUBSCRIBE" | b"PSUBSCRIBE" | b"SSUBSCRIBE" => self.logged_in().check_may_read()?,
                    _ => {}
                }
                transaction.queue(name, &arguments)?;
                self.reply().simple("QUEUED");
            }
        }
        Ok(())
    }
}
