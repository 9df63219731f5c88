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
//! | `placed` | the session in the shards of placed queues |
//! | `host` | serves such a session from a replica, for any node |
//! | `credit` | divides a prefetch among partitions |

mod credit;
mod deliver;
mod host;
mod outbox;
mod placed;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_core::command::Command;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId, ShardId, Timestamp};
use quorate_core::limits::CREDIT_MAX;
use quorate_core::outcome::{Rejection, Reply};
use quorate_mutants::mutant;
use tokio::sync::watch;

use self::deliver::Step;
#[cfg(test)]
pub(crate) use self::host::Frame;
pub(crate) use self::outbox::{Notice, Outbox};
use self::placed::Placed;
use crate::broker::{Answered, Broker, Route, unexpected};
use crate::content::Content;
use crate::dispatch::Registered;
use crate::error::BrokerError;
use crate::memory::Charge;
use crate::position::Position;

/// How long the node tries to commit the end of a session. After that,
/// `liveness::end_abandoned` ends it.
const END_WITHIN: Duration = Duration::from_secs(10);
/// How long a connection waits for a shard to apply its earlier commands.
pub(crate) const SHARD_WITHIN: Duration = Duration::from_secs(5);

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
    /// Set once it uses a placed queue.
    placed: Option<Box<Placed>>,
    /// The shards' deliveries go before the root's next time.
    prefers_shards: bool,
    /// The limits of [groups](ConsumerId::group) of consumers.
    shared_credits: BTreeMap<u16, u32>,
}

