//! This node's share of the cluster, for metrics that are summed over the nodes.
//!
//! It is the node's own resources, connections and [counts](crate::activity). The root's leader also has all queues, placed ones
//! included, so that each has one series. As with [`collect`](super::collect), the gateway decides who may read it.

use std::time::Duration;

use quorate_core::QueueView;
use quorate_core::ids::QueueName;

use crate::access::is_secret;
use crate::broker::Broker;
use crate::common::error::BrokerError;
use crate::common::wait;
use crate::monitoring::{Resources, measure_resources};
use crate::services::registry::ConnectionInfo;
use crate::shard::stats::PAGE_SIZE;
use crate::shard::stats::activity::{Counted, Counts, Rows};

/// A scrape waits this long for the end of an election, or for this node to renew its lease as the leader.
const LEADER_WITHIN: Duration = Duration::from_secs(1);

/// This node's own resources, connections and counts. The root's leader also has all queues.
pub struct Share<'a> {
    broker: &'a Broker,
    /// The global parameter `cluster_name`, as JSON.
    pub cluster_name: Option<String>,
    /// Its limits and alarms.
    pub resources: Resources,
    /// The consumers of all protocols that are connected to it.
    pub consumers: u64,
    /// Its counts.
    pub counts: Counts,
    /// Whether it has the queues, as the leader.
    pub has_queues: bool,
}

impl<'a> Share<'a> {
    /// Reads it, with these rows of the counts.
    ///
    /// # Errors
    ///
    /// If the node is stopping.
    pub async fn read(broker: &'a Broker, rows: &Rows) -> Result<Self, BrokerError> {
        let (consensus, node) = (&broker.root().consensus, broker.node_id());
        let consumers = consensus.with_state(|state| {
            let sessions = state.sessions_on(node).filter_map(|id| state.session(id));
            sessions.map(|session| session.consumers.len() as u64).sum()
        });
        let mut leadership = consensus.leadership();
        let is_settled = leadership
            .wait_for(|now| now.leading || now.leader.as_ref().is_some_and(|it| it.node_id != node));
        wait::at_most(LEADER_WITHIN, is_settled).await;
        let is_current = consensus.hears_leader() && broker.root().check_not_diverged().is_ok();
        Ok(Self {
            broker,
            cluster_name: consensus.with_state(|state| state.parameters().get("cluster_name").cloned()),
            resources: measure_resources(broker).await?,
            consumers,
            counts: broker.groups().activity().read(rows),
            has_queues: is_current && broker.root().is_leading(),
        })
    }

    /// Its connections, with their channels.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionInfo> + use<> {
        self.broker.services().registry.all()
    }

    /// A page of its queues after a name, which this advances. None at the end. The broker's own queues are left out, and so are
    /// those of direct replies, whose names are secret.
    pub async fn next_queues(&self, after: &mut Option<QueueName>) -> Option<Vec<QueueView>> {
        self.has_queues.then_some(())?;
        let is_shown = |queue: &QueueView| !queue.settings.is_internal() && !is_secret(queue.name.as_str());
        self.broker.queue_page(after, is_shown).await
    }

    /// The counts by queue, with the names of those that exist and are not secret.
    #[must_use]
    pub fn counts_by_queue(&self) -> Vec<(QueueName, &Counted)> {
        let mut named = Vec::new();
        for page in Vec::from_iter(&self.counts.queues).chunks(PAGE_SIZE) {
            self.broker.root().consensus.with_state(|state| {
                named.extend(
                    page.iter()
                        .filter_map(|(id, it)| Some((state.name_of_queue(**id)?.clone(), *it))),
                );
            });
        }
        named.retain(|(name, _)| !is_secret(name.as_str()));
        named
    }
}
