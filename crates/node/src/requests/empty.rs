//! Shows by a [delete check](quorate_core::placement::DeleteCheck) that a placed queue is empty, so that a delete with `if_empty` loses no message.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_core::command::{Command, Destination};
use quorate_core::ids::{QueueName, ShardId};
use quorate_core::outcome::Rejection;
use quorate_core::placement::{DeleteCheckStep, PlacementChange};
use quorate_core::{QueueCounts, QueueView, StateMachine};

use super::summary::{Scope, stored};
use super::{InOutage, Requester};
use crate::common::error::BrokerError;
use crate::shard::COMMIT_WITHIN;

const STEP_WITHIN: Duration = Duration::from_secs(5);

/// A delete with `if_empty`.
pub(crate) struct DeleteIfEmpty<'a> {
    name: &'a QueueName,
    if_unused: bool,
    counts_leases: bool,
}

impl<'a> DeleteIfEmpty<'a> {
    pub(crate) fn of(command: &'a Command) -> Option<Self> {
        match *command {
            Command::DeleteQueue {
                ref name,
                if_empty: true,
                if_unused,
            }
            | Command::DeleteQueueIgnoringLeases {
                ref name,
                if_empty: true,
                if_unused,
            } => Some(Self {
                name,
                if_unused,
                counts_leases: matches!(command, Command::DeleteQueue { .. }),
            }),
            _ => None,
        }
    }
}

impl Requester {
    /// Runs an authorized `delete` once its queue is known to be empty. The root checks an unplaced queue by itself.
    pub(crate) async fn when_empty<T>(
        &self,
        asked: &DeleteIfEmpty<'_>,
        delete: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        let name = asked.name;
        let is_placed = self
            .groups()
            .look_at_root(|state| state.placement_of_queue(name).is_some());
        if !is_placed {
            return delete.await;
        }
        // A queue that is in use gets no check, which would refuse its publishers.
        self.check_deletable(asked).await?;
        self.propose_own_check_step(name, DeleteCheckStep::Begin).await?;
        // Without one, the queue is gone or moving, and the root says so.
        let Some(check) = self
            .groups()
            .look_at_root(|state| state.settings(name)?.delete_check)
        else {
            return delete.await;
        };
        let deleted = async {
            self.wait_for_partitions(name).await?;
            self.check_deletable(asked).await?;
            self.propose_own_check_step(name, DeleteCheckStep::Empty(check.id))
                .await?;
            delete.await
        };
        let deleted = deleted.await;
        if deleted.is_err()
            && self
                .propose_own_check_step(name, DeleteCheckStep::End(check.id))
                .await
                .is_ok()
        {
            // Discarded: the caller gets the error of the delete, and the partitions follow the root by themselves.
            drop(self.wait_for_partitions(name).await);
        }
        deleted
    }

    /// Fails if a partition does not answer.
    async fn check_deletable(&self, asked: &DeleteIfEmpty<'_>) -> Result<(), BrokerError> {
        let Some(queue) = self.groups().look_at_root(|state| state.queue(asked.name)) else {
            return Ok(());
        };
        let counts = self.current_counts(&queue).await?;
        let count = stored(&counts) - if asked.counts_leases { 0 } else { counts.leased };
        let (consumers, queue) = (queue.counts.consumers, queue.name);
        match count {
            0 if asked.if_unused && consumers > 0 => Err(Rejection::QueueInUse { queue, consumers }.into()),
            0 => Ok(()),
            count => Err(Rejection::QueueNotEmpty { queue, count }.into()),
        }
    }

    /// Returns when this node has applied the step.
    async fn propose_own_check_step(
        &self,
        name: &QueueName,
        step: DeleteCheckStep,
    ) -> Result<(), BrokerError> {
        let index = self
            .login
            .root()
            .propose_own(delete_check_command(name, step), STEP_WITHIN)
            .await;
        (self
            .login
            .root()
            .dispatch()
            .wait_applied(index.ok_or(BrokerError::NoLeader)?))
        .await;
        Ok(())
    }

    /// Waits until every partition has the queue's delete check, or its absence, as this node's root has it.
    async fn wait_for_partitions(&self, name: &QueueName) -> Result<(), BrokerError> {
        let shards = self.groups().shards_of_queue(name);
        let defined = self
            .wait_until_defined(&shards, &[Destination::Queue(name.clone())], InOutage::Fail)
            .await;
        defined.map_err(|_| BrokerError::ShardUnavailable(shards[0]))
    }

    /// The messages in the partitions of a queue, from a new read of each. Fails if one does not answer, or lacks the queue.
    async fn current_counts(&self, queue: &QueueView) -> Result<QueueCounts, BrokerError> {
        let read = |shard| async move {
            let summary = self
                .read_summary(shard, Scope::Queues(vec![queue.name.clone()]))
                .await?;
            let part = summary.queues.get(&queue.id);
            part.map(|it| it.counts)
                .ok_or(BrokerError::ShardUnavailable(shard))
        };
        let mut counts = QueueCounts::default();
        for part in try_join_all(self.groups().shards_of_queue(&queue.name).into_iter().map(read)).await? {
            counts.add(&part);
        }
        Ok(counts)
    }

    /// Those of these placed queues that every partition has, and reports as empty.
    async fn empty_queues(&self, mut names: Vec<QueueName>) -> Vec<QueueName> {
        let in_use = |(shard, mut names): (ShardId, Vec<QueueName>)| async move {
            if self.groups().link(shard).leader().is_some()
                && let Ok(read) = self.read_summary(shard, Scope::Queues(names.clone())).await
            {
                let is_empty = |state: &StateMachine, name: &QueueName| {
                    let part = state.queue(name).and_then(|queue| read.queues.get(&queue.id));
                    part.is_some_and(|it| stored(&it.counts) == 0)
                };
                self.groups()
                    .look_at_root(|state| names.retain(|name| !is_empty(state, name)));
            }
            names
        };
        let in_use = join_all(
            self.groups()
                .queues_by_shard(names.iter())
                .into_iter()
                .map(in_use),
        )
        .await;
        let in_use = BTreeSet::from_iter(in_use.into_iter().flatten());
        names.retain(|name| !in_use.contains(name));
        names
    }

    /// No message can enter a backlog queue, so one that was read as empty stays so.
    pub(crate) async fn delete_empty_backlog_queues(&self) {
        let names = self
            .groups()
            .look_at_root(|state| Vec::from_iter(state.placed_backlog_queues().cloned()));
        let delete = |name: QueueName| {
            let command = Command::DeleteQueue {
                name,
                if_empty: false,
                if_unused: false,
            };
            self.login.root().propose_own(command, COMMIT_WITHIN)
        };
        join_all(self.empty_queues(names).await.into_iter().map(delete)).await;
    }
}

pub(crate) fn delete_check_command(name: &QueueName, step: DeleteCheckStep) -> Command {
    Command::ChangePlacement(Box::new(PlacementChange::DeleteCheck(name.clone(), step)))
}
