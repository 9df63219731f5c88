//! Restores a broker from a snapshot's stream: reads the frames, rebuilds the indexes and checks the invariants.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::sync::Arc;

use quorate_mutants::mutant;
use xxhash_rust::xxh3::Xxh3;

use super::format::{FRAME_BYTES_MAX, Frame, Root};
use super::mutants::{forget_part, highest_live_grant};
use crate::command::Binding;
use crate::delivery::assign::{Waiter, Waiters};
use crate::delivery::poison::{Period, Trial};
use crate::delivery::quantum::Quantum;
use crate::delivery::session::{Consumer, Session};
use crate::delivery::shared_credit::SharedCredit;
use crate::exchange::{Exchange, ExchangeId};
use crate::ids::{ClientId, ConsumerId, MessageId, QueueId, SessionId};
use crate::invariants;
use crate::legacy::OldRule;
use crate::machine::deadlines::Due;
use crate::machine::dirty_queues::DirtyQueues;
use crate::machine::hash::RollingHash;
use crate::machine::requests::Client;
use crate::machine::state_machine::StateMachine;
use crate::message::annotations::Annotations;
use crate::message::dead_letter::RoutingInfo;
use crate::outcome::Rejection;
use crate::placement::Moves;
use crate::queue::pending_deletes::PendingDelete;
use crate::queue::{Page, Pages, Queue, Recipient, Record, State, Turn};
use crate::version::{MachineVersion, UnsupportedVersion};

/// Why a snapshot cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Reading its bytes failed.
    #[error("read the snapshot")]
    Source(#[source] Box<dyn Error + Send + Sync>),
    /// It was written by a version that this one does not know.
    #[error(transparent)]
    Version(#[from] UnsupportedVersion),
    /// It is truncated.
    #[error("the snapshot is cut short")]
    Truncated,
    /// Bytes are not what was written.
    #[error("the snapshot is corrupt: {0}")]
    Corrupt(String),
    /// It decodes, but describes an inconsistent state.
    #[error("the snapshot contradicts itself: {0}")]
    Inconsistent(String),
}

impl StateMachine {
    /// Restores a broker that behaves exactly like the one that the snapshot was taken of. Takes the bytes from
    /// [`Snapshot::write`](super::Snapshot::write), in pieces of any size.
    ///
    /// # Errors
    ///
    /// If the bytes cannot be read, are corrupt, or describe an inconsistent state.
    pub fn restore<B, E>(pieces: impl Iterator<Item = Result<B, E>>) -> Result<Self, RestoreError>
    where
        B: AsRef<[u8]>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let mut reader = Reader {
            pieces,
            buffer: Vec::new(),
            taken: 0,
            hash: Xxh3::new(),
        };
        let mut restoring = Restoring::default();
        restoring.broker.rules.version = MachineVersion(reader.take(1)?[0]).supported()?;
        loop {
            let checksum = reader.hash.digest();
            match reader.frame()? {
                Frame::End { checksum: written } if written == checksum => break,
                Frame::End { .. } if mutant!("checksum-not-verified") => break,
                Frame::End { .. } => return Err(RestoreError::Corrupt("its checksum is another".to_owned())),
                frame => restoring.take(frame)?,
            }
        }
        reader.expect_end()?;
        restoring.finish()
    }
}

struct Reader<I> {
    pieces: I,
    buffer: Vec<u8>,
    /// Bytes of the buffer that were taken.
    taken: usize,
    /// Over what was taken.
    hash: Xxh3,
}

