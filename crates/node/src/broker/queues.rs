//! Declares, updates, purges, pauses, deletes and describes queues.

use std::time::Duration;

use quorate_core::browse::Obstacle;
use quorate_core::command::{Command, PurgeStates, SettingsPatch};
use quorate_core::ids::{
    ExchangeName, NodeId, QueueId, QueueName, RequestId, SessionId, ShardId, Timestamp, VhostName,
};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::{ConsumerView, LeaseHolders, Partial, QueueCounts, QueueView};

use super::{Broker, standard_kind};
use crate::access::{Action, Rights};
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::controllers::summaries::nonzero_if_partial;
use crate::shard::stats::Rates;
use crate::shard::stats::activity::Count;

/// How long an explain call waits for a quorum before it reports that there is no leader. Short, so that the
/// caller gets that report before its own timeout.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);

/// Queues that are copied under one lock of the state.
const VISIT_PAGE_SIZE: usize = 250;

/// Why a queue does not deliver messages.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// The queue.
    pub queue: QueueView,
    /// In the order in which to check them. Empty if nothing blocks delivery.
    pub obstacles: Vec<Obstacle>,
    /// There is no leader, so the other fields come from this node's state and may be stale.
    pub no_leader: bool,
    /// The shards of its partitions that do not answer. The other fields leave them out.
    pub unavailable: Vec<ShardId>,
    /// A queue in another placement that its dead letters wait for.
    pub target_elsewhere: Option<QueueName>,
    /// Cluster time of the response.
    pub now: Timestamp,
}

impl Broker {
    /// Declares a queue. Returns true if it was created.
    pub async fn declare_queue(
        &self,
        id: Option<RequestId>,
        name: QueueName,
        settings: SettingsPatch,
    ) -> Answered<bool> {
        let declared = self
            .created(
                id,
                Command::DeclareQueue {
                    name,
                    settings: Box::new(settings.under(self.machine_version())),
                },
            )
            .await?;
        self.counter().add(Count::QueuesDeclared, 1);
        Ok(declared)
    }

