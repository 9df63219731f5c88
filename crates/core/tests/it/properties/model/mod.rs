//! A naive reference model of the broker: everything is in vectors, nothing is indexed, and every query is a linear
//! scan.
//!
//! It is written from the documented semantics and compared with the real broker. It omits the size and count limits,
//! and the limit on how many deadlines one entry processes; scripts and unit tests cover those.

mod browse;
mod dead_letter;
mod dedup;
mod deferral;
mod link_credit;
mod newest;
mod operate;
mod order;
mod poison;
mod publish;
mod rate_limit;
mod replace;
mod routing;
mod schedule;
mod timed_out;
mod unread;

use std::collections::BTreeMap;

use dedup::{DedupEntry, dedup_id};
use order::{Turns, group};
use quorate_core::command::{
    Annotations, Command, Destination, Overflow, Publish, Request, Settings, SettingsPatch, Settlement,
    Target, Verdict,
};
use quorate_core::effect::{DeadLetter, DeadReason, Effect, Leased};
use quorate_core::ids::{
    ClientId, ConsumerId, ExchangeName, Incarnation, MessageId, Millis, NodeId, QueueId, QueueName,
    RequestId, SessionId, Timestamp, Token,
};
use quorate_core::limits::SESSION_LEASE;
use quorate_core::outcome::{Outcome, Rejection, RemovalReason, Reply, Settled};
use quorate_core::{Applied, QueueCounts, Repeated};
use unread::Kept;

const SESSION_GRACE: u64 = 10_000;
const BACKOFF_INITIAL: Millis = Millis(6_000);
const RETURN_YIELD: u64 = 1_000;
const CLIENT_TTL: u64 = 600_000;
const CLIENT_SWEEP: u64 = 10_000;
const ANNOTATIONS_BYTES: usize = 16_384;

#[derive(Default)]
pub(crate) struct Model {
    index: u64,
    now: u64,
    grants: u64,
    epochs: u64,
    turns: u64,
    /// How often a binding has named a header that none named before.
    header_names_added: u64,
    pub(crate) queues: Vec<Queue>,
    pub(crate) exchanges: Vec<routing::Exchange>,
    pub(crate) messages: Vec<Message>,
    pub(crate) schedules: Vec<schedule::Schedule>,
    /// Messages and bytes reserved for pending publishes.
    promised: Vec<publish::Need>,
    /// Dead letters that have left their queue and are still to enter another.
    under_way: Vec<MessageId>,
    /// The group of a message that is replacing others.
    entering: Option<(QueueId, String)>,
    pub(crate) sessions: Vec<Session>,
    consumers: Vec<Consumer>,
    waiters: Vec<Waiter>,
    clients: Vec<Client>,
    nodes: Vec<(NodeId, Incarnation)>,
    effects: Vec<Effect>,
    repeated: Vec<Repeated>,
}

pub(crate) struct Queue {
    pub(crate) name: QueueName,
    id: QueueId,
    settings: Settings,
    entered: u64,
    pub(crate) paused: bool,
    active: Option<(SessionId, ConsumerId)>,
    turns: Turns,
    remembered: Vec<DedupEntry>,
    newest: Vec<newest::Newest>,
    gone: QueueCounts,
    retry: Option<dead_letter::Retry>,
    /// By position: the full queue that a dead letter waits for.
    full_targets: BTreeMap<u64, QueueId>,
    unread: Vec<unread::Unread>,
    suspected_at: Option<u64>,
    /// By group.
    buckets: BTreeMap<String, rate_limit::Bucket>,
}

#[derive(Clone)]
pub(crate) struct Message {
    queue: QueueId,
    position: u64,
    id: MessageId,
    bytes: u32,
    priority: u8,
    is_lowest: bool,
    group: String,
    failures: u32,
    suspect: Option<poison::Suspect>,
    grants: u32,
    granted_at: u64,
    published_at: u64,
    /// Where its age starts.
    due_at: u64,
    expires_at: u64,
    state: State,
    first_error: String,
    last_error: String,
    dead_letter: Option<DeadLetter>,
    annotations: Annotations,
    /// The holder of its last lease has given it a deferral token.
    is_deferred: bool,
    deaths: Vec<QueueId>,
    dedup_id: String,
    marks: newest::Marks,
    transit: Option<newest::Transit>,
    /// It is a cancel for the replacing queue that it may reach.
    is_cancel: bool,
    /// Its dedup id was published again during its lease.
    is_outdated: bool,
    /// Of the first message that it has replaced, and of the one whose turn it has.
    first_published_at: u64,
    turn_published_at: u64,
    redrive: Option<Box<operate::Redrive>>,
    /// None = the name of its queue.
    routing_key: Option<String>,
    headers: BTreeMap<String, String>,
    kept: Kept,
}

impl Message {
    /// When it dies, or enters another queue.
    fn forget_replacements(&mut self) {
        self.is_outdated = false;
        (self.first_published_at, self.turn_published_at) = (self.published_at, self.published_at);
    }

    fn failed(&mut self, error: &str) {
        if self.failures == 0 {
            error.clone_into(&mut self.first_error);
        }
        error.clone_into(&mut self.last_error);
        self.failures += 1;
        self.suspect = None;
    }

    /// Random logs have few keys, so only the limit on bytes applies. Returns whether earlier ones gave way.
    fn annotate(&mut self, new: &Annotations) -> bool {
        self.is_deferred |= new.contains_key("x-opt-deferral-token");
        self.annotations.extend(new.clone());
        let is_full = self.annotation_bytes() > ANNOTATIONS_BYTES;
        while self.annotation_bytes() > ANNOTATIONS_BYTES {
            let earlier = (self.annotations.iter()).filter(|(key, _)| !new.contains_key(*key));
            let longest =
                earlier.max_by_key(|(key, value)| (*key != "x-opt-deferral-token", key.len() + value.len()));
            let longest = longest.unwrap().0.clone();
            self.annotations.remove(&longest);
        }
        self.kept = Kept::Nothing;
        is_full
    }

    fn annotation_bytes(&self) -> usize {
        (self.annotations.iter())
            .map(|(key, value)| key.len() + value.len())
            .sum()
    }