impl<I, B, E> Reader<I>
where
    I: Iterator<Item = Result<B, E>>,
    B: AsRef<[u8]>,
    E: Into<Box<dyn Error + Send + Sync>>,
{
    fn take(&mut self, count: usize) -> Result<&[u8], RestoreError> {
        while self.buffer.len() - self.taken < count {
            if !self.fill()? {
                return Err(RestoreError::Truncated);
            }
        }
        let taken = &self.buffer[self.taken..self.taken + count];
        self.hash.update(taken);
        self.taken += count;
        Ok(taken)
    }

    fn fill(&mut self) -> Result<bool, RestoreError> {
        let Some(piece) = self.pieces.next() else {
            return Ok(false);
        };
        let piece = piece.map_err(|error| RestoreError::Source(error.into()))?;
        self.buffer.drain(..self.taken);
        self.taken = 0;
        self.buffer.extend_from_slice(piece.as_ref());
        Ok(true)
    }

    fn frame(&mut self) -> Result<Frame<'static>, RestoreError> {
        let length = self.take(4)?;
        let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(RestoreError::Corrupt(format!("a frame of {length} bytes")));
        }
        match postcard::take_from_bytes(self.take(length)?) {
            Ok((frame, [])) => Ok(frame),
            Ok((_, rest)) => Err(RestoreError::Corrupt(format!(
                "{} bytes after a frame",
                rest.len()
            ))),
            Err(error) => Err(RestoreError::Corrupt(format!("a malformed frame: {error:?}"))),
        }
    }

    fn expect_end(&mut self) -> Result<(), RestoreError> {
        while self.taken == self.buffer.len() {
            if !self.fill()? {
                return Ok(());
            }
        }
        Err(RestoreError::Corrupt("bytes after the end".to_owned()))
    }
}

/// The owner of the pages that follow.
#[derive(Clone, Copy, Default)]
enum Owner {
    #[default]
    None,
    Queue(QueueId),
    /// The last one.
    PendingDelete,
    Exchange(ExchangeId),
}

/// What was read so far.
#[derive(Default)]
struct Restoring {
    broker: StateMachine,
    root: Option<Root>,
    clients: BTreeMap<ClientId, Arc<Client>>,
    owner: Owner,
    last_client: Option<ClientId>,
    header_generation: Option<u64>,
    /// Of the next page of records.
    properties_bytes: Vec<u32>,
    /// The routing information of messages with several copies, so that the copies share it again.
    routing_infos: BTreeMap<MessageId, Arc<RoutingInfo>>,
    /// The same for their annotations.
    annotations: BTreeMap<MessageId, Arc<Annotations>>,
}

