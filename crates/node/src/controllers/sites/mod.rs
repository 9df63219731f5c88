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

use std::sync::Arc;
use std::time::Duration;

use quorate_core::command::Command;
use quorate_core::ids::{NodeId, ZoneName};
use quorate_core::sites::{SiteChange, Sites};

pub use self::standbys::StandbyView;
pub(crate) use self::standbys::measure_lags;
pub use self::zones::ZoneRisk;
use crate::controllers::placed::PlacementController;
use crate::groups::RaftGroups;
use crate::shard::COMMIT_WITHIN;

const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Keeps this node's zone recorded, and on the root's leader manages standbys and switches.
pub(crate) struct SiteController {
    groups: RaftGroups,
    placements: Arc<PlacementController>,
    /// From the settings.
    zone: Option<ZoneName>,
}

impl SiteController {
    pub(crate) fn new(placements: Arc<PlacementController>, zone: Option<ZoneName>) -> Self {
        Self {
            groups: placements.groups().clone(),
            placements,
            zone,
        }
    }

    /// Records this node's zone. On the leader, it forgets removed nodes, takes the steps of a switch and measures the root's lag.
    pub(crate) async fn run(&self) {
        let follow = async {
            loop {
                if self.groups.root().is_leading()
                    && self
                        .groups
                        .look_at_root(|state| *state.sites() != Sites::default())
                {
                    let change = match self.removed_node() {
                        Some(node) => Some(SiteChange::Forget(node)),
                        None => self.step_switch().await,
                    };
                    if let Some(change) = change {
                        tracing::info!("{change}");
                        self.groups
                            .root()
                            .propose_own_as_leader(site_command(change), COMMIT_WITHIN)
                            .await;
                    }
                }
                tokio::time::sleep(CHECK_EVERY).await;
            }
        };
        tokio::join!(
            self.announce_zone(),
            follow,
            measure_lags(self.groups.root_member())
        );
    }

    /// Zones and standbys, as this node knows them.
    pub(crate) fn sites(&self) -> SitesView {
        let sites = self.groups.look_at_root(|state| state.sites().clone());
        SitesView {
            zone: sites.zones.get(&self.groups.node_id()).cloned(),
            zone_risks: self.zone_risks(&sites),
            standbys: self.standbys(),
            switching_to: sites.switching_to.into_iter().flatten().collect(),
        }
    }

    /// A node that the root's sites name, and that is no member.
    fn removed_node(&self) -> Option<NodeId> {
        // The sites first: a node is a member before they name it.
        let sites = self.groups.look_at_root(|state| state.sites().clone());
        let members = self.groups.status().members;
        let mut named =
            (sites.zones.keys().chain(&sites.standbys)).chain(sites.switching_to.iter().flatten());
        named
            .find(|node| members.iter().all(|it| it.node_id != **node))
            .copied()
    }
}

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

pub(crate) fn site_command(change: SiteChange) -> Command {
    Command::ChangeSites(Box::new(change))
}
