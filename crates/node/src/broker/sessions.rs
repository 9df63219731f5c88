//! Sessions and their consumers.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::Broker as State;
use quorate_core::command::{Command, Request};
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId};
use quorate_core::outcome::Reply;

use super::{Answered, Broker, unexpected};
use crate::forward;
use crate::session::{Ending, Outbox, Session};

/// The settings of a consumer.
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// The queue.
    pub queue: QueueName,
    /// Maximum unsettled deliveries: 0 (paused) to 65,535.
    pub credit: u32,
    /// Lease duration. None = the queue's default.
    pub lease: Option<Millis>,
    /// For listings; up to 255 bytes.
    pub name: String,
    /// The consumer gets no message while one with a higher priority can take it.
    pub priority: i32,
}

impl Broker {
    /// Attaches a session to this node: a new one, or one that is resumed.
    pub async fn attach(&self, session: SessionId) -> Answered<Session> {
        let session = self.scoped_session(session);
        let outbox = self.dispatch().register(session);
        let command = Command::AttachSession {
            session,
            node: self.0.consensus.node_id(),
            incarnation: self.incarnation(),
        };
        match self.one(None, command).await {
            Ok((position, Reply::Attached { epoch, resumed })) => {
                let broker = self.clone();
                let session = Session {
                    broker,
                    id: session,
                    epoch,
                    resumed,
                    outbox,
                    ending: Ending::Close,
                };
                Ok((position, session))
            }
            Ok((_, other)) => Err(unexpected(&other)),
            Err(error) => {
                self.dispatch().unregister(session, &outbox);
                Err(error)
            }
        }
    }

    /// Adds a consumer to a session, or sets the credit of one that is there.
    pub async fn consume(
        &self,
        session: &Session,
        consumer: ConsumerId,
        options: ConsumerOptions,
    ) -> Answered<()> {
        let command = Command::Consume {
            session: session.id,
            consumer,
            queue: options.queue,
            credit: options.credit,
            lease: options.lease,
            name: options.name,
            priority: options.priority,
        };
        self.done(None, command).await
    }

    /// Sets a consumer's credit.
    pub async fn set_credit(&self, session: SessionId, consumer: ConsumerId, credit: u32) -> Answered<()> {
        let command = Command::SetCredit {
            session,
            consumer,
            credit,
        };
        self.done(None, command).await
    }

    /// Ends or detaches a session whose connection is gone. A detached session gets no deliveries until its
    /// client resumes it. If the command cannot be committed now,
    /// [`nodes::end_abandoned`](crate::nodes::end_abandoned) ends the session later.
    pub(crate) fn end_session(&self, session: SessionId, epoch: u64, outbox: &Arc<Outbox>, ending: Ending) {
        self.dispatch().unregister(session, outbox);
        let abort = Command::AbortSession { session, epoch };
        let can_abort = || abort.machine_version() <= self.0.consensus.with_state(State::machine_version);
        let command = match ending {
            _ if self.is_draining() => Command::DetachSession { session, epoch },
            Ending::Detach => Command::DetachSession { session, epoch },
            Ending::Abort if self.stalls().is_recent() => Command::DetachSession { session, epoch },
            Ending::Abort if can_abort() => abort,
            Ending::Abort | Ending::Close => Command::CloseSession { session, epoch },
        };
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let broker = self.clone();
            runtime.spawn(async move { broker.propose_with_retry(command).await });
        }
    }

    pub(crate) async fn close_session(&self, session: SessionId, epoch: u64) {
        self.propose_with_retry(Command::CloseSession { session, epoch })
            .await;
    }

    async fn propose_with_retry(&self, command: Command) {
        forward::propose_with_retry(self, Request { id: None, command }, Duration::from_secs(10)).await;
    }
}
