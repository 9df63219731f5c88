//! Read-only views of the broker's state.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::access::User;
use crate::browse::ExchangeView;
use crate::command::{Binding, ExchangeKind, ExchangeSettings, Settings};
use crate::delivery::link_credit::LinkCredit;
use crate::delivery::session::Consumer;
use crate::exchange::Exchange;
use crate::ids::{
    ClientId, ConsumerId, ExchangeName, Incarnation, Millis, NodeId, QueueId, QueueName, SessionId,
    Timestamp, VhostName,
};
use crate::limits::{self, SESSION_LEASE};
use crate::machine::state_machine::StateMachine;
use crate::policy::{Policies, PolicyTable};
use crate::queue::{Holder, Queue, Recipient};

/// A queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueView {
    /// Its name.
    pub name: QueueName,
    /// Differs between two queues that had the same name one after the other.
    pub id: QueueId,
    /// Its settings.
    pub settings: Settings,
    /// The policies that its settings include.
    pub policies: Policies,
    /// What it holds, and what went through it.
    pub counts: QueueCounts,
    /// Delivery is paused.
    pub paused: bool,
    /// With a single active consumer: the name of the active one, or if it has
    /// none its session and id as `SESSION.ID`.
    pub active_consumer: Option<String>,
    /// The times of its oldest messages.
    pub oldest: Oldest,
    /// Set by a node that could not read all partitions of a placed queue.
    #[serde(skip)]
    pub partial: Option<Partial>,
}

/// The times of a queue's oldest messages. A format between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Oldest {
    /// When the ready message was published that has waited longest, whatever its priority or group.
    pub ready: Option<Timestamp>,
    /// When the message was published that has been leased for longest.
    pub leased: Option<Timestamp>,
    /// When the message of `ready` became due, which is where its age starts.
    pub ready_due: Option<Timestamp>,
    /// The same for the message of `leased`.
    pub leased_due: Option<Timestamp>,
}

impl Oldest {
    /// Includes another partition.
    pub fn add(&mut self, other: &Self) {
        let earlier = |own: Option<Timestamp>, other| own.into_iter().chain(other).min();
        *self = Self {
            ready: earlier(self.ready, other.ready),
            leased: earlier(self.leased, other.leased),
            ready_due: earlier(self.ready_due, other.ready_due),
            leased_due: earlier(self.leased_due, other.leased_due),
        };
    }
}

/// Marks counts and rates that are not current, because a partition did not answer. Of two marks, the greater is the worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Partial {
    /// They include an earlier read of that partition, which has this age.
    Stale(Millis),
    /// They leave out a partition that this node has never read.
    Incomplete,
}

impl Partial {
    /// None if a partition is left out.
    #[must_use]
    pub fn age_ms(self) -> Option<u64> {
        match self {
            Self::Stale(age) => Some(age.0),
            Self::Incomplete => None,
        }
    }
}

/// What a queue holds, and what went through it since it was declared:
/// `published = ready + delayed + leased + dead + acked + expired +
/// dead_lettered + dropped + deleted + moved + replaced`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueCounts {
    /// Messages that can be leased, or all messages of a stream.
    pub ready: u64,
    /// Messages whose delay has not passed.
    pub delayed: u64,
    /// Messages that are leased.
    pub leased: u64,
    /// Messages in the queue's dead set.
    pub dead: u64,
    /// Those of them that wait for their dead-letter target.
    pub dead_letter_backlog: u64,
    /// Bytes of the messages in those four states.
    pub bytes: u64,
    /// Consumers, whether or not they can take a message now.
    pub consumers: u64,
    /// Messages that entered, also as dead letters of another queue.
    pub published: u64,
    /// Messages acked.
    pub acked: u64,
    /// Messages that expired in this queue.
    pub expired: u64,
    /// Messages that went to another queue as dead letters.
    pub dead_lettered: u64,
    /// Messages evicted by a limit, or discarded as dead letters without a target.
    pub dropped: u64,
    /// Messages that a user removed: purged, or one by one.
    pub deleted: u64,
    /// Messages that a user moved to another queue.
    pub moved: u64,
    /// Leases of a message that had been leased before.
    pub redelivered: u64,
    /// Groups that have messages, in any state.
    pub groups: u64,
    /// Messages dropped as duplicates.
    pub duplicates: u64,
    /// Messages that a later one with their dedup id has replaced or cancelled. Nodes send it by itself.
    #[serde(skip)]
    pub replaced: u64,
}

