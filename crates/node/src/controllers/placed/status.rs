//! Describes the placements, and what each shard needs from an operator, from the root's state and the nodes' reports.

use quorate_core::command::Destination;
use quorate_core::ids::{NodeId, PlacementName, ShardId, VhostName};
use quorate_core::placement::{Placements, Replica, ShardRecord};
use quorate_raft::MemberStatus;

use super::PlacementController;
use super::planner::Obstacle;
use super::recovery::recover_command;
use crate::controllers::moves::RunningMove;

/// A shard whose recovery lasts longer, or whose replica fails to start for longer, needs attention.
const START_WITHIN: std::time::Duration = std::time::Duration::from_secs(3);

/// All placements.
#[derive(Clone, Debug, Default)]
pub struct PlacementsView {
    /// By name.
    pub placements: Vec<PlacementView>,
    /// A rebalance is running.
    pub is_rebalancing: bool,
    /// The nodes that leave once their replicas have moved.
    pub draining: Vec<NodeId>,
    /// The changes of replicas or leaders that are running or still to come.
    pub moves_left: usize,
    /// An operator's move of queues.
    pub running_move: Option<RunningMove>,
}

/// One placement.
#[derive(Clone, Debug)]
pub struct PlacementView {
    /// Its name.
    pub name: PlacementName,
    /// By partition.
    pub shards: Vec<ShardView>,
    /// Queues can be declared in it.
    pub is_ready: bool,
    /// The number of its queues.
    pub queues: u64,
    /// The number of its exchanges.
    pub exchanges: u64,
    /// The vhosts whose default it is.
    pub default_of: Vec<VhostName>,
    /// Of each shard, if there are that many voters.
    pub replicas: usize,
}

/// One shard.
#[derive(Clone, Debug)]
pub struct ShardView {
    /// Its id.
    pub shard: ShardId,
    /// Its health.
    pub state: ShardState,
    /// What is wrong, and what to do about it.
    pub problem: Option<(String, String)>,
    /// The preferred leader first.
    pub replicas: Vec<ReplicaView>,
    /// The replicas on standbys.
    pub standbys: Vec<ReplicaView>,
    /// In any state. Without a leader, as the most advanced running replica has them.
    pub messages: u64,
    /// Of those messages, and of the histories.
    pub bytes: u64,
}

/// One replica.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    /// Its node.
    pub node: NodeId,
    /// Empty if the node is no longer a member.
    pub node_name: String,
    /// What it does.
    pub role: ReplicaRole,
    /// The last entry in its state.
    pub applied_index: u64,
    /// The size of its directory.
    pub disk_bytes: u64,
}

/// The health of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// All its replicas run.
    Ok,
    /// It is new, or is being recovered.
    Starting,
    /// Its replicas are changing.
    Moving,
    /// It serves, but needs attention.
    Degraded,
    /// It has no leader.
    Unavailable,
}

/// What a replica does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    /// It leads.
    Leader,
    /// It votes and follows.
    Follower,
    /// It is not a voter yet.
    Joining,
    /// It is removed once the others are voters.
    Leaving,
    /// Its node does not report.
    Down,
    /// It follows on a standby.
    Standby,
}

impl ShardState {
    /// Every one.
    pub const ALL: [Self; 5] = [
        Self::Ok,
        Self::Starting,
        Self::Moving,
        Self::Degraded,
        Self::Unavailable,
    ];

    /// As the API and the metrics spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["ok", "starting", "moving", "degraded", "unavailable"][self as usize]
    }
}

impl ReplicaRole {
    /// As the API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["leader", "follower", "joining", "leaving", "down", "standby"][self as usize]
    }
}

impl PlacementController {
    pub(crate) fn view(&self, running_move: Option<RunningMove>) -> PlacementsView {
        let all = self.groups.look_at_placements(Placements::clone);
        if all.by_name.is_empty() {
            return PlacementsView::default();
        }
        let members = self.groups.root().consensus.status().members;
        let placements = all.by_name.values().map(|placement| {
            let (queues, exchanges) = self.groups.look_at_root(|state| {
                state
                    .placed_in(&placement.name)
                    .fold((0, 0), |(queues, exchanges), placed| match placed {
                        Destination::Queue(_) => (queues + 1, exchanges),
                        Destination::Exchange(_) => (queues, exchanges + 1),
                    })
            });
            let defaults = all.defaults.iter().filter(|(_, name)| **name == placement.name);
            PlacementView {
                name: placement.name.clone(),
                shards: placement
                    .shards
                    .iter()
                    .map(|shard| self.shard_view(*shard, &all.shards[shard], &members))
                    .collect(),
                is_ready: placement.shards.iter().all(|shard| all.shards[shard].is_ready),
                queues,
                exchanges,
                replicas: all.shards[&placement.shards[0]].replica_count(),
                default_of: defaults.map(|(vhost, _)| vhost.clone()).collect(),
            }
        });
        PlacementsView {
            placements: placements.collect(),
            is_rebalancing: all.is_rebalancing,
            draining: all.draining.iter().copied().collect(),
            moves_left: self.moves_left(&all),
            running_move,
        }
    }