impl Restoring {
    fn take(&mut self, frame: Frame<'_>) -> Result<(), RestoreError> {
        let fresh = match frame {
            Frame::Root(root) => self.root.replace(root.into_owned()).is_none(),
            Frame::QueueV1(head) => return self.take(Frame::Queue(Cow::Owned(head.into()))),
            Frame::ExchangeV1(head) => return self.take(Frame::Exchange(Cow::Owned(head.into()))),
            Frame::Queue(head) => {
                let mut head = head.into_owned();
                if mutant!("snapshot-without-backlog") {
                    head.retry = None;
                }
                self.owner = Owner::Queue(head.id);
                let named = self.broker.names.insert(head.name.clone(), head.id).is_none();
                named & self.broker.queues.insert(head.id, Queue::new(head)).is_none()
            }
            Frame::PendingDelete(head) => {
                self.owner = Owner::PendingDelete;
                self.broker.pending_deletes.queue.push_back(PendingDelete {
                    head: head.into_owned(),
                    records: Pages::default(),
                });
                true
            }
            Frame::Groups { number, page } => self
                .queue()
                .is_some_and(|queue| queue.groups.heads.restore(number, page.into_owned())),
            Frame::Page { number, page } => {
                let mut page = page.into_owned();
                for (record, bytes) in page.items_mut().zip(std::mem::take(&mut self.properties_bytes)) {
                    record.properties_bytes = bytes.min(record.content_bytes);
                }
                self.share_routing_info(&mut page);
                page.items_mut().for_each(forget_part);
                let pending_deletes = &mut self.broker.pending_deletes.queue;
                let home = match self.owner {
                    Owner::Queue(id) => {
                        Some(&mut self.broker.queues.get_mut(&id).expect("it came before").records)
                    }
                    Owner::PendingDelete => pending_deletes
                        .back_mut()
                        .map(|pending_delete| &mut pending_delete.records),
                    Owner::Exchange(_) | Owner::None => None,
                };
                home.is_some_and(|records| records.restore(number, page))
            }
            Frame::Window { number, page } => {
                let home = match self.owner {
                    Owner::Queue(id) => Some(&mut self.broker.existing_queue_mut(id).dedup),
                    Owner::Exchange(id) => Some(&mut self.broker.exchanges.existing_mut(id).dedup),
                    Owner::PendingDelete | Owner::None => None,
                };
                home.is_some_and(|window| window.restore(number, page.into_owned()))
            }
            Frame::Session { id, head, consumers } => {
                let mut session = Session::new(head);
                session.consumers = consumers.into_owned().into_iter().collect();
                self.broker.sessions.by_node.insert((head.node, id));
                self.broker.sessions.by_id.insert(id, session).is_none()
            }
            Frame::Quantum(session, id, quantum) => self.consumer(session, id).is_some_and(|consumer| {
                std::mem::replace(&mut consumer.quantum, quantum) == Quantum::default()
            }),
            Frame::Exchange(head) => {
                self.owner = Owner::Exchange(head.id);
                self.broker.exchanges.insert(Exchange::new(head.into_owned()))
            }
            Frame::Binding(binding) => self.bind(binding.into_owned())?,
            Frame::DeclaredBinding(binding, arguments) => {
                self.bind(Binding::clone(&binding))?
                    && self.broker.exchanges.keep_arguments(&binding, &arguments)
            }
            Frame::Waiter(waiter) => {
                let waiters: &mut Waiters = &mut self.broker.waiters;
                let before = waiters.by_request.len();
                waiters.insert(waiter.into_owned());
                waiters.by_request.len() > before
            }
            Frame::Client { id, head } => {
                self.last_client = Some(id);
                let client = Client {
                    head,
                    outcomes: VecDeque::new(),
                };
                self.clients.insert(id, Arc::new(client)).is_none()
            }
            Frame::Outcome { sequence, executed } => {
                let client = self.last_client.and_then(|id| self.clients.get_mut(&id));
                client.is_some_and(|client| {
                    let client = Arc::get_mut(client).expect("nobody else has it yet");
                    client.remember(sequence, executed.into_owned())
                })
            }
            Frame::DueTimes(number, page) => self
                .queue()
                .is_some_and(|queue| queue.due_times.restore(number, page.into_owned())),
            Frame::DeliveryTimes(number, page) => self
                .queue()
                .is_some_and(|queue| queue.delivery_times.restore(number, page.into_owned())),
            Frame::Fields(number, page) => self
                .queue()
                .is_some_and(|queue| queue.fields.restore(number, page.into_owned())),
            Frame::Unread(number, page) => self
                .queue()
                .is_some_and(|queue| queue.unread.restore(number, page.into_owned())),
            Frame::FullTargets(number, page) => self
                .queue()
                .is_some_and(|queue| queue.backlog.full_targets.restore(number, page.into_owned())),
            Frame::PropertiesBytes(bytes) => std::mem::replace(&mut self.properties_bytes, bytes).is_empty(),
            Frame::PausesOnExpiry(session, id) => self
                .consumer(session, id)
                .is_some_and(|consumer| !std::mem::replace(&mut consumer.pauses_on_expiry, true)),
            Frame::TimedOut(session, id, timed_out) => self
                .consumer(session, id)
                .is_some_and(|it| it.timed_out.replace(Box::new(timed_out.into_owned())).is_none()),
            Frame::LinkCredit(session, id, link) => self.consumer(session, id).is_some_and(|consumer| {
                consumer
                    .link_credit
                    .replace(Box::new(link.into_owned()))
                    .is_none()
            }),
            Frame::Annotations(position, annotations) => self.annotate(position, annotations),
            Frame::HeaderGeneration(generation) => self.header_generation.replace(generation).is_none(),
            Frame::CopyLimits(limits) => {
                self.broker.copy_limits = limits.into_owned();
                true
            }
            Frame::UnavailableShards(shards) => {
                std::mem::replace(&mut self.broker.placements.unavailable, shards.into_owned()).is_empty()
            }
            Frame::ShardReplicas(shard, count, standbys) => (self.broker.placements.shards.get_mut(&shard))
                .map(|record| (record.replica_count, record.standbys) = (count, standbys.into_owned()))
                .is_some(),
            Frame::Sites(sites) => {
                self.broker.sites = sites.into_owned();
                true
            }
            Frame::Forks(forks) => {
                self.broker.forks = forks.into_owned();
                true
            }
            Frame::LoginRule(rule) => {
                self.broker.access.login_rule = rule;
                true
            }
            Frame::Issuer(name, issuer) => {
                let issuer = Arc::new(issuer.into_owned());
                self.broker.access.issuers.insert(name, issuer).is_none()
            }
            Frame::PauseMax(pause) => {
                (self.broker.moves.current.as_mut()).is_some_and(|it| it.pause_max.replace(pause).is_none())
            }
            Frame::Ceilings(ceilings) => {
                std::mem::replace(&mut self.broker.ceilings, ceilings.into_owned()).is_empty()
            }
            Frame::WallOffset(offset) => std::mem::replace(&mut self.broker.wall_offset, offset).0 == 0,
            Frame::Buckets(number, page) => self
                .queue()
                .is_some_and(|queue| queue.buckets.restore(number, page.into_owned())),
            Frame::Schedule(schedule) => self.broker.schedules.insert(schedule.into_owned()),
            Frame::Placements(placements) => {
                std::mem::replace(&mut self.broker.placements, placements.into_owned()).changed_at == 0
            }
            Frame::Moves(moves) => {
                std::mem::replace(&mut self.broker.moves, moves.into_owned()) == Moves::default()
            }
            Frame::MovedContents(number, page) => {
                self.broker.moved_contents.restore(number, page.into_owned())
            }
            Frame::TokenPosition(position, in_token) => {
                match self.queue().and_then(|queue| queue.records.get_mut(position)) {
                    Some(Record {
                        state: State::Leased(lease),
                        ..
                    }) => lease.token_position.replace(in_token).is_none(),
                    _ => false,
                }
            }
            Frame::Moved => {
                let last = self.broker.pending_deletes.queue.back_mut();
                last.is_some_and(|it| !std::mem::replace(&mut it.head.is_moved, true))
            }
            Frame::ShardRole(role) => self.broker.shard_role.replace(role).is_none(),
            Frame::PartialRevision(revision) => (self.broker.shard_role.as_mut())
                .is_some_and(|role| role.partial_revision.replace(revision).is_none()),
            Frame::Evicted(evicted) => self
                .broker
                .requests
                .evicted
                .replace(evicted.into_owned())
                .is_none(),
            Frame::Isolated(position) => self.queue().is_some_and(|queue| queue.isolated.insert(position)),
            Frame::Suspect(position, suspect) => {
                let record = self.queue().and_then(|queue| queue.records.get_mut(position));
                record.is_some_and(|record| record.extra_mut().suspect.replace(Box::new(suspect)).is_none())
            }
            Frame::Replayed(position) => {
                let record = self.queue().and_then(|queue| queue.records.get_mut(position));
                record.is_some_and(|record| !std::mem::replace(&mut record.extra_mut().is_replayed, true))
            }
            Frame::Succession(position, succession) => {
                let record = self.queue().and_then(|queue| queue.records.get_mut(position));
                record.is_some_and(|record| record.extra_mut().succession.replace(succession).is_none())
            }
            Frame::Transit(position, transit) => {
                let record = self.queue().and_then(|queue| queue.records.get_mut(position));
                record.is_some_and(|record| record.extra_mut().transit.replace(transit).is_none())
            }
            Frame::Newest(number, page) => {
                (self.queue()).is_some_and(|queue| queue.newest.restore(number, page.into_owned()))
            }
            Frame::Replaced(count) => (self.queue())
                .is_some_and(|queue| std::mem::replace(&mut queue.head.totals.replaced, count) == 0),
            Frame::NamedReaders(readers) => {
                let stream = self.queue().map(|queue| queue.head.clone());
                stream.is_some_and(|head| self.broker.readers.restore(&head, readers.into_owned()))
            }
            Frame::ReaderOwner(name, owner) => {
                let stream = self.queue().map(|queue| queue.head.id);
                stream.is_some_and(|id| self.broker.readers.restore_owner(id, &name, owner))
            }
            Frame::SuspectsWait(wait) => self
                .queue()
                .is_some_and(|queue| queue.suspects_wait.replace(wait).is_none()),
            Frame::Trial(session, id, trial) => {
                let consumer = self.consumer(session, id);
                consumer.is_some_and(|consumer| consumer.trial.replace(trial).is_none())
            }
            Frame::NotResumable(session) => {
                let session = self.broker.sessions.by_id.get_mut(&session);
                session.is_some_and(|session| std::mem::take(&mut session.is_resumable))
            }
            Frame::User(name, tags, topics) => {
                let user = self.broker.access.users.get_mut(&name).map(Arc::make_mut);
                user.map(|user| {
                    (user.tags, user.topic_permissions) = (tags.into_owned(), topics.into_owned());
                })
                .is_some()
            }
            Frame::Vhost(name, info) => self
                .broker
                .access
                .vhost_infos
                .insert(name, info.into_owned())
                .is_none(),
            Frame::Parameter(name, json) => self
                .broker
                .access
                .parameters
                .insert(name.into(), json.into())
                .is_none(),
            Frame::Policy(policy) => self.broker.policies.insert(policy.into_owned()) == Ok(true),
            Frame::Sweep(vhost, sweep) => self
                .broker
                .policies
                .sweeps
                .insert(vhost, sweep.into_owned())
                .is_none(),
            Frame::Access(access) => {
                self.broker.access = access.into_owned();
                true
            }
            Frame::DeathRecords(position, history) => {
                let record = self.queue().and_then(|queue| queue.records.get_mut(position));
                let history = Box::new(history.into_owned());
                record.is_some_and(|record| record.extra_mut().history.replace(history).is_none())
            }
            Frame::LastDeathExchange(position, exchange) => {
                let record = self.queue().and_then(|queue| queue.records.get_mut(position));
                record.is_some_and(|record| record.history_mut().last_exchange.replace(exchange).is_none())
            }
            Frame::SharedCredit(session, group, credit) => {
                let session = self.broker.sessions.by_id.get_mut(&session);
                let shared = SharedCredit { credit, in_flight: 0 };
                session.is_some_and(|session| session.shared_credits.insert(group, shared).is_none())
            }
            Frame::Leadership(start) => {
                self.broker.leaderships.push_back(start);
                true
            }
            Frame::Stream(head) => self.queue().is_some_and(|queue| {
                let is_new = queue.stream.is_none();
                queue.stream.get_or_insert_default().head = head;
                is_new
            }),
            Frame::Chunks(is_loose, number, page) => (self.queue().and_then(|queue| queue.stream.as_mut()))
                .is_some_and(|stream| stream.restore(is_loose, number, page.into_owned())),
            Frame::PendingChunks(is_first, number, page) => {
                let all = &mut self.broker.pending_deletes.chunks;
                all.extend(is_first.then(Pages::default));
                (all.back_mut()).is_some_and(|chunks| chunks.restore(number, page.into_owned()))
            }
            Frame::AwaitedConsumers(awaited) => (self.queue()).is_some_and(|queue| {
                queue
                    .awaited_consumers
                    .replace(Box::new(awaited.into_owned()))
                    .is_none()
            }),
            Frame::TtlExtensions(extensions) => {
                let queue = self.queue().map(|queue| queue.head.id);
                queue.is_some_and(|id| {
                    self.broker
                        .ttl_extensions
                        .insert(id, extensions.into_owned())
                        .is_none()
                })
            }
            Frame::End { .. } => unreachable!("the caller takes the end"),
        };
        if fresh {
            return Ok(());
        }
        Err(RestoreError::Inconsistent(
            "something comes twice, or out of order".to_owned(),
        ))
    }