    /// Declares a missing queue with default settings, for a protocol that creates a queue at its first use. Refuses the name of an
    /// exchange: the caller most likely means that, and nobody would read the queue.
    pub async fn declare_queue_on_use(&self, name: &QueueName) -> Result<(), BrokerError> {
        let exists = self.requester.look(false, |state, rights| {
            if state.queue_named(name).is_some() {
                return Ok(true);
            }
            rights.check(Action::Configure, name)?;
            let is_exchange =
                |exchange: ExchangeName| standard_kind(&exchange).is_some() || state.exchange_settings(&exchange).is_some();
            let exchange = VhostName::new(name.vhost()).and_then(|vhost| ExchangeName::in_vhost(&vhost, name.as_str()));
            if exchange.is_ok_and(is_exchange) {
                let problem = format!(
                    "{name} is an exchange, and there is no such queue; publish to the exchange with POST /api/v1/publish, or name \
                     one of its queues, or declare a queue of this name first"
                );
                return Err(BrokerError::Invalid { field: "queue", problem });
            }
            Ok(false)
        });
        if exists.await?.1 {
            return Ok(());
        }
        match self
            .declare_queue(None, name.clone(), SettingsPatch::default())
            .await
        {
            Ok(_) | Err(BrokerError::Rejected(Rejection::QueueConflict { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The id of a queue in this node's state. `expected` is the id of the queue that a caller's position or offset comes from.
    pub fn check_queue_id(
        &self,
        name: &QueueName,
        expected: Option<QueueId>,
    ) -> Result<QueueId, BrokerError> {
        match self.groups().look_at_root(|state| state.queue_named(name)) {
            None => Err(Rejection::QueueNotFound(name.clone()).into()),
            Some(id) if expected.is_none_or(|expected| expected == id) => Ok(id),
            Some(_) => Err(BrokerError::QueueReplaced(name.clone())),
        }
    }

    /// Changes the given settings of a queue.
    pub async fn update_queue(
        &self,
        id: Option<RequestId>,
        name: QueueName,
        settings: SettingsPatch,
    ) -> Answered<()> {
        self.propose_change(
            id,
            Command::UpdateQueue {
                name,
                settings: Box::new(settings.under(self.machine_version())),
            },
        )
        .await
    }

    /// Pauses or resumes delivery from a queue.
    pub async fn pause_queue(&self, id: Option<RequestId>, name: QueueName, paused: bool) -> Answered<()> {
        self.propose_change(id, Command::PauseQueue { name, paused })
            .await
    }

    /// Removes the messages in these states and returns their number.
    pub async fn purge_queue(
        &self,
        id: Option<RequestId>,
        name: QueueName,
        states: PurgeStates,
    ) -> Answered<u64> {
        match self.propose(id, Command::PurgeQueue { name, states }).await? {
            (position, Reply::Purged { count }) => Ok((position, count)),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Deletes a queue and returns the number of messages deleted, marked if that is not current.
    pub async fn delete_queue(
        &self,
        id: Option<RequestId>,
        name: QueueName,
        if_empty: bool,
        if_unused: bool,
    ) -> Answered<(u64, Option<Partial>)> {
        let command = Command::DeleteQueue {
            name,
            if_empty,
            if_unused,
        };
        self.propose_delete(id, command).await
    }

    /// Returns the read index and one queue. Linearizable.
    pub async fn queue(&self, name: &QueueName) -> Result<(u64, QueueView), BrokerError> {
        let (index, queue) = self
            .requester
            .look(false, |state, rights| inspect(name, rights, state.queue(name)))
            .await?;
        Ok((index, self.services.summaries.completed(queue).await))
    }

    /// One queue from this node's state, after it has caught up with the leader.
    pub async fn queue_on_any_node(&self, name: &QueueName) -> Result<QueueView, BrokerError> {
        self.root().catch_up().await?;
        let (_, queue) = self
            .requester
            .look(true, |state, rights| inspect(name, rights, state.queue(name)))
            .await?;
        Ok(self.services.summaries.completed(queue).await)
    }

    /// The rates of a queue that the caller has read.
    #[must_use]
    pub fn rates(&self, queue: &QueueView) -> Rates {
        let mut rates = self.root().observers.meter.rates(queue.id);
        self.services.summaries.add_partition_rates(queue.id, &mut rates);
        rates
    }

    /// Returns the read index and the reasons why a queue does not deliver. Linearizable while there is a
    /// leader; otherwise it reads this node's state.
    pub async fn explain_queue(&self, name: &QueueName) -> Result<(u64, Explanation), BrokerError> {
        let read = match self.root().read_barrier(LEADER_PATIENCE).await {
            // The leader is slow but alive.
            Err(BrokerError::NoLeader) if self.root().consensus.hears_leader() => {
                self.requester.read_barrier().await
            }
            read => read,
        };
        let no_leader = matches!(read, Err(BrokerError::NoLeader | BrokerError::NotLeader(_)))
            && !self.root().consensus.hears_leader();
        let read_index = if no_leader { 0 } else { read? };
        let (applied, found) = self
            .root()
            .consensus
            .with_state(|state| (state.index(), state.queue(name)));
        let queue = inspect(name, &self.rights()?, found)?;
        let (obstacles, unavailable) = Box::pin(self.services.summaries.explain_partitions(name)).await;
        let target_elsewhere = obstacles.iter().find_map(|obstacle| match obstacle {
            Obstacle::DeadLetterTargetElsewhere { target, .. } => {
                (self.groups()).look_at_root(|state| state.name_of_queue(*target).cloned())
            }
            _ => None,
        });
        let explanation = Explanation {
            target_elsewhere,
            no_leader: no_leader && queue.settings.placement.is_none(),
            queue: self.services.summaries.completed(queue).await,
            obstacles,
            unavailable,
            now: self.cluster_time(),
        };
        Ok((read_index.max(applied), explanation))
    }

    /// The consumers of a queue, each with its session and node. Linearizable.
    pub async fn consumers(
        &self,
        name: &QueueName,
    ) -> Result<(u64, Vec<(SessionId, NodeId, ConsumerView)>), BrokerError> {
        let (index, mut consumers) = self
            .requester
            .look(false, |state, rights| {
                inspect(name, rights, state.consumers(name))
            })
            .await?;
        Box::pin(
            self.services
                .summaries
                .complete_consumers(name, &mut consumers, &mut LeaseHolders::new()),
        )
        .await;
        Ok((index, consumers))
    }

    /// Like [`consumers`](Self::consumers), with the holders of the queue's leases at the same log index.
    pub async fn consumers_and_holders(
        &self,
        name: &QueueName,
    ) -> Result<(u64, (Vec<(SessionId, NodeId, ConsumerView)>, LeaseHolders)), BrokerError> {
        let (index, (mut consumers, mut holders)) = self
            .requester
            .look(false, |state, rights| {
                inspect(name, rights, state.consumers(name).zip(state.lease_holders(name)))
            })
            .await?;
        Box::pin(
            self.services
                .summaries
                .complete_consumers(name, &mut consumers, &mut holders),
        )
        .await;
        Ok((index, (consumers, holders)))
    }

    /// Up to `count_max` queues of a vhost after a name. Linearizable.
    pub async fn queues(
        &self,
        vhost: &VhostName,
        after: Option<&QueueName>,
        count_max: usize,
    ) -> Result<(u64, Vec<QueueView>), BrokerError> {
        let (index, mut queues): (_, Vec<_>) = self
            .requester
            .look(false, |state, rights| {
                let names = state
                    .queue_names_in(vhost, after)
                    .filter(|name| rights.allows(Action::Inspect, *name))
                    .take(count_max);
                Ok(names.filter_map(|name| state.queue(name)).collect())
            })
            .await?;
        self.services.summaries.complete_queues(&mut queues).await;
        Ok((index, queues))
    }

    /// Calls `visit` for each queue of every vhost that the caller may see. Any node serves it, after it has caught up with
    /// the leader. It reads in pages and yields between them, so that many queues do not delay messages.
    pub async fn visit_queues(&self, mut visit: impl FnMut(QueueView)) -> Result<(), BrokerError> {
        let mut after = None;
        while let Some(page) = self.next_queues(&mut after).await? {
            page.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    /// One page of [`visit_queues`](Self::visit_queues): the queues after a name, which this advances. None at the end.
    pub async fn next_queues(
        &self,
        after: &mut Option<QueueName>,
    ) -> Result<Option<Vec<QueueView>>, BrokerError> {
        if after.is_none() {
            self.root().check_not_diverged()?;
            self.root().catch_up().await?;
        }
        let rights = self.rights()?;
        let is_visible = |queue: &QueueView| rights.allows(Action::Inspect, &queue.name);
        Ok(self.queue_page(after, is_visible).await)
    }

    /// The same from this node's state, with a filter in place of the caller's rights.
    pub(crate) async fn queue_page(
        &self,
        after: &mut Option<QueueName>,
        is_wanted: impl Fn(&QueueView) -> bool,
    ) -> Option<Vec<QueueView>> {
        if after.is_some() {
            tokio::task::yield_now().await;
        }
        let mut page = self
            .root()
            .consensus
            .with_state(|state| state.queues(after.as_ref(), VISIT_PAGE_SIZE));
        *after = Some(page.last()?.name.clone());
        page.retain(is_wanted);
        self.services.summaries.complete_queues(&mut page).await;
        Some(page)
    }

    /// See [`Connection::queue_counts`](crate::clients::connection::Connection::queue_counts).
    pub(crate) async fn queue_counts(&self, name: &QueueName) -> Option<QueueCounts> {
        let (mut counts, partial) = self.services.summaries.counts(name).await?;
        counts.ready = nonzero_if_partial(counts.ready, partial);
        Some(counts)
    }

    /// See [`Connection::known_queue_counts`](crate::clients::connection::Connection::known_queue_counts).
    pub(crate) async fn known_queue_counts(&self, name: &QueueName) -> Result<QueueCounts, BrokerError> {
        match self.services.summaries.counts(name).await {
            None => Err(Rejection::QueueNotFound(name.clone()).into()),
            Some((QueueCounts { ready: 0, .. }, Some(_))) => {
                let shards = self.groups().known_groups_of(name);
                let leaderless = shards.iter().find(|shard| !self.groups().has_leader(**shard));
                Err(BrokerError::ShardUnavailable(*leaderless.unwrap_or(&shards[0])))
            }
            Some((counts, _)) => Ok(counts),
        }
    }
}

/// What was found of a queue, if the caller may see it.
fn inspect<T>(name: &QueueName, rights: &Rights<'_>, found: Option<T>) -> Result<T, BrokerError> {
    rights.check(Action::Inspect, name)?;
    Ok(found.ok_or_else(|| Rejection::QueueNotFound(name.clone()))?)
}