/// The recipients that could take a message of a queue now, ignoring a pause or a single active consumer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// Consumers with free credit, in sessions that are attached.
    pub consumers: u64,
    /// Lease commands that wait.
    pub leases: u64,
}

/// What went through an exchange since it was declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeCounts {
    /// Its name.
    pub name: ExchangeName,
    /// Messages published to it, or routed through it.
    pub received: u64,
    /// Messages that it had no route for.
    pub unroutable: u64,
    /// Messages dropped as duplicates.
    pub duplicates: u64,
}

/// Sums over the broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Queues.
    pub queues: u64,
    /// Exchanges.
    pub exchanges: u64,
    /// Bindings of all of them.
    pub bindings: u64,
    /// The counts of all queues together.
    pub counts: QueueCounts,
    /// Those of the ready messages that are in streams. No consumer removes them, and they take almost no memory.
    pub streamed: u64,
    /// Sessions, orphaned ones included.
    pub sessions: u64,
    /// Lease commands that wait.
    pub waiters: u64,
    /// Clients whose outcomes are remembered.
    pub clients: u64,
    /// Leases granted so far.
    pub grants: u64,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionView {
    /// Its id.
    pub id: SessionId,
    /// The node that holds its connection, or held it last.
    pub node: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// Of its last attach.
    pub epoch: u64,
    /// Set while it has no connection: the session ends at this time unless it is attached again.
    pub orphaned_until: Option<Timestamp>,
    /// Its consumers, by id.
    pub consumers: Vec<ConsumerView>,
    /// Leases that it owns.
    pub leases: u64,
}

/// A consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerView {
    /// Within its session.
    pub id: ConsumerId,
    /// What it consumes.
    pub queue: QueueName,
    /// Most unsettled deliveries.
    pub credit: u32,
    /// Unsettled deliveries. Above the credit if that was lowered.
    pub in_flight: u32,
    /// How long its leases last. None: until its session ends.
    pub lease: Option<Millis>,
    /// For people.
    pub name: String,
    /// Its unused link credit, if it has link credit in place of `credit`. It is not sent between nodes.
    #[serde(skip)]
    pub link_credit: Option<u32>,
}

/// The leases of one queue that a session holds under one consumer id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLeases {
    /// The node of the session.
    pub node: NodeId,
    /// How many they are.
    pub count: u32,
    /// When the oldest began.
    pub since: Timestamp,
}

/// Who holds the leases of a queue. An id may be [`ConsumerId::GET`], or that of a cancelled consumer.
pub type LeaseHolders = BTreeMap<(SessionId, ConsumerId), HeldLeases>;

impl StateMachine {
    /// One queue.
    #[must_use]
    pub fn queue(&self, name: &QueueName) -> Option<QueueView> {
        self.names.get(name).map(|id| self.queue_view(*id))
    }

    /// The settings of one queue.
    #[must_use]
    pub fn settings(&self, name: &QueueName) -> Option<&Settings> {
        self.names.get(name).map(|id| &*self.queues[id].head.settings)
    }

    /// The queue that has a name.
    #[must_use]
    pub fn queue_named(&self, name: &QueueName) -> Option<QueueId> {
        self.names.get(name).copied()
    }

    /// Counts the recipients of a queue, in linear time.
    #[must_use]
    pub fn demand(&self, name: &QueueName) -> Option<Demand> {
        let recipients = &self.existing_queue(*self.names.get(name)?).recipients;
        let leases = recipients
            .values()
            .filter(|recipient| matches!(recipient, Recipient::Waiter(..)))
            .count() as u64;
        Some(Demand {
            consumers: recipients.len() as u64 - leases,
            leases,
        })
    }