    /// The queue that owns the frames that follow, if a queue does.
    fn queue(&mut self) -> Option<&mut Queue> {
        match self.owner {
            Owner::Queue(id) => Some(self.broker.existing_queue_mut(id)),
            Owner::PendingDelete | Owner::Exchange(_) | Owner::None => None,
        }
    }

    fn consumer(&mut self, session: SessionId, id: ConsumerId) -> Option<&mut Consumer> {
        self.broker
            .sessions
            .by_id
            .get_mut(&session)?
            .consumers
            .get_mut(&id)
    }

    /// Each copy of a message was written with its own routing information; this shares it again.
    fn share_routing_info(&mut self, page: &mut Page<Record>) {
        for record in page.items_mut().filter(|record| record.flags.is_shared()) {
            let id = record.id;
            if let Some(routing_info) = record.routing_info_mut() {
                let first = self
                    .routing_infos
                    .entry(id)
                    .or_insert_with(|| routing_info.clone());
                if first == routing_info {
                    routing_info.clone_from(first);
                }
            }
        }
    }

    /// Gives a message its annotations, which it shares with an earlier copy if they are equal. False if they do not belong there.
    fn annotate(&mut self, position: u64, mut annotations: Arc<Annotations>) -> bool {
        let Owner::Queue(queue) = self.owner else {
            return false;
        };
        let rules = self.broker.rules;
        let Some(record) = self.broker.existing_queue_mut(queue).records.get_mut(position) else {
            return false;
        };
        if record.flags.is_shared() {
            let first = self
                .annotations
                .entry(record.id)
                .or_insert_with(|| annotations.clone());
            if *first == annotations {
                annotations.clone_from(first);
            }
        }
        let is_first = record.annotations().is_none();
        record.set_annotations(annotations, rules);
        is_first
    }

