//! Placements, their shards and their replicas.

use quorate_client::placement as client;
use serde::Serialize;
use utoipa::ToSchema;

use crate::id;

/// All placements, and the moves of their replicas.
#[derive(Serialize, ToSchema)]
pub struct Placements {
    /// In the order of their names.
    placements: Vec<Placement>,
    /// A rebalance is running.
    rebalancing: bool,
    /// The nodes that leave the cluster once their replicas have moved.
    draining_node_ids: Vec<String>,
    /// The changes of replicas or leaders that are running or still to come.
    moves_left: u32,
}

/// A named list of shards.
#[derive(Serialize, ToSchema)]
pub struct Placement {
    /// Unique in the cluster.
    name: String,
    /// Queues and exchanges can be declared in it.
    ready: bool,
    /// Its queues in all vhosts.
    queues: u64,
    /// Its exchanges in all vhosts.
    exchanges: u64,
    /// The vhosts whose default it is.
    default_of: Vec<String>,
    /// One for each partition, in order.
    shards: Vec<Shard>,
}

/// The Raft group of one partition.
#[derive(Serialize, ToSchema)]
pub struct Shard {
    /// Unique in the cluster. The ids of its messages begin with it, as in `s3:17-0`.
    #[serde(rename = "shard")]
    id: u32,
    /// The name of its placement.
    placement: String,
    /// Its number within the placement, from 0.
    partition: u32,
    /// `ok`, `starting`, `moving`, `degraded` (it serves, with fewer replicas than it should) or `unavailable`.
    state: String,
    /// What is wrong, such as `has no majority`, if it needs attention.
    problem: Option<String>,
    /// What to do about the problem.
    repair: Option<String>,
    /// Messages in any state, as its leader last reported them.
    messages: u64,
    /// The bytes of those messages.
    bytes: u64,
    /// The preferred leader first.
    replicas: Vec<Replica>,
}

/// A node's copy of a shard.
#[derive(Serialize, ToSchema)]
struct Replica {
    /// The node's id.
    node_id: String,
    /// Null if the node is no longer a member.
    node_name: Option<String>,
    /// `leader`, `follower`, `joining`, `leaving` or `down`.
    role: String,
    /// The last entry of the shard's log that it has applied.
    applied_index: u64,
    /// Its size on disk.
    disk_bytes: u64,
}

/// A placement that exists now.
#[derive(Serialize, ToSchema)]
pub struct PlacementCreated {
    /// False if it existed with this number of partitions.
    created: bool,
    #[serde(flatten)]
    placement: Placement,
}

/// A deleted placement.
#[derive(Serialize, ToSchema)]
pub struct PlacementDeleted {
    /// Its name.
    pub name: String,
}

/// The placement of the queues and exchanges that are declared in a vhost without one.
#[derive(Serialize, ToSchema)]
pub struct DefaultPlacement {
    /// The vhost's name.
    pub vhost: String,
    /// `root` for none.
    pub placement: String,
}

/// The state of a rebalance.
#[derive(Serialize, ToSchema)]
pub struct Rebalance {
    /// The changes of replicas or leaders that are running or still to come.
    pub moves_left: u32,
}

/// A shard that restarts with one replica.
#[derive(Serialize, ToSchema)]
pub struct ShardRecovered {
    /// Its id.
    pub shard: u32,
    /// The node that has the replica.
    pub node_id: String,
}

impl From<&client::Placements> for Placements {
    fn from(all: &client::Placements) -> Self {
        Self {
            placements: all.placements.iter().map(Into::into).collect(),
            rebalancing: all.rebalancing,
            draining_node_ids: all.draining_node_ids.iter().copied().map(id).collect(),
            moves_left: all.moves_left,
        }
    }
}

impl From<&client::Placement> for Placement {
    fn from(placement: &client::Placement) -> Self {
        Self {
            name: placement.name.clone(),
            ready: placement.ready,
            queues: placement.queues,
            exchanges: placement.exchanges,
            default_of: placement.default_of.clone(),
            shards: placement.shards.iter().map(Into::into).collect(),
        }
    }
}

impl From<&client::Shard> for Shard {
    fn from(shard: &client::Shard) -> Self {
        let replicas = shard.replicas.iter().map(|replica| Replica {
            node_id: id(replica.node_id),
            node_name: replica.node_name.clone(),
            role: replica.role.clone(),
            applied_index: replica.applied_index,
            disk_bytes: replica.disk_bytes,
        });
        Self {
            id: shard.id,
            placement: shard.placement.clone(),
            partition: shard.partition,
            state: shard.state.clone(),
            problem: shard.problem.clone(),
            repair: shard.repair.clone(),
            messages: shard.messages,
            bytes: shard.bytes,
            replicas: replicas.collect(),
        }
    }
}

impl From<&client::Created> for PlacementCreated {
    fn from(created: &client::Created) -> Self {
        Self {
            created: created.created,
            placement: (&created.placement).into(),
        }
    }
}