/// Changes the prefetch of one consumer.
pub struct Prefetch {
    broker: Broker,
    session: SessionId,
    consumer: ConsumerId,
    placed: Option<watch::Sender<u32>>,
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
            placed: None,
            prefers_shards: false,
            shared_credits: BTreeMap::new(),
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

impl Prefetch {
    /// Sets it: 0 (paused) to 65,535.
    pub async fn set(&self, credit: u32) -> Result<(), BrokerError> {
        match &self.placed {
            Some(prefetch) => drop(prefetch.send_replace(credit.min(CREDIT_MAX))),
            None => drop(
                self.broker
                    .set_credit(self.session, self.consumer, credit)
                    .await?,
            ),
        }
        Ok(())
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

    /// Adds a consumer, or sets the credit of one that is there. The consumer of a placed queue is also added in the
    /// root, which decides on exclusive use and on the queue's lifetime.
    pub async fn subscribe(&mut self, mut asked: Subscription) -> Result<Position, BrokerError> {
        let (consumer, session, credit) = (asked.consumer, self.id, asked.credit);
        if let Some(placement) = self.broker.find_placement(&asked.queue).await {
            self.check_shared_credit(consumer.group(), Some(&placement.shards))?;
            let led = self.broker.wait_for_any_leader(&placement).await;
            led.inspect_err(|_| self.broker.renew_idle_time(&asked.queue))?;
        } else if self.placed.is_some() {
            self.check_shared_credit(consumer.group(), Some(&[ShardId::ROOT]))?;
        }
        let (position, ()) = self.broker.done(None, asked.command(session, credit)).await?;
        self.consumers.insert(consumer, asked.queue.clone());
        if let Some(placement) = self.broker.placement_of(&asked.queue) {
            // A shard may still have the consumer of a session that the root has ended.
            if let Leases::Held { is_exclusive, .. } = &mut asked.leases {
                *is_exclusive = false;
            }
            let group = consumer.group();
            let shared = self
                .shared_credits
                .get(&group)
                .map(|limit| Command::SetSharedCredit {
                    session,
                    group,
                    credit: Some(*limit),
                });
            let commands = Box::new(move |credit| {
                shared
                    .clone()
                    .into_iter()
                    .chain([asked.command(session, credit)])
                    .collect()
            });
            let asked = credit::Consumer {
                id: consumer,
                shards: placement.shards,
                commands,
            };
            if let Err(error) = Box::pin(self.placed().subscribe(asked, credit)).await {
                self.cancel(consumer);
                return Err(error);
            }
        }
        Ok(position)
    }

    /// A handle for the prefetch of one of its consumers.
    #[must_use]
    pub fn prefetch(&self, consumer: ConsumerId) -> Prefetch {
        let placed = self
            .placed
            .as_ref()
            .and_then(|placed| placed.prefetch(consumer))
            .cloned();
        Prefetch {
            broker: self.broker.clone(),
            session: self.id,
            consumer,
            placed,
        }
    }

    /// Sets a consumer's credit after the connection's earlier commands, without waiting.
    pub(crate) fn set_credit(&self, consumer: ConsumerId, credit: u32) {
        match self.placed.as_ref().and_then(|placed| placed.prefetch(consumer)) {
            Some(prefetch) => drop(prefetch.send_replace(credit.min(CREDIT_MAX))),
            None => drop(self.broker.pipeline().submit(Some(Command::SetCredit {
                session: self.id,
                consumer,
                credit,
            }))),
        }
    }

    /// Limits the unsettled deliveries of a group of consumers together.
    pub(crate) async fn set_shared_credit(
        &mut self,
        group: u16,
        credit: Option<u32>,
    ) -> Result<(), BrokerError> {
        if credit.is_some() {
            self.check_shared_credit(group, None)?;
        }
        let command = Command::SetSharedCredit {
            session: self.id,
            group,
            credit,
        };
        self.broker.done(None, command.clone()).await?;
        for shard in self.placed.iter().flat_map(|placed| placed.shards()) {
            drop(self.broker.submit_to(shard, Some(command.clone())));
        }
        match credit {
            Some(limit) => drop(self.shared_credits.insert(group, limit)),
            None => drop(self.shared_credits.remove(&group)),
        }
        Ok(())
    }

    /// One Raft group enforces a shared credit, so it must have all consumers of that group. `joining` are the shards of a
    /// new consumer; without them, the group is about to get a shared credit.
    fn check_shared_credit(&self, group: u16, joining: Option<&[ShardId]>) -> Result<(), Rejection> {
        let members = self.consumers.keys().filter(|consumer| consumer.group() == group);
        let shards = members.map(|consumer| {
            self.placed
                .as_ref()
                .and_then(|it| it.shards_of(*consumer))
                .unwrap_or(&[ShardId::ROOT])
        });
        let shards = BTreeSet::from_iter(shards.chain(joining).flatten());
        if shards.len() > 1 && (joining.is_none() || self.shared_credits.contains_key(&group)) {
            let problem = "a prefetch that consumers share cannot span partitions or placements; give each consumer its own \
                           (global=false), or use one channel for each placement of one partition";
            return Err(Rejection::CrossPlacement(problem.to_owned()));
        }
        Ok(())
    }

    /// Waits until the session exists in a shard.
    pub(crate) async fn attach_in(&mut self, shard: ShardId) -> Result<(), BrokerError> {
        self.placed().attach(shard).await
    }

    fn placed(&mut self) -> &mut Placed {
        self.placed
            .get_or_insert_with(|| Box::new(Placed::new(self.broker.clone(), self.id)))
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

    /// Removes a consumer without waiting, and passes on no more of its events. Returns its queue, and its shards if that is placed.
    pub(crate) fn cancel(&mut self, consumer: ConsumerId) -> (Option<QueueName>, Vec<ShardId>) {
        drop(self.broker.pipeline().submit(Some(Command::CancelConsumer {
            session: self.id,
            consumer,
        })));
        let shards = self.placed.as_mut().map(|placed| placed.cancel(consumer));
        (self.consumers.remove(&consumer), shards.unwrap_or_default())
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = &QueueName> {
        self.consumers.values()
    }

    /// Whether a lease was passed on to the connection.
    pub(crate) fn has_delivered(&self, leased: &Leased) -> bool {
        match (leased.message.split().0, &self.placed) {
            (ShardId::ROOT, _) | (_, None) => leased.token.grant <= self.last_grant,
            (shard, Some(placed)) => placed.has_delivered(shard, leased),
        }
    }

    /// Ends the session. That of a connection ends after the connection's other commands, and returns a future that waits for
    /// that. If that fails, the node later ends the session as abandoned.
    pub(crate) fn end(&mut self) -> Option<BoxFuture<'static, ()>> {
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
        let ending = match ending {
            _ if is_resumable && broker.is_draining() => Ending::Detach,
            Ending::Close | Ending::Abort if self.placed.as_ref().is_some_and(|it| it.is_lost()) => {
                Ending::Interrupt
            }
            Ending::Abort if is_resumable && has_stalled() => Ending::Detach,
            Ending::Abort if !can_abort() || has_stalled() || was_evicted() || is_in_outage() => {
                Ending::Interrupt
            }
            ending => ending,
        };
        let command = ending.command(session, epoch);
        let in_shards = self
            .placed
            .take()
            .map(|placed| placed.end(|epoch| ending.command(session, epoch)));
        let runtime = tokio::runtime::Handle::try_current().ok();
        if !is_resumable {
            let in_shards = in_shards.unwrap_or_default();
            let owns_queues = || broker.consensus().with_state(|state| state.owns_queues(session));
            let shards_first = runtime.filter(|_| !in_shards.is_empty() && owns_queues());
            let in_shards = async { drop(tokio::time::timeout(SHARD_WITHIN, join_all(in_shards)).await) };
            let Some(runtime) = shards_first else {
                let in_root = broker.pipeline().submit(Some(command));
                return Some(Box::pin(async { drop(tokio::join!(in_shards, in_root)) }));
            };
            // The root deletes the exclusive queues, which must not overtake a reject on its way to a shard.
            let broker = broker.clone();
            let ended = runtime.spawn(async move {
                in_shards.await;
                drop(broker.pipeline().submit(Some(command)).await);
            });
            return Some(Box::pin(async { drop(ended.await) }));
        }
        if let Some(runtime) = runtime {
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

impl Subscription {
    fn command(&self, session: SessionId, credit: u32) -> Command {
        let (consumer, queue, name, priority) = (
            self.consumer,
            self.queue.clone(),
            self.name.clone(),
            self.priority,
        );
        match self.leases {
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
        }
    }
}

impl Ending {
    /// The command for a session that the node has decided to end this way.
    fn command(self, session: SessionId, epoch: u64) -> Command {
        match self {
            Self::Close => Command::CloseSession { session, epoch },
            Self::Interrupt => Command::InterruptSession { session, epoch },
            Self::Detach => Command::DetachSession { session, epoch },
            Self::Abort => Command::AbortSession { session, epoch },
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
