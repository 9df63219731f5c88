//! The task of the root's leader that moves replicas.
//!
//! The task keeps no state. It records one move in the root, and the next when the shard's leader has settled that. In
//! a shard that has started, it replaces only the replicas of nodes that an operator has removed, never those of a silent node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::access::Role;
use quorate_core::command::Command;
use quorate_core::ids::{NodeId, PlacementName, ShardId};
use quorate_core::placement::{PlacementChange, Placements, ShardRecord};
use quorate_raft::MembershipError;

use super::PlacementController;
use super::planner::Planner;
use crate::common::error::BrokerError;
use crate::common::wait;
use crate::groups::{Need, Room};
use crate::requests::Requester;
use crate::shard::COMMIT_WITHIN;

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// How long a call waits for replicas before it answers. Shorter than a client's timeout.
pub(crate) const WAIT_FOR_REPLICAS: Duration = Duration::from_secs(4);

/// A new leader needs the reports of all nodes before it can tell that nothing is left to do.
const FIRST_REPORTS: Duration = Duration::from_secs(2);

/// Before a repair of at least this size, its node is asked for its room.
const ASKED_NEED_BYTES_MIN: u64 = 1 << 20;

impl PlacementController {
    pub(crate) async fn run(&self) {
        self.groups.wait_for_a_placement().await;
        tokio::time::sleep(FIRST_REPORTS).await;
        let mut changes = self.groups.placement_changes();
        loop {
            changes.mark_unchanged();
            let deciding = self.deciding.lock().await;
            if self.groups.root().is_leading()
                && let Some(change) = self.next_change().await
            {
                tracing::info!("{change}");
                self.groups
                    .root()
                    .propose_own_as_leader(Command::ChangePlacement(Box::new(change)), COMMIT_WITHIN)
                    .await;
            }
            drop(deciding);
            tokio::time::sleep(CHECK_EVERY / 10).await;
            wait::at_most(CHECK_EVERY, changes.changed()).await;
        }
    }

    /// Removes a node that has replicas, after they have moved. None if it has none.
    pub(crate) async fn drain_node(&self, node: NodeId) -> Option<Result<(), MembershipError>> {
        // A node that is just becoming the leader must not fall through to the plain removal.
        if self.groups.has_placements() && self.groups.root().read_barrier(COMMIT_WITHIN).await.is_err() {
            let leader = self.groups.root().consensus.leadership().borrow().leader.clone();
            let leader = leader.filter(|leader| leader.node_id != self.groups.node_id());
            return Some(Err(MembershipError::NotLeader { leader }));
        }
        let has_replicas = self
            .groups
            .look_at_placements(|all| all.shards.values().any(|shard| shard.on(node).is_some()));
        let members = self.groups.status().members;
        if !has_replicas || members.len() == 1 || members.iter().all(|it| it.node_id != node) {
            return None;
        }
        if !self.groups.look_at_placements(|all| all.draining.contains(&node))
            && let Err(refusal) = self.groups.root().consensus.check_quorum_without(node).await
        {
            return Some(Err(refusal));
        }
        let drain = Command::ChangePlacement(Box::new(PlacementChange::Drain(node, true)));
        if !self
            .groups
            .root()
            .propose_own_as_leader(drain, COMMIT_WITHIN)
            .await
        {
            return Some(Err(MembershipError::Unknown(
                "the leadership has changed".to_owned(),
            )));
        }
        let is_done = self.groups.root().wait_for(WAIT_FOR_REPLICAS, |state| {
            !state.placements().draining.contains(&node)
        });
        Some(is_done.await.then_some(()).ok_or_else(|| {
            MembershipError::Unknown(format!(
                "node {} leaves once its replicas have moved; `quorate placement list` shows the progress",
                node.0
            ))
        }))
    }

