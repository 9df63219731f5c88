//! [`StateMachine`], the state of the state machine, and [`apply`](StateMachine::apply), which changes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_mutants::{elsewhere_ms, mutant, shuffle};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::batch::Batch;
use crate::cluster::leadership::LeadershipStart;
use crate::cluster::wall_time::WallOffset;
use crate::command::{Command, CopyLimits, Request};
use crate::common::cached_map::CachedMap;
use crate::delivery::assign::{Pull, Waiters};
use crate::delivery::session::{ConsumerOptions, Ending, Sessions, check_credit};
use crate::effect::Effect;
use crate::event::{Event, Returned};
use crate::exchange::Exchanges;
use crate::fork::Forks;
use crate::ids::{Incarnation, Millis, NodeId, QueueId, QueueName, RequestId, Timestamp};
use crate::legacy::{OldRule, Rules};
use crate::limits::{
    CHUNKS_REMOVED_PER_ENTRY_MAX, DUE_PER_ENTRY_MAX, LEASE_MIN, REQUESTS_PER_ENTRY_MAX, SESSION_LEASE,
};
use crate::machine::deadlines::{Deadlines, Due};
use crate::machine::dirty_queues::DirtyQueues;
use crate::machine::hash::RollingHash;
use crate::machine::requests::{Admission, Executed, Requests};
use crate::message::contents::{MovedContents, SharedContents};
use crate::message::dead_letter::Ceilings;
use crate::message::dedup::KeysInTransit;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::placement::{FormerOwners, Moves, PlacementIndex, Placements, ShardRole, TtlExtensions};
use crate::policy::PolicyTable;
use crate::queue::pending_deletes::PendingDeletes;
use crate::queue::{Garbage, Queue, State, check_lease};
use crate::schedule::Schedules;
use crate::sites::Sites;
use crate::stream::NamedReaders;
use crate::tenancy::usage::{Sums, Usage};
use crate::version::MachineVersion;

/// The metadata of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The log index; higher than that of every earlier entry.
    pub index: u64,
    /// The leader's timestamp. Values above `u64::MAX / 2` are clamped to it.
    pub at: Timestamp,
    /// Hash of the entry's bytes; part of the state hash.
    pub digest: u64,
}

/// The result of applying an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// One for each request, in order.
    pub outcomes: Vec<Outcome>,
    /// The effects to perform, in order.
    pub effects: Vec<Effect>,
    /// The requests that were retries of executed ones, in order.
    pub repeated: Vec<Repeated>,
    /// What happened to messages, in order. Not a part of the state hash.
    #[serde(skip)]
    pub events: Vec<Event>,
}

/// A retried request. Its outcome and its log position are those of the original execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeated {
    /// Its index among the outcomes of the entry that retries it.
    pub ordinal: u32,
    /// Index of the entry that executed it. For a lease request that waited, this is the entry of the Lease command,
    /// not the one that answered it.
    pub index: u64,
    /// Cluster time of that entry.
    pub at: Timestamp,
}

