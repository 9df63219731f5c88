//! Placements: queues and exchanges whose messages live in Raft groups of their own, on three or five nodes each.
//!
//! A placement has one or more partitions, and each partition is a [`Shard`]. Publishing and consuming need no
//! change. With several partitions, order holds within a message group, and fences and log indexes can be compared
//! only within a partition. [`Client::move_queues`](crate::Client::move_queues) changes the placement of existing queues.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! let created = client.cluster().create_placement("orders", 6).await?;
//! if created.placement.ready {
//!     client.declare_queue("orders").placement("orders").send().await?;
//! }
//! # Ok(()) }
//! ```

use quorate_proto::v1;

use crate::cluster::Cluster;
use crate::error::{Error, Result};
pub use crate::moves::{EndedMove, MoveBuilder, MoveMember, MoveOutcome, MovePlan, MoveStatus, RunningMove};
use crate::wire::from_wire;

/// All placements, and the moves of their replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Placements {
    /// In name order.
    pub placements: Vec<Placement>,
    /// Whether a rebalance is running.
    pub rebalancing: bool,
    /// The nodes that leave the cluster once their replicas have moved.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::ids"), schema(value_type = Vec<String>))]
    pub draining_node_ids: Vec<u64>,
    /// The changes of replicas or leaders that are running or still to come.
    pub moves_left: u32,
    /// The move of queues to another placement, while one is running.
    pub running_move: Option<RunningMove>,
}

/// A named list of shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Placement {
    /// The name, unique in the cluster.
    pub name: String,
    /// One for each partition, in order.
    pub shards: Vec<Shard>,
    /// Whether queues and exchanges can be declared in it.
    pub ready: bool,
    /// The number of its queues, in all vhosts.
    pub queues: u64,
    /// The number of its exchanges, in all vhosts.
    pub exchanges: u64,
    /// The vhosts whose default it is.
    pub default_of: Vec<String>,
    /// How many replicas each shard has, if there are that many voters.
    pub replicas: u32,
}

/// The Raft group of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Shard {
    /// The id, unique in the cluster. The ids of its messages begin with it, as in `s3:17-0`.
    #[cfg_attr(feature = "json", serde(rename = "shard"))]
    pub id: u32,
    /// The name of its placement.
    pub placement: String,
    /// Its number within the placement, from 0.
    pub partition: u32,
    /// `ok`, `starting`, `moving`, `degraded` (it serves, with fewer replicas than it should) or `unavailable`.
    pub state: String,
    /// What is wrong, such as `has no majority`, if it needs attention.
    pub problem: Option<String>,
    /// What to do about the problem.
    pub repair: Option<String>,
    /// The preferred leader first.
    pub replicas: Vec<Replica>,
    /// The copies on standbys.
    pub standbys: Vec<Replica>,
    /// Messages in any state. While it is `unavailable` they are those of the best running replica, or 0.
    pub messages: u64,
    /// The bytes of those messages.
    pub bytes: u64,
}

/// A node's copy of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Replica {
    /// The node id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// The node name. `None` if the node is no longer a member.
    pub node_name: Option<String>,
    /// `leader`, `follower`, `joining`, `leaving`, `standby` or `down`.
    pub role: String,
    /// The highest index of the shard's log that it has applied.
    pub applied_index: u64,
    /// Its size on disk.
    pub disk_bytes: u64,
}

/// The result of `Cluster::create_placement`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = PlacementCreated))]
pub struct Created {
    /// False if it already existed with this number of partitions.
    pub created: bool,
    /// Its state when the call returned.
    #[cfg_attr(feature = "json", serde(flatten))]
    pub placement: Placement,
}

impl Cluster {
    /// Ensures that a placement exists with this number of partitions, 1 to 64. The broker waits a few seconds for its
    /// shards; if the placement is not [ready](Placement::ready) then, poll [`placements`](Self::placements).
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `PLACEMENT_CONFLICT` if it exists with another number of partitions, or with
    /// `INVALID_ARGUMENT`, `LIMIT_EXCEEDED` or `UPGRADE_PENDING`. [`Unknown`](Error::Unknown) or
    /// [`Unreachable`](Error::Unreachable) if no response arrives.
    pub async fn create_placement(&self, name: impl Into<String>, partitions: u32) -> Result<Created> {
        self.create_placement_with_replicas(name, partitions, 0).await
    }

