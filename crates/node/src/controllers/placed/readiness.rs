//! The shards' part of a node's [readiness](crate::Broker::ready).

use std::time::Duration;

use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::{Placements, ShardRecord};

use super::PlacementController;
use super::planner::Obstacle;

/// A shard without a leader is waited for this long, and only while most of its voters run. It is twice the time of an
/// election on the slowest disks that are supported.
const ELECTION_WITHIN: Duration = Duration::from_secs(60);

const CHECK_EVERY: Duration = Duration::from_millis(100);

impl PlacementController {
    /// Ok if this node's replicas are caught-up voters, and no shard is waiting for a new replica.
    pub(crate) fn replicas_caught_up(&self) -> Result<(), String> {
        if let Some(shard) = self.shard_under_repair() {
            return Err(format!("waits for shard {shard} to get a new replica"));
        }
        let own = self.groups.node_id();
        let lagging = self.find_shard(|shard, record| {
            record.wanted().any(|replica| replica.node == own)
                && !self.groups.shards().reports.is_caught_up_in(shard)
        });
        lagging.map_or(Ok(()), |shard| Err(format!("has not caught up in shard {shard}")))
    }

    /// Waits until the shards that lack a replica have one again, as far as they can.
    pub(crate) async fn wait_for_repairs(&self) {
        while self.shard_under_repair().is_some() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// A shard that lacks a replica on a member, while enough members run to give it one.
    fn shard_under_repair(&self) -> Option<ShardId> {
        let active = self.groups.active_nodes();
        let running = active
            .iter()
            .filter(|node| self.groups.is_presumed_up(**node))
            .count();
        self.find_shard(|shard, record| {
            running >= record.replica_count().min(active.len())
                && self.lacks_replica(shard, record, &active)
                && self.obstacle(shard).is_none()
        })
    }

    pub(super) fn obstacle(&self, shard: ShardId) -> Option<Obstacle> {
        self.planner(&self.groups.look_at_placements(Placements::clone))
            .obstacle(shard)
    }

    /// Whether a shard has lost a replica with its node or its directory, or has fewer than the cluster's size allows, and
    /// the change that repairs this has not ended.
    pub(super) fn lacks_replica(&self, shard: ShardId, record: &ShardRecord, active: &[NodeId]) -> bool {
        let wanted = record.replica_count().min(active.len());
        // During a switch, a standby still has voters.
        let is_member = |node| {
            active.contains(&node) || self.groups.look_at_root(|it| it.sites().standbys.contains(&node))
        };
        let is_voter = |node| {
            let report = self.groups.report_of(node);
            // One that is down is not replaced.
            report.is_none_or(|report| report.replicas.get(&shard).is_some_and(|it| it.is_voter))
        };
        let mut nodes = record.replicas.iter().map(|replica| replica.node);
        let voters = nodes.clone().filter(|node| record.is_settled || is_voter(*node));
        record.is_ready && (voters.count() < wanted || !nodes.all(is_member))
    }

    /// The first shard that meets a condition, of those that have a leader or may soon have one.
    fn find_shard(&self, is_met: impl Fn(ShardId, &ShardRecord) -> bool) -> Option<ShardId> {
        let shards = self.groups.look_at_placements(Placements::clone).shards;
        let found = shards.iter().find(|(shard, record)| {
            is_met(**shard, record)
                && (self.groups.leader_of(**shard).is_some() || self.may_elect(**shard, record))
        });
        found.map(|(shard, _)| *shard)
    }

    /// A replica that is still opening is not reported yet, and counts. One that has lost its directory does not vote.
    fn may_elect(&self, shard: ShardId, record: &ShardRecord) -> bool {
        let members = self.groups.root().consensus.status().members;
        let is_running =
            |node| members.iter().any(|it| it.node_id == node) && self.groups.is_presumed_up(node);
        let may_vote = |node| {
            let report = self.groups.report_of(node).unwrap_or_default();
            report.replicas.get(&shard).is_none_or(|it| it.is_voter)
        };
        let nodes = record.replicas.iter().map(|replica| replica.node);
        let voters = nodes.filter(|node| is_running(*node) && may_vote(*node));
        voters.count() > record.replica_count().min(record.replicas.len()) / 2
            && self.groups.leaderless_since(shard).elapsed() < ELECTION_WITHIN
    }
}
