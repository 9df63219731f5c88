//! The counts of placed queues and exchanges: sums of separate reads of their partitions.
//!
//! A call reads the partitions that it concerns. Besides, every node reads all of them once in each period of the
//! [meter](crate::rates), for its metrics, history and findings. A partition that does not answer counts as it was last read and
//! adds no rates. The counts and rates are then marked as [`Partial`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quorate_core::browse::{ExchangeView, Obstacle};
use quorate_core::ids::{ExchangeName, Millis, NodeId, QueueId, QueueName, SessionId, ShardId, Timestamp};
use quorate_core::stream::Start;
use quorate_core::{ConsumerView, LeaseHolders, Partial, QueueCounts, QueueView};
use tokio::time::Instant;

use crate::common::error::BrokerError;
use crate::common::wait;
use crate::groups::RaftGroups;
use crate::requests::{QueueSummary, Requester, Scope, ShardSummary, StreamRead};
use crate::shard::stats::{Dropped, PeriodTraffic, QueueFinding, Rates, SAMPLE_DELAY};

/// The last reads of all shards.
pub(crate) struct Summaries {
    node: Requester,
    by_shard: Mutex<BTreeMap<ShardId, ShardSummary>>,
}

impl Summaries {
    pub(crate) fn new(groups: &RaftGroups) -> Self {
        Self {
            node: Requester::of_node(groups),
            by_shard: Mutex::default(),
        }
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        self.node.groups()
    }

    /// Reads all shards after each period, and after a move.
    pub(crate) async fn follow(&self) {
        self.groups().wait_for_a_placement().await;
        let mut changes = self.groups().placement_changes();
        loop {
            let regrouped_at = self.groups().regrouped_at();
            self.read_all_shards().await;
            let moved = async {
                while self.groups().regrouped_at() == regrouped_at && changes.changed().await.is_ok() {}
            };
            let period = self.groups().root().observers.meter.rest_of_period() + SAMPLE_DELAY / 2;
            wait::at_most(period, moved).await;
        }
    }

    pub(crate) async fn read_all_shards(&self) {
        let shards = self
            .groups()
            .look_at_placements(|all| Vec::from_iter(all.shards.keys().copied()));
        self.by_shard.lock().retain(|shard, _| shards.contains(shard));
        join_all(shards.into_iter().map(|shard| self.read_shard(shard, Scope::All))).await;
    }

    async fn read_shard(&self, shard: ShardId, scope: Scope) {
        let began = Instant::now();
        let mut read = self.node.read_summary(shard, scope.clone()).await;
        let siblings = self.groups().look_at_root(|root| {
            let placement = root.placements().of_shard(shard);
            // Both ends of a move have its queues.
            let is_here =
                |id| root.name_of_queue(id).is_none() || root.placement_of_queue_id(id) == placement;
            read.iter_mut()
                .for_each(|read| read.queues.retain(|id, _| is_here(*id)));
            placement.map_or_default(|it| it.shards.clone())
        });
        let mut summaries = self.by_shard.lock();
        // The last reads of a moved queue's former partitions.
        for id in read.iter().flat_map(|read| read.queues.keys()) {
            for (_, other) in summaries
                .iter_mut()
                .filter(|(other, _)| !siblings.contains(other))
            {
                other.queues.remove(id);
            }
        }
        let known = summaries.entry(shard).or_default();
        known.is_outdated = read.is_err();
        let Ok(mut read) = read else { return };
        for (id, queue) in &mut read.queues {
            // A shard that was recovered may be at a lower index, which the next complete read accepts.
            if let Some(other) = known.queues.get_mut(id).filter(|other| other.index > queue.index)
                && !matches!(scope, Scope::All)
            {
                std::mem::swap(queue, other);
            }
        }
        match scope {
            Scope::Queues(_) => known.queues.extend(read.queues),
            Scope::Exchanges => known.exchanges = read.exchanges,
            Scope::All => {
                // These may have been declared since.
                for (id, queue) in known.queues.extract_if(.., |_, queue| queue.read_at >= began) {
                    read.queues.entry(id).or_insert(queue);
                }
                *known = ShardSummary {
                    is_complete: true,
                    ..read
                };
            }
        }
    }

