//! The definitions that the cluster has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_node::types::{
    Binding, ExchangeKind, ExchangeName, ExchangeSettings, PlacementName, Policy, PolicyId, QueueName,
    QueueView, Quota, QuotaOwner, Settings, User, UserName, VhostInfo, VhostName,
};
use quorate_node::{Broker, BrokerError};

/// Exchanges that are copied from the state at a time.
const PAGE_SIZE: usize = 100;

/// It is read in pages, so it is not a snapshot of one log index.
#[derive(Default)]
pub(super) struct Topology {
    pub(super) vhosts: BTreeMap<VhostName, VhostInfo>,
    pub(super) quotas: BTreeMap<QuotaOwner, Quota>,
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) policies: BTreeMap<PolicyId, Policy>,
    /// Each with its numbers of partitions and of replicas.
    pub(super) placements: BTreeMap<PlacementName, (usize, usize)>,
    pub(super) default_placements: BTreeMap<VhostName, PlacementName>,
    pub(super) users: BTreeMap<UserName, User>,
    pub(super) queues: BTreeMap<QueueName, Settings>,
    pub(super) paused: BTreeSet<QueueName>,
    pub(super) exchanges: BTreeMap<ExchangeName, (ExchangeKind, ExchangeSettings)>,
    /// Each with its declared arguments, if those are stored.
    pub(super) bindings: BTreeMap<Binding, Option<Arc<str>>>,
}

impl Topology {
    /// Fails unless the caller is an administrator.
    pub(super) async fn read(broker: &Broker) -> Result<Self, BrokerError> {
        let (_, access) = broker.access().await?;
        let mut topology = Self {
            vhosts: broker
                .vhosts()
                .await?
                .1
                .into_iter()
                .map(|vhost| (vhost.clone(), broker.vhost_info(&vhost)))
                .collect(),
            quotas: access.quotas,
            parameters: broker.parameters().await?.1,
            policies: broker
                .policies()
                .await?
                .1
                .iter()
                .map(|policy| (policy.id.clone(), Policy::clone(policy)))
                .collect(),
            users: access
                .users
                .into_iter()
                .map(|(name, user)| (name, User::clone(&user)))
                .collect(),
            ..Self::default()
        };
        for placement in broker.placements().await?.placements {
            let defaults = placement
                .default_of
                .into_iter()
                .map(|vhost| (vhost, placement.name.clone()));
            topology.default_placements.extend(defaults);
            topology
                .placements
                .insert(placement.name, (placement.shards.len(), placement.replicas));
        }
        let add = |queue: QueueView| {
            topology.paused.extend(queue.paused.then(|| queue.name.clone()));
            topology.queues.insert(queue.name, queue.settings);
        };
        broker.visit_queues(add).await?;
        for vhost in topology.vhosts.keys() {
            let mut after = None;
            loop {
                let (_, page) = broker.exchanges(vhost, after.as_ref(), PAGE_SIZE).await?;
                after = page.get(PAGE_SIZE - 1).map(|last| last.name.clone());
                for exchange in page {
                    for binding in exchange.bindings {
                        let arguments = exchange.binding_arguments.get(&binding).cloned();
                        topology.bindings.insert(binding, arguments);
                    }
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