    fn bind(&mut self, binding: Binding) -> Result<bool, RestoreError> {
        let inconsistent = |missing: Rejection| RestoreError::Inconsistent(format!("a binding: {missing}"));
        let source = self.broker.exchanges.id(&binding.source).map_err(inconsistent)?;
        let node = self.broker.node(&binding.destination).map_err(inconsistent)?;
        Ok(self.broker.exchanges.bind(source, node, Arc::new(binding)))
    }

    /// Builds the indexes and checks the whole.
    fn finish(self) -> Result<StateMachine, RestoreError> {
        let Self {
            mut broker,
            root,
            clients,
            header_generation,
            ..
        } = self;
        let root = root.ok_or_else(|| RestoreError::Inconsistent("it has no root".to_owned()))?;
        broker.index = root.index;
        broker.now = root.now;
        broker.hash = RollingHash::new(root.hash);
        broker.grants = match root.grants {
            _ if mutant!("token-reused") => highest_live_grant(&broker),
            grants => grants,
        };
        broker.epochs = root.epochs;
        broker.exchanges.header_generation = header_generation.unwrap_or(0);
        broker.nodes = root.nodes;
        broker.requests.restore(root.uses, clients);
        check_references(&broker)?;
        build_indexes(&mut broker);
        broker.index_placements();
        match invariants::check(&broker).first() {
            None => Ok(broker),
            Some(violation) => Err(RestoreError::Inconsistent(violation.to_string())),
        }
    }
}

