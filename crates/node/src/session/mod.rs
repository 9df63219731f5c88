//! A session: the consumers of one client connection, and the leases that they hold.
//!
//! Every protocol consumes through a [`Session`]. There are two ways to survive a failover, chosen by the handle that
//! attaches it. A native client chooses the session's number and resumes it at the new leader. The session of a
//! [`Connection`](crate::connection::Connection) stays on its node and reattaches by itself.
//!
//! | file | purpose |
//! | --- | --- |
//! | `outbox` | the events that wait for the connection |
//! | `deliver` | the delivery loop: reattach, authorize, read contents |

mod deliver;
mod outbox;

use std::collections::{BTreeMap, VecDeque};

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::command::Command;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId, Timestamp};
use quorate_core::outcome::Reply;
use quorate_mutants::mutant;

use self::deliver::Step;
pub(crate) use self::outbox::{Notice, Outbox};
use crate::broker::{Answered, Broker, Route, unexpected};
use crate::content::Content;
use crate::dispatch::Registered;
use crate::error::BrokerError;
use crate::memory::Charge;
use crate::pipeline::Pending;
use crate::position::Position;

/// How long the node tries to commit the end of a session. After that,
/// `liveness::end_abandoned` ends it.
const END_WITHIN: Duration = Duration::from_secs(10);

/// An event for a session's connection.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // almost all are deliveries
pub enum Event<C = Content> {
    /// A lease for one of its consumers.
    Deliver {
        /// Which consumer.
        consumer: ConsumerId,
        /// The lease.
        leased: Leased,
        /// The log position of the grant, or of the resume if the session was resumed since.
        position: Position,
        /// The message's properties and body.
        content: C,
    },
    /// A consumer was cancelled, because its queue was deleted.
    Cancelled {
        /// Which consumer.
        consumer: ConsumerId,
        /// The queue that is gone.
        queue: QueueName,
    },
}

/// The settings of a consumer.
#[derive(Clone, Debug)]
pub struct Subscription {
    /// Must not be zero, or the id of a consumer whose leases the session still holds.
    pub consumer: ConsumerId,
    /// The queue.
    pub queue: QueueName,
    /// Maximum unsettled deliveries: 0 (paused) to 65,535.
    pub credit: u32,
    /// How long its leases last.
    pub leases: Leases,
    /// For listings; up to 255 bytes.
    pub name: String,
    /// The consumer gets no message while one with a higher priority can take it.
    pub priority: i32,
}

/// How long the leases of a consumer last.
#[derive(Clone, Copy, Debug)]
pub enum Leases {
    /// For this duration, unless they are extended. None = the queue's default.
    Timed(Option<Millis>),
    /// Until the session ends.
    Held {
        /// Ends them sooner.
        timeout: Option<Millis>,
        /// The consumer must be the queue's only one.
        is_exclusive: bool,
    },
}

/// A session that is attached to this node. Dropping it ends the session and releases its leases, unless
/// [`keep_for_resume`](Self::keep_for_resume) or [`connection_broke`](Self::connection_broke) was called.
pub struct Session {
    broker: Broker,
    id: SessionId,
    attachment: Attachment,
    consumers: BTreeMap<ConsumerId, QueueName>,
    /// Events with their contents, and the memory of those.
    ready: VecDeque<Event>,
    charge: Option<Charge>,
    /// The step of the delivery loop that is in progress.
    step: Option<Step>,
    /// The highest grant that was passed on.
    last_grant: u64,
    /// None once it has ended.
    ending: Option<Ending>,
}

/// One attach of a session to this node.
struct Attachment {
    epoch: u64,
    outbox: Registered,
    /// The session existed before.
    is_resumed: bool,
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Close,
    Interrupt,
    Detach,
    Abort,
}

impl Broker {
    /// Attaches a session to this node: a new one, or one that is resumed.
    pub async fn attach(&self, session: SessionId) -> Answered<Session> {
        let id = self
            .caller()
            .session
            .unwrap_or_else(|| self.scoped_session(session));
        let (position, attachment) = self.attach_outbox(id).await?;
        if let Some(socket) = self.socket() {
            socket
                .sessions
                .lock()
                .get_or_insert_default()
                .push((id, self.user().cloned()));
        }
        let session = Session {
            broker: self.clone(),
            id,
            attachment,
            consumers: BTreeMap::new(),
            ready: VecDeque::new(),
            charge: None,
            step: None,
            last_grant: 0,
            ending: Some(Ending::Close),
        };
        Ok((position, session))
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

    #[inline(never)]
    fn attach_outbox(&self, session: SessionId) -> BoxFuture<'_, Answered<Attachment>> {
        Box::pin(async move {
            let outbox = self.dispatch().register(session);
            let (node, incarnation) = (self.consensus().node_id(), self.shard().incarnation());
            let command = match self.route() {
                Route::Pipeline => Command::AttachConnection {
                    session,
                    node,
                    incarnation,
                },
                Route::Redirect | Route::Forward => Command::AttachSession {
                    session,
                    node,
                    incarnation,
                },
            };
            match self.one(None, command).await? {
                (position, Reply::Attached { epoch, resumed }) => {
                    let attachment = Attachment {
                        epoch,
                        outbox,
                        is_resumed: resumed,
                    };
                    Ok((position, attachment))
                }
                (_, other) => Err(unexpected(&other)),
            }
        })
    }
}