    /// The names of the queues of a vhost, those after the given one.
    pub fn queue_names_in<'a>(
        &'a self,
        vhost: &'a VhostName,
        after: Option<&QueueName>,
    ) -> impl Iterator<Item = &'a QueueName> + use<'a> {
        let start = after.cloned().unwrap_or_else(|| QueueName::before_all_in(vhost));
        let names = self.names.range((Bound::Excluded(start), Bound::Unbounded));
        names
            .map(|(name, _)| name)
            .take_while(|name| name.vhost() == vhost.as_str())
    }

    /// The names of the exchanges of a vhost, those after the given one.
    pub fn exchange_names_in<'a>(
        &'a self,
        vhost: &'a VhostName,
        after: Option<&ExchangeName>,
    ) -> impl Iterator<Item = &'a ExchangeName> + use<'a> {
        let start = after
            .cloned()
            .unwrap_or_else(|| ExchangeName::before_all_in(vhost));
        let names = self
            .exchanges
            .names
            .range((Bound::Excluded(start), Bound::Unbounded));
        names
            .map(|(name, _)| name)
            .take_while(|name| name.vhost() == vhost.as_str())
    }

    /// The kind and the settings of one exchange.
    #[must_use]
    pub fn exchange_settings(&self, name: &ExchangeName) -> Option<(ExchangeKind, &ExchangeSettings)> {
        let head = &self.exchanges.existing(*self.exchanges.names.get(name)?).head;
        Some((head.kind, &head.settings))
    }

    /// What one queue holds.
    #[must_use]
    pub fn counts(&self, name: &QueueName) -> Option<QueueCounts> {
        self.names.get(name).map(|id| self.existing_queue(*id).counts())
    }

    /// The consumers of one queue, each with its session and the node of that.
    #[must_use]
    pub fn consumers(&self, name: &QueueName) -> Option<Vec<(SessionId, NodeId, ConsumerView)>> {
        let consumers = self
            .existing_queue(*self.names.get(name)?)
            .consumers
            .iter()
            .map(|(session, id)| {
                let held = &self.sessions.by_id[session];
                (
                    *session,
                    held.head.node,
                    self.consumer_view(*id, &held.consumers[id]),
                )
            });
        Some(consumers.collect())
    }

    /// The sessions that hold leases of one queue. Walks through its leases.
    #[must_use]
    pub fn lease_holders(&self, name: &QueueName) -> Option<LeaseHolders> {
        let mut holders = LeaseHolders::new();
        for lease in self.existing_queue(*self.names.get(name)?).leases() {
            if let Holder::Consumer { session, consumer } = lease.holder
                && let Some(owner) = self.sessions.by_id.get(&session)
            {
                let oldest = HeldLeases {
                    node: owner.head.node,
                    count: 0,
                    since: lease.since,
                };
                holders.entry((session, consumer)).or_insert(oldest).count += 1;
            }
        }
        Some(holders)
    }

    fn consumer_view(&self, id: ConsumerId, consumer: &Consumer) -> ConsumerView {
        let queue = &self.queues[&consumer.queue].head;
        let lease = consumer.lease.unwrap_or(queue.settings.lease);
        ConsumerView {
            id,
            queue: queue.name.clone(),
            credit: consumer.credit,
            in_flight: consumer.in_flight,
            lease: (lease < SESSION_LEASE).then_some(lease),
            name: consumer.name.clone(),
            link_credit: consumer.link_credit.as_deref().map(LinkCredit::unused),
        }
    }

    /// Up to `limit` queues of all vhosts by name, those after the given one.
    #[must_use]
    pub fn queues(&self, after: Option<&QueueName>, limit: usize) -> Vec<QueueView> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let names = self.names.range::<QueueName, _>((start, Bound::Unbounded));
        names.take(limit).map(|(_, id)| self.queue_view(*id)).collect()
    }

    /// The number of queues.
    #[must_use]
    pub fn queue_count(&self) -> u64 {
        self.names.len() as u64
    }

    /// In the root: whether a queue was declared and has been deleted. Ids are not reused, so that is final, also in a copy
    /// that lags.
    #[must_use]
    pub fn is_queue_deleted(&self, id: QueueId) -> bool {
        let queue = self.queues.get(&id);
        id.declared_at() <= self.index && queue.is_none_or(|queue| queue.head.settings.is_backlog_queue())
    }

    /// The name of a queue, if it still exists.
    #[must_use]
    pub fn name_of_queue(&self, id: QueueId) -> Option<&QueueName> {
        self.queues.get(&id).map(|queue| &queue.head.name)
    }

    /// Bytes of the contents of all messages, those of dead sets and histories included. One that is in several queues counts once in
    /// each. Walks through the queues.
    #[must_use]
    pub fn content_bytes(&self) -> u64 {
        let queues = self.queues.values();
        queues
            .map(|queue| queue.tallies.all().bytes + queue.stream.as_ref().map_or(0, |it| it.tally.bytes))
            .sum()
    }

    /// What clients can create up to a limit for the whole cluster: the name, the count and the limit of each. Walks through the users.
    #[must_use]
    pub fn limited_counts(&self) -> [(&'static str, usize, usize); 15] {
        let of_users = |count: fn(&User) -> usize| self.users().values().map(|user| count(user)).sum();
        let [queues, exchanges, bindings, schedules, policies] = self.definition_counts();
        [
            ("queues", queues, limits::QUEUES_MAX),
            ("exchanges", exchanges, limits::EXCHANGES_MAX),
            ("bindings", bindings, limits::BINDINGS_MAX),
            ("schedules", schedules, limits::SCHEDULES_MAX),
            ("policies", policies, limits::POLICIES_MAX),
            ("named readers", self.readers.count, self.readers.limit()),
            ("sessions", self.sessions.by_id.len(), limits::SESSIONS_MAX),
            (
                "waiting lease calls",
                self.waiters.by_request.len(),
                limits::WAITERS_MAX,
            ),
            ("vhosts", self.access.vhosts.len(), limits::VHOSTS_MAX),
            ("users", self.users().len(), limits::USERS_MAX),
            (
                "permissions",
                of_users(|user| user.permissions.len()),
                limits::PERMISSIONS_MAX,
            ),
            (
                "topic permissions",
                of_users(|user| user.topic_permissions.len()),
                limits::PERMISSIONS_MAX,
            ),
            ("API tokens", self.api_tokens().len(), limits::API_TOKENS_MAX),
            (
                "global parameters",
                self.parameters().len(),
                limits::PARAMETERS_MAX,
            ),
            ("issuers", self.access.issuers.len(), limits::ISSUERS_MAX),
        ]
    }

    /// The numbers of queues, exchanges, bindings, schedules and policies.
    #[must_use]
    pub fn definition_counts(&self) -> [usize; 5] {
        [
            self.queues.len(),
            self.exchanges.by_id.len(),
            self.exchanges.bindings,
            self.schedules.by_name.len(),
            self.policies.len(),
        ]
    }

    /// The groups of all queues that have no messages, and a rate-limit bucket that is refilling.
    #[must_use]
    pub fn empty_groups(&self) -> u64 {
        self.queues.values().map(|queue| queue.groups.empty_count()).sum()
    }

    /// Whether this binding exists.
    #[must_use]
    pub fn has_binding(&self, binding: &Binding) -> bool {
        (self.exchanges.id(&binding.source))
            .is_ok_and(|source| self.exchanges.existing(source).bindings.contains(binding))
    }

    fn queue_view(&self, id: QueueId) -> QueueView {
        let queue = self.existing_queue(id);
        let (ready, leased) = (queue.oldest_ready(), queue.oldest_leased());
        QueueView {
            name: queue.head.name.clone(),
            id,
            settings: queue.head.settings.as_ref().clone(),
            policies: self
                .policies
                .applied(queue.head.name.vhost(), &*queue.head.settings),
            counts: queue.counts(),
            paused: queue.head.paused,
            active_consumer: queue.head.active.map(|active| self.consumer_name(active)),
            oldest: Oldest {
                ready: ready.map(|(_, record)| record.published_at),
                leased: leased.map(|(_, record)| record.published_at),
                ready_due: ready.map(|(position, record)| queue.due_at(position, record)),
                leased_due: leased.map(|(position, record)| queue.due_at(position, record)),
            },
            partial: None,
        }
    }

    fn consumer_name(&self, (session, id): (SessionId, ConsumerId)) -> String {
        match self.sessions.by_id[&session].consumers[&id].name.as_str() {
            "" => format!("{}.{}", session.0, id.0),
            name => name.to_owned(),
        }
    }

    /// What a consumer calls itself; empty if it has no name.
    #[must_use]
    pub fn name_of_consumer(&self, session: SessionId, consumer: ConsumerId) -> Option<&str> {
        let session = self.sessions.by_id.get(&session)?;
        session
            .consumers
            .get(&consumer)
            .map(|consumer| consumer.name.as_str())
    }

    /// One exchange.
    #[must_use]
    pub fn exchange(&self, name: &ExchangeName) -> Option<ExchangeView> {
        let id = self.exchanges.names.get(name)?;
        Some(self.exchanges.existing(*id).view(&self.policies))
    }

    /// Up to `limit` exchanges by name, those after the given one.
    #[must_use]
    pub fn exchanges(&self, after: Option<&ExchangeName>, limit: usize) -> Vec<ExchangeView> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let names = self
            .exchanges
            .names
            .range::<ExchangeName, _>((start, Bound::Unbounded));
        let views = names
            .take(limit)
            .map(|(_, id)| self.exchanges.existing(*id).view(&self.policies));
        views.collect()
    }

    /// Up to `limit` exchanges by name, those after the given one, without their
    /// bindings.
    #[must_use]
    pub fn exchange_counts(&self, after: Option<&ExchangeName>, limit: usize) -> Vec<ExchangeCounts> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let names = self
            .exchanges
            .names
            .range::<ExchangeName, _>((start, Bound::Unbounded));
        let counts = names.take(limit).map(|(name, id)| {
            let head = &self.exchanges.existing(*id).head;
            ExchangeCounts {
                name: name.clone(),
                received: head.received,
                unroutable: head.unroutable,
                duplicates: head.duplicates,
            }
        });
        counts.collect()
    }

    /// Sums over all queues; walks through them.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals {
            queues: self.queues.len() as u64,
            exchanges: self.exchanges.by_id.len() as u64,
            bindings: self.exchanges.bindings as u64,
            sessions: self.sessions.by_id.len() as u64,
            waiters: self.waiters.by_request.len() as u64,
            clients: self.requests.clients().len() as u64,
            grants: self.grants,
            ..Totals::default()
        };
        for queue in self.queues.values() {
            let counts = queue.counts();
            totals.counts.add(&counts);
            totals.streamed += counts.ready * u64::from(queue.head.settings.is_stream());
        }
        totals
    }

    /// One session.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<SessionView> {
        let session = self.sessions.by_id.get(&id)?;
        let consumers = session
            .consumers
            .iter()
            .map(|(id, consumer)| self.consumer_view(*id, consumer));
        Some(SessionView {
            id,
            node: session.head.node,
            incarnation: session.head.incarnation,
            epoch: session.head.epoch,
            orphaned_until: session.head.orphaned_until,
            consumers: consumers.collect(),
            leases: session.leases.count() as u64,
        })
    }

    /// The epoch of a session that has no connection for the moment.
    #[must_use]
    pub fn detached_epoch(&self, id: SessionId) -> Option<u64> {
        let session = self.sessions.by_id.get(&id)?;
        (!session.is_attached()).then_some(session.head.epoch)
    }

    /// The sessions without a connection, each with the epoch of its last attach.
    pub fn detached_sessions(&self) -> impl Iterator<Item = (SessionId, u64)> {
        let detached = self.sessions.by_id.iter().filter(|(_, it)| !it.is_attached());
        detached.map(|(id, session)| (*id, session.head.epoch))
    }

    /// The sessions whose connection a node holds, or held last.
    pub fn sessions_on(&self, node: NodeId) -> impl Iterator<Item = SessionId> + '_ {
        self.sessions.on_node(node)
    }

    /// The nodes that have sessions or waiting lease requests, with their last known incarnations.
    #[must_use]
    pub fn nodes_with_sessions(&self) -> Vec<(NodeId, Incarnation)> {
        let holds = |node: NodeId| {
            let waits = (node, ClientId(0), 0)..=(node, ClientId(u64::MAX), u64::MAX);
            self.sessions.on_node(node).next().is_some() || self.waiters.by_node.range(waits).next().is_some()
        };
        self.nodes().filter(|(node, _)| holds(*node)).collect()
    }

    /// The nodes that have sessions which end with their process: each with its incarnation and one such session.
    pub fn nodes_with_connections(&self) -> impl Iterator<Item = (NodeId, Incarnation, SessionId)> + '_ {
        self.nodes().filter_map(|(node, incarnation)| {
            let mut sessions = self.sessions.on_node(node);
            let id = sessions.find(|id| !self.sessions.by_id[id].is_resumable)?;
            Some((node, incarnation, id))
        })
    }

    /// Every node that was ever up, with its last known incarnation.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, Incarnation)> + '_ {
        self.nodes.iter().map(|(node, incarnation)| (*node, *incarnation))
    }
}

