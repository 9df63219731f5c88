//! Zones and standbys.

use std::time::Duration;

use quorate_proto::v1;

use crate::cluster::Cluster;
use crate::error::Result;
use crate::wire::from_wire;

/// A zone whose loss would stop Raft groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ZoneRisk {
    /// The zone, or the name of a node that has none.
    pub zone: String,
    /// The groups that would have no majority: ids of shards, or 0 for the root.
    pub shards: Vec<u32>,
    /// The same for people.
    pub problem: String,
    /// What to do about it.
    pub repair: String,
}

/// A member that has the root and every shard, never votes, and serves no clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Standby {
    /// The node id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// The node name.
    pub name: String,
    /// Whether it has answered the leader in the last seconds.
    pub up: bool,
    /// The age of the oldest entry that it lacks in any Raft group. `None` if that is unknown.
    #[cfg_attr(feature = "json", serde(rename = "behind_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub behind: Option<Duration>,
    /// The bytes that it lacks in all Raft groups. `None` if that is unknown.
    pub behind_bytes: Option<u64>,
}

impl Cluster {
    /// Like [`add`](Self::add), but the node becomes a [`Standby`].
    ///
    /// # Errors
    ///
    /// As for `add`. The call can be repeated.
    pub async fn add_standby(&self, peer_address: impl Into<String>) -> Result<u64> {
        let peer_address = peer_address.into();
        Ok(self
            .client
            .call_slow(v1::AddStandbyRequest { peer_address })
            .await?
            .node_id)
    }

    /// Begins to make these members the voters, and all others standbys. Nothing is lost. The switch is done when
    /// [`has_switched`](Self::has_switched) says so.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if one of them is down or has not caught up, while replicas are moving, or if they
    /// could not serve all that is served now.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response arrives. The call can
    /// be repeated.
    pub async fn switch(&self, node_ids: impl IntoIterator<Item = u64>) -> Result<()> {
        let node_ids = node_ids.into_iter().collect();
        self.client
            .call(v1::SwitchVotersRequest {
                node_ids,
                force: self.is_forced,
            })
            .await
            .map(drop)
    }

    /// Whether these members are the voters, and no switch is running.
    pub async fn has_switched(&self, node_ids: &[u64]) -> bool {
        let mut answers = self
            .details_all()
            .await
            .into_iter()
            .flat_map(|(_, answer)| answer);
        answers.any(|node| {
            let mut members = node.members.iter();
            node.role == "leader"
                && node.switching_to_node_ids.is_empty()
                && members.all(|it| it.voter == node_ids.contains(&it.node_id))
        })
    }
}

from_wire! {
    ZoneRisk => ZoneRisk { zone, shards, problem, repair }
    StandbyInfo => Standby { node_id, name, up, behind = behind_ms, behind_bytes }
}