impl Session {
    /// The session's id in the state.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// The session existed before this attach.
    #[must_use]
    pub fn resumed(&self) -> bool {
        self.attachment.is_resumed
    }

    /// Adds a consumer, or sets the credit of one that is there.
    pub async fn subscribe(&mut self, asked: Subscription) -> Result<Position, BrokerError> {
        let Subscription {
            consumer,
            credit,
            name,
            priority,
            ..
        } = asked;
        let (session, queue) = (self.id, asked.queue.clone());
        let command = match asked.leases {
            Leases::Timed(lease) => Command::Consume {
                session,
                consumer,
                queue,
                credit,
                lease,
                name,
                priority,
            },
            Leases::Held {
                timeout,
                is_exclusive,
            } => Command::Subscribe {
                session,
                consumer,
                queue,
                credit,
                lease: timeout,
                name,
                priority,
                exclusive: is_exclusive,
            },
        };
        let (position, ()) = self.broker.done(None, command).await?;
        self.consumers.insert(consumer, asked.queue);
        Ok(position)
    }

    /// Keeps the session for a grace period after the drop, so that its client can resume it on another node.
    pub fn keep_for_resume(&mut self) {
        self.ending = self.ending.and(Some(Ending::Detach));
    }

    /// Records that the connection broke without a graceful close. The session's leases count as failed
    /// attempts, unless this node may be the cause.
    pub fn connection_broke(&mut self) {
        self.ending = self.ending.and(Some(Ending::Abort));
    }

    /// Records that this node ends the session, because it stops or has lost the cluster.
    pub(crate) fn interrupt(&mut self) {
        self.ending = self.ending.and(Some(Ending::Interrupt));
    }

    /// Stops passing on the events of a consumer, and returns its queue.
    pub(crate) fn forget(&mut self, consumer: ConsumerId) -> Option<QueueName> {
        self.consumers.remove(&consumer)
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = &QueueName> {
        self.consumers.values()
    }

    /// Whether a lease was passed on to the connection.
    pub(crate) fn has_delivered(&self, leased: &Leased) -> bool {
        leased.token.grant <= self.last_grant
    }

    /// Ends the session. That of a connection ends after the connection's other commands, and returns the response.
    pub(crate) fn end(&mut self) -> Option<Pending> {
        let ending = self.ending.take()?;
        self.abandon_step();
        self.attachment.outbox.unregister();
        let (broker, session, epoch) = (&self.broker, self.id, self.attachment.epoch);
        let abort = Command::AbortSession { session, epoch };
        let can_abort = || abort.machine_version() <= broker.shard().machine_version();
        let is_resumable = !self.reattaches();
        let has_stalled = || broker.stalls().is_recent();
        // The outage may be why the client left, and no outage deletes a durable queue or uses an attempt.
        let is_in_outage = || !is_resumable && !broker.consensus().hears_leader();
        let was_evicted = || broker.socket().is_some_and(|socket| socket.is_evicted());
        let command = match ending {
            _ if is_resumable && broker.is_draining() => Command::DetachSession { session, epoch },
            Ending::Detach => Command::DetachSession { session, epoch },
            Ending::Abort if is_resumable && has_stalled() => Command::DetachSession { session, epoch },
            Ending::Abort if can_abort() && !has_stalled() && !was_evicted() && !is_in_outage() => abort,
            Ending::Abort | Ending::Interrupt => Command::InterruptSession { session, epoch },
            Ending::Close => Command::CloseSession { session, epoch },
        };
        if !is_resumable {
            return Some(broker.pipeline().submit(Some(command)));
        }
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let shard = broker.shard().clone();
            runtime.spawn(async move { shard.propose_own(command, END_WITHIN).await });
        }
        None
    }

    /// Whether the node reattaches the session. Otherwise its client resumes it.
    fn reattaches(&self) -> bool {
        self.broker.route() == Route::Pipeline
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(socket) = self.broker.socket()
            && let Some(sessions) = &mut *socket.sessions.lock()
            && let Some(at) = sessions.iter().position(|(id, _)| *id == self.id)
        {
            sessions.swap_remove(at);
        }
        if !mutant!("lease-leaked") {
            drop(self.end());
        }
    }
}

impl<C> Event<C> {
    fn has_expired(&self, now: Timestamp) -> bool {
        matches!(self, Self::Deliver { leased, .. } if leased.leased_until <= now)
    }

    fn content_bytes(&self) -> usize {
        match self {
            Self::Deliver { leased, .. } => leased.content_bytes as usize,
            Self::Cancelled { .. } => 0,
        }
    }
}