    /// What it counts toward a limit on bytes.
    fn size(&self) -> u64 {
        u64::from(self.bytes) + self.annotation_bytes() as u64
    }
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Ready,
    Delayed(u64),
    Leased {
        grant: u64,
        until: u64,
        holder: Option<(SessionId, ConsumerId)>,
    },
    Dead {
        reason: DeadReason,
        backlog: bool,
    },
}

pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) node: NodeId,
    incarnation: Incarnation,
    pub(crate) epoch: u64,
    orphaned_until: Option<u64>,
}

struct Consumer {
    session: SessionId,
    id: ConsumerId,
    queue: QueueId,
    credit: u32,
    lease: Option<Millis>,
    priority: i32,
    turn: u64,
    trial: Option<poison::Trial>,
    link_credit: Option<link_credit::LinkCredit>,
    timed_out: Option<timed_out::TimedOut>,
}

struct Waiter {
    request: RequestId,
    queue: QueueId,
    node: NodeId,
    count: usize,
    lease: Option<Millis>,
    until: u64,
    turn: u64,
}

struct Client {
    id: ClientId,
    floor: u64,
    used_at: u64,
    outcomes: Vec<Executed>,
}

struct Executed {
    sequence: u64,
    outcome: Outcome,
    index: u64,
    at: u64,
}

