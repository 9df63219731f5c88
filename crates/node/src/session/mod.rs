//! A session: the consumers of one client connection, and the leases that they hold.
//!
//! Every protocol consumes through a [`Session`]. There are two ways to survive a failover, chosen by the handle that
//! attaches it. A native client chooses the session's number and resumes it at the new leader. The session of a
//! [`Connection`](crate::connection::Connection) stays on its node and reattaches by itself.
//!
//! | file | purpose |
//! | --- | --- |
//! | `attachment` | the session in one Raft group, and the delivery loop |
//! | `local` | the events of a group on this thread: reattach, authorize, read contents |
//! | `hosted` | the events of a shard |
//! | `host` | serves those from a replica, for any node |
//! | `credit` | divides a prefetch among partitions |
//! | `follow` | takes consumers to the new groups of a moved queue |
//! | `passed` | recognizes a lease that arrives again |

mod attachment;
mod credit;
mod follow;
mod host;
mod hosted;
mod local;
mod passed;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId, ShardId};
use quorate_core::limits::CREDIT_MAX;
use quorate_core::outcome::Rejection;
use quorate_mutants::mutant;
use tokio::sync::{oneshot, watch};

use self::attachment::{Attachment, Feed};
pub(crate) use self::follow::locate;
#[cfg(test)]
pub(crate) use self::host::Frame;
use self::hosted::{Hosted, Shared};
use self::local::Local;
pub(crate) use self::passed::Passed;
use crate::broker::{Answered, Broker, Route};
use crate::error::BrokerError;
use crate::placed::Task;
use crate::position::Position;
pub use crate::shard::outbox::Event;
use crate::shard::outbox::Notice;

/// How long the node tries to commit the end of a session. After that,
/// `liveness::end_abandoned` ends it.
const END_WITHIN: Duration = Duration::from_secs(10);
/// How long a connection waits for a shard to apply its earlier commands.
pub(crate) const SHARD_WITHIN: Duration = Duration::from_secs(5);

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
    is_resumed: bool,
    /// One for each Raft group that it has used. The first is in the group of its handle.
    attachments: Vec<Attachment>,
    /// The attachment whose events are passed on next.
    turn: usize,
    consumers: BTreeMap<ConsumerId, Consumer>,
    /// None once it has ended.
    ending: Option<Ending>,
    /// Set once it uses a shard.
    shared: Option<Arc<Shared>>,
    /// The limits of [groups](ConsumerId::group) of consumers.
    shared_credits: BTreeMap<u16, u32>,
    /// The [index](Broker::regrouped_at) as of which its consumers are in the groups of their queues.
    regrouped_at: u64,
}

/// Changes the prefetch of one consumer.
pub struct Prefetch {
    broker: Broker,
    session: SessionId,
    consumer: ConsumerId,
    /// None if the session has no such consumer.
    value: Option<watch::Sender<u32>>,
}

/// A consumer of a session.
pub(crate) struct Consumer {
    pub(crate) asked: Subscription,
    /// The Raft groups of its queue.
    pub(crate) shards: Vec<ShardId>,
    pub(crate) passed: Passed,
    prefetch: watch::Sender<u32>,
    /// Watches the prefetch and gives it to those groups. None while its queue has never been outside the root.
    task: Option<Task>,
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
        let (position, local) = Local::attach(self.clone(), id).await?;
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
            is_resumed: local.is_resumed,
            attachments: vec![Attachment::new(self.consensus().shard(), Feed::Local(local))],
            turn: 0,
            consumers: BTreeMap::new(),
            ending: Some(Ending::Close),
            shared: None,
            shared_credits: BTreeMap::new(),
            regrouped_at: 0,
        };
        Ok((position, session))
    }
}

impl Prefetch {
    /// Sets it: 0 (paused) to 65,535.
    pub async fn set(&self, credit: u32) -> Result<(), BrokerError> {
        if let Some(command) = self.command(credit.min(CREDIT_MAX)) {
            self.broker.propose_change(None, command).await?;
        }
        Ok(())
    }