    /// The nodes of each partition of a new placement.
    pub(crate) fn place(&self, name: &PlacementName, partitions: usize, replicas: usize) -> Vec<Vec<NodeId>> {
        self.planner(&self.groups.look_at_placements(Placements::clone))
            .place(name, partitions, replicas)
    }

    pub(super) fn planner(&self, placements: &Placements) -> Planner {
        self.planner_among(placements, &self.groups.active_nodes())
    }

    /// The nodes of each shard that would change if these members were the active ones.
    pub(crate) fn planned_nodes(
        &self,
        placements: &Placements,
        active: &[NodeId],
        is_rebalancing: bool,
    ) -> BTreeMap<ShardId, Vec<NodeId>> {
        let mut placements = placements.clone();
        placements.is_rebalancing |= is_rebalancing;
        self.planner_among(&placements, active).steps().collect()
    }

    fn planner_among(&self, placements: &Placements, active: &[NodeId]) -> Planner {
        let is_up = |member: &quorate_raft::MemberStatus| {
            member.leader
                || member
                    .ack_age
                    .is_some_and(|age| age < self.groups.election_time(ShardId::ROOT))
                || self.groups.report_of(member.node_id).is_some()
        };
        let members = self.groups.root().consensus.status().members;
        let rooms = self.rooms(members.iter().map(|member| member.node_id));
        let members = members.iter().filter(|it| active.contains(&it.node_id));
        let members = Vec::from_iter(members.map(|it| (it.node_id, is_up(it))));
        let zones = self.groups.look_at_root(|state| state.sites().zones.clone());
        Planner::new(placements, &members, zones, rooms, |shard| {
            (self.groups.leader_of(shard).is_some(), self.need_of(shard))
        })
    }

    /// The shards for whose replicas these survivors lack room, each with the replicas that it keeps and that it should have.
    pub(crate) fn left_without_room(&self, voters: &BTreeSet<NodeId>) -> Vec<(ShardId, usize, usize)> {
        let mut placements = self.groups.look_at_placements(Placements::clone);
        placements.draining.clear();
        let members = Vec::from_iter(voters.iter().map(|node| (*node, true)));
        let zones = self.groups.look_at_root(|state| state.sites().zones.clone());
        let rooms = self.rooms(voters.iter().copied());
        Planner::new(&placements, &members, zones, rooms, |shard| {
            (true, self.need_of(shard))
        })
        .left_without_room()
    }

