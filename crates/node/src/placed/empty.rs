//! Shows by a [delete check](quorate_core::placement::DeleteCheck) that a placed queue is empty, so that a delete with `if_empty` loses no message.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::MachineVersion;
use quorate_core::command::{Command, Destination};
use quorate_core::ids::{Millis, QueueName};
use quorate_core::outcome::Rejection;
use quorate_core::placement::{DeleteCheckStep, PlacementChange};

use super::link::PATIENCE;
use super::queues::stored;
use crate::broker::Broker;
use crate::error::BrokerError;

/// An older check was abandoned, by a node that failed or a caller that went away.
const CHECK_AGE_MAX: Millis = Millis(10_000);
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

impl Broker {
    /// Runs an authorized `delete` once its queue is known to be empty. The root checks an unplaced queue by itself.
    pub(crate) async fn when_empty<T>(
        &self,
        asked: &DeleteIfEmpty<'_>,
        delete: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        let name = asked.name;
        let is_placed = self.look_at_root(|state| state.placement_of_queue(name).is_some());
        if !is_placed || self.root().machine_version() < MachineVersion::V5 {
            return delete.await;
        }
        // A queue that is in use gets no check, which would refuse its publishers.
        self.check_deletable(asked).await?;
        self.propose_own_check_step(name, DeleteCheckStep::Begin).await?;
        // Without one, the queue is gone or moving, and the root says so.
        let Some(check) = self.look_at_root(|state| state.settings(name)?.delete_check) else {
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
            drop(self.wait_for_partitions(name).await);
        }
        deleted
    }

    /// On the root's leader.
    pub(super) async fn end_abandoned_delete_checks(&self) {
        let now = self.cluster_time();
        let ends = self.look_at_root(|state| {
            let abandoned = state
                .delete_checks()
                .filter(|(_, it)| now.since(it.since) > CHECK_AGE_MAX);
            Vec::from_iter(abandoned.map(|(name, it)| command(name, DeleteCheckStep::End(it.id))))
        });
        let end = |command| self.root().propose_own_as_leader(command, PATIENCE);
        join_all(ends.into_iter().map(end)).await;
    }

    /// Fails if a partition does not answer.
    async fn check_deletable(&self, asked: &DeleteIfEmpty<'_>) -> Result<(), BrokerError> {
        let Some(queue) = self.look_at_root(|state| state.queue(asked.name)) else {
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
        let index = self.root().propose_own(command(name, step), STEP_WITHIN).await;
        (self
            .root()
            .dispatch()
            .wait_applied(index.ok_or(BrokerError::NoLeader)?))
        .await;
        Ok(())
    }

    /// Waits until every partition has the queue's delete check, or its absence, as this node's root has it.
    async fn wait_for_partitions(&self, name: &QueueName) -> Result<(), BrokerError> {
        let shards = self.shards_of_queue(name);
        let defined = self
            .wait_until_defined(&shards, &[Destination::Queue(name.clone())])
            .await;
        defined.map_err(|_| BrokerError::ShardUnavailable(shards[0]))
    }
}

fn command(name: &QueueName, step: DeleteCheckStep) -> Command {
    Command::ChangePlacement(Box::new(PlacementChange::DeleteCheck(name.clone(), step)))
}
