//! Adds up the [counts](crate::activity) of all nodes.

use futures_util::future::BoxFuture;
use quorate_core::StateMachine;
use quorate_core::access::Role;
use quorate_core::command::DEFAULT_EXCHANGE;
use quorate_core::ids::{ExchangeName, NodeId, QueueId, VhostName};

use super::Broker;
use super::services::Services;
use crate::groups::{Counter, wire};
use crate::shard::stats::PAGE_SIZE;
use crate::shard::stats::activity::{Counts, Rows, SAMPLE_EVERY};

impl Broker {
    /// Counts on this node.
    #[must_use]
    pub fn counter(&self) -> Counter<'_> {
        self.groups().counter()
    }

    /// The sums over the nodes that answer. None if the totals are asked for without the role `monitor`.
    /// Show a caller only the rows of the queues and exchanges that it has read.
    #[inline(never)]
    pub fn counts_of_cluster(&self, rows: Rows) -> BoxFuture<'_, Option<Counts>> {
        Box::pin(async move {
            if matches!(rows, Rows::Totals) && !self.has_role(Role::Monitor) {
                return None;
            }
            let call = async |mut client: wire::Client, message| client.activity(message).await;
            let answers = self.groups().ask_other_nodes(&rows, call).await;
            let mut counts = self.groups().activity().read(&rows);
            // Discarded: these are the sums over the nodes that answer.
            for answer in answers.into_iter().flatten() {
                counts.add(answer);
            }
            Some(counts)
        })
    }

    /// The members that did not answer this node in the last second. None in its first second.
    #[must_use]
    pub fn unreachable_members(&self) -> Option<Vec<NodeId>> {
        self.root().consensus.unreachable()
    }
}

impl Services {
    /// Samples the counts and the connections for their rates, and drops what is kept of deleted queues and exchanges.
    pub(crate) async fn sample_activity(&self) {
        loop {
            tokio::time::sleep(SAMPLE_EVERY).await;
            self.registry.sample();
            let (queues, exchanges) = self.groups.activity().sample();
            let has_queue = |state: &StateMachine, id: &QueueId| state.name_of_queue(*id).is_some();
            let (queues, exchanges) = (
                self.deleted(queues, has_queue).await,
                self.deleted(exchanges, has_exchange).await,
            );
            self.groups.activity().forget(&queues, &exchanges);
            let timestamps = &self.head_timestamps;
            timestamps.forget(&self.deleted(timestamps.queues(), has_queue).await);
        }
    }

    pub(crate) async fn deleted<T: Clone>(
        &self,
        all: Vec<T>,
        exists: fn(&StateMachine, &T) -> bool,
    ) -> Vec<T> {
        let mut deleted = Vec::new();
        for page in all.chunks(PAGE_SIZE) {
            self.groups
                .look_at_root(|state| deleted.extend(page.iter().filter(|it| !exists(state, it)).cloned()));
            tokio::task::yield_now().await;
        }
        deleted
    }
}

/// A vhost has its default exchange before that is declared.
fn has_exchange(state: &StateMachine, name: &ExchangeName) -> bool {
    let has_vhost = || VhostName::new(name.vhost()).is_ok_and(|vhost| state.check_vhost(&vhost).is_ok());
    state.exchange_settings(name).is_some() || name.as_str() == DEFAULT_EXCHANGE && has_vhost()
}