/// The broker's state machine.
///
/// Fields marked as an index are derived from the others and are rebuilt by [`restore`](StateMachine::restore).
#[derive(Debug, Default)]
pub struct StateMachine {
    pub(crate) index: u64,
    pub(crate) now: Timestamp,
    pub(crate) wall_offset: WallOffset,
    pub(crate) hash: RollingHash,
    pub(crate) rules: Rules,
    /// Leases granted so far.
    pub(crate) grants: u64,
    /// Attaches so far.
    pub(crate) epochs: u64,
    pub(crate) queues: CachedMap<QueueId, Queue>,
    /// Index.
    pub(crate) names: BTreeMap<QueueName, QueueId>,
    pub(crate) exchanges: Exchanges,
    /// Index.
    pub(crate) shared: SharedContents,
    /// Index.
    pub(crate) in_transit: KeysInTransit,
    pub(crate) moved_contents: MovedContents,
    pub(crate) sessions: Sessions,
    pub(crate) nodes: BTreeMap<NodeId, Incarnation>,
    pub(crate) waiters: Waiters,
    pub(crate) requests: Requests,
    pub(crate) pending_deletes: PendingDeletes,
    pub(crate) access: Access,
    pub(crate) policies: PolicyTable,
    pub(crate) schedules: Schedules,
    pub(crate) readers: NamedReaders,
    pub(crate) placements: Placements,
    /// Index.
    pub(crate) placement_index: PlacementIndex,
    pub(crate) moves: Moves,
    pub(crate) ttl_extensions: TtlExtensions,
    pub(crate) sites: Sites,
    pub(crate) forks: Forks,
    /// Index: for each placed queue and exchange, a revision of its placement that includes its last change and that of the
    /// bindings to it. No rule of apply reads it, so a restore may set a later one.
    pub(crate) revisions: BTreeMap<crate::exchange::Node, u64>,
    /// Index.
    pub(crate) former_owners: FormerOwners,
    /// Set if this broker is a shard.
    pub(crate) shard_role: Option<ShardRole>,
    /// The latest ones, oldest first.
    pub(crate) leaderships: VecDeque<LeadershipStart>,
    /// Index.
    pub(crate) deadlines: Deadlines,
    /// Index.
    pub(crate) usage: Usage,
    pub(crate) copy_limits: CopyLimits,
    pub(crate) ceilings: Ceilings,
    /// Index: the queues whose dead letters wait for their fields.
    pub(crate) queues_with_unread: BTreeSet<QueueId>,
    /// Index: the queues whose [assignment](crate::delivery::assign) continues in the next entry.
    pub(crate) unfinished: BTreeSet<QueueId>,
    /// Index: the [streams](crate::stream) whose loose messages fill a block.
    pub(crate) packable: BTreeSet<QueueId>,

    /// The version that the current entry requests; in force after that entry.
    pub(crate) upgrade: Option<MachineVersion>,
    /// For each content of the current entry, the bytes before its body. None between entries.
    pub(crate) properties_bytes: Option<Arc<[u32]>>,
    /// Effects of the current entry; empty between entries.
    pub(crate) effects: Vec<Effect>,
    /// Retried requests of the current entry; empty between entries.
    pub(crate) repeated: Vec<Repeated>,
    /// Events of the current entry; empty between entries.
    pub(crate) events: Vec<Event>,
    /// The number of events of the previous entry, as a capacity hint.
    pub(crate) events_before: usize,
    /// The same for its effects.
    pub(crate) effects_before: usize,
    /// Copies that dead-letter exchanges have fanned out in the current entry.
    pub(crate) copies: usize,
    /// Changes of `usage.bytes`, other than by publishes, since the current entry [measured](Self::measure_quotas) them.
    /// None between entries.
    pub(crate) ignored_by_quotas: Option<Sums>,
    /// The duplicates, and the expired messages whose deadline was not processed yet, that assignment has removed in the current entry.
    pub(crate) ended_early: usize,
    /// The work of assignment in the current entry, in deliveries.
    pub(crate) assigned: usize,
    /// Leases of ended sessions that the current entry has returned.
    pub(crate) returned: usize,
    /// Chunks that retention has removed in the current entry.
    pub(crate) removed_chunks: usize,
    /// What the last entry has discarded, until it is [taken](Self::take_garbage).
    pub(crate) garbage: Vec<Garbage>,
    /// Dirty queues, on which assignment must run; empty between commands.
    pub(crate) dirty_queues: DirtyQueues,
    /// The dirty queues that are assigned first, in this order.
    pub(crate) served_first: VecDeque<QueueId>,
}

impl StateMachine {
    /// An empty broker under the newest rules, as the default is.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The broker before the first entry of a log. That is under version 1, because only an entry changes the rules.
    #[must_use]
    pub fn before_log() -> Self {
        Self::at(MachineVersion::V1)
    }

    /// An empty broker under the rules of a version.
    #[must_use]
    pub fn at(version: MachineVersion) -> Self {
        Self {
            rules: Rules { version },
            ..Self::default()
        }
    }

    /// [Applies](Self::apply) the entry at this index, and tells the bodies of its contents from their properties.
    ///
    /// # Panics
    ///
    /// As `apply`.
    pub fn apply_batch(&mut self, index: u64, batch: &Batch) -> Applied {
        if !self.rules.has(OldRule::PropertiesCountAsBody) && !batch.contents.is_empty() {
            self.properties_bytes = Some(batch.properties_lengths().collect());
        }
        let applied = self.apply(batch.meta(index), &batch.requests, &batch.content_lengths());
        self.properties_bytes = None;
        applied
    }

