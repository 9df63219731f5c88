//! The vhosts, users, queues, exchanges and bindings of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::types::{
    Binding, ExchangeKind, ExchangeName, ExchangeSettings, QueueName, Settings, User, UserName, VhostName,
};
use quorate_node::{Broker, BrokerError};

/// Exchanges that are copied from the state at a time.
const PAGE_SIZE: usize = 100;

/// It is read in pages, so it is not a snapshot of one log index.
#[derive(Default)]
pub(super) struct Topology {
    pub(super) vhosts: BTreeSet<VhostName>,
    pub(super) users: BTreeMap<UserName, User>,
    pub(super) queues: BTreeMap<QueueName, Settings>,
    pub(super) exchanges: BTreeMap<ExchangeName, (ExchangeKind, ExchangeSettings)>,
    pub(super) bindings: BTreeSet<Binding>,
}

impl Topology {
    /// Fails unless this node leads and the caller is an administrator.
    pub(super) async fn read(broker: &Broker) -> Result<Self, BrokerError> {
        let (_, access) = broker.access().await?;
        let mut topology = Self {
            vhosts: broker.vhosts().await?.1.into_iter().collect(),
            users: access
                .users
                .into_iter()
                .map(|(name, user)| (name, User::clone(&user)))
                .collect(),
            ..Self::default()
        };
        broker
            .visit_queues(|queue| drop(topology.queues.insert(queue.name, queue.settings)))
            .await?;
        for vhost in &topology.vhosts {
            let mut after = None;
            loop {
                let (_, page) = broker.exchanges(vhost, after.as_ref(), PAGE_SIZE).await?;
                after = page.get(PAGE_SIZE - 1).map(|last| last.name.clone());
                for exchange in page {
                    topology.bindings.extend(exchange.bindings);
                    topology
                        .exchanges
                        .insert(exchange.name, (exchange.kind, exchange.settings));
                }
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(topology)
    }
}