    fn rooms(&self, nodes: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, Room> {
        let room_of = |node| self.groups.report_of(node).map(|report| report.room);
        nodes
            .map(|node| (node, room_of(node).unwrap_or_default()))
            .collect()
    }

    fn need_of(&self, shard: ShardId) -> Need {
        Need::of_replica(self.groups.held_by(shard))
    }

    /// Cancels the removal of a node, unless that has ended.
    pub(crate) async fn keep_node(&self, operator: &Requester, node: NodeId) -> Result<(), BrokerError> {
        let _deciding = self.deciding.lock().await;
        operator.begin_read(false).await?.1.role(Role::Admin)?;
        if self
            .groups
            .status()
            .members
            .iter()
            .all(|member| member.node_id != node)
        {
            let problem = format!(
                "node {} is not a member; if its removal has ended, empty its data directory and add it",
                node.0
            );
            return Err(BrokerError::Invalid {
                field: "node_id",
                problem,
            });
        }
        operator
            .change_placement(None, PlacementChange::Drain(node, false))
            .await
            .map(drop)
    }

    pub(crate) fn moves_left(&self, placements: &Placements) -> usize {
        let running = placements
            .shards
            .values()
            .filter(|shard| !shard.is_settled)
            .count();
        running + self.planner(placements).steps().count()
    }

    /// The change that lets a new shard start although one of its nodes has failed, or was removed, since its creation.
    fn unblock_start(&self, shard: ShardId, placements: &Placements) -> Option<PlacementChange> {
        let (record, has_leader) = (&placements.shards[&shard], self.groups.leader_of(shard).is_some());
        let is_removed =
            (self.groups.status().members.iter()).all(|it| it.node_id != record.replicas[0].node);
        if is_removed && !has_leader {
            return Some(PlacementChange::Restart(shard, self.groups.node_id()));
        }
        let nodes = self.planner(placements).replace_failed(shard)?;
        (has_leader || record.founder.is_none()).then_some(PlacementChange::Assign(shard, nodes))
    }

    async fn next_change(&self) -> Option<PlacementChange> {
        let placements = self.groups.look_at_placements(Placements::clone);
        let has_replicas = |node| placements.shards.values().any(|shard| shard.on(node).is_some());
        if let Some(node) = placements
            .draining
            .iter()
            .copied()
            .find(|node| !has_replicas(*node))
        {
            if self
                .groups
                .status()
                .members
                .iter()
                .all(|member| member.node_id != node)
            {
                return Some(PlacementChange::Drain(node, false));
            }
            match self.groups.root().consensus.remove_node(node).await {
                Ok(()) => return Some(PlacementChange::Drain(node, false)),
                Err(error) => {
                    tracing::warn!(node = node.0, %error, "remove a node whose replicas have moved");
                }
            }
        }
        let mut new_shards = placements.shards.iter().filter(|(_, it)| !it.is_ready);
        if let Some(change) = new_shards.find_map(|(shard, _)| self.unblock_start(*shard, &placements)) {
            return Some(change);
        }
        let members = self.groups.status().members;
        // A switch changes the root first, so that clients are not kept from a site while its shards move there.
        if members.iter().any(|it| it.voter && it.standby) {
            return None;
        }
        // A move that waits for a node that is down must not hold up the replacement of that node.
        let is_moving = placements.shards.iter().any(|(shard, record)| {
            !record.is_settled
                && self.groups.leader_of(*shard).is_some()
                && record.wanted().all(|it| self.groups.report_of(it.node).is_some())
        });
        if is_moving {
            return None;
        }
        let planner = self.planner(&placements);
        let (needs_room, step) = (planner.repairs_loss_next(), planner.steps().next());
        match step {
            Some((shard, nodes)) => {
                self.assign_if_answering(shard, nodes, needs_room, &placements)
                    .await
            }
            None => {
                let is_calm = |(shard, record): (&ShardId, &ShardRecord)| {
                    record.is_settled && self.groups.leader_of(*shard).is_some()
                };
                let is_done = placements.is_rebalancing && placements.shards.iter().all(is_calm);
                is_done.then_some(PlacementChange::Rebalance(false))
            }
        }
    }

    /// The assignment, if the nodes that it adds answer now. A node counts as up for some seconds after its failure, and the shard
    /// would wait for its return.
    async fn assign_if_answering(
        &self,
        shard: ShardId,
        nodes: Vec<NodeId>,
        needs_room: bool,
        planned_from: &Placements,
    ) -> Option<PlacementChange> {
        let record = &planned_from.shards[&shard];
        let added = BTreeSet::from_iter(nodes.iter().copied().filter(|node| record.on(*node).is_none()));
        // Discarded: the change is planned again in the next round.
        let silent = self.groups.root().consensus.silent_among(&added).await.ok()?;
        // The report of a node may be from before the last replica that it has got.
        if needs_room && self.need_of(shard).disk_bytes >= ASKED_NEED_BYTES_MIN {
            let asked = self
                .groups
                .root()
                .consensus
                .redundancy(ShardId::ROOT, &Vec::from_iter(added))
                .await;
            let has_room = |condition| Room::from(condition).holds(self.need_of(shard));
            asked.conditions.values().all(has_room).then_some(())?;
        }
        let is_current = self
            .groups
            .look_at_placements(|all| all.shards.get(&shard) == Some(record));
        (silent.is_empty() && is_current && !record.is_recovering)
            .then_some(PlacementChange::Assign(shard, nodes))
    }
}
