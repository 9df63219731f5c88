//! Zones and standbys. The root [records](quorate_core::sites) them, and ADR 0055 has the design.
//!
//! | file | purpose |
//! | --- | --- |
//! | `zones` | announces this node's zone, and finds the groups that the loss of one zone would stop |
//! | `standbys` | adds a standby, and sums up its lag |
//! | `switch` | exchanges the roles of voters and standbys |

mod standbys;
mod switch;
mod zones;

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::command::Command;
use quorate_core::ids::{NodeId, ZoneName};
use quorate_core::sites::{SiteChange, Sites};

pub use self::standbys::StandbyView;
pub(crate) use self::standbys::{Lags, measure};
pub use self::zones::ZoneRisk;
use crate::broker::Broker;
use crate::error::BrokerError;
use crate::placed::PATIENCE;

const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Zones and standbys, as one node knows them.
#[derive(Clone, Debug)]
pub struct SitesView {
    /// This node's, as the root has recorded it.
    pub zone: Option<ZoneName>,
    /// Empty if no voter has a zone.
    pub zone_risks: Vec<ZoneRisk>,
    /// Empty unless this node leads.
    pub standbys: Vec<StandbyView>,
    /// The voters that a running switch leads to.
    pub switching_to: Vec<NodeId>,
}

/// Records this node's zone. On the leader, it forgets removed nodes, takes the steps of a switch and measures the root's lag.
pub(crate) async fn run(broker: Broker) {
    let follow = async {
        loop {
            if broker.root().is_leading() && broker.look_at_root(|state| *state.sites() != Sites::default()) {
                let change = match broker.removed_node() {
                    Some(node) => Some(SiteChange::Forget(node)),
                    None => broker.step_switch().await,
                };
                if let Some(change) = change {
                    tracing::info!("{change}");
                    broker
                        .root()
                        .propose_own_as_leader(command(change), PATIENCE)
                        .await;
                }
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    tokio::join!(zones::announce(&broker), follow, measure(broker.clone()));
}

fn command(change: SiteChange) -> Command {
    Command::ChangeSites(Box::new(change))
}

impl Broker {
    /// Zones and standbys, as this node knows them.
    #[must_use]
    pub fn sites(&self) -> SitesView {
        let sites = self.look_at_root(|state| state.sites().clone());
        SitesView {
            zone: sites.zones.get(&self.node_id()).cloned(),
            zone_risks: self.zone_risks(&sites),
            standbys: self.standbys(),
            switching_to: sites.switching_to.into_iter().flatten().collect(),
        }
    }

    /// Refuses a request for messages that this node would otherwise pass to the leader.
    pub fn check_not_standby(&self) -> Result<(), BrokerError> {
        match self.is_standby() {
            true => Err(BrokerError::Standby),
            false => Ok(()),
        }
    }

    /// A leader that a switch makes a standby serves until it has handed over.
    #[inline]
    pub(crate) fn is_standby(&self) -> bool {
        self.root().observers.is_standby.load(Ordering::Relaxed) && !self.root().is_leading()
    }

    /// The members that may have replicas of shards: the voters, or those that a switch leads to.
    pub(crate) fn active_nodes(&self) -> Vec<NodeId> {
        let promoted = self
            .look_at_root(|state| state.sites().switching_to.clone())
            .unwrap_or_default();
        let members = self.root().consensus.status().members.into_iter();
        let active = members.filter(|it| !it.standby && (it.voter || promoted.contains(&it.node_id)));
        active.map(|it| it.node_id).collect()
    }

    /// A node that the root's sites name, and that is no member.
    fn removed_node(&self) -> Option<NodeId> {
        // The sites first: a node is a member before they name it.
        let sites = self.look_at_root(|state| state.sites().clone());
        let members = self.status().members;
        let mut named =
            (sites.zones.keys().chain(&sites.standbys)).chain(sites.switching_to.iter().flatten());
        named
            .find(|node| members.iter().all(|it| it.node_id != **node))
            .copied()
    }
}
