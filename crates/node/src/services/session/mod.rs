//! A session: the consumers of one client connection, and the leases that they hold.
//!
//! Every protocol consumes through a [`Session`]. There are two ways to survive a failover, chosen by the handle that
//! attaches it. A native client chooses the session's number and resumes it at the new leader. The session of a
//! [`Connection`](crate::clients::connection::Connection) stays on its node and reattaches by itself.
//!
//! | file | purpose |
//! | --- | --- |
//! | `attachment` | the session in one Raft group, and the delivery loop |
//! | `local` | the events of a group on this thread: reattach, authorize, read contents |
//! | `hosted` | the events of a shard |
//! | `get` | leases one message without a consumer |
//! | `host` | serves those from a replica, for any node |
//! | `credit` | the task that gives a prefetch to partitions |
//! | `divider` | decides how that prefetch is divided |
//! | `link_credit` | gives the credit of an AMQP 1.0 link to partitions |
//! | `division` | the rules that both kinds of credit share |
//! | `follow` | takes consumers to the new groups of a moved queue |
//! | `cancelled` | finds and releases the leases of cancelled consumers |
//! | `passed` | recognizes a lease that arrives again |

mod attachment;
mod cancelled;
mod credit;
mod divider;
mod division;
mod expiry;
mod follow;
mod get;
mod host;
mod hosted;
mod link_credit;
mod local;
mod passed;

use std::borrow::BorrowMut;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId, ShardId};
use quorate_core::limits::CREDIT_MAX;
use quorate_core::outcome::Rejection;
use quorate_mutants::mutant;
use tokio::sync::{oneshot, watch};

use self::attachment::{Attachment, Feed};
pub(crate) use self::cancelled::Wanted;
pub(crate) use self::expiry::HOLDS_LEASES_EVERY;
use self::follow::locate;
pub(crate) use self::host::host_session;
use self::hosted::{Hosted, Shared};
use self::link_credit::LinkCredit;
use self::local::Local;
use self::passed::Passed;
use crate::access::Login;
use crate::common::caller::Route;
use crate::common::error::BrokerError;
use crate::common::position::{Answered, Position};
use crate::common::task::Task;
use crate::common::wait;
use crate::groups::SHARD_WITHIN;
use crate::net::growth::{Counted, Kind};
use crate::net::panics;
use crate::requests::Requester;
pub use crate::shard::outbox::Event;

/// How long the node tries to commit the end of a session. After that,
/// `liveness::end_abandoned` ends it.
const END_WITHIN: Duration = Duration::from_secs(10);

/// Whether a consumer was added in its shards.
type Subscribed = oneshot::Receiver<Result<(), BrokerError>>;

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
    /// It does not expire, so the session can be attached again while its client settles.
    requester: Requester,
    /// That of its client, which may expire.
    login: Arc<Login>,
    id: SessionId,
    is_resumed: bool,
    /// One for each Raft group that it has used. The first is in the group of its requester.
    attachments: Vec<Attachment>,
    /// The attachment whose events are passed on next.
    turn: usize,
    consumers: BTreeMap<ConsumerId, Consumer>,
    /// None once it has ended.
    ending: Option<Ending>,
    /// Set once it uses a shard or link credit.
    shared: Option<Arc<Shared>>,
    /// The limits of [groups](ConsumerId::group) of consumers.
    shared_credits: BTreeMap<u16, u32>,
    /// The [index](crate::groups::RaftGroups::regrouped_at) as of which its consumers are in the groups of their queues.
    regrouped_at: u64,
    /// While it is [paused](Self::pause): the credits that its consumers get afterwards.
    paused_credits: Option<BTreeMap<ConsumerId, u32>>,
    /// Each releases the leases of cancelled consumers, once their shards answer.
    waiting_cancels: Vec<Task>,
}

/// Changes the prefetch of one consumer.
pub struct Prefetch {
    requester: Requester,
    session: SessionId,
    consumer: ConsumerId,
    /// None if the session has no such consumer.
    value: Option<watch::Sender<u32>>,
    granted: Option<watch::Receiver<u32>>,
}

/// A consumer of a session.
pub(crate) struct Consumer {
    pub(crate) asked: Subscription,
    /// The Raft groups of its queue.
    pub(crate) shards: Vec<ShardId>,
    pub(crate) passed: Passed,
    prefetch: watch::Sender<u32>,
    /// See [`credit::Consumer::granted`].
    granted: watch::Sender<u32>,
    /// Watches the prefetch and gives it to those groups. None while its queue has never been outside the root.
    task: Option<Task>,
    /// Set once it has link credit, which replaces its prefetch.
    link_credit: Option<LinkCredit>,
    _counted: Counted,
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Close,
    Interrupt,
    Detach,
    Abort,
}