    /// Gives the root's views of placed queues the current counts of their partitions.
    #[inline(never)]
    pub(crate) fn complete_queues<'a>(&'a self, queues: &'a mut [QueueView]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let placed = queues.iter().filter(|queue| queue.settings.placement.is_some());
            let wanted = self.groups().queues_by_shard(placed.map(|queue| &queue.name));
            join_all(
                wanted
                    .into_iter()
                    .map(|(shard, names)| self.read_shard(shard, Scope::Queues(names))),
            )
            .await;
            queues.iter_mut().for_each(|queue| self.add_partitions(queue));
        })
    }

    /// [`complete_queues`](Self::complete_queues) for one queue.
    pub(crate) async fn completed(&self, mut queue: QueueView) -> QueueView {
        self.complete_queues(std::slice::from_mut(&mut queue)).await;
        queue
    }

    /// The messages and the bytes of a queue's history, which its counts leave out.
    pub(crate) async fn history_size(&self, queue: &QueueView) -> Result<(u64, u64), BrokerError> {
        let (mut messages, mut bytes) = (0, 0);
        let read = StreamRead {
            is_current: false,
            ..StreamRead::seek(queue.id, Start::First)
        };
        for partition in 0..self.groups().known_groups_of(&queue.name).len() {
            let extent = self.node.read_kept(&queue.name, partition, read).await?.extent;
            (messages, bytes) = (messages + extent.messages, bytes + extent.bytes);
        }
        Ok((messages, bytes))
    }

    /// Adds what was last read of a queue's partitions to the root's view.
    pub(crate) fn add_partitions(&self, queue: &mut QueueView) {
        let shards = self.groups().shards_of_queue(&queue.name).into_iter();
        // The last reads may still have a queue that has moved to the root.
        if queue.settings.placement.is_none() {
            return;
        }
        self.add_partition_counts(queue.id, &mut queue.counts);
        queue.partial = shards.filter_map(|shard| self.partial_in(shard, queue.id)).max();
        self.visit_partitions(queue.id, |part| {
            queue.oldest.add(&part.oldest);
            queue.active_consumer.clone_from(&part.active_consumer);
        });
    }

    /// None if the last read of a queue in a shard is current.
    fn partial_in(&self, shard: ShardId, queue: QueueId) -> Option<Partial> {
        let is_led = self.groups().link(shard).leader().is_some();
        let summaries = self.by_shard.lock();
        match summaries
            .get(&shard)
            .and_then(|known| Some((known, known.queues.get(&queue)?)))
        {
            None => Some(Partial::Incomplete),
            Some((known, _)) if is_led && !known.is_outdated => None,
            Some((_, part)) => Some(Partial::Stale(Millis(part.read_at.elapsed().as_millis() as u64))),
        }
    }

    /// Whether this node has read every shard at least once, so that no total leaves one out.
    pub(crate) fn has_read_all_shards(&self) -> bool {
        self.groups()
            .ready_shards()
            .into_iter()
            .all(|shard| self.has_read(shard, |_| true))
    }

    pub(crate) fn shards_without_current_read(&self) -> impl Iterator<Item = ShardId> {
        let is_current = move |shard| {
            self.groups().link(shard).leader().is_some() && self.has_read(shard, |it| !it.is_outdated)
        };
        self.groups()
            .ready_shards()
            .into_iter()
            .filter(move |it| !is_current(*it))
    }

    fn has_read(&self, shard: ShardId, accepts: fn(&ShardSummary) -> bool) -> bool {
        let summaries = self.by_shard.lock();
        summaries
            .get(&shard)
            .is_some_and(|it| it.is_complete && accepts(it))
    }

    /// The root knows the consumers.
    pub(crate) fn add_partition_counts(&self, queue: QueueId, counts: &mut QueueCounts) {
        self.visit_partitions(queue, |part| {
            counts.add(&QueueCounts {
                consumers: 0,
                ..part.counts
            });
        });
    }

    /// The counts of all placed queues together, as last read.
    pub(crate) fn add_all_partition_counts(&self, counts: &mut QueueCounts) {
        let summaries = self.by_shard.lock();
        summaries
            .values()
            .flat_map(|shard| shard.queues.values())
            .for_each(|part| counts.add(&part.counts));
    }

    /// The current counts of a queue, placed or not.
    pub(crate) async fn counts(&self, name: &QueueName) -> Option<(QueueCounts, Option<Partial>)> {
        let mut queue = [self.groups().look_at_root(|state| state.queue(name))?];
        self.complete_queues(&mut queue).await;
        Some((queue[0].counts, queue[0].partial))
    }

    /// Leaves out the partitions that do not answer: their messages are still there, but their last rates have ended.
    pub(crate) fn add_partition_rates(&self, queue: QueueId, rates: &mut Rates) {
        let summaries = self.by_shard.lock();
        let current = summaries.values().filter(|shard| !shard.is_outdated);
        for part in current.filter_map(|shard| shard.queues.get(&queue)) {
            rates.add(&part.rates);
        }
    }

    /// The most consumers with free credit in one partition, and the limits that any has reached.
    pub(crate) fn demand_of_partitions(&self, queue: QueueId) -> (u64, Vec<Obstacle>) {
        let (mut consumers, mut limits) = (0, Vec::new());
        self.visit_partitions(queue, |part| {
            consumers = consumers.max(part.free_consumers);
            limits.extend(&part.reached_limits);
        });
        (consumers, limits)
    }

    /// Adds the traffic of placed queues in one period.
    pub(crate) fn add_partition_traffic(&self, period: u64, traffic: &mut PeriodTraffic) {
        let summaries = self.by_shard.lock();
        let current = summaries
            .values()
            .filter(|shard| shard.period.abs_diff(period) <= 1);
        current.for_each(|shard| traffic.add(&shard.traffic));
    }

    /// The findings of all partitions, as last read. A queue may have the same one several times.
    pub(crate) fn findings_of_partitions(&self) -> Vec<QueueFinding> {
        let summaries = self.by_shard.lock();
        summaries
            .values()
            .flat_map(|shard| shard.findings.clone())
            .collect()
    }

    /// What the exchanges drop in the shards that answer, as last read.
    pub(crate) fn unroutable_in_partitions(&self) -> Vec<Dropped> {
        let summaries = self.by_shard.lock();
        let current = summaries.values().filter(|shard| !shard.is_outdated);
        current.flat_map(|shard| shard.unroutable.clone()).collect()
    }

    fn visit_partitions(&self, queue: QueueId, visit: impl FnMut(&QueueSummary)) {
        let summaries = self.by_shard.lock();
        summaries
            .values()
            .filter_map(|shard| shard.queues.get(&queue))
            .for_each(visit);
    }

    /// Gives the root's views of placed exchanges the current counts of their partitions.
    pub(crate) async fn complete_exchanges(&self, exchanges: &mut [ExchangeView]) {
        let shards: BTreeSet<ShardId> = self.groups().look_at_root(|state| {
            let placements = exchanges
                .iter()
                .filter_map(|exchange| state.placement_of_exchange(&exchange.name));
            placements
                .flat_map(|placement| placement.shards.clone())
                .collect()
        });
        join_all(
            shards
                .into_iter()
                .map(|shard| self.read_shard(shard, Scope::Exchanges)),
        )
        .await;
        for it in exchanges {
            self.add_exchange_counts(
                &it.name,
                [&mut it.received, &mut it.unroutable, &mut it.duplicates],
            );
        }
    }

    /// Adds the received, unroutable and duplicate messages of an exchange's partitions, as last read.
    pub(crate) fn add_exchange_counts(
        &self,
        name: &ExchangeName,
        [received, unroutable, duplicates]: [&mut u64; 3],
    ) {
        let summaries = self.by_shard.lock();
        for part in summaries.values().filter_map(|shard| shard.exchanges.get(name)) {
            *received += part.received;
            *unroutable += part.unroutable;
            *duplicates += part.duplicates;
        }
    }

    /// The obstacles of all partitions, each kind once, and the shards that do not answer.
    pub(crate) async fn explain_partitions(&self, queue: &QueueName) -> (Vec<Obstacle>, Vec<ShardId>) {
        let shards = self.groups().known_groups_of(queue);
        let answers = join_all(
            shards
                .iter()
                .map(|shard| self.node.query_obstacles(*shard, queue.clone())),
        )
        .await;
        let silent = shards.iter().zip(&answers).filter(|(_, answer)| answer.is_err());
        let unavailable = silent.map(|(shard, _)| *shard).collect();
        let is_empty = answers
            .iter()
            .all(|answer| answer.as_ref().is_ok_and(|it| it.contains(&Obstacle::Empty)));
        let mut obstacles: Vec<Obstacle> = Vec::new();
        // Discarded: `unavailable` names the shards that have not answered.
        for obstacle in answers
            .into_iter()
            .flatten()
            .flatten()
            .filter(|it| is_empty || *it != Obstacle::Empty)
        {
            match obstacles
                .iter_mut()
                .find(|known| discriminant(*known) == discriminant(&obstacle))
            {
                Some(known) => merge(known, obstacle),
                None => obstacles.push(obstacle),
            }
        }
        let whole = self
            .groups()
            .look_at_root(|state| state.settings(queue).map(|it| (it.queue_limit(), it.leased_max)));
        for obstacle in &mut obstacles {
            match (obstacle, whole) {
                (Obstacle::RateLimit { limit, .. }, Some((Some(whole), _))) => *limit = whole,
                (Obstacle::MaxLeased { max, .. }, Some((_, whole))) => *max = whole,
                _ => {}
            }
        }
        (obstacles, unavailable)
    }

    /// Gives the root's consumers of a placed queue their credit and leases in its partitions.
    pub(crate) async fn complete_consumers(
        &self,
        queue: &QueueName,
        consumers: &mut [(SessionId, NodeId, ConsumerView)],
        holders: &mut LeaseHolders,
    ) {
        let shards = self.groups().shards_of_queue(queue);
        let answers = join_all(
            shards
                .iter()
                .map(|shard| self.node.query_consumers(*shard, queue.clone())),
        )
        .await;
        let mut sums: BTreeMap<_, (u32, u32)> = BTreeMap::new();
        // Discarded: the counts of the queue are marked as partial while a shard does not answer.
        for (views, leases) in answers.into_iter().flatten() {
            for (session, view) in views {
                let (credit, in_flight) = sums.entry((session, view.id)).or_default();
                (*credit, *in_flight) = (*credit + view.credit, *in_flight + view.in_flight);
            }
            for (holder, mut held) in leases {
                held.node = self.groups().node_of_session(holder.0).unwrap_or(held.node);
                let merged = holders.entry(holder).and_modify(|known| {
                    (known.count, known.since) = (known.count + held.count, known.since.min(held.since));
                });
                merged.or_insert(held);
            }
        }
        for (session, _, view) in consumers {
            if let Some(&(credit, in_flight)) = sums.get(&(*session, view.id)) {
                // Credit that is on its way between partitions is in neither.
                let least = if shards.len() == 1 { 0 } else { view.credit };
                (view.credit, view.in_flight) = (credit.max(least), in_flight);
            }
        }
    }
}