    fn shard_view(&self, shard: ShardId, record: &ShardRecord, members: &[MemberStatus]) -> ShardView {
        let leader = self.groups.leader_of(shard);
        let (mut diverged, mut start_error, mut latest) = (None, None, (0, 0, 0));
        let replicas = record.with_standbys().map(|replica| {
            let Replica { node, is_leaving, .. } = replica;
            let report = self.groups.report_of(*node);
            let own = report.as_ref().and_then(|report| report.replicas.get(&shard));
            let member = members.iter().find(|member| member.node_id == *node);
            let node_name = member.map_or_default(|member| member.name.clone());
            if let Some(found) = own.and_then(|own| own.diverged.clone()) {
                diverged = Some((node_name.clone(), found));
            }
            if let Some(error) = report.as_ref().and_then(|it| it.dirs.start_errors.get(&shard)) {
                start_error.get_or_insert((format!("cannot start on node {node_name}"), error.clone()));
            }
            latest = own.map_or(latest, |own| {
                latest.max((own.applied_index, own.messages, own.bytes))
            });
            ReplicaView {
                node: *node,
                node_name,
                role: match own {
                    _ if report.is_none() => ReplicaRole::Down,
                    _ if leader.as_ref().is_some_and(|(leader, _)| leader == node) => ReplicaRole::Leader,
                    Some(own) if record.on(*node).is_none() && own.applied_index > 0 => ReplicaRole::Standby,
                    _ if record.on(*node).is_none() => ReplicaRole::Joining,
                    _ if *is_leaving => ReplicaRole::Leaving,
                    Some(own) if own.is_voter => ReplicaRole::Follower,
                    // Its report may be older than its promotion.
                    Some(own) if record.is_settled && replica.id == Some(own.id) => ReplicaRole::Follower,
                    _ => ReplicaRole::Joining,
                },
                applied_index: own.map_or(0, |own| own.applied_index),
                disk_bytes: own.map_or(0, |own| own.disk_bytes),
            }
        });
        let mut replicas: Vec<_> = replicas.collect();
        let standbys = replicas.split_off(record.replicas.len());
        let down = replicas
            .iter()
            .zip(&record.replicas)
            .filter(|(view, it)| view.role == ReplicaRole::Down && (!it.is_leaving || leader.is_none()));
        let down = Vec::from_iter(down.map(|(view, _)| view.node_name.as_str()));
        let lacks_majority = 2 * down.len() >= replicas.len();
        // A node that is no longer a member has no name, and cannot be started.
        let startable = Vec::from_iter(down.iter().copied().filter(|name| !name.is_empty())).join(", ");
        let (is_any_down, start) = (
            !down.is_empty(),
            format!("start the nodes that are down ({startable})"),
        );
        let recover = recover_command(
            members
                .iter()
                .filter(|it| self.groups.report_of(it.node_id).is_none()),
        );
        let is_starting = (!record.is_ready || record.is_recovering) && !is_any_down;
        let is_overdue = is_starting && self.groups.leaderless_since(shard).elapsed() > START_WITHIN;
        let (state, problem) = match &leader {
            None if is_overdue && start_error.is_some() => (ShardState::Unavailable, start_error),
            None if is_overdue && record.is_recovering && replicas[0].applied_index == 0 => {
                let repair = "if that lasts, see the log of its node".to_owned();
                (
                    ShardState::Unavailable,
                    Some(("is not recovered yet".to_owned(), repair)),
                )
            }
            None if is_starting => (ShardState::Starting, None),
            None if replicas
                .iter()
                .all(|it| members.iter().all(|member| member.node_id != it.node)) =>
            {
                let repair = format!("its nodes are no longer members; run {recover}");
                (
                    ShardState::Unavailable,
                    Some(("has no replica on a member".to_owned(), repair)),
                )
            }
            None if lacks_majority => {
                let repair = match startable.is_empty() {
                    true => format!("its other nodes are no longer members; run {recover}"),
                    false => format!("{start}; if they are lost for good, run {recover}"),
                };
                (
                    ShardState::Unavailable,
                    Some(("has no majority".to_owned(), repair)),
                )
            }
            None => {
                let repair = format!(
                    "if that lasts, check that its nodes reach each other; if two have lost its directory, run {recover}"
                );
                (
                    ShardState::Unavailable,
                    Some(("has no leader".to_owned(), repair)),
                )
            }
            Some(_) if !startable.is_empty() => {
                let repair = format!("{start}, or replace their replicas with `quorate cluster remove`");
                (ShardState::Degraded, Some(("lacks a replica".to_owned(), repair)))
            }
            Some(_) if self.lacks_replica(shard, record, &self.groups.active_nodes()) => {
                let (problem, repair) = match self.obstacle(shard) {
                    Some(Obstacle::Room) => (
                        "lacks a replica, for which no node has the disk space and the memory",
                        "add a node or more of those, or drain its queues",
                    ),
                    Some(Obstacle::Zone) => (
                        "lacks a replica",
                        "start a node in the zone that is down, or remove that zone's nodes",
                    ),
                    None => (
                        "is getting a new replica",
                        "wait until it has one, and stop no node meanwhile",
                    ),
                };
                (
                    ShardState::Degraded,
                    Some((problem.to_owned(), repair.to_owned())),
                )
            }
            Some(_) if let Some((node, found)) = diverged => {
                let repair =
                    format!("stop node {node}, delete shards/{shard}-* in its data directory, and start it");
                (
                    ShardState::Degraded,
                    Some((format!("has a diverged replica: {found}"), repair)),
                )
            }
            Some((_, report)) if let Some(alarm) = &report.alarm => {
                let repair =
                    "consume or purge its messages, or add nodes and run `quorate cluster rebalance`"
                        .to_owned();
                (
                    ShardState::Degraded,
                    Some((format!("refuses publishes: {alarm}"), repair)),
                )
            }
            Some(_) if !record.is_ready => (ShardState::Starting, None),
            Some(_) if !record.is_settled => (ShardState::Moving, None),
            Some(_) => (ShardState::Ok, None),
        };
        let (messages, bytes) = leader.map_or((latest.1, latest.2), |(_, report)| {
            (report.messages, report.bytes)
        });
        ShardView {
            shard,
            state,
            problem,
            replicas,
            standbys,
            messages,
            bytes,
        }
    }
}
