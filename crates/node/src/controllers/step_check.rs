//! The check before every planned step: can the nodes that remain serve all that is served now?
//!
//! A step gives some Raft groups other voters, or some nodes more messages. Each such group must keep a majority of voters that
//! answer, have caught up, are fit and reach each other. If it takes publishes now, a majority must also be free of alarms. Each node
//! that gets messages must stay within its watermarks. The nodes are asked directly, because their reports may be seconds old.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::{BoxFuture, join, join_all};
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::Placements;
use quorate_raft::{MemberStatus, Redundancy};
use serde::{Deserialize, Serialize};

use crate::controllers::placed::PlacementController;
use crate::groups::{Need, RaftGroups};

/// The memory of a message that has moved to a replica with its queue.
const MOVED_MESSAGE_MEMORY_BYTES: u64 = 320;

/// A refusal names at most this many problems.
const PROBLEMS_NAMED_MAX: usize = 4;

/// A Raft group that would stop serving, or stop taking publishes. A format between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CriticalGroup {
    /// The root or a shard.
    pub shard: ShardId,
    /// How many voters would be left, and why, for people.
    pub problem: String,
}

/// What an operator plans.
pub(crate) enum Step {
    Stop(NodeId),
    /// Of a learner that has caught up, in place of the members that had its address.
    Promote(NodeId),
    Remove(NodeId),
    /// To these voters.
    Switch(BTreeSet<NodeId>),
    Rebalance,
    /// Of queues with these messages and bytes, to these groups.
    Move {
        targets: Vec<ShardId>,
        messages: u64,
        bytes: u64,
    },
}

/// The nodes of a group that a step concerns.
struct Change {
    shard: ShardId,
    before: Vec<NodeId>,
    after: Vec<NodeId>,
}

/// The members, as they have answered for the root.
struct Nodes {
    members: Vec<MemberStatus>,
    root: Redundancy,
}

impl Step {
    /// On the leader. The error has the reasons, and says how to force the step.
    #[inline(never)]
    pub(crate) fn check(self, controller: &PlacementController) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let (groups, mut problems) = self.examine(controller).await;
            problems.splice(..0, groups.into_iter().map(|group| group.problem));
            if problems.len() > PROBLEMS_NAMED_MAX {
                let more = problems.split_off(PROBLEMS_NAMED_MAX).len();
                problems.push(format!("and {more} more"));
            }
            match problems.is_empty() {
                true => Ok(()),
                false => Err(format!(
                    "{}. Repair that first, or use --force",
                    problems.join("; ")
                )),
            }
        })
    }

    /// Returns the critical groups, and the nodes that lack room.
    pub(crate) async fn examine(
        &self,
        controller: &PlacementController,
    ) -> (Vec<CriticalGroup>, Vec<String>) {
        let groups = controller.groups();
        let (members, placements) = (
            groups.status().members,
            groups.look_at_placements(Placements::clone),
        );
        let changes = self.changes(controller, &members, &placements);
        if changes.is_empty() {
            return Default::default();
        }
        let needs = self.needs(groups, &changes, &members, &placements);
        let concerned = changes.iter().flat_map(|it| it.before.iter().chain(&it.after));
        let concerned = Vec::from_iter(BTreeSet::from_iter(concerned.chain(needs.keys()).copied()));
        let of_shards = changes.iter().map(async |it| match it.shard {
            ShardId::ROOT => None,
            shard => Some(groups.root().consensus.redundancy(shard, &it.before).await),
        });
        let of_root = groups.root().consensus.redundancy(ShardId::ROOT, &concerned);
        let (root, shards) = join(of_root, join_all(of_shards)).await;
        let nodes = Nodes { members, root };
        let critical = changes.iter().zip(&shards).filter_map(|(change, group)| {
            let problem = nodes.problem_of(self, change, group.as_ref().unwrap_or(&nodes.root))?;
            let shard = change.shard;
            Some(CriticalGroup { shard, problem })
        });
        let short = needs
            .into_iter()
            .filter_map(|(node, need)| nodes.lack_of(node, need));
        (critical.collect(), short.collect())
    }

    fn changes(
        &self,
        controller: &PlacementController,
        members: &[MemberStatus],
        placements: &Placements,
    ) -> Vec<Change> {
        let voters = members.iter().filter(|it| it.voter || !it.standby);
        let shards = placements.shards.iter();
        let shards =
            shards.map(|(shard, record)| (*shard, Vec::from_iter(record.replicas.iter().map(|it| it.node))));
        let mut groups = BTreeMap::from_iter(shards);
        groups.insert(ShardId::ROOT, voters.map(|it| it.node_id).collect());
        let without =
            |nodes: &[NodeId], node: &NodeId| Vec::from_iter(nodes.iter().copied().filter(|it| it != node));
        let with_voters = |voters: Vec<NodeId>, is_rebalancing| {
            let mut planned = controller.planned_nodes(placements, &voters, is_rebalancing);
            planned.insert(ShardId::ROOT, voters);
            planned
        };
        let after: BTreeMap<_, _> = match self {
            Step::Stop(node) => {
                let on_node = groups.iter().filter(|(_, nodes)| nodes.contains(node));
                on_node
                    .map(|(shard, nodes)| (*shard, without(nodes, node)))
                    .collect()
            }
            Step::Promote(node) => {
                let new = members.iter().find(|member| member.node_id == *node);
                let stays =
                    |member: &&MemberStatus| new.is_none_or(|new| new.peer_address != member.peer_address);
                let others = members.iter().filter(|member| member.voter).filter(stays);
                BTreeMap::from([(
                    ShardId::ROOT,
                    others.map(|member| member.node_id).chain([*node]).collect(),
                )])
            }
            Step::Remove(node) if controller.groups().active_nodes().contains(node) => {
                with_voters(without(&controller.groups().active_nodes(), node), false)
            }
            Step::Remove(_) => BTreeMap::new(),
            Step::Switch(voters) => with_voters(voters.iter().copied().collect(), true),
            Step::Rebalance => {
                controller.planned_nodes(placements, &controller.groups().active_nodes(), true)
            }
            Step::Move { targets, .. } => {
                let targets = groups.iter().filter(|(shard, _)| targets.contains(shard));
                targets.map(|(shard, nodes)| (*shard, nodes.clone())).collect()
            }
        };
        let changes = after.into_iter().filter_map(|(shard, after)| {
            let before = groups.remove(&shard)?;
            Some(Change { shard, before, after })
        });
        changes.collect()
    }

    /// A move is taken to fill its partitions evenly. Its source is freed only afterwards, and so is a replica that is replaced.
    fn needs(
        &self,
        groups: &RaftGroups,
        changes: &[Change],
        members: &[MemberStatus],
        placements: &Placements,
    ) -> BTreeMap<NodeId, Need> {
        let mut needs = BTreeMap::<_, Need>::new();
        for Change { shard, after, .. } in changes {
            let holders = match placements.shards.get(shard) {
                Some(record) => Vec::from_iter(record.with_standbys().map(|it| it.node)),
                None => Vec::from_iter(members.iter().map(|it| it.node_id)),
            };
            let (nodes, memory_bytes, disk_bytes) = match self {
                Step::Move { messages, bytes, .. } => {
                    let share = |total: u64| total.div_ceil(changes.len() as u64);
                    (
                        holders,
                        share(*messages) * MOVED_MESSAGE_MEMORY_BYTES,
                        share(*bytes),
                    )
                }
                _ => {
                    let need = Need::of_replica(groups.held_by(*shard));
                    let added = after.iter().copied().filter(|node| !holders.contains(node));
                    (added.collect(), need.memory_bytes, need.disk_bytes)
                }
            };
            for node in nodes {
                let need = needs.entry(node).or_default();
                need.memory_bytes += memory_bytes;
                need.disk_bytes += disk_bytes;
            }
        }
        needs
    }
}