    /// Like [`create_placement`](Self::create_placement), with 3 or 5 replicas of each shard. 0 creates a placement with 3, and
    /// accepts an existing one with any number.
    ///
    /// # Errors
    ///
    /// As for `create_placement`, also if it exists with another number of replicas.
    pub async fn create_placement_with_replicas(
        &self,
        name: impl Into<String>,
        partitions: u32,
        replicas: u32,
    ) -> Result<Created> {
        let request = v1::CreatePlacementRequest {
            request_id: None,
            name: name.into(),
            partitions,
            replicas,
        };
        let answer = self.client.call_slow(request).await?;
        Ok(Created {
            created: answer.created,
            placement: answer.placement.unwrap_or_default().into(),
        })
    }

    /// Deletes a placement and its shards.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `PLACEMENT_NOT_FOUND`, or with `PLACEMENT_CONFLICT` while a queue, an exchange,
    /// a policy or a vhost uses it. [`Unknown`](Error::Unknown) or [`Unreachable`](Error::Unreachable) if no response
    /// arrives.
    pub async fn delete_placement(&self, name: impl Into<String>) -> Result<()> {
        let request = v1::DeletePlacementRequest {
            request_id: None,
            name: name.into(),
        };
        self.client.call(request).await.map(drop)
    }

    /// Sets the placement of the queues and exchanges that are declared in `vhost` without one from now on. `root`
    /// clears the default. Existing queues and exchanges stay where they are.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `VHOST_NOT_FOUND` or `PLACEMENT_NOT_FOUND`. [`Unknown`](Error::Unknown) or
    /// [`Unreachable`](Error::Unreachable) if no response arrives.
    pub async fn set_default_placement(
        &self,
        vhost: impl Into<String>,
        placement: impl Into<String>,
    ) -> Result<()> {
        let request = v1::SetDefaultPlacementRequest {
            request_id: None,
            vhost: vhost.into(),
            placement: placement.into(),
        };
        self.client.call(request).await.map(drop)
    }

    /// Returns all placements as the leader knows them, or as any node does if there is no leader.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) with `ACCESS_REFUSED` without the role `monitor`.
    /// [`Unreachable`](Error::Unreachable) if no node responds.
    pub async fn placements(&self) -> Result<Placements> {
        let (caller, request) = (&self.client.caller, v1::ListPlacementsRequest {});
        if let Ok(leader) = caller.pool.leader().await {
            match caller
                .call_node(&leader.address, request, caller.config.attempt_timeout() * 2)
                .await
            {
                Err(Error::Unreachable { .. }) => caller.pool.lost(&leader.address),
                answer => return answer.map(Placements::from),
            }
        }
        caller.call_any(request).await.map(Placements::from)
    }

    /// Starts spreading replicas and leaders evenly over the nodes, and returns the number of moves that it needs.
    /// [`placements`](Self::placements) shows the progress.
    ///
    /// # Errors
    ///
    /// [`Refused`](Error::Refused) if the leader rejects the request. [`Unknown`](Error::Unknown) or
    /// [`Unreachable`](Error::Unreachable) if no response arrives.
    pub async fn rebalance(&self) -> Result<u32> {
        let request = v1::RebalanceRequest {
            force: self.is_forced,
        };
        Ok(self.client.call(request).await?.moves_left)
    }
}

impl Placements {
    /// Returns the placement of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Placement> {
        self.placements.iter().find(|placement| placement.name == name)
    }

    /// Returns the shards of all placements.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.placements.iter().flat_map(|placement| &placement.shards)
    }
}

impl From<v1::ListPlacementsResponse> for Placements {
    fn from(wire: v1::ListPlacementsResponse) -> Self {
        Self {
            placements: wire.placements.into_iter().map(Placement::from).collect(),
            rebalancing: wire.rebalancing,
            draining_node_ids: wire.draining_node_ids,
            moves_left: wire.moves_left,
            running_move: wire.running_move.map(RunningMove::from),
        }
    }
}

impl From<v1::PlacementInfo> for Placement {
    fn from(wire: v1::PlacementInfo) -> Self {
        let shards = wire.shards.into_iter().map(|shard| Shard {
            placement: wire.name.clone(),
            ..shard.into()
        });
        Self {
            shards: shards.collect(),
            name: wire.name,
            ready: wire.ready,
            replicas: wire.replicas,
            queues: wire.queues,
            exchanges: wire.exchanges,
            default_of: wire.default_of,
        }
    }
}

from_wire! {
    ShardInfo => Shard { id = shard, partition, state, problem, repair, replicas, standbys, messages, bytes; placement }
    ReplicaInfo => Replica { node_id, node_name, role, applied_index, disk_bytes }
}