    /// Returns the command for the root, unless a task watches the prefetch.
    fn command(&self, credit: u32) -> Option<Command> {
        if let Some(prefetch) = &self.value {
            prefetch.send_replace(credit);
            if !prefetch.is_closed() {
                return None;
            }
        }
        Some(Command::SetCredit {
            session: self.session,
            consumer: self.consumer,
            credit,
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
        self.is_resumed
    }

    /// Adds a consumer, or sets the credit of one that is there. Every consumer is added in the root, which decides on
    /// exclusive use and on the queue's lifetime.
    pub async fn subscribe(&mut self, asked: Subscription) -> Result<Position, BrokerError> {
        let (id, queue, broker) = (asked.consumer, asked.queue.clone(), self.broker.clone());
        let groups = broker.groups_of(&queue).await;
        if self.shared_credits.contains_key(&id.group()) {
            self.check_shared_credit(id.group(), &groups)?;
        }
        let led = broker.wait_for_any_leader(&broker.shards_of_queue(&queue)).await;
        led.inspect_err(|_| broker.renew_idle_time(&queue))?;
        let locate = || broker.look_for_placement(|state| locate(state, &queue));
        let arrival_index = || locate().and_then(|(_, arrival)| Some(arrival?.index));
        let before = arrival_index();
        let (position, ()) = broker
            .propose_change(None, asked.command(self.id, asked.credit))
            .await?;
        let (shards, arrival) = locate().unwrap_or_else(|| (vec![ShardId::ROOT], None));
        let (first, after) = (shards[0], arrival.as_ref().map(|it| it.index));
        let mut passed = self.consumers.remove(&id).map(|it| it.passed).unwrap_or_default();
        passed.follow(arrival);
        let consumer = Consumer {
            prefetch: watch::Sender::new(asked.credit),
            asked,
            shards,
            passed,
            task: None,
        };
        self.consumers.insert(id, consumer);
        if first != ShardId::ROOT {
            let subscribed =
                tokio::time::timeout_at(broker.deadline(), self.divide(id, Duration::ZERO)).await;
            let subscribed = subscribed.ok().and_then(Result::ok);
            // If its queue has moved just now, the consumer follows it.
            if let Err(error) = subscribed.unwrap_or(Err(BrokerError::ShardUnavailable(first)))
                && !(broker.catch_up_if_possible().await && arrival_index() > after)
            {
                self.cancel(id);
                return Err(error);
            }
        } else if before != after {
            self.restart(id);
        }
        Ok(position)
    }

    /// Adds a consumer in its shards, after a delay. The result comes when it is in all of them, or after a moment in one. The others
    /// follow when they are available.
    fn divide(&mut self, id: ConsumerId, delay: Duration) -> oneshot::Receiver<Result<(), BrokerError>> {
        let consumer = &self.consumers[&id];
        let (mut asked, shards) = (consumer.asked.clone(), consumer.shards.clone());
        let (changes, (done, subscribed)) = (consumer.prefetch.subscribe(), oneshot::channel());
        // A shard may still have the consumer of a session that the root has ended.
        if let Leases::Held { is_exclusive, .. } = &mut asked.leases {
            *is_exclusive = false;
        }
        let (session, group) = (self.id, asked.consumer.group());
        let shared_credit = self
            .shared_credits
            .get(&group)
            .map(|limit| Command::SetSharedCredit {
                session,
                group,
                credit: Some(*limit),
            });
        shards.iter().for_each(|shard| self.enter(*shard));
        let divided = credit::Consumer {
            id,
            shards,
            commands: Box::new(move |credit| {
                let first = shared_credit.clone().into_iter();
                first.chain([asked.command(session, credit)]).collect()
            }),
        };
        let shared = self.shared();
        let task = Task::spawn(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            credit::run(shared, divided, changes, done).await;
        });
        self.consumers.get_mut(&id).expect("it was seen above").task = Some(task);
        subscribed
    }

    /// A handle for the prefetch of one of its consumers.
    #[must_use]
    pub fn prefetch(&self, consumer: ConsumerId) -> Prefetch {
        Prefetch {
            broker: self.broker.clone(),
            session: self.id,
            consumer,
            value: self.consumers.get(&consumer).map(|it| it.prefetch.clone()),
        }
    }

    /// Sets a consumer's credit after the connection's earlier commands, without waiting.
    pub(crate) fn set_credit(&self, consumer: ConsumerId, credit: u32) {
        if let command @ Some(_) = self.prefetch(consumer).command(credit) {
            drop(self.broker.submit_own(ShardId::ROOT, command));
        }
    }

    /// Limits the unsettled deliveries of a group of consumers together.
    pub(crate) async fn set_shared_credit(
        &mut self,
        group: u16,
        credit: Option<u32>,
    ) -> Result<(), BrokerError> {
        if credit.is_some() {
            self.check_shared_credit(group, &[])?;
        }
        let command = Command::SetSharedCredit {
            session: self.id,
            group,
            credit,
        };
        self.broker.propose_change(None, command.clone()).await?;
        for attachment in &self.attachments[1..] {
            drop(self.broker.submit_own(attachment.shard, Some(command.clone())));
        }
        match credit {
            Some(limit) => drop(self.shared_credits.insert(group, limit)),
            None => drop(self.shared_credits.remove(&group)),
        }
        Ok(())
    }

    /// One Raft group enforces a shared credit, so it must have all consumers that share it. `joining` are the groups of a new one.
    fn check_shared_credit(&self, group: u16, joining: &[ShardId]) -> Result<(), Rejection> {
        let members = self.consumers.iter().filter(|(id, _)| id.group() == group);
        if BTreeSet::from_iter(members.flat_map(|(_, it)| &it.shards).chain(joining)).len() > 1 {
            let problem = "a prefetch that consumers share cannot span partitions or placements; give each consumer its own \
                           (global=false), or use one channel for each placement of one partition";
            return Err(Rejection::CrossPlacement(problem.to_owned()));
        }
        Ok(())
    }

    /// Waits until the session exists in a Raft group.
    pub(crate) async fn attach_in(&mut self, shard: ShardId) -> Result<(), BrokerError> {
        if shard == self.attachments[0].shard {
            return Ok(());
        }
        self.enter(shard);
        let mut reports = self.shared().reports.subscribe();
        let attached = reports.wait_for(|all| all.contains_key(&shard));
        let attached = tokio::time::timeout_at(self.broker.deadline(), attached).await;
        attached
            .map(drop)
            .map_err(|_| BrokerError::ShardUnavailable(shard))
    }

    fn enter(&mut self, shard: ShardId) {
        if self.attachments.iter().all(|it| it.shard != shard) {
            let feed = Feed::Hosted(Hosted::start(self.shared(), shard));
            self.attachments.push(Attachment::new(shard, feed));
        }
    }

    fn shared(&mut self) -> Arc<Shared> {
        let new = || Shared {
            broker: self.broker.clone(),
            id: self.id,
            reports: watch::Sender::default(),
        };
        self.shared.get_or_insert_with(|| Arc::new(new())).clone()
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

    /// Removes a consumer without waiting, and passes on no more of its events.
    pub(crate) fn cancel(&mut self, consumer: ConsumerId) -> Option<Consumer> {
        self.submit_cancel(ShardId::ROOT, consumer);
        self.remove_consumer(consumer)
    }

    /// Forgets a consumer that has left the root, and cancels it in its shards.
    fn remove_consumer(&mut self, id: ConsumerId) -> Option<Consumer> {
        let mut consumer = self.consumers.remove(&id)?;
        // The task may be running on another thread, and must submit nothing after the cancel.
        consumer.prefetch.send_replace(credit::CANCELLED);
        consumer.task = None;
        // A session that can be resumed ends with its consumer, and a late cancel could remove that of a later resume.
        for shard in consumer
            .shards
            .iter()
            .filter(|it| **it != ShardId::ROOT && self.reattaches())
        {
            self.submit_cancel(*shard, id);
        }
        Some(consumer)
    }

    fn submit_cancel(&self, shard: ShardId, consumer: ConsumerId) {
        let session = self.id;
        drop(
            self.broker
                .submit_own(shard, Some(Command::CancelConsumer { session, consumer })),
        );
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = &QueueName> {
        self.consumers.values().map(|consumer| &consumer.asked.queue)
    }

    /// Ends the session. That of a connection ends after the connection's other commands, and returns a future that waits for
    /// that. If that fails, the node later ends the session as abandoned.
    pub(crate) fn end(&mut self) -> Option<BoxFuture<'static, ()>> {
        let ending = self.ending.take()?;
        let is_lost = self.attachments.iter().any(Attachment::is_lost);
        // The other stream's attach may be applied after this ending, which must leave it the leases.
        let is_replaced = self.attachments.iter().any(Attachment::is_replaced);
        self.consumers.clear();
        let mut epochs = std::mem::take(&mut self.attachments)
            .into_iter()
            .filter_map(Attachment::close);
        let (broker, session, (_, epoch)) = (&self.broker, self.id, epochs.next()?);
        let abort = Command::AbortSession { session, epoch };
        let can_abort = || abort.machine_version() <= broker.shard().machine_version();
        let is_resumable = !self.reattaches();
        let has_stalled = || broker.stalls().is_recent();
        // The outage may be why the client left, and no outage deletes a durable queue or uses an attempt.
        let is_in_outage = || !is_resumable && !broker.consensus().hears_leader();
        let was_evicted = || broker.socket().is_some_and(|socket| socket.is_evicted());
        let ending = match ending {
            _ if is_resumable && (is_replaced || broker.is_draining()) => Ending::Detach,
            Ending::Close | Ending::Abort if is_lost => Ending::Interrupt,
            Ending::Abort if is_resumable && has_stalled() => Ending::Detach,
            Ending::Abort if !can_abort() || has_stalled() || was_evicted() || is_in_outage() => {
                Ending::Interrupt
            }
            ending => ending,
        };
        let command = ending.command(session, epoch);
        let end = |(shard, epoch)| broker.submit_own(shard, Some(ending.command(session, epoch)));
        let in_shards = Vec::from_iter(epochs.map(end));
        let runtime = tokio::runtime::Handle::try_current().ok();
        if !is_resumable {
            let owns_queues = || broker.consensus().with_state(|state| state.owns_queues(session));
            let is_moving = || broker.current_move().is_some();
            let shards_first = runtime.filter(|_| !in_shards.is_empty() && (owns_queues() || is_moving()));
            let in_shards = async { drop(tokio::time::timeout(SHARD_WITHIN, join_all(in_shards)).await) };
            let Some(runtime) = shards_first else {
                let in_root = broker.submit_own(ShardId::ROOT, Some(command));
                return Some(Box::pin(async { drop(tokio::join!(in_shards, in_root)) }));
            };
            // The root deletes the exclusive queues and releases moved leases, which must not overtake a settlement on its way to a shard.
            let broker = broker.clone();
            let ended = runtime.spawn(async move {
                in_shards.await;
                drop(broker.submit_own(ShardId::ROOT, Some(command)).await);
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