impl Exchange {
    fn view(&self, policies: &PolicyTable) -> ExchangeView {
        ExchangeView {
            name: self.head.name.clone(),
            kind: self.head.kind,
            settings: self.head.settings.clone(),
            policies: policies.applied(self.head.name.vhost(), &self.head.settings),
            received: self.head.received,
            unroutable: self.head.unroutable,
            duplicates: self.head.duplicates,
            bindings: self.bindings.iter().map(|binding| (**binding).clone()).collect(),
            binding_arguments: self.binding_arguments.clone(),
        }
    }
}

impl Queue {
    pub(crate) fn counts(&self) -> QueueCounts {
        // Until a move has switched, its source counts the messages.
        if self.head.settings.seal.is_some_and(|seal| seal.is_target) {
            return QueueCounts {
                consumers: self.consumers.len() as u64,
                ..QueueCounts::default()
            };
        }
        let totals = self.head.totals;
        QueueCounts {
            ready: self.tallies.ready.count + self.streamed().count,
            delayed: self.tallies.delayed.count,
            leased: self.tallies.leased.count,
            dead: self.tallies.dead.count,
            dead_letter_backlog: self.backlog.len() as u64,
            bytes: self.stored().bytes,
            consumers: self.consumers.len() as u64,
            published: totals.published,
            acked: totals.acked,
            expired: totals.expired,
            dead_lettered: totals.dead_lettered,
            dropped: totals.dropped,
            deleted: totals.deleted,
            moved: totals.moved,
            replaced: totals.replaced,
            redelivered: totals.redelivered,
            groups: self.groups.count(),
            duplicates: totals.duplicates,
        }
    }
}

impl Totals {
    /// The messages that have a record in memory: those of all states, outside streams.
    #[must_use]
    pub fn queued(&self) -> u64 {
        let QueueCounts {
            ready,
            delayed,
            leased,
            dead,
            ..
        } = self.counts;
        ready + delayed + leased + dead - self.streamed
    }
}

impl QueueCounts {
    /// Adds the counts of another queue.
    pub fn add(&mut self, other: &Self) {
        self.ready += other.ready;
        self.delayed += other.delayed;
        self.leased += other.leased;
        self.dead += other.dead;
        self.dead_letter_backlog += other.dead_letter_backlog;
        self.bytes += other.bytes;
        self.consumers += other.consumers;
        self.published += other.published;
        self.acked += other.acked;
        self.expired += other.expired;
        self.dead_lettered += other.dead_lettered;
        self.dropped += other.dropped;
        self.deleted += other.deleted;
        self.moved += other.moved;
        self.replaced += other.replaced;
        self.redelivered += other.redelivered;
        self.groups += other.groups;
        self.duplicates += other.duplicates;
    }
}
