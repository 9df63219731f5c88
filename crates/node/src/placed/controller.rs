//! The operator's calls for placements, and the task of the root's leader that moves replicas.
//!
//! The task keeps no state. It records one move in the root, and the next when the shard's leader has settled that. In
//! a shard that has started, it replaces only the replicas of nodes that an operator has removed, never those of a silent node.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_core::MachineVersion;
use quorate_core::access::Role;
use quorate_core::command::Command;
use quorate_core::ids::{NodeId, PlacementName, RequestId, ShardId, VhostName};
use quorate_core::limits::PARTITIONS_MAX;
use quorate_core::outcome::Reply;
use quorate_core::placement::{PlacementChange, Placements, REPLICAS_DEFAULT, replica_count};
use quorate_raft::MembershipError;

use super::link::PATIENCE;
use super::planner::Planner;
use crate::broker::{Answered, Broker, Route};
use crate::error::BrokerError;

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long a call waits for replicas before it answers. Shorter than a client's timeout.
const WAIT_FOR_REPLICAS: Duration = Duration::from_secs(4);
/// A new leader needs the reports of all nodes before it can tell that nothing is left to do.
const FIRST_REPORTS: Duration = Duration::from_secs(2);

pub(super) async fn run(broker: Broker) {
    broker.wait_for_a_placement().await;
    tokio::time::sleep(FIRST_REPORTS).await;
    let mut changes = broker.placement_changes();
    loop {
        changes.mark_unchanged();
        if broker.root().is_leading()
            && let Some(change) = broker.next_change().await
        {
            tracing::info!("{change}");
            broker
                .root()
                .propose_own_as_leader(Command::ChangePlacement(Box::new(change)), PATIENCE)
                .await;
        }
        tokio::time::sleep(CHECK_EVERY / 10).await;
        let _ = tokio::time::timeout(CHECK_EVERY, changes.changed()).await;
    }
}

impl Broker {
    /// Creates a placement, and waits briefly until it is ready. Returns true if it was created. Without a number of
    /// replicas, a new one gets the default, and an existing one may have any.
    pub async fn create_placement(
        &self,
        id: Option<RequestId>,
        name: PlacementName,
        partitions: usize,
        replicas: Option<usize>,
    ) -> Answered<bool> {
        let replicas = replicas.map(replica_count).transpose()?;
        if !(1..=PARTITIONS_MAX).contains(&partitions) {
            let problem = format!("1 to {PARTITIONS_MAX}, not {partitions}");
            return Err(BrokerError::Invalid {
                field: "partitions",
                problem,
            });
        }
        match self.route() {
            // The leader knows best which nodes are up.
            Route::Redirect => self.rights_on_leader()?.role(Role::Admin)?,
            _ => self.require_role(Role::Admin)?,
        }
        let partitions = self.planner(&self.look_at_placements(Placements::clone)).place(
            &name,
            partitions,
            replicas.unwrap_or(REPLICAS_DEFAULT).into(),
        );
        // Before machine version 4, every placement has the default.
        let can_differ = self.root().machine_version() >= MachineVersion::V4;
        let create = match replicas.filter(|count| can_differ || *count != REPLICAS_DEFAULT) {
            Some(replicas) => PlacementChange::CreateReplicated {
                name: name.clone(),
                partitions,
                replicas,
            },
            None => PlacementChange::Create {
                name: name.clone(),
                partitions,
            },
        };
        let (position, reply) = self.change_placement(id, create).await?;
        let is_ready = |all: &Placements| {
            let placement = all.by_name.get(&name);
            placement.is_some_and(|it| it.shards.iter().all(|shard| all.shards[shard].is_ready))
        };
        self.root()
            .wait_for(WAIT_FOR_REPLICAS, |state| is_ready(state.placements()))
            .await;
        Ok((position, reply == Reply::Created(true)))
    }

    /// Deletes a placement that nothing uses.
    pub async fn delete_placement(&self, id: Option<RequestId>, name: PlacementName) -> Answered<()> {
        Ok((
            self.change_placement(id, PlacementChange::Delete(name)).await?.0,
            (),
        ))
    }

    /// Sets or clears the placement of what is declared in a vhost without one.
    pub async fn set_default_placement(
        &self,
        id: Option<RequestId>,
        vhost: VhostName,
        name: Option<PlacementName>,
    ) -> Answered<()> {
        Ok((
            self.change_placement(id, PlacementChange::SetDefault(vhost, name))
                .await?
                .0,
            (),
        ))
    }

    /// Starts spreading replicas and leaders evenly. Returns the number of moves.
    pub async fn rebalance(&self) -> Result<usize, BrokerError> {
        self.rights_on_leader()?.role(Role::Admin)?;
        if self.look_at_placements(|all| all.shards.is_empty()) {
            return Ok(0);
        }
        self.change_placement(None, PlacementChange::Rebalance(true))
            .await?;
        Ok(self.moves_left(&self.look_at_placements(Placements::clone)))
    }

