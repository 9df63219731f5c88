//! Counts what clients do on this node, and adds up the [counts](crate::activity) of all nodes.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_core::Broker as State;
use quorate_core::access::Role;
use quorate_core::command::{DEFAULT_EXCHANGE, Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ExchangeName, NodeId, QueueId, ShardId, VhostName};

use super::Broker;
use crate::placed::wire;
use crate::shard::stats::PAGE_SIZE;
use crate::shard::stats::activity::{Activity, Count, Counts, Rows, SAMPLE_EVERY};

/// A node that hangs delays a read by this long, until it is known to be unreachable.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// A gateway counts here what only its protocol knows, such as confirms and automatic acks.
#[derive(Clone, Copy)]
pub struct Counter<'a>(&'a Broker);

impl Counter<'_> {
    /// For a count that is not kept by queue or by exchange.
    pub fn add(self, count: Count, more: u64) {
        if more > 0 {
            self.0.activity().add(count, more);
        }
    }

    /// A message that was passed on in this way.
    pub fn delivery(self, leased: &Leased, how: Count) {
        self.add_to_queue(leased.token.queue, how, 1);
        if leased.redelivered {
            self.add_to_queue(leased.token.queue, Count::Redelivered, 1);
        }
    }

    /// The acks among the settlements of a client.
    pub fn acks<'a>(self, settlements: impl IntoIterator<Item = &'a Settlement>) {
        for settlement in settlements.into_iter().filter(|it| it.verdict == Verdict::Ack) {
            self.add_to_queue(settlement.token.queue, Count::Acked, 1);
        }
    }

    /// A publish that had no route. Without an exchange it was for a missing queue of the vhost.
    pub fn unroutable(self, vhost: &VhostName, exchange: Option<&ExchangeName>, is_returned: bool) {
        let count = if is_returned {
            Count::Returned
        } else {
            Count::Dropped
        };
        self.0.activity().add_to_exchange(vhost.as_str(), exchange, count);
    }

    pub(crate) fn add_to_queue(self, queue: QueueId, count: Count, more: u64) {
        let is_quorum = |state: &State| Some(state.settings(state.name_of_queue(queue)?)?.is_quorum());
        let is_quorum = || self.0.look_at_root(is_quorum) == Some(true);
        self.0.activity().add_to_queue(queue, count, more, is_quorum);
    }
}

impl Broker {
    /// Counts on this node.
    #[must_use]
    pub fn counter(&self) -> Counter<'_> {
        Counter(self)
    }

    /// The sums over the nodes that answer. None if one of them runs a release that does not count, or if the totals are asked
    /// for without the role `monitor`. Show a caller only the rows of the queues and exchanges that it has read.
    #[inline(never)]
    pub fn counts_of_cluster(&self, rows: Rows) -> BoxFuture<'_, Option<Counts>> {
        Box::pin(async move {
            if matches!(rows, Rows::Totals) {
                self.require_role(Role::Monitor).ok()?;
            }
            let (request, unreachable) = (
                wire::encode(&rows),
                self.unreachable_members().unwrap_or_default(),
            );
            let mut others = self.root().consensus.status().members;
            others.retain(|it| {
                it.node_id != self.node_id() && !it.standby && !unreachable.contains(&it.node_id)
            });
            let answers = join_all(others.iter().map(async |member| {
                let (mut client, message) = self
                    .call_node(member.node_id, ShardId::ROOT, request.clone())
                    .ok()?;
                tokio::time::timeout(ANSWER_WITHIN, client.activity(message))
                    .await
                    .ok()
            }));
            let mut counts = self.activity().read(&rows);
            for answer in answers.await.into_iter().flatten() {
                match answer {
                    Ok(answer) => counts.add(wire::decode(&answer.get_ref().payload).ok()?),
                    Err(status) if status.code() == tonic::Code::Unimplemented => return None,
                    Err(_) => {}
                }
            }
            Some(counts)
        })
    }

    /// The members that did not answer this node in the last second. None in its first second.
    #[must_use]
    pub fn unreachable_members(&self) -> Option<Vec<NodeId>> {
        self.root().consensus.unreachable()
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.root().observers.activity
    }

    /// Samples the counts and the connections for their rates, and drops what is kept of deleted queues and exchanges.
    pub(crate) async fn sample_activity(self) {
        loop {
            tokio::time::sleep(SAMPLE_EVERY).await;
            self.registry().sample();
            let (queues, exchanges) = self.activity().sample();
            let has_queue = |state: &State, id: &QueueId| state.name_of_queue(*id).is_some();
            let (queues, exchanges) = (
                self.deleted(queues, has_queue).await,
                self.deleted(exchanges, has_exchange).await,
            );
            self.activity().forget(&queues, &exchanges);
            let timestamps = &self.node.head_timestamps;
            timestamps.forget(&self.deleted(timestamps.queues(), has_queue).await);
        }
    }

    async fn deleted<T: Clone>(&self, all: Vec<T>, exists: fn(&State, &T) -> bool) -> Vec<T> {
        let mut deleted = Vec::new();
        for page in all.chunks(PAGE_SIZE) {
            self.look_at_root(|state| deleted.extend(page.iter().filter(|it| !exists(state, it)).cloned()));
            tokio::task::yield_now().await;
        }
        deleted
    }
}

/// A vhost has its default exchange before that is declared.
fn has_exchange(state: &State, name: &ExchangeName) -> bool {
    let has_vhost = || VhostName::new(name.vhost()).is_ok_and(|vhost| state.check_vhost(&vhost).is_ok());
    state.exchange_settings(name).is_some() || name.as_str() == DEFAULT_EXCHANGE && has_vhost()
}