    /// Applies one entry: advances time, then executes its requests in order. Each content counts as a body without properties.
    ///
    /// `contents` has the length in bytes of each content of the entry, by number. Message *k* of the first publish
    /// takes content *k*, and so on in order; a rejected or retried publish still consumes its numbers.
    ///
    /// # Panics
    ///
    /// If the index does not grow, or an invariant is broken. The node must then stop, because its responses could be
    /// wrong.
    pub fn apply(&mut self, meta: Meta, requests: &[Request], contents: &[u32]) -> Applied {
        assert!(
            meta.index > self.index || mutant!("double-apply"),
            "entry {} comes after entry {}",
            meta.index,
            self.index
        );
        self.index = meta.index;
        let now = self.time_of(&meta);
        if requests
            .first()
            .is_some_and(|first| matches!(first.command, Command::BeginLeadership))
        {
            self.add_outage(now.since(self.now));
        }
        self.now = now;
        self.copies = 0;
        self.ended_early = 0;
        self.assigned = 0;
        self.returned = 0;
        self.removed_chunks = 0;
        self.garbage.clear();
        while let Some(queue) = self.unfinished.pop_first() {
            self.dirty_queues.insert(queue);
        }
        self.events.reserve(self.events_before);
        self.effects.reserve(self.effects_before);
        self.process_due();

        let mut outcomes = Vec::with_capacity(requests.len());
        let mut next_content = 0;
        for (ordinal, request) in requests.iter().enumerate() {
            let content = Contents {
                first: next_content,
                bytes: contents,
            };
            next_content += request.command.contents();
            outcomes.push(self.request(request, ordinal, content));
            self.assign_dirty_queues();
        }
        if !self.policies.sweeps.is_empty() {
            self.sweep_policies();
            self.assign_dirty_queues();
        }
        let rules = self.rules;
        if let Some(to) = self.upgrade.take() {
            self.upgrade_to(to);
        }
        self.drop_pending_deletes();
        self.continue_ttl_extensions();
        self.ignored_by_quotas = None;
        if !self.unfinished.is_empty() {
            let queues = std::mem::take(&mut self.unfinished);
            self.keep_unfinished(queues);
        }
        self.events_before = self.events.len();
        self.effects_before = self.effects.len();

        let applied = Applied {
            outcomes,
            effects: std::mem::take(&mut self.effects),
            repeated: std::mem::take(&mut self.repeated),
            events: std::mem::take(&mut self.events),
        };
        self.hash.update(rules, &meta, &applied);
        applied
    }

    /// The time of the next deadline. A time in the past means that the last entry could not process all that was due.
    /// Any entry with a later timestamp processes it, even an empty one.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let has_work = !self.policies.sweeps.is_empty() || !self.unfinished.is_empty();
        [
            self.deadlines.next(),
            self.requests.next_deadline(),
            self.background_work_deadline(),
            has_work.then_some(self.now),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Index of the last entry.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Cluster time: the highest timestamp of any entry.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// The version that the next entry is applied under.
    #[must_use]
    pub fn machine_version(&self) -> MachineVersion {
        self.rules.version
    }

    /// The state hash, which is equal on brokers that applied the same entries.
    #[must_use]
    pub fn state_hash(&self) -> u128 {
        self.hash.value()
    }

    /// Whether a request would be treated as a retry and not executed again.
    #[must_use]
    pub fn knows_request(&self, id: RequestId) -> bool {
        self.requests.knows(id)
    }

    /// The latest incarnation that a node has announced.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.nodes.get(&node).copied()
    }