    /// Removes a node that has replicas, after they have moved. None if it has none.
    pub(crate) async fn drain_node(&self, node: NodeId) -> Option<Result<(), MembershipError>> {
        // A node that is just becoming the leader must not fall through to the plain removal.
        if self.has_placements() && self.root().read_barrier(PATIENCE).await.is_err() {
            let leader = self.leadership().borrow().leader.clone();
            let leader = leader.filter(|leader| leader.node_id != self.node_id());
            return Some(Err(MembershipError::NotLeader { leader }));
        }
        let has_replicas =
            self.look_at_placements(|all| all.shards.values().any(|shard| shard.on(node).is_some()));
        let members = self.status().members;
        if !has_replicas || members.len() == 1 || members.iter().all(|it| it.node_id != node) {
            return None;
        }
        if !self.look_at_placements(|all| all.draining.contains(&node))
            && let Err(refusal) = self.consensus().check_quorum_without(node).await
        {
            return Some(Err(refusal));
        }
        let drain = Command::ChangePlacement(Box::new(PlacementChange::Drain(node, true)));
        if !self.root().propose_own_as_leader(drain, PATIENCE).await {
            return Some(Err(MembershipError::Unknown(
                "the leadership has changed".to_owned(),
            )));
        }
        let is_done = self.root().wait_for(WAIT_FOR_REPLICAS, |state| {
            !state.placements().draining.contains(&node)
        });
        Some(is_done.await.then_some(()).ok_or_else(|| {
            MembershipError::Unknown(format!(
                "node {} leaves once its replicas have moved; `quorate placement list` shows the progress",
                node.0
            ))
        }))
    }

    pub(super) async fn change_placement(
        &self,
        id: Option<RequestId>,
        change: PlacementChange,
    ) -> Answered<Reply> {
        let text = change.to_string();
        self.audited(
            &text,
            self.propose(id, Command::ChangePlacement(Box::new(change))),
        )
        .await
    }

    pub(super) fn planner(&self, placements: &Placements) -> Planner {
        let is_up = |member: &quorate_raft::MemberStatus| {
            member.leader
                || member.ack_age.is_some_and(|age| age < PATIENCE)
                || self.report_of(member.node_id).is_some()
        };
        let (members, active) = (self.root().consensus.status().members, self.active_nodes());
        let members = members.iter().filter(|it| active.contains(&it.node_id));
        let members = Vec::from_iter(members.map(|it| (it.node_id, is_up(it))));
        let zones = self.look_at_root(|state| state.sites().zones.clone());
        Planner::new(placements, &members, zones, |shard| {
            self.leader_of(shard).is_some()
        })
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
        if self.root().machine_version() < MachineVersion::V4 {
            return None;
        }
        let (record, has_leader) = (&placements.shards[&shard], self.leader_of(shard).is_some());
        let is_removed = (self.status().members.iter()).all(|it| it.node_id != record.replicas[0].node);
        if is_removed && !has_leader {
            return Some(PlacementChange::Restart(shard, self.node_id()));
        }
        let nodes = self.planner(placements).replace_failed(shard)?;
        (has_leader || record.founder.is_none()).then_some(PlacementChange::Assign(shard, nodes))
    }

    async fn next_change(&self) -> Option<PlacementChange> {
        let placements = self.look_at_placements(Placements::clone);
        let has_replicas = |node| placements.shards.values().any(|shard| shard.on(node).is_some());
        if let Some(node) = placements
            .draining
            .iter()
            .copied()
            .find(|node| !has_replicas(*node))
        {
            if self.status().members.iter().all(|member| member.node_id != node) {
                return Some(PlacementChange::Drain(node, false));
            }
            match self.consensus().remove_node(node).await {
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
        let members = self.status().members;
        // A switch changes the root first, so that clients are not kept from a site while its shards move there.
        if members.iter().any(|it| it.voter && it.standby) {
            return None;
        }
        // A move that waits for a node that is down must not hold up the replacement of that node.
        let is_moving = placements.shards.iter().any(|(shard, record)| {
            !record.is_settled
                && self.leader_of(*shard).is_some()
                && record.wanted().all(|it| self.report_of(it.node).is_some())
        });
        if is_moving {
            return None;
        }
        let step = self.planner(&placements).steps().next();
        match step {
            Some((shard, nodes)) => self.assign_if_answering(shard, nodes, &placements).await,
            None => {
                let is_calm = |(shard, record): (&ShardId, &quorate_core::placement::ShardRecord)| {
                    record.is_settled && self.leader_of(*shard).is_some()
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
        planned_from: &Placements,
    ) -> Option<PlacementChange> {
        let record = &planned_from.shards[&shard];
        let added = BTreeSet::from_iter(nodes.iter().copied().filter(|node| record.on(*node).is_none()));
        let silent = self.consensus().silent_among(&added).await.ok()?;
        let is_current = self.look_at_placements(|all| all.shards.get(&shard) == Some(record));
        (silent.is_empty() && is_current).then_some(PlacementChange::Assign(shard, nodes))
    }
}