impl Prefetch {
    /// Sets it: 0 (paused) to 65,535. A lower one is in force when this returns, so that a later ack brings no delivery beyond it.
    pub async fn set(&self, credit: u32) -> Result<(), BrokerError> {
        if let Some(command) = self.command(credit.min(CREDIT_MAX)) {
            self.requester
                .propose_in_its_groups(None, command, Vec::new())
                .await?;
        } else if let Some(mut granted) = self.granted.clone() {
            let is_in_force = async { granted.wait_for(|granted| *granted <= credit).await.map(drop) };
            wait::at_most(SHARD_WITHIN, is_in_force).await;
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
    /// Attaches a session of the requester's caller in the group of its member.
    pub(crate) async fn open(requester: &Requester, session: SessionId) -> Answered<Self> {
        let (login, requester) = (requester.login().clone(), &requester.without_expiry());
        let id = requester
            .caller()
            .session
            .unwrap_or_else(|| requester.login().scoped_session(session));
        let (position, local) = Local::attach(requester.clone(), id).await?;
        if let Some(socket) = requester.login().socket() {
            socket
                .sessions
                .lock()
                .get_or_insert_default()
                .push((id, requester.login().user().cloned()));
        }
        let session = Self {
            requester: requester.clone(),
            login,
            id,
            is_resumed: local.is_resumed,
            attachments: vec![Attachment::new(requester.consensus().shard(), Feed::Local(local))],
            turn: 0,
            consumers: BTreeMap::new(),
            ending: Some(Ending::Close),
            shared: None,
            shared_credits: BTreeMap::new(),
            regrouped_at: 0,
            paused_credits: None,
            waiting_cancels: Vec::new(),
        };
        Ok((position, session))
    }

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
        Self::subscribe_in(&Mutex::new(self), asked).await
    }

    /// [`subscribe`](Self::subscribe) in a session that others use during the waits. They must take no event of this consumer
    /// until it returns.
    pub(crate) async fn subscribe_in(
        session: &Mutex<impl BorrowMut<Self>>,
        asked: Subscription,
    ) -> Result<Position, BrokerError> {
        let (session_id, requester) = with(session, |it| (it.id, it.requester.clone()));
        with(session, |it| it.login.check_expiry())?;
        let (id, queue) = (asked.consumer, asked.queue.clone());
        let counted = match with(session, |it| it.is_resumed || it.consumers.contains_key(&id)) {
            true => requester.groups().growth().count(Kind::Consumers),
            false => requester.groups().growth().add(Kind::Consumers)?,
        };
        let groups = requester.groups().groups_of(&queue).await;
        with(session, |it| match it.shared_credits.contains_key(&id.group()) {
            true => it.check_shared_credit(id.group(), &groups),
            false => Ok(()),
        })?;
        with(session, |session| session.check_waiting_cancels(&groups))?;
        let led = requester
            .groups()
            .wait_for_any_leader(&requester.groups().shards_of_queue(&queue))
            .await;
        led.inspect_err(|_| requester.renew_idle_time(&queue))?;
        let arrival_index = || {
            requester
                .groups()
                .read_root_if_placed(|state| locate(state, &queue))?
                .1
                .map(|it| it.index)
        };
        let before = arrival_index();
        let (position, _) = requester
            .propose_in_its_groups(None, asked.command(session_id, asked.credit), Vec::new())
            .await?;
        if let Some((first, after, subscribed)) = with(session, |it| it.add_consumer(asked, before, counted))
        {
            let subscribed = tokio::time::timeout_at(requester.shard().deadline(), subscribed).await;
            let subscribed = subscribed.ok().and_then(Result::ok);
            // If its queue has moved just now, the consumer follows it.
            if let Err(error) = subscribed.unwrap_or(Err(BrokerError::ShardUnavailable(first)))
                && !(requester.groups().root().catch_up_if_possible().await && arrival_index() > after)
            {
                with(session, |session| {
                    let cancelled = session.cancel(&[id], Wanted::Unpassed);
                    session.release_rest(cancelled);
                });
                return Err(error);
            }
        }
        Ok(position)
    }

    /// Adds a consumer that the root has. `before` is the index of its queue's last move before that. If the queue is placed, returns its
    /// first shard, the index of its last move now, and the result of [`divide`](Self::divide).
    fn add_consumer(
        &mut self,
        asked: Subscription,
        before: Option<u64>,
        counted: Counted,
    ) -> Option<(ShardId, Option<u64>, Subscribed)> {
        let located = self
            .requester
            .groups()
            .read_root_if_placed(|state| locate(state, &asked.queue));
        let (shards, arrival) = located.unwrap_or_else(|| (vec![ShardId::ROOT], None));
        let (id, first, after) = (asked.consumer, shards[0], arrival.as_ref().map(|it| it.index));
        let mut passed = self.consumers.remove(&id).map_or_default(|it| it.passed);
        passed.follow(arrival);
        let consumer = Consumer {
            prefetch: watch::Sender::new(asked.credit),
            granted: watch::Sender::new(0),
            asked,
            shards,
            passed,
            task: None,
            link_credit: None,
            _counted: counted,
        };
        self.consumers.insert(id, consumer);
        if first == ShardId::ROOT && before != after {
            self.restart(id);
        }
        (first != ShardId::ROOT).then(|| (first, after, self.divide(id, Duration::ZERO)))
    }

    /// Adds a consumer in its shards, after a delay. The result comes when it is in all of them, or after a moment in one. The others
    /// follow when they are available.
    fn divide(&mut self, id: ConsumerId, delay: Duration) -> Subscribed {
        let consumer = &self.consumers[&id];
        let (mut asked, shards) = (consumer.asked.clone(), consumer.shards.clone());
        let (changes, (done, subscribed)) = (consumer.prefetch.subscribe(), oneshot::channel());
        // A shard may still have the consumer of a session that the root has ended.
        if let Leases::Held { is_exclusive, .. } = &mut asked.leases {
            *is_exclusive = false;
        }
        let (session, group, granted) = (self.id, asked.consumer.group(), consumer.granted.clone());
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
            granted,
            commands: Box::new(move |credit| {
                let first = shared_credit.clone().into_iter();
                first.chain([asked.command(session, credit)]).collect()
            }),
        };
        let shared = self.shared();
        let task = panics::spawn_owned(async move {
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
            requester: self.requester.clone(),
            session: self.id,
            consumer,
            value: self.consumers.get(&consumer).map(|it| it.prefetch.clone()),
            granted: self
                .consumers
                .get(&consumer)
                .map(|consumer| consumer.granted.subscribe()),
        }
    }

    /// Sets a consumer's credit after the connection's earlier commands, without waiting.
    pub(crate) fn set_credit(&mut self, consumer: ConsumerId, credit: u32) {
        if let Some(later) = self
            .paused_credits
            .as_mut()
            .and_then(|all| all.get_mut(&consumer))
        {
            *later = credit;
        } else if let command @ Some(_) = self.prefetch(consumer).command(credit) {
            drop(self.requester.submit_own(ShardId::ROOT, command));
        }
    }

    /// Limits the unsettled deliveries of a group of consumers together.
    pub(crate) async fn set_shared_credit(
        session: &Mutex<Self>,
        group: u16,
        credit: Option<u32>,
    ) -> Result<(), BrokerError> {
        if credit.is_some() {
            session.lock().check_shared_credit(group, &[])?;
        }
        let (id, requester) = with(session, |it| (it.id, it.requester.clone()));
        let command = Command::SetSharedCredit {
            session: id,
            group,
            credit,
        };
        requester
            .propose_in_its_groups(None, command.clone(), Vec::new())
            .await?;
        let mut session = session.lock();
        for attachment in &session.attachments[1..] {
            drop(requester.submit_own(attachment.shard, Some(command.clone())));
        }
        match credit {
            Some(limit) => drop(session.shared_credits.insert(group, limit)),
            None => drop(session.shared_credits.remove(&group)),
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
    pub(crate) async fn attach_in(session: &Mutex<Self>, shard: ShardId) -> Result<(), BrokerError> {
        let (mut reports, deadline) = {
            let mut session = session.lock();
            if shard == session.attachments[0].shard {
                return Ok(());
            }
            session.enter(shard);
            (
                session.shared().reports.subscribe(),
                session.requester.shard().deadline(),
            )
        };
        let attached = reports.wait_for(|all| all.contains_key(&shard));
        let attached = tokio::time::timeout_at(deadline, attached).await;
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
            requester: self.requester.clone(),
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

    /// Forgets a consumer that has left the root, and cancels it in its shards.
    fn remove_consumer(&mut self, id: ConsumerId) -> Option<Consumer> {
        let mut consumer = self.consumers.remove(&id)?;
        // The task may be running on another thread, and must submit nothing after the cancel.
        consumer.prefetch.send_replace(credit::CANCELLED);
        consumer.task = None;
        consumer.link_credit = None;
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
            self.requester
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
        self.waiting_cancels.clear();
        let mut epochs = std::mem::take(&mut self.attachments)
            .into_iter()
            .filter_map(Attachment::close);
        let (requester, session, (_, epoch)) = (&self.requester, self.id, epochs.next()?);
        let is_resumable = !self.reattaches();
        let has_stalled = || requester.groups().sockets().stalls.is_recent();
        // The outage may be why the client left, and no outage deletes a durable queue or uses an attempt.
        let is_in_outage = || !is_resumable && !requester.consensus().hears_leader();
        let was_evicted = || {
            requester
                .login()
                .socket()
                .is_some_and(|socket| socket.is_evicted())
        };
        let ending = match ending {
            _ if is_resumable && (is_replaced || requester.groups().is_draining()) => Ending::Detach,
            Ending::Close | Ending::Abort if is_lost => Ending::Interrupt,
            Ending::Abort if is_resumable && has_stalled() => Ending::Detach,
            Ending::Abort if has_stalled() || was_evicted() || is_in_outage() => Ending::Interrupt,
            ending => ending,
        };
        let command = ending.command(session, epoch);
        let ends = Vec::from_iter(epochs.map(|(shard, epoch)| (shard, ending.command(session, epoch))));
        let runtime = tokio::runtime::Handle::try_current().ok();
        if !is_resumable {
            let owns_queues = || {
                requester
                    .consensus()
                    .with_state(|state| state.owns_queues(session))
            };
            let is_moving = || requester.groups().current_move().is_some();
            let is_settling = || requester.order().is_some_and(|order| order.has_unanswered());
            let shards_first =
                runtime.filter(|_| !ends.is_empty() && (owns_queues() || is_moving() || is_settling()));
            let Some(runtime) = shards_first else {
                let in_shards = end_in_shards(requester, ends);
                let in_root = requester.submit_own(ShardId::ROOT, Some(command));
                // Discarded: a pipeline sends the end of a session until it is applied. If that fails, the node ends it as abandoned.
                return Some(Box::pin(async { drop(tokio::join!(in_shards, in_root)) }));
            };
            // A move may pass a settlement on to any of these shards, and the root deletes the exclusive queues and releases moved leases.
            // None of that may overtake a settlement.
            let requester = requester.clone();
            let ended = runtime.spawn(async move {
                if let Some(order) = requester.order().filter(|_| !mutant!("close-overtakes-acks")) {
                    order.wait_for_answers(requester.groups()).await;
                }
                end_in_shards(&requester, ends).await;
                // Discarded: a pipeline sends the end of a session until it is applied. If that fails, the node ends it as abandoned.
                drop(requester.submit_own(ShardId::ROOT, Some(command)).await);
            });
            // Discarded: a pipeline sends the end of a session until it is applied. If that fails, the node ends it as abandoned.
            return Some(Box::pin(async { drop(ended.await) }));
        }
        drop(end_in_shards(requester, ends));
        if let Some(runtime) = runtime {
            let shard = requester.shard().clone();
            runtime.spawn(async move { shard.propose_own(command, END_WITHIN).await });
        }
        None
    }

    /// Whether the node reattaches the session. Otherwise its client resumes it.
    fn reattaches(&self) -> bool {
        self.requester.route() == Route::Pipeline
    }
}

/// Submits the ends of a session at once, and returns a short wait for them. A pipeline sends each until it is applied. If that
/// fails, the node ends the session as abandoned.
fn end_in_shards(requester: &Requester, ends: Vec<(ShardId, Command)>) -> impl Future<Output = ()> + use<> {
    let submit = |(shard, end)| requester.submit_own(shard, Some(end));
    let answers = join_all(ends.into_iter().map(submit));
    async move { wait::at_most(SHARD_WITHIN, answers.map(drop)).await }
}

fn with<T>(session: &Mutex<impl BorrowMut<Session>>, step: impl FnOnce(&mut Session) -> T) -> T {
    step((*session.lock()).borrow_mut())
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(socket) = self.requester.login().socket()
            && let Some(sessions) = &mut *socket.sessions.lock()
            && let Some(at) = sessions.iter().position(|(id, _)| *id == self.id)
        {
            sessions.swap_remove(at);
        }
        if std::thread::panicking() {
            // A message whose delivery panics must use up its attempts.
            self.connection_broke();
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
