//! Sessions and their consumers. A session owns its consumers' leases and records which node has its connection.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::common::cached_map::CachedMap;
use crate::common::positions::Positions;
use crate::delivery::link_credit::LinkCredit;
use crate::delivery::poison::Trial;
use crate::delivery::quantum::Quantum;
use crate::delivery::shared_credit::SharedCredit;
use crate::delivery::timed_out::TimedOut;
use crate::effect::{Effect, Leased};
use crate::event::Returned;
use crate::ids::{ConsumerId, Incarnation, Millis, NodeId, QueueId, QueueName, SessionId, Timestamp};
use crate::legacy::OldRule;
use crate::limits;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::{Recipient, Record, Turn, invalid};

/// The epoch of a session that has ended and still has leases to return. It cannot be attached. Attaches count from 1.
const ENDED_EPOCH: u64 = 0;

/// All sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    pub(crate) by_id: CachedMap<SessionId, Session>,
    /// Index.
    pub(crate) by_node: BTreeSet<(NodeId, SessionId)>,
}

/// One session.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) head: SessionHead,
    pub(crate) consumers: BTreeMap<ConsumerId, Consumer>,
    /// Index: the session's leases, including those of cancelled consumers.
    pub(crate) leases: Positions<(ConsumerId, QueueId)>,
    /// By group.
    pub(crate) shared_credits: BTreeMap<u16, SharedCredit>,
    /// Index: the queues that end with it.
    pub(crate) owned: BTreeSet<QueueId>,
    /// A client can attach it again after its node's process has ended.
    pub(crate) is_resumable: bool,
}

/// What is persisted of a session besides its consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionHead {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) epoch: u64,
    /// Set while it has no connection: it ends at this time unless it is attached again.
    pub(crate) orphaned_until: Option<Timestamp>,
}

/// Why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Its client closed it.
    Closed,
    /// Its client's connection broke.
    Broken,
    /// Its node failed or stopped, or its client did not come back after a failover.
    Interrupted,
}

/// The options of a new consumer.
pub(crate) struct ConsumerOptions<'a> {
    pub(crate) credit: u32,
    pub(crate) lease: Option<Millis>,
    pub(crate) name: &'a str,
    pub(crate) priority: i32,
    pub(crate) exclusive: bool,
    pub(crate) pauses_on_expiry: bool,
}

/// One consumer. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Consumer {
    pub(crate) queue: QueueId,
    pub(crate) credit: u32,
    pub(crate) lease: Option<Millis>,
    pub(crate) name: String,
    /// Higher ones are served first.
    pub(crate) priority: i32,
    /// Its place among those of its priority that can take a message of the queue.
    pub(crate) turn: u64,
    /// Index: leases that it has of this queue. Above the credit if that was
    /// lowered.
    #[serde(skip)]
    pub(crate) in_flight: u32,
    /// Persisted by itself, since few have any.
    #[serde(skip)]
    pub(crate) quantum: Quantum,
    /// Persisted by itself.
    #[serde(skip)]
    pub(crate) trial: Option<Trial>,
    /// Persisted by itself.
    #[serde(skip)]
    pub(crate) timed_out: Option<Box<TimedOut>>,
    /// Each expired lease [pauses](crate::delivery::timed_out) it. Persisted by itself.
    #[serde(skip)]
    pub(crate) pauses_on_expiry: bool,
    /// If set, `credit` is ignored. Persisted by itself.
    #[serde(skip)]
    pub(crate) link_credit: Option<Box<LinkCredit>>,
}

impl Session {
    pub(crate) fn new(head: SessionHead) -> Self {
        Self {
            head,
            consumers: BTreeMap::new(),
            leases: Positions::default(),
            shared_credits: BTreeMap::new(),
            owned: BTreeSet::new(),
            is_resumable: true,
        }
    }

    /// Whether it has a connection.
    pub(crate) fn is_attached(&self) -> bool {
        self.head.orphaned_until.is_none()
    }
}