/// Checks that every referenced id exists, so that the indexes can be built.
fn check_references(broker: &StateMachine) -> Result<(), RestoreError> {
    let dangling = |what: String| Err(RestoreError::Inconsistent(format!("{what} is not there")));
    for (id, session) in broker.sessions.by_id.iter() {
        for consumer in session.consumers.values() {
            if !broker.queues.contains_key(&consumer.queue) {
                return dangling(format!("queue {} of session {}", consumer.queue.0, id.0));
            }
        }
    }
    for waiter in broker.waiters.by_request.values() {
        if !broker.queues.contains_key(&waiter.queue) {
            return dangling(format!("queue {} of a lease that waits", waiter.queue.0));
        }
    }
    for queue in broker.queues.values() {
        let active = queue.head.active.filter(|(session, consumer)| {
            let session = broker.sessions.by_id.get(session);
            !session.is_some_and(|session| session.consumers.contains_key(consumer))
        });
        if let Some((session, consumer)) = active {
            return dangling(format!("active consumer {}.{}", session.0, consumer.0));
        }
        if let Some((key, _)) = queue.all_buckets().find(|(key, _)| !queue.groups.knows(*key)) {
            return dangling(format!("group {key} of a bucket"));
        }
        for (position, record) in queue.records.iter() {
            if !queue.groups.knows(record.group) {
                return dangling(format!("group {} of message {position}", record.group));
            }
            let Some((session, _)) = record.consumer() else {
                continue;
            };
            if !broker.sessions.by_id.contains_key(&session) {
                return dangling(format!("session {} that holds message {position}", session.0));
            }
        }
    }
    Ok(())
}