    fn request(&mut self, request: &Request, ordinal: usize, contents: Contents<'_>) -> Outcome {
        if ordinal >= REQUESTS_PER_ENTRY_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "{REQUESTS_PER_ENTRY_MAX} requests in one entry"
            )));
        }
        let Some(id) = request.id else {
            return self.execute(request, ordinal, contents);
        };
        let (admission, given_up) = self.requests.admit(id, self.now);
        for (client, sequence) in given_up {
            self.remove_waiter(client, sequence);
        }
        match admission {
            Admission::New => {
                let outcome = self.execute(request, ordinal, contents);
                // A lease call polls the partitions under one id, and may come back to this one.
                if self.shard_role.is_some()
                    && matches!(&outcome, Ok(Reply::Leased(leased)) if leased.is_empty())
                    || matches!(outcome, Err(Rejection::Moving(_)))
                {
                    return outcome;
                }
                let executed = Executed {
                    outcome: outcome.clone(),
                    index: self.index,
                    at: self.now,
                };
                self.requests.remember(id, executed);
                outcome
            }
            Admission::Repeated(Executed { outcome, index, at }) => {
                if let (Ok(Reply::Waiting), Command::Lease { node, .. }) = (&outcome, &request.command) {
                    self.retarget(id, *node);
                }
                let ordinal = u32::try_from(ordinal).expect("it is below REQUESTS_PER_ENTRY_MAX");
                self.repeated.push(Repeated { ordinal, index, at });
                outcome
            }
            Admission::Refused(rejection) => Err(rejection),
        }
    }

    fn execute(&mut self, request: &Request, ordinal: usize, mut contents: Contents<'_>) -> Outcome {
        self.check_not_moving(request)?;
        match &request.command {
            Command::DeclareQueue { name, settings } => self.declare_queue(name, settings, ordinal),
            Command::UpdateQueue { name, settings } => self.update_queue(name, settings),
            Command::PurgeQueue { name, states } => self.purge_queue(name, *states),
            Command::DeleteQueue {
                name,
                if_empty,
                if_unused,
            } => self.delete_queue(name, *if_empty, *if_unused),
            Command::DeleteQueueIgnoringLeases {
                name,
                if_empty,
                if_unused,
            } => self.delete_queue_ignoring_leases(name, *if_empty, *if_unused),
            Command::Publish(publish) => {
                let (first, contents) = contents.next(publish.messages.len());
                self.publish(publish, first, contents).map(Reply::Published)
            }
            Command::Offer(publish) => {
                let (first, contents) = contents.next(publish.messages.len());
                self.offer(publish, first, contents)
            }
            Command::Lease {
                queue,
                count_max,
                lease,
                wait,
                node,
            } => self.pull(&Pull {
                request: request.id,
                queue,
                count_max: *count_max,
                lease: *lease,
                wait: *wait,
                node: *node,
            }),
            Command::Settle { settlements } => self.settle(settlements),
            Command::AttachSession {
                session,
                node,
                incarnation,
            } => self.attach_session(*session, *node, *incarnation, true),
            Command::AttachConnection {
                session,
                node,
                incarnation,
            } => self.attach_session(*session, *node, *incarnation, false),
            Command::CloseSession { session, epoch } => self.close_session(*session, *epoch, Ending::Closed),
            Command::InterruptSession { session, epoch } => {
                self.close_session(*session, *epoch, Ending::Interrupted)
            }
            Command::Consume {
                session,
                consumer,
                queue,
                credit,
                lease,
                name,
                priority,
            } => {
                let asked = ConsumerOptions {
                    credit: *credit,
                    lease: *lease,
                    name,
                    priority: *priority,
                    exclusive: false,
                    pauses_on_expiry: false,
                };
                check_credit(*credit, crate::limits::CREDIT_MAX)?;
                check_lease("lease_ms", *lease)?;
                (self.queue_named(queue)).map_or(Ok(()), |id| self.check_leasable(id))?;
                self.consume(*session, *consumer, queue, &asked)
            }
            Command::Subscribe {
                session,
                consumer,
                queue,
                credit,
                lease,
                name,
                priority,
                exclusive,
            } => {
                let pauses_on_expiry =
                    lease.is_some() && !self.rules.has(OldRule::ExpiredSubscriberContinues);
                let lease = lease.unwrap_or(SESSION_LEASE).clamp(LEASE_MIN, SESSION_LEASE);
                let asked = ConsumerOptions {
                    credit: *credit,
                    lease: Some(lease),
                    name,
                    priority: *priority,
                    exclusive: *exclusive,
                    pauses_on_expiry,
                };
                check_credit(*credit, self.credit_max())?;
                let leases_from = self.queue_named(queue).filter(|_| *credit > 0);
                leases_from.map_or(Ok(()), |id| self.check_leasable(id))?;
                self.consume(*session, *consumer, queue, &asked)
            }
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
            Command::SetSharedCredit {
                session,
                group,
                credit,
            } => self.set_shared_credit(*session, *group, *credit),
            Command::DeclareVhost { name } => self.declare_vhost(name),
            Command::DeleteVhost { name, if_empty } => self.delete_vhost(name, *if_empty),
            Command::ChangeAccess(change) => self.change_access(change),
            Command::SetPolicy(policy) => self.set_policy(policy),
            Command::ClearPolicy(id) => self.clear_policy(id),
            Command::ChangeSchedule { name, change } => self.change_schedule(name, change, contents),
            Command::ChangePlacement(change) => self.change_placement(change),
            Command::Define(define) => self.define(define),
            Command::CancelConsumer { session, consumer } => self.cancel_consumer(*session, *consumer),
            Command::SetCreditInEpoch { session, epoch, .. } if !self.is_of_epoch(*session, *epoch) => Err(
                crate::queue::invalid("epoch", "the session was attached again since".to_owned()),
            ),
            Command::SetCredit {
                session,
                consumer,
                credit,
            }
            | Command::SetCreditInEpoch {
                session,
                consumer,
                credit,
                ..
            } => self.set_credit(*session, *consumer, *credit),
            Command::SetLinkCredit {
                session,
                consumer,
                passed,
                credit,
            } => self.set_link_credit(*session, *consumer, *passed, *credit),
            Command::NodeUp { node, incarnation } => self.node_up(*node, *incarnation),
            Command::NodeDown { node, incarnation } => self.node_down(*node, *incarnation),
            Command::DetachSession { session, epoch } => self.detach_session(*session, *epoch),
            Command::NodeSilent { node, incarnation } => self.node_silent(*node, *incarnation),
            Command::AbortSession { session, epoch } => self.close_session(*session, *epoch, Ending::Broken),
            Command::NodeGone { node, incarnation } => self.node_gone(*node, *incarnation),
            Command::BeginLeadership => self.record_leadership(),
            Command::SetWallOffset(offset) => self.set_wall_offset(*offset),
            Command::RouteLetters { queue, letters } => self.route_letters(*queue, letters, &BTreeMap::new()),
            Command::ChangeSites(change) => self.change_sites(change),
            Command::ChangeShard(change) => self.change_shard(change, contents),
            Command::SetCopyLimits(limits) => self.set_copy_limits(limits),
            Command::TrimStream { name, before } => self.trim_stream(name, *before),
            Command::Pack(pack) => self.pack(*pack, contents),
            Command::ChangeReader {
                queue,
                reader,
                change,
            } => self.change_reader(queue, reader, *change, &Default::default()),
            Command::ChangeReaderAs {
                queue,
                reader,
                change,
                caller,
            } => self.change_reader(queue, reader, *change, caller),
            Command::Tick => Ok(Reply::Done),
            Command::Upgrade { to } => {
                self.upgrade = self.upgrade.max(Some(*to));
                Ok(Reply::Done)
            }
            Command::PauseQueue { name, paused } => self.pause_queue(name, *paused),
            Command::DeclareExchange { name, kind, settings } => {
                self.declare_exchange(name, *kind, settings, ordinal)
            }
            Command::UpdateExchange { name, settings } => self.update_exchange(name, settings),
            Command::DeleteExchange { name, if_unused } => self.delete_exchange(name, *if_unused),
            Command::DeleteExchangeIfNoSource { name } => self.delete_exchange_if_no_source(name),
            Command::Bind(binding) => self.bind(binding),
            Command::BindAsDeclared { binding, arguments } => self.bind_as_declared(binding, arguments),
            Command::Unbind(binding) => self.unbind(binding),
            Command::Transact {
                settlements,
                publishes,
            } => self.transact(settlements, publishes, contents),
            Command::Operate {
                queue,
                messages,
                operation,
            } => self.operate(queue, messages, operation),
        }
    }

    /// Cluster time depends only on the log, and never goes back.
    fn time_of(&self, meta: &Meta) -> Timestamp {
        let stamp = meta.at.min(Timestamp::LATEST);
        if mutant!("time-goes-back") {
            return stamp;
        }
        // From the first entry on, the nodes would stop before they have formed a cluster.
        if mutant!("local-clock") && self.grants > 0 {
            return self.now.max(stamp).after(Millis(elsewhere_ms()));
        }
        self.now.max(stamp)
    }

    /// Runs after each command and after the deadlines, so that their consequences are applied before the next command.
    pub(crate) fn assign_dirty_queues(&mut self) {
        self.delete_unused_exchanges();
        if mutant!("map-order") {
            let mut queues: Vec<QueueId> = std::iter::from_fn(|| self.dirty_queues.pop_first()).collect();
            shuffle(&mut queues);
            queues.into_iter().for_each(|queue| self.assign(queue));
        }
        while let Some(queue) = self
            .served_first
            .pop_front()
            .or_else(|| self.dirty_queues.pop_first())
        {
            self.assign(queue);
        }
    }

    /// Processes due deadlines, oldest first, up to the limit of one entry.
    fn process_due(&mut self) {
        for _ in 0..DUE_PER_ENTRY_MAX {
            match self.next_due() {
                Some(Due::Message { queue, position }) => self.message_due(queue, position),
                Some(Due::Waiter { client, sequence }) => self.answer(client, sequence, Vec::new()),
                Some(Due::Orphan { session }) => self.end_session(session, Ending::Interrupted),
                Some(Due::Suspects { queue }) => self.end_suspects_wait(queue),
                Some(Due::Trial { session, consumer }) => self.end_trial(session, consumer),
                Some(Due::Pause { session, consumer }) => self.end_timeout_pause(session, consumer),
                Some(Due::Bucket { queue, key }) => self.refill_bucket(queue, key),
                Some(Due::MovedConsumers { queue }) => self.stop_awaiting_consumers(queue),
                Some(Due::Queue { queue }) => self.queue_due(queue),
                Some(Due::Backlog { queue }) => self.retry_backlog(queue),
                Some(Due::QueueWindow { queue }) => self.sweep_queue_window(queue),
                Some(Due::ExchangeWindow { exchange }) => {
                    self.change_exchange_window(exchange, |exchange| exchange.dedup.forget_some());
                }
                Some(Due::Retention { queue }) if self.removed_chunks < CHUNKS_REMOVED_PER_ENTRY_MAX => {
                    self.follow_stream(queue);
                }
                None if self.requests.next_deadline().is_some_and(|at| at <= self.now) => {
                    for (client, sequence) in self.requests.forget_longest_silent() {
                        self.remove_waiter(client, sequence);
                    }
                }
                Some(Due::Retention { .. }) | None => break,
            }
        }
        self.assign_dirty_queues();
    }

    fn message_due(&mut self, queue: QueueId, position: u64) {
        if self.catch_up_ttl(queue, position) {
            return;
        }
        let record = self.record(queue, position);
        match record.state {
            State::Leased(ref lease) => {
                self.lease_ran_out(queue, lease.holder);
                self.time_out_holder(queue, position);
                self.return_link_credit_of(queue, position);
                match self.is_free_timeout(queue, position) {
                    true => self.take_back_timed_out(queue, position),
                    false => self.fail(queue, position, Returned::LeaseExpired, "lease expired", None),
                }
            }
            State::Delayed { .. } if self.existing_queue(queue).head.settings.is_delay_queue() => {
                self.release_delayed(queue, position);
            }
            State::Delayed { .. } if !self.is_expired(queue, position, record) => {
                self.end_delay(queue, position);
            }
            State::Delayed { .. } | State::Ready => self.expire(queue, position),
            State::Dead { .. } => unreachable!("nothing falls due in a dead set"),
        }
    }
}

/// A cursor over the contents of an entry.
#[derive(Clone, Copy)]
pub(crate) struct Contents<'a> {
    first: usize,
    bytes: &'a [u32],
}

impl<'a> Contents<'a> {
    /// Takes up to `count` contents. Returns the number of the first and their lengths.
    pub(crate) fn next(&mut self, count: usize) -> (u32, &'a [u32]) {
        let first = self.first;
        self.first += count;
        let end = self.bytes.len().min(self.first);
        let bytes = self.bytes.get(first..end).unwrap_or_default();
        (u32::try_from(first).unwrap_or(u32::MAX), bytes)
    }
}
