//! Decides which nodes hold the replicas of each shard, and describes the shards. ADR 0052 has the design.
//!
//! | file | purpose |
//! | --- | --- |
//! | `planner` | decides where replicas go, one move at a time |
//! | `controller` | the task of the root's leader that records those moves |
//! | `recovery` | chooses the replica from which a shard without a majority continues |
//! | `lifetimes` | tells the root of outages, and deletes the backlog queues that have become empty |
//! | `readiness` | tells whether this node's replicas have caught up, and whether a shard is being repaired |
//! | `status` | describes placements, and what a shard needs from an operator |

mod controller;
mod lifetimes;
mod planner;
mod readiness;
mod recovery;
mod status;

pub(crate) use self::controller::WAIT_FOR_REPLICAS;
pub(crate) use self::lifetimes::Lifetimes;
pub(crate) use self::planner::Zone;
pub(crate) use self::recovery::{Source, recover_command};
pub use self::status::{PlacementView, PlacementsView, ReplicaRole, ReplicaView, ShardState, ShardView};
use crate::groups::RaftGroups;

/// Plans the replicas of all shards. Every node has one, and that of the root's leader changes them.
pub(crate) struct PlacementController {
    groups: RaftGroups,
    /// The root's leader holds it from reading a shard's record until its change is applied, so that none is planned from an outdated one.
    pub(crate) deciding: tokio::sync::Mutex<()>,
}

impl PlacementController {
    pub(crate) fn new(groups: RaftGroups) -> Self {
        Self {
            groups,
            deciding: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        &self.groups
    }
}
