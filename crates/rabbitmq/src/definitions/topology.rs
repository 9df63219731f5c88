//! The definitions that the cluster has.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::types::{
    Binding, ExchangeKind, ExchangeName, ExchangeSettings, PlacementName, Policy, PolicyId, QueueName, Quota,
    QuotaOwner, Settings, User, UserName, VhostInfo, VhostName,
};
use quorate_node::{Broker, BrokerError};

/// Exchanges that are copied from the state at a time.
const PAGE_SIZE: usize = 100;

/// It is read in pages, so it is not a snapshot of one log index.
#[derive(Default)]
pub(super) struct Topology {
    pub(super) vhosts: BTreeMap<VhostName, VhostInfo>,
    pub(super) is_auth_enabled: bool,
    pub(super) quotas: BTreeMap<QuotaOwner, Quota>,
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) policies: BTreeMap<PolicyId, Policy>,
    pub(super) placements: BTreeSet<PlacementName>,
    pub(super) users: BTreeMap<UserName, User>,
    pub(super) queues: BTreeMap<QueueName, Settings>,
    pub(super) exchanges: BTreeMap<ExchangeName, (ExchangeKind, ExchangeSettings)>,
    pub(super) bindings: BTreeSet<Binding>,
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
            is_auth_enabled: access.is_enabled,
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
            placements: broker
                .placements()
                .await?
                .placements
                .into_iter()
                .map(|placement| placement.name)
                .collect(),
            ..Self::default()
        };
        broker
            .visit_queues(|queue| drop(topology.queues.insert(queue.name, queue.settings)))
            .await?;
        for vhost in topology.vhosts.keys() {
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