impl Nodes {
    fn problem_of(
        &self,
        step: &Step,
        Change { shard, before, after }: &Change,
        group: &Redundancy,
    ) -> Option<String> {
        let name = match *shard {
            ShardId::ROOT => "the root".to_owned(),
            shard => format!("shard {shard}"),
        };
        let (is_stop, serving) = (
            matches!(step, Step::Stop(_)),
            Vec::from_iter(group.caught_up.iter().copied()),
        );
        match group.voters {
            0 if is_stop => return Some(format!("no replica of {name} answers")),
            // A stop would make the outage harder to end.
            voters if !is_stop && self.root.linked_among(&serving) <= voters / 2 => return None,
            _ => {}
        }
        // Any other step waits until its new voters have caught up.
        let voters = if is_stop { group.voters } else { after.len() };
        let fault_of = |node: &NodeId| match group.conditions.get(node).or(self.root.conditions.get(node)) {
            _ if group.caught_up.contains(node) => None,
            None => Some("does not answer"),
            Some(condition) => (condition.unfit.as_deref())
                .or((is_stop || group.lagging.contains(node)).then_some("has not caught up")),
        };
        let left = Vec::from_iter(after.iter().copied().filter(|node| fault_of(node).is_none()));
        let linked = self.root.linked_among(&left);
        if linked <= voters / 2 {
            let faults = after
                .iter()
                .filter_map(|node| Some(format!("{} {}", self.name(*node), fault_of(node)?)));
            let broken = (linked < left.len()).then(|| "a link between the others is broken".to_owned());
            let causes = Vec::from_iter(faults.chain(broken)).join(" and ");
            let because = if causes.is_empty() { "" } else { ", because " };
            return Some(format!(
                "{name} would be left with {linked} of {voters} voters running and caught up{because}{causes}"
            ));
        }
        let with_room = |nodes: &[NodeId]| {
            nodes
                .iter()
                .filter(|it| !self.root.alarms.contains_key(it))
                .count()
        };
        let must_take_publishes = match step {
            Step::Move { messages, .. } => *messages > 0,
            _ => with_room(&serving) > group.voters.min(before.len()) / 2,
        };
        let alarm = left.iter().find_map(|node| self.root.alarms.get(node))?;
        (must_take_publishes && with_room(&left) <= voters / 2)
            .then(|| format!("{name} would refuse publishes, because {alarm}"))
    }

    /// None also if the node does not answer, or has no watermark.
    fn lack_of(&self, node: NodeId, need: Need) -> Option<String> {
        let condition = self.root.conditions.get(&node)?;
        let resources = [
            ("memory", need.memory_bytes, condition.spare_memory_bytes),
            ("disk space", need.disk_bytes, condition.spare_disk_bytes),
        ];
        resources.into_iter().find_map(|(resource, needed, spare)| {
            let spare = spare.filter(|spare| needed > *spare)?;
            Some(format!(
                "{} would need about {} MiB more {resource}, and has {} MiB up to its watermark",
                self.name(node),
                needed.div_ceil(1 << 20),
                spare >> 20
            ))
        })
    }

    fn name(&self, node: NodeId) -> String {
        let member = self.members.iter().find(|it| it.node_id == node);
        member.map_or("a removed node".to_owned(), |it| format!("node {}", it.name))
    }
}
