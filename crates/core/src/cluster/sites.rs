//! Where the nodes are: their zones, which of them are standbys, and the clusters that this one has superseded.
//!
//! The root only records this. The nodes make the members of each Raft group follow it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::fork::Fork;
use crate::ids::{NodeId, ZoneName};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};
use crate::queue::invalid;

/// Of more superseded clusters, the oldest is forgotten.
const SUPERSEDED_MAX: usize = 8;

/// Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sites {
    /// A node that is not listed is a zone of its own.
    pub zones: BTreeMap<NodeId, ZoneName>,
    /// They are learners of every group. During a switch they may still vote.
    pub standbys: BTreeSet<NodeId>,
    /// The voters that a running switch leads to.
    pub switching_to: Option<BTreeSet<NodeId>>,
    /// Oldest first.
    pub superseded: VecDeque<Superseded>,
}

/// A cluster from one of whose nodes this one was recovered. Its other nodes must stop. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superseded {
    /// Its id.
    pub cluster: [u8; 16],
    /// The recovered node.
    pub by: NodeId,
    /// The last entry of its root that this cluster has.
    pub index: u64,
    /// The peer addresses of its other members.
    pub addresses: Vec<String>,
}

/// Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteChange {
    /// A node announces its zone.
    SetZone(NodeId, Option<ZoneName>),
    /// A learner of the root becomes a standby, and gets a replica of every shard.
    AddStandby(NodeId),
    /// A node is no longer a member.
    Forget(NodeId),
    /// Begins a switch, or replaces the running one.
    Switch {
        /// The new voters.
        voters: BTreeSet<NodeId>,
        /// All other members.
        standbys: BTreeSet<NodeId>,
    },
    /// The switch to these voters is complete in every group.
    EndSwitch(BTreeSet<NodeId>),
    /// One node continues as a new cluster. A restore supersedes none.
    Recovered(Option<Superseded>),
    /// A shard has been recovered, or a superseded log has been salvaged up to here.
    RecordFork(Fork),
    /// All copies of a former member have been salvaged.
    RecordSalvaged(NodeId),
}

impl Sites {
    pub(crate) fn supersede(&mut self, old: Superseded) {
        self.superseded.push_back(old);
        if self.superseded.len() > SUPERSEDED_MAX {
            self.superseded.pop_front();
        }
    }
}

impl StateMachine {
    /// Empty in a shard.
    #[must_use]
    pub fn sites(&self) -> &Sites {
        &self.sites
    }

    pub(crate) fn change_sites(&mut self, change: &SiteChange) -> Outcome {
        let sites = &mut self.sites;
        match change {
            SiteChange::SetZone(node, zone) => {
                match zone {
                    Some(zone) => sites.zones.insert(*node, zone.clone()),
                    None => sites.zones.remove(node),
                };
                return Ok(Reply::Done);
            }
            SiteChange::RecordFork(fork) => {
                self.forks.record(*fork);
                return Ok(Reply::Done);
            }
            SiteChange::RecordSalvaged(node) => {
                self.forks.record_salvaged(*node);
                return Ok(Reply::Done);
            }
            SiteChange::AddStandby(node) => drop(sites.standbys.insert(*node)),
            SiteChange::Forget(node) => {
                sites.zones.remove(node);
                sites.standbys.remove(node);
                if let Some(voters) = &mut sites.switching_to {
                    voters.remove(node);
                }
            }
            SiteChange::Switch { voters, standbys } => {
                // A shard may have removed a leaving replica already, which then cannot stay as a standby's.
                if sites.switching_to.is_none() && !self.placements.is_settled() {
                    let problem = "replicas are moving; wait until `quorate placement list` shows no moves";
                    return Err(invalid("nodes", problem.to_owned()));
                }
                sites.standbys.clone_from(standbys);
                sites.switching_to = Some(voters.clone());
                self.placements.is_rebalancing = !self.placements.shards.is_empty();
            }
            SiteChange::EndSwitch(voters) => drop(sites.switching_to.take_if(|running| running == voters)),
            SiteChange::Recovered(superseded) => {
                (sites.standbys, sites.switching_to) = (BTreeSet::new(), None);
                superseded.iter().for_each(|old| sites.supersede(old.clone()));
            }
        }
        if self.placements.changed_at != 0 {
            self.assign_standbys();
            self.placements.changed_at = self.index;
        }
        Ok(Reply::Done)
    }
}

/// For logs.
impl fmt::Display for SiteChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = |nodes: &BTreeSet<NodeId>| Vec::from_iter(nodes.iter().map(|node| node.0));
        match self {
            Self::SetZone(node, Some(zone)) => write!(f, "set the zone of node {} to {zone}", node.0),
            Self::SetZone(node, None) => write!(f, "clear the zone of node {}", node.0),
            Self::AddStandby(node) => write!(f, "make node {} a standby", node.0),
            Self::Forget(node) => write!(f, "forget the removed node {}", node.0),
            Self::Switch { voters, .. } => write!(f, "switch to the nodes {:?}", ids(voters)),
            Self::EndSwitch(voters) => write!(f, "end the switch to the nodes {:?}", ids(voters)),
            Self::Recovered(_) => f.write_str("continue as a new cluster"),
            Self::RecordFork(fork) => write!(f, "record a superseded log up to index {}", fork.index),
            Self::RecordSalvaged(node) => write!(f, "record that node {} is salvaged", node.0),
        }
    }
}