/// For responses that cannot mark a count as partial, so that no client takes the queue for empty.
pub(crate) fn nonzero_if_partial(count: u64, partial: Option<Partial>) -> u64 {
    count.max(partial.is_some().into())
}

/// Adds the messages of another partition's obstacle of the same kind.
fn merge(known: &mut Obstacle, mut other: Obstacle) {
    fn extent(obstacle: &mut Obstacle) -> (Vec<&mut u64>, Option<&mut Timestamp>) {
        match obstacle {
            Obstacle::Paused | Obstacle::Empty | Obstacle::Full => (Vec::new(), None),
            Obstacle::NoConsumer { ready: count }
            | Obstacle::MaxLeased { ready: count, .. }
            | Obstacle::NoCredit { in_flight: count, .. }
            | Obstacle::DeadLetterTargetElsewhere { messages: count, .. }
            | Obstacle::DeadLetterBacklog { messages: count } => (vec![count], None),
            Obstacle::GroupsBusy { groups, messages } => (vec![groups, messages], None),
            Obstacle::Isolation { ready, until } => (vec![ready], until.as_mut()),
            Obstacle::SingleActiveBusy { leases: count, until }
            | Obstacle::Delayed {
                messages: count,
                until,
            }
            | Obstacle::AllLeased {
                messages: count,
                until,
            }
            | Obstacle::RateLimit {
                ready: count, until, ..
            }
            | Obstacle::GroupRateLimit {
                messages: count,
                until,
                ..
            } => (vec![count], Some(until)),
        }
    }
    let ((sums, until), (counts, other_until)) = (extent(known), extent(&mut other));
    sums.into_iter().zip(counts).for_each(|(sum, more)| *sum += *more);
    if let Some((until, other)) = until.zip(other_until) {
        *until = (*until).min(*other);
    }
}