impl Consumer {
    pub(crate) fn turn(&self) -> Turn {
        Turn {
            priority: Reverse(self.priority),
            number: self.turn,
        }
    }
}

impl Sessions {
    pub(crate) fn on_node(&self, node: NodeId) -> impl Iterator<Item = SessionId> {
        self.by_node
            .range((node, SessionId(0))..=(node, SessionId(u64::MAX)))
            .map(|(_, session)| *session)
    }

    /// The consumer that holds a message of a queue, if one does and is still there.
    pub(crate) fn holder(&mut self, queue: QueueId, record: &Record) -> Option<&mut Consumer> {
        let (session, consumer) = record.consumer()?;
        let consumer = self.by_id.get_mut(&session)?.consumers.get_mut(&consumer);
        consumer.filter(|consumer| consumer.queue == queue)
    }

    fn insert(&mut self, id: SessionId, session: Session) {
        self.by_node.insert((session.head.node, id));
        self.by_id.insert(id, session);
    }

    pub(crate) fn get(&self, id: SessionId) -> Result<&Session, Rejection> {
        self.by_id.get(&id).ok_or(Rejection::SessionNotFound)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Result<&mut Session, Rejection> {
        self.by_id.get_mut(&id).ok_or(Rejection::SessionNotFound)
    }

    pub(crate) fn consumer_mut(
        &mut self,
        session: SessionId,
        id: ConsumerId,
    ) -> Result<&mut Consumer, Rejection> {
        let missing = || {
            invalid(
                "consumer",
                format!("there is no consumer {} in this session", id.0),
            )
        };
        self.get_mut(session)?.consumers.get_mut(&id).ok_or_else(missing)
    }
}

impl StateMachine {
    pub(crate) fn attach_session(
        &mut self,
        id: SessionId,
        node: NodeId,
        incarnation: Incarnation,
        is_resumable: bool,
    ) -> Outcome {
        if id.0 == 0 {
            return Err(invalid("session", "a random number, never zero".to_owned()));
        }
        // An earlier incarnation of the node must not take over the session.
        let is_outdated = self.nodes.get(&node).is_some_and(|known| *known > incarnation);
        if is_outdated || self.is_of_epoch(id, ENDED_EPOCH) {
            return Err(Rejection::SessionNotFound);
        }
        if !self.sessions.by_id.contains_key(&id) && self.sessions.by_id.len() >= limits::SESSIONS_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "{} sessions",
                limits::SESSIONS_MAX
            )));
        }
        self.node_up(node, incarnation)?;
        let resumed = self.sessions.by_id.contains_key(&id);
        self.epochs += 1;
        let head = SessionHead {
            node,
            incarnation,
            epoch: self.epochs,
            orphaned_until: None,
        };
        if resumed {
            self.move_session(id, head);
        } else {
            self.sessions.insert(id, Session::new(head));
        }
        self.sessions.get_mut(id)?.is_resumable = is_resumable;
        Ok(Reply::Attached {
            epoch: head.epoch,
            resumed,
        })
    }

    /// Moves a session to another connection, and redelivers all its leases.
    fn move_session(&mut self, id: SessionId, head: SessionHead) {
        let session = self.sessions.by_id.get_mut(&id).expect("the caller saw it");
        let before = std::mem::replace(&mut session.head, head);
        self.sessions.by_node.remove(&(before.node, id));
        self.sessions.by_node.insert((head.node, id));
        match before.orphaned_until {
            Some(at) => self.deadlines.remove(at, Due::Orphan { session: id }),
            None => {
                self.effects.push(Effect::SessionLost {
                    node: before.node,
                    session: id,
                    epoch: before.epoch,
                });
            }
        }
        for (consumer, leased) in self.outstanding(id) {
            let (node, epoch) = (head.node, head.epoch);
            self.effects.push(Effect::Deliver {
                node,
                session: id,
                epoch,
                consumer,
                leased,
            });
        }
        self.refresh_recipients(id);
        if before.orphaned_until.is_some() {
            for consumer in Vec::from_iter(self.sessions.by_id[&id].consumers.keys().copied()) {
                self.take_over(id, consumer);
            }
        }
    }

    pub(crate) fn close_session(&mut self, id: SessionId, epoch: u64, ending: Ending) -> Outcome {
        if self.is_of_epoch(id, epoch) {
            self.end_session(id, ending);
        }
        Ok(Reply::Done)
    }

    pub(crate) fn detach_session(&mut self, id: SessionId, epoch: u64) -> Outcome {
        if self.is_of_epoch(id, epoch) {
            self.orphan(id);
        }
        Ok(Reply::Done)
    }

    /// The session exists, and was not attached again since.
    pub(crate) fn is_of_epoch(&self, id: SessionId, epoch: u64) -> bool {
        let session = self.sessions.by_id.get(&id);
        session.is_some_and(|session| session.head.epoch == epoch)
    }

    /// Marks a session as disconnected and starts its grace period, unless that is already running.
    fn orphan(&mut self, id: SessionId) {
        let until = self.now.after(limits::SESSION_GRACE);
        let session = self.sessions.by_id.get_mut(&id).expect("the caller saw it");
        if session.head.orphaned_until.is_none() {
            session.head.orphaned_until = Some(until);
            self.deadlines.insert(until, Due::Orphan { session: id });
            self.refresh_recipients(id);
        }
    }

    /// Removes a session with its consumers and the queues that it owns, and ends its leases. If they exceed the entry's
    /// limit, it stays as an orphan that is due in the next entry.
    pub(crate) fn end_session(&mut self, id: SessionId, ending: Ending) {
        let left = limits::RETURNED_PER_ENTRY_MAX.saturating_sub(self.returned);
        let leases_max = match self.rules.has(OldRule::SessionEndsAtOnce) {
            true => usize::MAX,
            false => left.max(limits::RETURNED_PER_SESSION_MIN),
        };
        let session = self.sessions.get(id).expect("the caller saw it");
        let SessionHead {
            node,
            epoch,
            orphaned_until,
            ..
        } = session.head;
        let consumers: Vec<ConsumerId> = session.consumers.keys().copied().collect();
        let leases: Vec<_> = session.leases.iter().take(leases_max).collect();
        self.returned += leases.len();
        // Remove the consumers first, so that none receives a message that another releases.
        for consumer in consumers {
            self.remove_consumer(id, consumer, ending);
        }
        for of_consumer in leases.chunk_by(|(one, _), (next, _)| one == next) {
            let ((_, queue), _) = of_consumer[0];
            let positions = of_consumer.iter().map(|(_, position)| *position);
            if ending == Ending::Broken && !self.existing_queue(queue).is_sealed() {
                self.connection_broke(queue, &Vec::from_iter(positions));
            } else {
                positions
                    .for_each(|position| self.put_back(queue, position, Returned::SessionEnded, Millis(0)));
            }
        }
        while let Some(queue) = self.sessions.by_id[&id].owned.first().copied() {
            self.end_queue(queue);
        }
        let session = self.sessions.get_mut(id).expect("it was seen above");
        let continues = session.leases.first().map(|_| self.now.after(Millis(1)));
        (session.head.epoch, session.head.orphaned_until) = (ENDED_EPOCH, continues);
        (self.deadlines).change(Due::Orphan { session: id }, orphaned_until, continues);
        if continues.is_none() {
            self.sessions.by_node.remove(&(node, id));
            self.sessions.by_id.remove(&id);
        }
        if epoch != ENDED_EPOCH {
            self.effects.push(Effect::SessionLost {
                node,
                session: id,
                epoch,
            });
        }
    }

    pub(crate) fn node_up(&mut self, node: NodeId, incarnation: Incarnation) -> Outcome {
        match self.nodes.get(&node) {
            Some(known) if *known >= incarnation => return Ok(Reply::Done),
            None if self.nodes.len() >= limits::NODES_MAX => {
                return Err(Rejection::LimitExceeded(format!("{} nodes", limits::NODES_MAX)));
            }
            _ => {}
        }
        self.nodes.insert(node, incarnation);
        self.give_up_waiters_of(node);
        for id in self.sessions.on_node(node).collect::<Vec<_>>() {
            self.lose_process(id);
        }
        Ok(Reply::Done)
    }

    pub(crate) fn node_silent(&mut self, node: NodeId, incarnation: Incarnation) -> Outcome {
        self.end_life(node, incarnation, Self::orphan)
    }

    pub(crate) fn node_down(&mut self, node: NodeId, incarnation: Incarnation) -> Outcome {
        self.end_life(node, incarnation, |broker, id| {
            broker.end_session(id, Ending::Interrupted);
        })
    }

    pub(crate) fn node_gone(&mut self, node: NodeId, incarnation: Incarnation) -> Outcome {
        self.end_life(node, incarnation, Self::lose_process)
    }

    /// The process that held a session's connection has ended.
    fn lose_process(&mut self, id: SessionId) {
        if self.sessions.by_id[&id].is_resumable {
            self.orphan(id);
        } else {
            self.end_session(id, Ending::Interrupted);
        }
    }

    /// Cancels the waiting requests of a node's incarnation, and applies `end` to its sessions and those of earlier
    /// incarnations.
    fn end_life(&mut self, node: NodeId, incarnation: Incarnation, end: fn(&mut Self, SessionId)) -> Outcome {
        if self.nodes.get(&node).is_none_or(|known| *known <= incarnation) {
            self.give_up_waiters_of(node);
        }
        for id in self.sessions.on_node(node).collect::<Vec<_>>() {
            if self.sessions.by_id[&id].head.incarnation <= incarnation {
                end(self, id);
            }
        }
        Ok(Reply::Done)
    }

    pub(crate) fn consume(
        &mut self,
        session: SessionId,
        id: ConsumerId,
        queue: &QueueName,
        options: &ConsumerOptions<'_>,
    ) -> Outcome {
        let ConsumerOptions {
            credit,
            lease,
            name,
            priority,
            exclusive,
            pauses_on_expiry,
        } = *options;
        if name.len() > limits::CONSUMER_NAME_BYTES_MAX {
            let (max, is) = (limits::CONSUMER_NAME_BYTES_MAX, name.len());
            return Err(invalid("name", format!("at most {max} bytes, not {is}")));
        }
        let held = self.sessions.get(session)?;
        let queue_id = self.queue_id(queue)?;
        if let Some(consumer) = held.consumers.get(&id) {
            if consumer.queue != queue_id {
                let problem = format!("consumer {} of this session consumes another queue", id.0);
                return Err(invalid("consumer", problem));
            }
            return self.set_credit(session, id, credit);
        }
        self.check_partitions(queue, &self.existing_queue(queue_id).head.settings)?;
        if held.consumers.len() >= limits::CONSUMERS_PER_SESSION_MAX {
            let max = limits::CONSUMERS_PER_SESSION_MAX;
            return Err(Rejection::LimitExceeded(format!(
                "{max} consumers in one session"
            )));
        }
        let target = self.queues.get_mut(&queue_id).expect("names lead to queues");
        if target.consumers.len() >= limits::CONSUMERS_PER_QUEUE_MAX {
            let max = limits::CONSUMERS_PER_QUEUE_MAX;
            return Err(Rejection::LimitExceeded(format!("{max} consumers on one queue")));
        }
        if target.head.has_exclusive_consumer || (exclusive && !target.consumers.is_empty()) {
            return Err(Rejection::ExclusiveConsumer(queue.clone()));
        }
        target.head.has_exclusive_consumer = exclusive;
        target.consumers.insert((session, id));
        let turn = target.next_turn();
        let held = self.sessions.get_mut(session)?;
        let in_flight = held.leases.count_of((id, queue_id));
        let in_flight = u32::try_from(in_flight).expect("no more than were granted with credit");
        let consumer = Consumer {
            queue: queue_id,
            credit,
            lease,
            name: name.to_owned(),
            priority,
            turn,
            in_flight,
            quantum: Quantum::default(),
            trial: None,
            timed_out: None,
            pauses_on_expiry,
            link_credit: None,
        };
        held.consumers.insert(id, consumer);
        if in_flight > 0 {
            self.redeliver_moved(session, id, queue_id);
        }
        self.note_use(queue_id);
        if !self.restore_moved_consumer(queue_id, session, id) {
            self.refresh_recipient(session, id);
            self.take_over(session, id);
        }
        Ok(Reply::Done)
    }

    /// Delivers those of a consumer's leases again that a move has brought. Its node drops those that it has passed on.
    pub(crate) fn redeliver_moved(&mut self, session: SessionId, consumer: ConsumerId, queue: QueueId) {
        let held = &self.sessions.by_id[&session];
        let (SessionHead { node, epoch, .. }, from) = (held.head, &self.queues[&queue]);
        let leases = held.leases.of((consumer, queue)).filter_map(|position| {
            let record = from.records.get(position)?;
            let lease = record
                .lease()
                .filter(|it| it.token_position.is_some() && held.is_attached())?;
            Some(from.leased(position, record, lease))
        });
        self.effects.extend(leases.map(|leased| Effect::Deliver {
            node,
            session,
            epoch,
            consumer,
            leased,
        }));
    }

    /// Whether a session can hold leases that a move brings. A shard keeps one that it does not know as detached, until its
    /// node attaches it or the root ends it.
    pub(crate) fn keep_session_for_leases(&mut self, id: SessionId) -> bool {
        if self.shard_role.is_some() && !self.sessions.by_id.contains_key(&id) {
            let until = self.now.after(limits::SESSION_LEASE);
            self.epochs += 1;
            let head = SessionHead {
                node: NodeId(0),
                incarnation: Incarnation(0),
                epoch: self.epochs,
                orphaned_until: Some(until),
            };
            self.sessions.insert(id, Session::new(head));
            self.deadlines.insert(until, Due::Orphan { session: id });
        }
        self.sessions.get(id).is_ok_and(|it| it.head.epoch != ENDED_EPOCH)
    }

    pub(crate) fn cancel_consumer(&mut self, session: SessionId, consumer: ConsumerId) -> Outcome {
        if self.sessions.get(session)?.consumers.contains_key(&consumer) {
            self.remove_consumer(session, consumer, Ending::Closed);
        }
        Ok(Reply::Done)
    }

    pub(crate) fn set_credit(&mut self, session: SessionId, consumer: ConsumerId, credit: u32) -> Outcome {
        check_credit(credit, self.credit_max())?;
        self.sessions.consumer_mut(session, consumer)?.credit = credit;
        self.refresh_recipient(session, consumer);
        Ok(Reply::Done)
    }

    /// The highest credit of a subscriber, and of a change of credit.
    pub(crate) fn credit_max(&self) -> u32 {
        if self.rules.has(OldRule::SmallCredit) {
            return limits::CREDIT_MAX;
        }
        limits::UNLIMITED_CREDIT
    }

    /// Takes a consumer out of its session and its queue; its leases stay.
    pub(crate) fn remove_consumer(&mut self, session: SessionId, id: ConsumerId, ending: Ending) {
        self.set_trial(session, id, |_| None);
        self.set_timed_out(session, id, None);
        self.step_down(session, id);
        let held = self.sessions.by_id.get_mut(&session).expect("the caller saw it");
        let consumer = held.consumers.remove(&id).expect("the caller saw it");
        let queue = self
            .queues
            .get_mut(&consumer.queue)
            .expect("a queue outlives its consumers");
        queue.consumers.remove(&(session, id));
        queue.recipients.remove(&consumer.turn());
        if queue.consumers.is_empty() {
            self.last_consumer_left(consumer.queue, ending);
        }
    }

    /// Updates a consumer's place among its queue's recipients. It is one if its session is attached and it has free
    /// credit.
    pub(crate) fn refresh_recipient(&mut self, session: SessionId, id: ConsumerId) {
        let Some(held) = self.sessions.by_id.get(&session) else {
            return;
        };
        let Some(consumer) = held.consumers.get(&id) else {
            return;
        };
        let queue = self
            .queues
            .get_mut(&consumer.queue)
            .expect("a queue outlives its consumers");
        if held.has_free_credit(id, consumer) && held.is_attached() {
            queue
                .recipients
                .insert(consumer.turn(), Recipient::Consumer(session, id));
            self.dirty_queues.insert(consumer.queue);
        } else {
            queue.recipients.remove(&consumer.turn());
        }
        if queue.head.settings.single_active_consumer {
            if held.is_attached() && consumer.may_be_active() {
                self.stand_by(session, id);
            } else {
                self.step_down(session, id);
            }
        }
    }

    /// A consumer goes to the back of those of its priority.
    pub(crate) fn renew_turn(&mut self, session: SessionId, id: ConsumerId) {
        let held = self.sessions.by_id.get_mut(&session).expect("the caller saw it");
        let consumer = held.consumers.get_mut(&id).expect("the caller saw it");
        let queue = self
            .queues
            .get_mut(&consumer.queue)
            .expect("a queue outlives its consumers");
        let before = consumer.turn();
        consumer.turn = queue.next_turn();
        if let Some(recipient) = queue.recipients.remove(&before) {
            queue.recipients.insert(consumer.turn(), recipient);
        }
    }

    fn refresh_recipients(&mut self, session: SessionId) {
        let consumers: Vec<ConsumerId> = self.sessions.by_id[&session].consumers.keys().copied().collect();
        for consumer in consumers {
            self.refresh_recipient(session, consumer);
        }
    }

    /// Adds a lease to a session.
    pub(crate) fn hold(&mut self, session: SessionId, consumer: ConsumerId, queue: QueueId, position: u64) {
        let held = self
            .sessions
            .by_id
            .get_mut(&session)
            .expect("leases hang on live sessions only");
        held.leases.insert((consumer, queue), position);
        if let Some(consumer) = held.consumers.get_mut(&consumer).filter(|c| c.queue == queue) {
            consumer.in_flight += 1;
        }
        if !held.shared_credits.is_empty() {
            self.count_in_group(session, consumer, 1);
        }
        self.refresh_recipient(session, consumer);
    }

    /// Removes a lease from a session.
    pub(crate) fn let_go(&mut self, session: SessionId, consumer: ConsumerId, queue: QueueId, position: u64) {
        let held = self
            .sessions
            .by_id
            .get_mut(&session)
            .expect("leases hang on live sessions only");
        held.leases.remove((consumer, queue), position);
        if let Some(consumer) = held.consumers.get_mut(&consumer).filter(|c| c.queue == queue) {
            consumer.in_flight -= 1;
        }
        if !held.shared_credits.is_empty() {
            self.count_in_group(session, consumer, -1);
        }
        self.refresh_recipient(session, consumer);
    }

    /// The current leases of a session and their consumers, in the order in
    /// which they were granted.
    #[must_use]
    pub fn outstanding(&self, session: SessionId) -> Vec<(ConsumerId, Leased)> {
        let Some(held) = self.sessions.by_id.get(&session) else {
            return Vec::new();
        };
        let mut outstanding: Vec<_> = held
            .leases
            .iter()
            .filter_map(|((consumer, queue), position)| {
                let queue = &self.queues[&queue];
                let record = queue.records.get(position)?;
                let lease = record.lease().filter(|lease| lease.until > self.now)?;
                Some((consumer, queue.leased(position, record, lease)))
            })
            .collect();
        outstanding.sort_by_key(|(_, leased)| leased.token.grant);
        outstanding
    }
}

pub(crate) fn check_credit(credit: u32, max: u32) -> Result<(), Rejection> {
    if credit > max {
        return Err(invalid("credit", format!("0 to {max}, not {credit}")));
    }
    Ok(())
}