impl Client {
    fn forgotten_at(&self) -> u64 {
        (self.used_at + CLIENT_TTL).div_ceil(CLIENT_SWEEP) * CLIENT_SWEEP
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Message(QueueId, u64),
    Waiter(ClientId, u64),
    Orphan(SessionId),
    Backlog(QueueId),
    QueueWindow(QueueId),
    ExchangeWindow(ExchangeName),
    Bucket(QueueId, String),
    Pause(SessionId, ConsumerId),
}

impl Model {
    pub(crate) fn apply(
        &mut self,
        index: u64,
        at: Timestamp,
        requests: &[Request],
        contents: &[u32],
    ) -> Applied {
        self.index = index;
        if requests
            .first()
            .is_some_and(|first| first.command == Command::BeginLeadership)
        {
            self.add_outage(at.0.saturating_sub(self.now));
        }
        self.now = self.now.max(at.0);
        while let Some(due) = self.first_due() {
            self.due(due);
        }
        let silent = |client: &Client, now| client.forgotten_at() <= now;
        let gone: Vec<ClientId> = self
            .clients
            .iter()
            .filter(|c| silent(c, self.now))
            .map(|c| c.id)
            .collect();
        self.clients.retain(|client| !gone.contains(&client.id));
        self.waiters
            .retain(|waiter| !gone.contains(&waiter.request.client));
        self.assign();

        let mut outcomes = Vec::new();
        let mut taken = 0;
        for (ordinal, request) in requests.iter().enumerate() {
            let first = taken;
            taken += request.command.contents();
            outcomes.push(self.request(request, ordinal, first, &contents[first..taken]));
            self.assign();
        }
        Applied {
            outcomes,
            effects: std::mem::take(&mut self.effects),
            repeated: std::mem::take(&mut self.repeated),
            events: Vec::new(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let clients = self.clients.iter().map(Client::forgotten_at);
        self.deadlines()
            .into_iter()
            .map(|(at, _)| at)
            .chain(clients)
            .chain(self.isolation_deadlines())
            .min()
    }

    pub(crate) fn counts(&self, queue: &Queue) -> QueueCounts {
        let mut counts = queue.gone;
        for message in self.messages.iter().filter(|m| m.queue == queue.id) {
            match message.state {
                State::Ready => counts.ready += 1,
                State::Delayed(_) => counts.delayed += 1,
                State::Leased { .. } => counts.leased += 1,
                State::Dead { backlog, .. } => {
                    counts.dead += 1;
                    counts.dead_letter_backlog += u64::from(backlog);
                }
            }
            counts.bytes += message.size();
        }
        counts.consumers = self.consumers.iter().filter(|c| c.queue == queue.id).count() as u64;
        counts.published = queue.entered;
        counts.groups = self.groups(queue);
        counts
    }

    /// Of each consumer of a session: id, credit, leases of its queue, unused link credit.
    pub(crate) fn consumers_of(&self, session: SessionId) -> Vec<(ConsumerId, u32, u32, Option<u32>)> {
        let consumers = self.consumers.iter().filter(|c| c.session == session);
        let unused = |c: &Consumer| c.link_credit.as_ref().map(link_credit::LinkCredit::unused);
        let mut consumers: Vec<_> = consumers
            .map(|c| (c.id, c.credit, self.in_flight(c), unused(c)))
            .collect();
        consumers.sort();
        consumers
    }

    // --------------------------------------------------------------------- time

    fn add_outage(&mut self, outage: u64) {
        for message in &mut self.messages {
            if let State::Leased { until, .. } = &mut message.state {
                *until += outage;
            }
        }
        for until in self.sessions.iter_mut().filter_map(|s| s.orphaned_until.as_mut()) {
            *until += outage;
        }
    }

    fn deadlines(&self) -> Vec<(u64, Due)> {
        let mut deadlines = Vec::new();
        for message in &self.messages {
            let at = match message.state {
                State::Ready => message.expires_at,
                State::Delayed(until) => until.min(message.expires_at),
                State::Leased { until, .. } => until,
                State::Dead { .. } => u64::MAX,
            };
            if at != u64::MAX {
                deadlines.push((at, Due::Message(message.queue, message.position)));
            }
        }
        for waiter in &self.waiters {
            deadlines.push((
                waiter.until,
                Due::Waiter(waiter.request.client, waiter.request.sequence),
            ));
        }
        for session in &self.sessions {
            if let Some(at) = session.orphaned_until {
                deadlines.push((at, Due::Orphan(session.id)));
            }
        }
        for queue in &self.queues {
            if let Some(retry) = queue.retry {
                deadlines.push((retry.at, Due::Backlog(queue.id)));
            }
            deadlines.extend(queue.bucket_deadlines());
        }
        for consumer in &self.consumers {
            if let Some(at) = consumer
                .timed_out
                .as_ref()
                .and_then(|timed_out| timed_out.paused_until)
            {
                deadlines.push((at, Due::Pause(consumer.session, consumer.id)));
            }
        }
        deadlines.extend(self.window_ends());
        deadlines
    }

    fn first_due(&self) -> Option<Due> {
        let due = self.deadlines().into_iter().filter(|(at, _)| *at <= self.now);
        due.min().map(|(_, due)| due)
    }

    fn due(&mut self, due: Due) {
        match due {
            Due::Message(queue, position) => {
                let i = self.find(queue, position);
                match self.messages[i].state {
                    State::Leased { holder, grant, .. } => {
                        self.return_link_credit(grant);
                        self.pass_on(queue, holder);
                        self.time_out_holder(i);
                        let is_get = holder.is_some_and(|(_, consumer)| consumer == ConsumerId::GET);
                        match is_get && self.queues[self.by_id(queue)].settings.count_only_failures {
                            true => self.put_back(
                                i,
                                self.surplus_returns(i).map_or(0, |n| RETURN_YIELD << n.min(12)),
                            ),
                            false => self.fail(i, "lease expired", None),
                        }
                    }
                    State::Delayed(_) if self.messages[i].expires_at > self.now => {
                        self.messages[i].state = State::Ready;
                        self.restart_age(i);
                    }
                    _ => self.expire(i),
                }
            }
            Due::Waiter(client, sequence) => self.answer(client, sequence, Vec::new()),
            Due::Orphan(session) => self.end_session(session),
            Due::Backlog(queue) => self.retry(queue),
            Due::QueueWindow(_) | Due::ExchangeWindow(_) => self.forget(&due),
            Due::Bucket(queue, name) => self.review_bucket(queue, &name),
            Due::Pause(session, consumer) => self.end_pause(session, consumer),
        }
    }

    // ----------------------------------------------------------------- requests

    fn request(&mut self, request: &Request, ordinal: usize, first: usize, contents: &[u32]) -> Outcome {
        let Some(id) = request.id else {
            return self.command(request, ordinal, first, contents);
        };
        if id.client.0 == 0 || id.sequence == 0 {
            return Err(invalid());
        }
        if id.oldest_unanswered == 0 || id.oldest_unanswered > id.sequence {
            return Err(invalid());
        }
        let known = self.clients.iter().position(|client| client.id == id.client);
        let place = match known {
            Some(place) if id.sequence < self.clients[place].floor => {
                return Err(Rejection::RequestForgotten);
            }
            Some(place) => place,
            None if id.oldest_unanswered > 1 => return Err(Rejection::RequestForgotten),
            None => {
                let outcomes = Vec::new();
                self.clients.push(Client {
                    id: id.client,
                    floor: 0,
                    used_at: 0,
                    outcomes,
                });
                self.clients.len() - 1
            }
        };
        let client = &mut self.clients[place];
        client.used_at = self.now;
        client.floor = client.floor.max(id.oldest_unanswered);
        let floor = client.floor;
        client.outcomes.retain(|executed| executed.sequence >= floor);
        self.waiters
            .retain(|w| w.request.client != id.client || w.request.sequence >= floor);
        if let Some(executed) = client.outcomes.iter().find(|e| e.sequence == id.sequence) {
            let outcome = &executed.outcome;
            if let (Ok(Reply::Waiting), Command::Lease { node, .. }) = (outcome, &request.command) {
                for waiter in &mut self.waiters {
                    if (waiter.request.client, waiter.request.sequence) == (id.client, id.sequence) {
                        waiter.node = *node;
                        waiter.request = id;
                    }
                }
            }
            self.repeated.push(Repeated {
                ordinal: ordinal as u32,
                index: executed.index,
                at: Timestamp(executed.at),
            });
            return outcome.clone();
        }
        let outcome = self.command(request, ordinal, first, contents);
        self.clients[place].outcomes.push(Executed {
            sequence: id.sequence,
            outcome: outcome.clone(),
            index: self.index,
            at: self.now,
        });
        outcome
    }

    fn command(&mut self, request: &Request, ordinal: usize, first: usize, contents: &[u32]) -> Outcome {
        match &request.command {
            Command::DeclareQueue { name, settings } => self.declare(name, settings, ordinal),
            Command::UpdateQueue { name, settings } => {
                let q = self.queue(name)?;
                let before = self.queues[q].settings.clone();
                self.queues[q].settings = checked(before.patched(settings))?;
                if self.queues[q].settings.dedup_window.0 == 0 {
                    self.queues[q].remembered.clear();
                }
                if !self.queues[q].settings.replaces() {
                    self.queues[q].newest.clear();
                }
                self.follow_limits(q);
                self.settings_changed(q, &before);
                self.set_retry(self.queues[q].id, self.now, 0, 0);
                Ok(Reply::Done)
            }
            Command::PurgeQueue { name, states } => {
                let queue = self.queues[self.queue(name)?].id;
                let goes = |m: &Message| match m.state {
                    State::Ready => states.ready,
                    State::Delayed(_) => states.delayed,
                    State::Leased { .. } => false,
                    State::Dead { .. } => states.dead,
                };
                let (mut count, q) = (0, self.by_id(queue));
                // A purged message is not remembered as the newest.
                let newest = self.queues[q].newest.clone();
                while let Some(i) = self.messages.iter().position(|m| m.queue == queue && goes(m)) {
                    self.drop_message(i, RemovalReason::Deleted);
                    count += 1;
                }
                self.queues[q].newest = newest;
                Ok(Reply::Purged { count })
            }
            Command::DeleteQueue {
                name,
                if_empty,
                if_unused,
            } => self.delete(name, *if_empty, *if_unused),
            Command::Publish(publish) => self.publish(publish, first, contents),
            Command::DeclareExchange { name, kind, settings } => self.declare_exchange(name, *kind, settings),
            Command::UpdateExchange { name, settings } => self.update_exchange(name, settings),
            Command::DeleteExchange { name, if_unused } => self.delete_exchange(name, *if_unused),
            Command::Bind(binding) => self.bind(binding),
            Command::Unbind(binding) => self.unbind(binding),
            Command::Lease { .. } => self.lease(request),
            Command::Get {
                session,
                consumer,
                queue,
            } => self.get(*session, *consumer, queue),
            Command::GetDeferred {
                session,
                queue,
                token,
                lease,
            } => self.get_deferred(*session, queue, token, *lease),
            Command::ChangeSchedule { name, change } => self.change_schedule(name, change, first, contents),
            Command::Settle { settlements } => {
                if settlements.is_empty() {
                    return Err(invalid());
                }
                let mut shortened = Vec::new();
                Ok(Reply::Settled(
                    settlements
                        .iter()
                        .map(|s| self.settle(s, &mut shortened))
                        .collect(),
                ))
            }
            Command::AttachSession {
                session,
                node,
                incarnation,
            } => self.attach(*session, *node, *incarnation),
            Command::CloseSession { session, epoch } => {
                if self
                    .sessions
                    .iter()
                    .any(|s| s.id == *session && s.epoch == *epoch)
                {
                    self.end_session(*session);
                }
                Ok(Reply::Done)
            }
            Command::Consume {
                session,
                consumer,
                queue,
                credit,
                lease,
                priority,
                ..
            } => {
                self.session(*session)?;
                let queue = self.queues[self.queue(queue)?].id;
                if let Some(there) = self.consumer(*session, *consumer) {
                    if self.consumers[there].queue != queue {
                        return Err(invalid());
                    }
                    self.consumers[there].credit = *credit;
                    return Ok(Reply::Done);
                }
                let (session, id, credit, lease) = (*session, *consumer, *credit, *lease);
                let turn = self.turn();
                self.consumers.push(Consumer {
                    session,
                    id,
                    queue,
                    credit,
                    lease,
                    priority: *priority,
                    turn,
                    trial: None,
                    link_credit: None,
                    timed_out: None,
                });
                Ok(Reply::Done)
            }
            Command::CancelConsumer { session, consumer } => {
                self.session(*session)?;
                self.consumers
                    .retain(|c| (c.session, c.id) != (*session, *consumer));
                Ok(Reply::Done)
            }
            Command::SetCredit {
                session,
                consumer,
                credit,
            } => {
                self.session(*session)?;
                let there = self.consumer(*session, *consumer).ok_or_else(invalid)?;
                self.consumers[there].credit = *credit;
                Ok(Reply::Done)
            }
            Command::SetLinkCredit {
                session,
                consumer,
                passed,
                credit,
            } => self.set_link_credit(*session, *consumer, *passed, *credit),
            Command::NodeUp { node, incarnation } => {
                self.node_up(*node, *incarnation);
                Ok(Reply::Done)
            }
            Command::NodeDown { node, incarnation } => {
                for session in self.life_ends(*node, *incarnation) {
                    self.end_session(session);
                }
                Ok(Reply::Done)
            }
            Command::NodeSilent { node, incarnation } => {
                let silent = self.life_ends(*node, *incarnation);
                self.orphan(|session| silent.contains(&session.id));
                Ok(Reply::Done)
            }
            Command::DetachSession { session, epoch } => {
                self.orphan(|s| s.id == *session && s.epoch == *epoch);
                Ok(Reply::Done)
            }
            Command::AbortSession { session, epoch } => {
                if self
                    .sessions
                    .iter()
                    .any(|s| s.id == *session && s.epoch == *epoch)
                {
                    self.remove_session(*session, true);
                }
                Ok(Reply::Done)
            }
            Command::RouteLetters { queue, letters } => self.route_letters(*queue, letters),
            Command::Tick | Command::BeginLeadership => Ok(Reply::Done),
            Command::Upgrade { .. }
            | Command::Subscribe { .. }
            | Command::SetSharedCredit { .. }
            | Command::DeclareVhost { .. }
            | Command::DeleteVhost { .. }
            | Command::Offer(_)
            | Command::AttachConnection { .. }
            | Command::InterruptSession { .. }
            | Command::NodeGone { .. }
            | Command::DeleteQueueIgnoringLeases { .. }
            | Command::DeleteExchangeIfNoSource { .. }
            | Command::SetPolicy(_)
            | Command::ClearPolicy(_)
            | Command::ChangePlacement(_)
            | Command::Define(_)
            | Command::SetCreditInEpoch { .. }
            | Command::SetWallOffset(_)
            | Command::SetCopyLimits(_)
            | Command::BindAsDeclared { .. }
            | Command::ChangeSites(_)
            | Command::ChangeShard(_)
            | Command::TrimStream { .. }
            | Command::Pack(_)
            | Command::ChangeReader { .. }
            | Command::ChangeReaderAs { .. }
            | Command::ChangeAccess(_) => unreachable!("random logs have none"),
            Command::PauseQueue { name, paused } => {
                let q = self.queue(name)?;
                self.queues[q].paused = *paused;
                Ok(Reply::Done)
            }
            Command::Transact {
                settlements,
                publishes,
            } => self.transact(settlements, publishes, first, contents),
            Command::Operate {
                queue,
                messages,
                operation,
            } => self.operate(queue, messages, operation),
        }
    }

    // ------------------------------------------------------------------- queues

    fn declare(&mut self, name: &QueueName, patch: &SettingsPatch, ordinal: usize) -> Outcome {
        if let Ok(q) = self.queue(name) {
            let is = &self.queues[q].settings;
            if is.patched(patch) == *is {
                return Ok(Reply::Declared { created: false });
            }
            let differing = is.differing(&is.patched(patch));
            return Err(Rejection::QueueConflict {
                queue: name.clone(),
                differing,
            });
        }
        self.queues.push(Queue {
            name: name.clone(),
            id: QueueId(self.index * 65_536 + ordinal as u64),
            settings: checked(Settings {
                backoff_initial: patch.backoff_initial.unwrap_or(BACKOFF_INITIAL),
                ..Settings::default().patched(patch)
            })?,
            entered: 0,
            paused: false,
            active: None,
            turns: Turns::default(),
            remembered: Vec::new(),
            newest: Vec::new(),
            gone: QueueCounts::default(),
            retry: None,
            full_targets: BTreeMap::new(),
            unread: Vec::new(),
            suspected_at: None,
            buckets: BTreeMap::new(),
        });
        Ok(Reply::Declared { created: true })
    }

    fn delete(&mut self, name: &QueueName, if_empty: bool, if_unused: bool) -> Outcome {
        let q = self.queue(name)?;
        let id = self.queues[q].id;
        let count = self.messages.iter().filter(|m| m.queue == id).count() as u64;
        if if_empty && count > 0 {
            return Err(Rejection::QueueNotEmpty {
                queue: name.clone(),
                count,
            });
        }
        let mut consumers: Vec<_> = self
            .consumers
            .iter()
            .filter(|c| c.queue == id)
            .map(|c| (c.session, c.id))
            .collect();
        if if_unused && !consumers.is_empty() {
            let consumers = consumers.len() as u64;
            return Err(Rejection::QueueInUse {
                queue: name.clone(),
                consumers,
            });
        }
        consumers.sort();
        for (session, consumer) in consumers {
            let s = &self.sessions[self.session(session)?];
            let (node, epoch, queue) = (s.node, s.epoch, name.clone());
            self.effects.push(Effect::ConsumerCancelled {
                node,
                session,
                epoch,
                consumer,
                queue,
            });
        }
        self.consumers.retain(|c| c.queue != id);
        let mut waiters: Vec<_> = self.waiters.iter().filter(|w| w.queue == id).collect();
        waiters.sort_by_key(|w| w.turn);
        let waiters: Vec<_> = waiters
            .iter()
            .map(|w| (w.request.client, w.request.sequence))
            .collect();
        for (client, sequence) in waiters {
            self.answer(client, sequence, Vec::new());
        }
        while let Some(i) = self.messages.iter().position(|m| m.queue == id) {
            self.drop_message(i, RemovalReason::Deleted);
        }
        self.queues.remove(q);
        self.unbind_all(&Destination::Queue(name.clone()));
        Ok(Reply::Deleted { count })
    }

    fn new_message(&self, queue: QueueId, publish: &Publish, n: usize, first: usize, bytes: u32) -> Message {
        let message = &publish.messages[n];
        let settings = &self.queues[self.by_id(queue)].settings;
        let ttls = [message.ttl.0, settings.message_ttl.0];
        let ttl = ttls.into_iter().filter(|ttl| *ttl > 0).min();
        let fields = message.routing_fields.as_deref().cloned().unwrap_or_default();
        let is_routed = !matches!(publish.target, Target::Queue(_));
        let due = message.deliver_at.0.max(self.now + message.delay.0);
        let (dedup_id, marks) = newest::parse(dedup_id(message));
        Message {
            queue,
            position: 0,
            id: MessageId {
                index: self.index,
                number: (first + n) as u32,
            },
            bytes,
            priority: message.priority,
            is_lowest: message.is_lowest,
            group: group(message).to_owned(),
            failures: 0,
            suspect: None,
            granted_at: 0,
            grants: 0,
            published_at: self.now,
            due_at: self.now,
            expires_at: ttl.map_or(u64::MAX, |ttl| due + ttl),
            state: if due > self.now {
                State::Delayed(due)
            } else {
                State::Ready
            },
            first_error: String::new(),
            last_error: String::new(),
            dead_letter: None,
            annotations: Annotations::new(),
            is_deferred: false,
            deaths: Vec::new(),
            dedup_id: dedup_id.to_owned(),
            marks,
            transit: None,
            is_cancel: message.is_cancel() && self.sends_dead_letters(queue) && !settings.replaces(),
            redrive: None,
            is_outdated: false,
            first_published_at: self.now,
            turn_published_at: self.now,
            kept: match settings.dead_letter_exchange {
                Some(_) => self.kept(is_routed || !fields.headers.is_empty()),
                None => Kept::Nothing,
            },
            routing_key: Some(fields.routing_key).filter(|key| is_routed || !key.is_empty()),
            headers: fields.headers,
        }
    }

    fn enter(&mut self, queue: QueueId, mut message: Message) {
        let q = self.by_id(queue);
        message.queue = queue;
        message.suspect = None;
        if self.queues[q].settings.dead_letter_exchange.is_none() {
            message.kept = Kept::Nothing;
        }
        message.forget_replacements();
        message.position = self.queues[q].entered;
        self.queues[q].entered += 1;
        self.join_group(queue, &message.group);
        self.messages.push(message);
        self.restart_age(self.messages.len() - 1);
        self.messages.sort_by_key(|m| (m.queue, m.position));
    }

    /// Whether the queue has capacity, or would have after evicting all ready messages.
    fn fits(&self, queue: QueueId, count: u64, bytes: u64) -> bool {
        self.fits_without(&[], queue, count, bytes)
    }

    /// The same, when certain messages have gone.
    fn fits_without(&self, gone: &[usize], queue: QueueId, count: u64, bytes: u64) -> bool {
        let settings = &self.queues[self.by_id(queue)].settings;
        let stays = |m: &Message| match m.state {
            State::Ready => settings.overflow == Overflow::Reject,
            State::Delayed(_) | State::Leased { .. } => true,
            State::Dead { .. } => false,
        };
        let messages = self.messages.iter().enumerate();
        let held: Vec<&Message> = messages
            .filter(|(i, m)| m.queue == queue && stays(m) && !gone.contains(i))
            .map(|(_, m)| m)
            .collect();
        let held_bytes: u64 = held.iter().map(|m| m.size()).sum();
        (settings.length_max == 0 || count == 0 || held.len() as u64 + count <= settings.length_max)
            && (settings.bytes_max == 0 || count + bytes == 0 || held_bytes + bytes <= settings.bytes_max)
    }

    fn evict_to_fit(&mut self, queue: QueueId, count: u64, bytes: u64, evicting: &[QueueId]) {
        let settings = self.queues[self.by_id(queue)].settings.clone();
        if settings.overflow == Overflow::Reject {
            return;
        }
        let chain = [evicting, &[queue]].concat();
        loop {
            let live = self
                .messages
                .iter()
                .filter(|m| m.queue == queue && !matches!(m.state, State::Dead { .. }));
            let held = live.clone().count() as u64;
            let held_bytes: u64 = live.map(Message::size).sum();
            let full = (settings.length_max > 0 && held + count > settings.length_max)
                || (settings.bytes_max > 0 && held_bytes + bytes > settings.bytes_max);
            let head = self.first_droppable(queue);
            match head {
                Some(i) if full && self.sends_dead_letters(queue) => {
                    self.dead_letter(i, DeadReason::DroppedByLimit, &chain);
                }
                Some(i) if full => self.drop_message(i, RemovalReason::Dropped),
                _ => return,
            }
        }
    }

    // ---------------------------------------------------------------- messages

    fn fail(&mut self, i: usize, error: &str, delay: Option<Millis>) {
        let settings = &self.queues[self.by_id(self.messages[i].queue)].settings;
        let message = &mut self.messages[i];
        message.failed(error);
        if settings.deliveries_max > 0 && message.failures >= settings.deliveries_max && !message.is_outdated
        {
            self.dead_letter(i, DeadReason::DeliveriesMax, &[]);
            return;
        }
        let delay = delay.map_or_else(
            || backoff(settings, message.id, message.failures),
            |delay| delay.0,
        );
        self.put_back(i, delay);
    }

    /// A return uses no attempt. After as many as the queue allows attempts, other messages go first.
    fn take_back(&mut self, i: usize, delay: Option<Millis>) {
        let message = &self.messages[i];
        let settings = &self.queues[self.by_id(message.queue)].settings;
        let mut delay = delay.map_or_else(|| backoff(settings, message.id, message.grants), |delay| delay.0);
        if self.surplus_returns(i).is_some() {
            delay = delay.max(RETURN_YIELD);
        }
        self.put_back(i, delay);
    }

    fn surplus_returns(&self, i: usize) -> Option<u32> {
        let message = &self.messages[i];
        let settings = &self.queues[self.by_id(message.queue)].settings;
        if settings.deliveries_max == 0 || settings.single_active_consumer {
            return None;
        }
        self.first_ready(message.queue)?;
        (message.grants.saturating_sub(message.failures)).checked_sub(settings.deliveries_max)
    }

    fn put_back(&mut self, i: usize, delay: u64) {
        if self.messages[i].is_outdated {
            return self.drop_message(i, RemovalReason::Replaced);
        }
        if self.messages[i].expires_at <= self.now {
            return self.expire(i);
        }
        self.messages[i].state = if delay == 0 {
            State::Ready
        } else {
            State::Delayed(self.now + delay)
        };
    }

    fn expire(&mut self, i: usize) {
        if self.sends_dead_letters(self.messages[i].queue) {
            self.dead_letter(i, DeadReason::Expired, &[]);
        } else {
            self.drop_message(i, RemovalReason::Expired);
        }
    }

    fn drop_message(&mut self, i: usize, removal: RemovalReason) {
        let message = self.messages.remove(i);
        self.leave_group(message.queue, &message.group);
        self.remember_removal(&message, removal);
        let q = self.by_id(message.queue);
        let gone = &mut self.queues[q].gone;
        match removal {
            RemovalReason::Acked => gone.acked += 1,
            RemovalReason::Expired => gone.expired += 1,
            RemovalReason::DeadLettered => gone.dead_lettered += 1,
            RemovalReason::Dropped => gone.dropped += 1,
            RemovalReason::Deleted => gone.deleted += 1,
            RemovalReason::Moved => gone.moved += 1,
            RemovalReason::Replaced => gone.replaced += 1,
        }
        self.follow_backlogs();
        let mut others = self
            .messages
            .iter()
            .map(|other| other.id)
            .chain(self.under_way.clone());
        if others.all(|id| id != message.id) {
            self.effects.push(Effect::ContentDropped { id: message.id });
        }
    }

    // ------------------------------------------------------------------ leases

    fn lease(&mut self, request: &Request) -> Outcome {
        let Command::Lease {
            queue,
            count_max,
            lease,
            wait,
            node,
        } = &request.command
        else {
            unreachable!()
        };
        if *count_max == 0 || *count_max > 1_000 || wait.0 > 60_000 {
            return Err(invalid());
        }
        let q = self.queue(queue)?;
        if self.queues[q].settings.single_active_consumer {
            return Err(Rejection::SingleActiveConsumer(queue.clone()));
        }
        let queue = self.queues[q].id;
        if wait.0 > 0 && request.id.is_none() {
            return Err(invalid());
        }
        let mut leased = Vec::new();
        while leased.len() < *count_max as usize && self.may_take(queue, None) {
            let Some(i) = self.first_leasable(queue) else {
                break;
            };
            leased.push(self.grant(i, *lease, None));
        }
        if !leased.is_empty() || wait.0 == 0 {
            return Ok(Reply::Leased(leased));
        }
        let turn = self.turn();
        self.waiters.push(Waiter {
            request: request.id.unwrap(),
            queue,
            node: *node,
            count: *count_max as usize,
            lease: *lease,
            until: self.now + wait.0,
            turn,
        });
        Ok(Reply::Waiting)
    }

    fn get(&mut self, session: SessionId, consumer: ConsumerId, name: &QueueName) -> Outcome {
        self.session(session)?;
        let queue = &self.queues[self.queue(name)?];
        if queue.settings.single_active_consumer {
            return Err(Rejection::SingleActiveConsumer(name.clone()));
        }
        let queue = queue.id;
        let first = (self.may_take(queue, None).then(|| self.first_leasable(queue))).flatten();
        let leased = first.map(|i| self.grant(i, Some(SESSION_LEASE), Some((session, consumer))));
        Ok(Reply::Leased(leased.into_iter().collect()))
    }

    fn grant(&mut self, i: usize, lease: Option<Millis>, holder: Option<(SessionId, ConsumerId)>) -> Leased {
        self.grants += 1;
        self.take_turn(i);
        self.take_tokens(i);
        let q = self.by_id(self.messages[i].queue);
        let until = self.now + lease.unwrap_or(self.queues[q].settings.lease).0;
        let message = &mut self.messages[i];
        message.grants += 1;
        message.granted_at = self.now;
        message.is_deferred = false;
        message.state = State::Leased {
            grant: self.grants,
            until,
            holder,
        };
        if message.grants > 1 {
            self.queues[q].gone.redelivered += 1;
        }
        self.leased(i)
    }

    fn leased(&self, i: usize) -> Leased {
        let message = &self.messages[i];
        let State::Leased { grant, until, .. } = message.state else {
            panic!("not leased")
        };
        let (queue, position) = (message.queue, message.position);
        Leased {
            token: Token {
                queue,
                position,
                attempt: message.failures + 1,
                grant,
            },
            message: message.id,
            queue: self.queues[self.by_id(queue)].name.clone(),
            content_bytes: message.bytes,
            redelivered: message.grants > 1
                || !message.annotations.is_empty() && message.dead_letter.is_none(),
            leased_until: Timestamp(until),
            published_at: Timestamp(message.published_at),
            last_error: message.last_error.clone(),
            dead_letter: message.dead_letter.clone().map(Box::new),
        }
    }

    /// Assigns ready messages queue by queue, to the least recently served recipient first.
    fn first_leasable(&mut self, queue: QueueId) -> Option<usize> {
        loop {
            let i = self.first_ready(queue)?;
            if !self.withholds(i) {
                return Some(i);
            }
        }
    }

    fn assign(&mut self) {
        self.elect();
        let mut queues: Vec<QueueId> = self.queues.iter().map(|queue| queue.id).collect();
        queues.sort();
        for queue in queues {
            let mut shares: Vec<(ClientId, u64, Vec<Leased>)> = Vec::new();
            while let (Some(i), Some(recipient)) =
                (self.first_ready(queue), self.next_recipient(queue, &shares))
            {
                let next = recipient.map_or_else(|c| self.next_for(&self.consumers[c]).unwrap(), |_| i);
                if self.withholds(next) {
                    continue;
                }
                let turn = self.turn();
                match recipient {
                    Err(c) => {
                        let (session, consumer) = (self.consumers[c].session, self.consumers[c].id);
                        self.consumers[c].turn = turn;
                        let i = self.next_for(&self.consumers[c]).unwrap();
                        let leased = self.grant(i, self.consumers[c].lease, Some((session, consumer)));
                        if let Some(link) = &mut self.consumers[c].link_credit {
                            link.unreported.push(leased.token.grant);
                        }
                        self.follow_trial(c, i);
                        let s = &self.sessions[self.session(session).unwrap()];
                        let (node, epoch) = (s.node, s.epoch);
                        self.effects.push(Effect::Deliver {
                            node,
                            session,
                            epoch,
                            consumer,
                            leased,
                        });
                    }
                    Ok(w) => {
                        self.waiters[w].turn = turn;
                        let leased = self.grant(i, self.waiters[w].lease, None);
                        let RequestId { client, sequence, .. } = self.waiters[w].request;
                        match shares.iter_mut().find(|s| (s.0, s.1) == (client, sequence)) {
                            Some(share) => share.2.push(leased),
                            None => shares.push((client, sequence, vec![leased])),
                        }
                    }
                }
            }
            for (client, sequence, leased) in shares {
                self.answer(client, sequence, leased);
            }
        }
    }

    fn next_recipient(
        &self,
        queue: QueueId,
        shares: &[(ClientId, u64, Vec<Leased>)],
    ) -> Option<Result<usize, usize>> {
        let mut recipients = Vec::new();
        let waiters = self.waiters.iter().enumerate().filter(|(_, w)| w.queue == queue);
        for (w, waiter) in waiters.filter(|_| self.may_take(queue, None)) {
            let RequestId { client, sequence, .. } = waiter.request;
            let share = shares.iter().find(|s| (s.0, s.1) == (client, sequence));
            if share.map_or(0, |share| share.2.len()) < waiter.count {
                recipients.push((0, waiter.turn, Ok(w)));
            }
        }
        for (c, consumer) in self
            .consumers
            .iter()
            .enumerate()
            .filter(|(_, c)| c.queue == queue)
        {
            let session = &self.sessions[self.session(consumer.session).unwrap()];
            let can_take = self.has_credit(consumer) && self.may_take(queue, Some(consumer));
            if session.orphaned_until.is_none() && can_take && self.next_for(consumer).is_some() {
                recipients.push((-i64::from(consumer.priority), consumer.turn, Err(c)));
            }
        }
        recipients
            .into_iter()
            .min_by_key(|(below, turn, _)| (*below, *turn))
            .map(|(_, _, recipient)| recipient)
    }

    fn in_flight(&self, consumer: &Consumer) -> u32 {
        let held = |m: &&Message| match m.state {
            State::Leased { holder, .. } => {
                holder == Some((consumer.session, consumer.id)) && m.queue == consumer.queue
            }
            _ => false,
        };
        self.messages.iter().filter(held).count() as u32
    }

    fn answer(&mut self, client: ClientId, sequence: u64, leased: Vec<Leased>) {
        let its = |w: &Waiter| (w.request.client, w.request.sequence) == (client, sequence);
        let place = self.waiters.iter().position(its).unwrap();
        let Waiter { request, node, .. } = self.waiters.remove(place);
        self.remember(client, sequence, Ok(Reply::Leased(leased.clone())));
        self.effects.push(Effect::LeaseAnswered {
            node,
            request,
            leased,
        });
    }

    fn remember(&mut self, client: ClientId, sequence: u64, outcome: Outcome) {
        let client = self.clients.iter_mut().find(|c| c.id == client).unwrap();
        client
            .outcomes
            .iter_mut()
            .find(|executed| executed.sequence == sequence)
            .unwrap()
            .outcome = outcome;
    }

    fn settle(&mut self, settlement: &Settlement, shortened: &mut Vec<Token>) -> Result<Settled, Rejection> {
        self.end_timeout(settlement.token, &settlement.verdict);
        let i = self.current(settlement.token).ok_or(Rejection::StaleLease)?;
        let queue = self.messages[i].queue;
        let mut leased_until = None;
        let mut verdict = settlement.verdict.clone();
        if shortened.contains(&settlement.token) {
            verdict = verdict
                .noting("long annotations were left out, because of their limit, an alarm or a byte quota");
        }
        match &verdict {
            Verdict::Ack => self.drop_message(i, RemovalReason::Acked),
            Verdict::Nack { delay, reason } => self.fail(i, reason, *delay),
            Verdict::Release => self.put_back(i, 0),
            Verdict::Return { delay, .. } => self.take_back(i, *delay),
            Verdict::DeadLetter { reason } | Verdict::Reject { reason } => {
                self.messages[i].failed(reason);
                self.dead_letter(i, DeadReason::Rejected, &[]);
            }
            Verdict::Annotate(new) => {
                shortened.extend(self.messages[i].annotate(new).then_some(settlement.token));
            }
            Verdict::Extend { lease } => {
                let q = self.by_id(queue);
                let end = self.now + lease.unwrap_or(self.queues[q].settings.lease).0;
                if let State::Leased { until, .. } = &mut self.messages[i].state {
                    *until = end;
                }
                leased_until = Some(Timestamp(end));
            }
        }
        Ok(Settled { leased_until })
    }

    /// The message that a token holds.
    fn current(&self, token: Token) -> Option<usize> {
        self.messages.iter().position(|m| match m.state {
            State::Leased { grant, .. } => {
                let Token {
                    queue,
                    position,
                    attempt,
                    ..
                } = token;
                (m.queue, m.position, m.failures + 1, grant) == (queue, position, attempt, token.grant)
            }
            _ => false,
        })
    }

    // ---------------------------------------------------------------- sessions

    fn attach(&mut self, id: SessionId, node: NodeId, incarnation: Incarnation) -> Outcome {
        if id.0 == 0 {
            return Err(invalid());
        }
        if self.known(node).is_some_and(|known| known > incarnation) {
            return Err(Rejection::SessionNotFound);
        }
        self.node_up(node, incarnation);
        self.epochs += 1;
        let epoch = self.epochs;
        let Ok(s) = self.session(id) else {
            self.sessions.push(Session {
                id,
                node,
                incarnation,
                epoch,
                orphaned_until: None,
            });
            return Ok(Reply::Attached {
                epoch,
                resumed: false,
            });
        };
        let session = &mut self.sessions[s];
        if session.orphaned_until.is_none() {
            let lost = Effect::SessionLost {
                node: session.node,
                session: id,
                epoch: session.epoch,
            };
            self.effects.push(lost);
        }
        *session = Session {
            id,
            node,
            incarnation,
            epoch,
            orphaned_until: None,
        };
        let mut held = Vec::new();
        for (i, message) in self.messages.iter().enumerate() {
            let State::Leased {
                grant,
                holder: Some((session, consumer)),
                ..
            } = message.state
            else {
                continue;
            };
            if session == id {
                held.push((grant, consumer, i));
            }
        }
        held.sort();
        for (_, consumer, i) in held {
            let leased = self.leased(i);
            self.effects.push(Effect::Deliver {
                node,
                session: id,
                epoch,
                consumer,
                leased,
            });
        }
        Ok(Reply::Attached { epoch, resumed: true })
    }

    fn end_session(&mut self, id: SessionId) {
        self.remove_session(id, false);
    }

    fn remove_session(&mut self, id: SessionId, broke: bool) {
        let s = self.session(id).unwrap();
        let Session { node, epoch, .. } = self.sessions.remove(s);
        self.consumers.retain(|c| c.session != id);
        let mut held = Vec::new();
        for message in &self.messages {
            match message.state {
                State::Leased {
                    holder: Some((session, consumer)),
                    ..
                } if session == id => held.push((consumer, message.queue, message.position)),
                _ => {}
            }
        }
        held.sort();
        for together in held.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
            let (queue, positions) = (together[0].1, together.iter().map(|held| held.2));
            if broke {
                self.connection_broke(queue, &positions.collect::<Vec<_>>());
            } else {
                positions.for_each(|position| self.put_back(self.find(queue, position), 0));
            }
        }
        self.effects.push(Effect::SessionLost {
            node,
            session: id,
            epoch,
        });
    }

    fn node_up(&mut self, node: NodeId, incarnation: Incarnation) {
        if self.known(node).is_some_and(|known| known >= incarnation) {
            return;
        }
        self.nodes.retain(|(known, _)| *known != node);
        self.nodes.push((node, incarnation));
        self.give_up_waiters(node);
        self.orphan(|session| session.node == node);
    }

    fn orphan(&mut self, orphaned: impl Fn(&Session) -> bool) {
        for session in self.sessions.iter_mut().filter(|session| orphaned(session)) {
            session.orphaned_until.get_or_insert(self.now + SESSION_GRACE);
        }
        self.depose();
    }

    /// Cancels the waiting requests of a node's incarnation and earlier ones. Returns their sessions, by id.
    fn life_ends(&mut self, node: NodeId, incarnation: Incarnation) -> Vec<SessionId> {
        if self.known(node).is_none_or(|known| known <= incarnation) {
            self.give_up_waiters(node);
        }
        let of_it = |s: &&Session| s.node == node && s.incarnation <= incarnation;
        let mut sessions: Vec<SessionId> = self.sessions.iter().filter(of_it).map(|s| s.id).collect();
        sessions.sort();
        sessions
    }

    fn give_up_waiters(&mut self, node: NodeId) {
        while let Some(w) = self.waiters.iter().position(|w| w.node == node) {
            let RequestId { client, sequence, .. } = self.waiters.remove(w).request;
            self.remember(client, sequence, Ok(Reply::Leased(Vec::new())));
        }
    }

    // ------------------------------------------------------------------ finding

    fn queue(&self, name: &QueueName) -> Result<usize, Rejection> {
        let place = self.queues.iter().position(|queue| queue.name == *name);
        place.ok_or_else(|| Rejection::QueueNotFound(name.clone()))
    }

    fn by_id(&self, id: QueueId) -> usize {
        self.queues.iter().position(|queue| queue.id == id).unwrap()
    }

    fn find(&self, queue: QueueId, position: u64) -> usize {
        self.messages
            .iter()
            .position(|m| m.queue == queue && m.position == position)
            .unwrap()
    }

    fn session(&self, id: SessionId) -> Result<usize, Rejection> {
        self.sessions
            .iter()
            .position(|session| session.id == id)
            .ok_or(Rejection::SessionNotFound)
    }

    fn consumer(&self, session: SessionId, id: ConsumerId) -> Option<usize> {
        self.consumers
            .iter()
            .position(|c| (c.session, c.id) == (session, id))
    }

    fn known(&self, node: NodeId) -> Option<Incarnation> {
        self.nodes
            .iter()
            .find(|(known, _)| *known == node)
            .map(|(_, incarnation)| *incarnation)
    }

    fn turn(&mut self) -> u64 {
        self.turns += 1;
        self.turns
    }
}

/// The model does not reproduce the field or the wording.
fn invalid() -> Rejection {
    Rejection::InvalidArgument {
        field: String::new(),
        problem: String::new(),
    }
}

fn backoff(settings: &Settings, id: MessageId, failures: u32) -> u64 {
    let mut delay = settings.backoff_initial.0;
    for _ in 1..failures {
        delay = delay.saturating_mul(2);
    }
    delay = delay.min(settings.backoff_max.0);
    let mut seed = Vec::new();
    seed.extend(id.index.to_le_bytes());
    seed.extend(id.number.to_le_bytes());
    seed.extend(failures.to_le_bytes());
    delay - xxhash_rust::xxh3::xxh3_64(&seed) % (delay / 4 + 1)
}

fn checked(settings: Settings) -> Result<Settings, Rejection> {
    match (&settings.dead_letter_queue, &settings.dead_letter_exchange) {
        (Some(_), Some(_)) => Err(invalid()),
        _ => Ok(settings),
    }
}