fn build_indexes(broker: &mut StateMachine) {
    for (client, sequence) in broker.waiters.by_request.keys().copied().collect::<Vec<_>>() {
        let Waiter {
            queue, turn, until, ..
        } = broker.waiters.by_request[&(client, sequence)];
        broker
            .existing_queue_mut(queue)
            .recipients
            .insert(Turn::unranked(turn), Recipient::Waiter(client, sequence));
        broker.deadlines.insert(until, Due::Waiter { client, sequence });
    }
    for id in broker.sessions.by_id.keys().copied().collect::<Vec<_>>() {
        let session = &broker.sessions.by_id[&id];
        if let Some(at) = session.head.orphaned_until {
            broker.deadlines.insert(at, Due::Orphan { session: id });
        }
        let consumers = session
            .consumers
            .iter()
            .map(|(consumer, held)| (*consumer, held.queue, held.trial));
        for (consumer, queue, trial) in consumers.collect::<Vec<_>>() {
            let trial_end = trial.and_then(Trial::deadline);
            broker.deadlines.change(
                Due::Trial {
                    session: id,
                    consumer,
                },
                None,
                trial_end,
            );
            broker.existing_queue_mut(queue).consumers.insert((id, consumer));
            // Setting it again enters it into the indexes.
            let held = broker.sessions.by_id.get_mut(&id);
            let timed_out = held.and_then(|it| it.consumers.get_mut(&consumer)?.timed_out.take());
            broker.set_timed_out(id, consumer, timed_out);
            broker.refresh_recipient(id, consumer);
        }
    }
    for id in broker.queues.keys().copied().collect::<Vec<_>>() {
        if let Some(retry) = broker.existing_queue(id).head.retry {
            broker.deadlines.insert(retry.at, Due::Backlog { queue: id });
        }
        if !broker.existing_queue(id).unread.is_empty() {
            broker.queues_with_unread.insert(id);
        }
        let wait_end = broker.existing_queue(id).suspects_wait.and_then(Period::end);
        broker
            .deadlines
            .change(Due::Suspects { queue: id }, None, wait_end);
        let awaits_until = broker.existing_queue(id).awaits_consumers_until();
        (broker.deadlines).change(Due::MovedConsumers { queue: id }, None, awaits_until);
        let head = &broker.queues[&id].head;
        broker
            .deadlines
            .change(Due::Queue { queue: id }, None, head.expires_at);
        if let Some(owner) = head
            .settings
            .owner
            .and_then(|owner| broker.sessions.by_id.get_mut(&owner))
        {
            owner.owned.insert(id);
        }
        if let Some(at) = broker.existing_queue(id).window_end() {
            broker.deadlines.insert(at, Due::QueueWindow { queue: id });
        }
        for (key, bucket) in broker.queues[&id].all_buckets() {
            broker
                .deadlines
                .insert(bucket.deadline, Due::Bucket { queue: id, key });
        }
        // The handles are shared for a moment: indexing changes no record.
        let records = broker.existing_queue(id).records.clone();
        broker.existing_queue_mut(id).count_groups();
        for (position, record) in records.iter() {
            broker.existing_queue_mut(id).lookup.insert(position, record);
            broker.index_record(id, position);
        }
        if broker.existing_queue(id).stream.is_some() {
            broker.index_stream(id);
        }
    }
    for (id, exchange) in &broker.exchanges.by_id {
        if let Some(at) = exchange.window_end() {
            broker.deadlines.insert(at, Due::ExchangeWindow { exchange: *id });
        }
    }
    broker.shared = broker.recount_shared();
    broker.in_transit = broker.recount_in_transit();
    broker.usage = broker.recount_usage();
    if !broker.rules.has(OldRule::AssignmentUnlimited) {
        broker.keep_unfinished(broker.queues.keys().copied().collect());
    }
    // In all other queues, assignment had finished before the snapshot was taken.
    broker.dirty_queues = DirtyQueues::default();
    broker.served_first.clear();
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::command::{
        Command, Destination, ExchangeKind, ExchangeSettingsPatch, NewMessage, Publish, Request,
        RoutingFields, SettingsPatch, Target,
    };
    use crate::ids::{ExchangeName, QueueName, Timestamp};
    use crate::{Meta, limits};

    fn apply(broker: &mut StateMachine, command: Command) {
        let meta = Meta {
            index: broker.index() + 1,
            at: Timestamp(1),
            digest: 0,
        };
        let applied = broker.apply(meta, &[Request { id: None, command }], &[1]);
        assert!(applied.outcomes[0].is_ok(), "{applied:?}");
    }

    /// A message to a thousand queues would else have its headers a thousand times.
    #[test]
    fn the_copies_of_a_message_have_one_address_after_a_restore_too() {
        let mut broker = StateMachine::before_log();
        let exchange = ExchangeName::new("all").unwrap();
        let kind = ExchangeKind::Fanout;
        let settings = ExchangeSettingsPatch::default();
        let name = exchange.clone();
        apply(&mut broker, Command::DeclareExchange { name, kind, settings });
        for queue in ["a", "b", "c"] {
            let name = QueueName::new(queue).unwrap();
            let settings = SettingsPatch {
                dead_letter_exchange: Some(Some(exchange.clone())),
                ..SettingsPatch::default()
            };
            let destination = Destination::Queue(name.clone());
            apply(
                &mut broker,
                Command::DeclareQueue {
                    name,
                    settings: Box::new(settings),
                },
            );
            apply(
                &mut broker,
                Command::Bind(Binding {
                    source: exchange.clone(),
                    destination,
                    routing_key: String::new(),
                    headers: None,
                }),
            );
        }
        let value = "x".repeat(limits::HEADER_BYTES_MAX - 1);
        let routing_fields = RoutingFields {
            headers: BTreeMap::from([("h".to_owned(), value)]),
            ..RoutingFields::default()
        };
        let messages = vec![NewMessage {
            routing_fields: Some(routing_fields.into()),
            ..NewMessage::default()
        }];
        let (name, mandatory) = (exchange, true);
        let target = Target::Exchange { name, mandatory };
        apply(&mut broker, Command::Publish(Publish { target, messages }));
        let to = MachineVersion::FLOOR;
        apply(&mut broker, Command::Upgrade { to });

        let mut bytes = Vec::new();
        let snapshot = broker.snapshot();
        let written = snapshot.write(&mut |piece| {
            bytes.extend_from_slice(piece);
            Ok::<_, Infallible>(())
        });
        written.unwrap();
        let restored = StateMachine::restore([Ok::<_, Infallible>(bytes)].into_iter()).unwrap();
        let routing_infos = restored.queues.values().map(|queue| {
            let record = queue.records.get(0).unwrap();
            record.routing_info().unwrap()
        });
        let routing_infos: Vec<_> = routing_infos.collect();
        assert_eq!(routing_infos.len(), 3);
        assert!(
            routing_infos
                .iter()
                .all(|routing_info| Arc::ptr_eq(routing_info, routing_infos[0]))
        );
    }
}
