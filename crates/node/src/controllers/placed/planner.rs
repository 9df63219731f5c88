//! Decides which nodes hold the replicas of each shard. Pure, so every node can tell how many moves are left.
//!
//! One rule holds for every choice: a replica goes to a zone that has the fewest replicas of its shard, and within those to the
//! node with the least load. Nodes that are down count for the first part, so that the outage of a zone doubles up in no other.
//!
//! A replica that no operator has asked for, which repairs a loss, goes only to a node that has room for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::ids::{NodeId, PlacementName, ShardId, ZoneName};
use quorate_core::placement::Placements;

use crate::groups::{Need, Room};

/// Nodes that can fail together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Zone<'a> {
    Named(&'a ZoneName),
    /// A node without a zone is one of its own.
    Unnamed(NodeId),
}

impl<'a> Zone<'a> {
    pub(crate) fn of(node: NodeId, zones: &'a BTreeMap<NodeId, ZoneName>) -> Self {
        zones.get(&node).map_or(Self::Unnamed(node), Self::Named)
    }
}

/// A shard and its new nodes, the preferred leader first.
pub(super) type Step = (ShardId, Vec<NodeId>);

pub(super) struct Planner {
    shards: BTreeMap<ShardId, Shard>,
    /// The members that may keep replicas.
    staying: BTreeSet<NodeId>,
    /// Those of them that are up, and may get more.
    up: BTreeSet<NodeId>,
    zones: BTreeMap<NodeId, ZoneName>,
    is_rebalancing: bool,
    /// Of every member, also those that do not stay. A node without an entry is lost.
    rooms: BTreeMap<NodeId, Room>,
}

/// Why a shard does not get the replica that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// It can go only to a zone that is down.
    Zone,
    /// No node that is up has the disk space and the memory.
    Room,
}

struct Shard {
    placement: PlacementName,
    nodes: Vec<NodeId>,
    /// How many it should have, if the cluster has that many.
    count: usize,
    /// The nodes that it is leaving, and cannot return to yet.
    leaving: Vec<NodeId>,
    /// It has a leader, which every change needs.
    can_change: bool,
    /// Of one more replica.
    need: Need,
}

/// One replica goes to another node.
struct Move {
    step: Step,
    /// By how many replicas of the shard its new zone has fewer.
    zone_gain: i64,
    /// Positive if the two nodes' [loads](Planner::load) differ less afterwards.
    load_gain: (i64, i64),
}

impl Planner {
    /// Each member comes with whether it is up. `describe` tells whether a shard has a leader, and what a replica of it needs.
    pub(super) fn new(
        placements: &Placements,
        members: &[(NodeId, bool)],
        zones: BTreeMap<NodeId, ZoneName>,
        rooms: BTreeMap<NodeId, Room>,
        describe: impl Fn(ShardId) -> (bool, Need),
    ) -> Self {
        let shards = placements.shards.iter().map(|(id, record)| {
            let nodes = |is_leaving| {
                record
                    .replicas
                    .iter()
                    .filter(move |it| it.is_leaving == is_leaving)
                    .map(|it| it.node)
            };
            let (has_leader, need) = describe(*id);
            let shard = Shard {
                need,
                placement: record.placement.clone(),
                nodes: nodes(false).collect(),
                count: record.replica_count(),
                leaving: nodes(true).collect(),
                can_change: has_leader && !record.is_recovering,
            };
            (*id, shard)
        });
        let staying = members
            .iter()
            .filter(|(node, _)| !placements.draining.contains(node));
        Self {
            shards: shards.collect(),
            staying: staying.clone().map(|(node, _)| *node).collect(),
            up: staying
                .filter(|(_, is_up)| *is_up)
                .map(|(node, _)| *node)
                .collect(),
            zones,
            is_rebalancing: placements.is_rebalancing,
            rooms,
        }
    }

    /// A shard starts only with all its nodes. So those that are down are left to a later repair, if the others are a majority of
    /// `count` replicas.
    fn nodes_to_start(&self, mut nodes: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        let is_up = |node: &NodeId| self.up.contains(node);
        if nodes.iter().copied().filter(is_up).count() > count.min(self.staying.len()) / 2 {
            nodes.retain(is_up);
        }
        nodes
    }

    /// Other nodes for a shard that has not started, if some of its own have failed since they were chosen.
    pub(super) fn replace_failed(&self, id: ShardId) -> Option<Vec<NodeId>> {
        let shard = self.shards.get(&id)?;
        let (mut nodes, failed): (Vec<_>, Vec<_>) = shard.nodes.iter().partition(|it| self.up.contains(it));
        let wanted = shard.nodes.len();
        while nodes.len() < wanted
            && let Some(spare) = self.best_spare(shard, &nodes)
        {
            nodes.push(spare);
        }
        nodes.extend(failed.into_iter().take(wanted - nodes.len()));
        Some(self.nodes_to_start(nodes, shard.count)).filter(|nodes| *nodes != shard.nodes)
    }

    /// The nodes of each partition of a new placement.
    pub(super) fn place(
        mut self,
        placement: &PlacementName,
        partitions: usize,
        count: usize,
    ) -> Vec<Vec<NodeId>> {
        let mut placed = Vec::new();
        for id in (0..=u16::MAX).rev().take(partitions).map(ShardId) {
            let mut nodes = Vec::new();
            while nodes.len() < count.min(self.staying.len()) {
                let rank = |node: &NodeId| {
                    let (leaderships, load) = (self.leaderships(*node), self.load(*node, placement));
                    // Leaderships are spread by the first choice, so the followers are spread by themselves.
                    let followed = if nodes.is_empty() {
                        0
                    } else {
                        load.0 - i64::try_from(leaderships).unwrap_or(0)
                    };
                    (
                        self.sharing_zone(*node, &nodes),
                        !self.up.contains(node),
                        followed,
                        leaderships,
                        load,
                    )
                };
                let free = self.staying.iter().copied().filter(|node| !nodes.contains(node));
                let next = free.min_by_key(rank);
                nodes.extend(next);
            }
            let nodes = self.nodes_to_start(nodes, count);
            placed.push(nodes.clone());
            let shard = Shard {
                placement: placement.clone(),
                nodes,
                count,
                leaving: Vec::new(),
                can_change: false,
                need: Need::default(),
            };
            self.shards.insert(id, shard);
        }
        placed
    }

    /// All steps that are possible now or after earlier ones, in order.
    pub(super) fn steps(mut self) -> impl Iterator<Item = Step> {
        std::iter::from_fn(move || self.next_step())
    }

    fn next_step(&mut self) -> Option<Step> {
        let rebalance = || {
            self.is_rebalancing.then(|| {
                self.spread_zones()
                    .or_else(|| self.even_replicas())
                    .or_else(|| self.even_leaders())
            })
        };
        let (id, nodes) = self.repair().or_else(|| rebalance()?)?;
        let shard = self.shards.get_mut(&id)?;
        for added in nodes.iter().filter(|node| !shard.nodes.contains(node)) {
            self.rooms.entry(*added).and_modify(|room| room.take(shard.need));
        }
        shard.nodes.clone_from(&nodes);
        shard.leaving.clear();
        Some((id, nodes))
    }

    /// Replaces a replica on a node that leaves or has left, or adds one that is missing. If the only other node is leaving the
    /// shard, the replica is dropped first: that move may be waiting for it, and the other node can return only afterwards.
    fn repair(&self) -> Option<Step> {
        self.changeable().find_map(|(id, shard)| {
            let spare = self.spare_for_repair(shard);
            let mut nodes = shard.nodes.clone();
            let returning = shard.leaving.iter().filter(|node| self.staying.contains(node));
            let has_no_successor = nodes.len() + returning.count() > self.staying.len()
                || spare.is_none() && self.best_spare(shard, &self.kept(shard)).is_some();
            let can_drop = nodes.len() > 1 && has_no_successor;
            match (nodes.iter().position(|node| !self.staying.contains(node)), spare) {
                (Some(place), Some(spare)) => nodes[place] = spare,
                (Some(place), None) if can_drop => drop(nodes.remove(place)),
                (None, Some(spare)) if nodes.len() < shard.count => nodes.push(spare),
                _ => return None,
            }
            Some((id, nodes))
        })
    }

    /// Whether the next step is the repair of a loss, whose node must have room.
    pub(super) fn repairs_loss_next(&self) -> bool {
        self.repair()
            .is_some_and(|(id, _)| !self.is_planned(&self.shards[&id]))
    }

    /// Whether an operator's step takes a replica away. Such a step is checked before it begins, or is forced.
    fn is_planned(&self, shard: &Shard) -> bool {
        let leaves = shard.nodes.iter().find(|node| !self.staying.contains(node));
        leaves.is_some_and(|node| self.rooms.contains_key(node))
    }

    fn spare_for_repair(&self, shard: &Shard) -> Option<NodeId> {
        let has_room = |node: &NodeId| {
            self.is_planned(shard) || self.rooms.get(node).is_none_or(|room| room.holds(shard.need))
        };
        // A zone that is down is waited for, and one that is full is not.
        self.best_spare(shard, &self.kept(shard))?;
        self.best_spare_of(shard, &self.kept(shard), has_room)
    }

    /// None if the shard lacks no replica, can get one now, or has no node left to get it on.
    pub(super) fn obstacle(&self, shard: ShardId) -> Option<Obstacle> {
        let shard = self.shards.get(&shard)?;
        let (kept, has_spare) = (
            self.kept(shard),
            self.spare_nodes(shard).any(|node| self.up.contains(&node)),
        );
        match (self.best_spare(shard, &kept), self.spare_for_repair(shard)) {
            _ if kept.len() >= shard.count || !has_spare => None,
            (None, _) => Some(Obstacle::Zone),
            (Some(_), None) => Some(Obstacle::Room),
            (Some(_), Some(_)) => None,
        }
    }

    /// After all steps: the shards that lack room for a replica, each with the replicas that it has and that it should have.
    pub(super) fn left_without_room(mut self) -> Vec<(ShardId, usize, usize)> {
        while self.next_step().is_some() {}
        let lacking = self
            .shards
            .iter()
            .filter(|(id, _)| self.obstacle(**id) == Some(Obstacle::Room));
        Vec::from_iter(lacking.map(|(id, shard)| (*id, self.kept(shard).len(), shard.count)))
    }

    /// Moves a replica to a zone that has fewer of its shard.
    fn spread_zones(&self) -> Option<Step> {
        let better = self.moves().filter(|it| it.zone_gain > 0);
        better
            .max_by_key(|it| (it.zone_gain, it.load_gain))
            .map(|it| it.step)
    }

    /// The move that evens out most: the replicas of each node, and then those of each placement.
    fn even_replicas(&self) -> Option<Step> {
        let better = self
            .moves()
            .filter(|it| it.zone_gain >= 0 && it.load_gain > (0, 0));
        better.max_by_key(|it| it.load_gain).map(|it| it.step)
    }

    /// The best move of each replica whose node is up.
    fn moves(&self) -> impl Iterator<Item = Move> {
        let replicas = self
            .changeable()
            .flat_map(|(id, shard)| (0..shard.nodes.len()).map(move |place| (id, shard, place)));
        replicas.filter_map(|(id, shard, place)| {
            let mut nodes = shard.nodes.clone();
            let from = Some(nodes.remove(place)).filter(|node| self.up.contains(node))?;
            let to = self.best_spare(shard, &nodes)?;
            let zone_gain = self.sharing_zone(from, &nodes) - self.sharing_zone(to, &nodes);
            let (from_load, to_load) = (self.load(from, &shard.placement), self.load(to, &shard.placement));
            nodes.insert(place, to);
            Some(Move {
                step: (id, nodes),
                zone_gain,
                load_gain: (from_load.0 - to_load.0 - 1, from_load.1 - to_load.1 - 1),
            })
        })
    }

    /// Searches from a node with few leaderships for the nearest one with at least two more, through the shards that
    /// they share, and returns the first handover of that path.
    fn even_leaders(&self) -> Option<Step> {
        self.up.iter().find_map(|to| {
            let (mut seen, mut paths) = (BTreeSet::from([*to]), VecDeque::from([(*to, None)]));
            while let Some((node, first)) = paths.pop_front() {
                if self.leaderships(node) >= self.leaderships(*to) + 2 {
                    let id: ShardId = first?;
                    let mut nodes = self.shards[&id].nodes.clone();
                    nodes.sort_by_key(|node| node != to);
                    return Some((id, nodes));
                }
                for (id, shard) in self
                    .changeable()
                    .filter(|(_, shard)| shard.nodes[1..].contains(&node))
                {
                    let leader = shard.nodes[0];
                    if self.leaderships(leader) > self.leaderships(*to) && seen.insert(leader) {
                        paths.push_back((leader, first.or(Some(id))));
                    }
                }
            }
            None
        })
    }

    fn changeable(&self) -> impl Iterator<Item = (ShardId, &Shard)> {
        self.shards
            .iter()
            .filter(|(_, shard)| shard.can_change)
            .map(|(id, shard)| (*id, shard))
    }

    /// The nodes of a shard that stay.
    fn kept(&self, shard: &Shard) -> Vec<NodeId> {
        shard
            .nodes
            .iter()
            .copied()
            .filter(|node| self.staying.contains(node))
            .collect()
    }

    /// The node for a further replica beside `others`. None if all nodes of the best zones are down.
    fn best_spare(&self, shard: &Shard, others: &[NodeId]) -> Option<NodeId> {
        self.best_spare_of(shard, others, |_| true)
    }

    fn best_spare_of(
        &self,
        shard: &Shard,
        others: &[NodeId],
        may_take: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let rank = |node: &NodeId| {
            let load = self.load(*node, &shard.placement);
            (self.sharing_zone(*node, others), !self.up.contains(node), load)
        };
        self.spare_nodes(shard)
            .filter(|node| !others.contains(node) && may_take(node))
            .min_by_key(rank)
            .filter(|node| self.up.contains(node))
    }

    /// How many of `others` are in a node's zone.
    fn sharing_zone(&self, node: NodeId, others: &[NodeId]) -> i64 {
        let zone = |node| Zone::of(node, &self.zones);
        others
            .iter()
            .map(|other| i64::from(zone(*other) == zone(node)))
            .sum()
    }

    fn spare_nodes<'a>(&'a self, shard: &'a Shard) -> impl Iterator<Item = NodeId> + 'a {
        self.staying
            .iter()
            .copied()
            .filter(|node| !shard.nodes.contains(node) && !shard.leaving.contains(node))
    }

    /// A node's replicas: in all, and of one placement.
    fn load(&self, node: NodeId, placement: &PlacementName) -> (i64, i64) {
        let held = self.shards.values().filter(|shard| shard.nodes.contains(&node));
        held.fold((0, 0), |(all, own), shard| {
            (all + 1, own + i64::from(shard.placement == *placement))
        })
    }

    fn leaderships(&self, node: NodeId) -> usize {
        self.shards
            .values()
            .filter(|shard| shard.nodes[0] == node)
            .count()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REPLICAS: usize = 3;

    fn planner(nodes: impl Iterator<Item = u64>, shards: BTreeMap<ShardId, Shard>) -> Planner {
        let staying = BTreeSet::from_iter(nodes.map(NodeId));
        Planner {
            shards,
            up: staying.clone(),
            staying,
            zones: BTreeMap::new(),
            is_rebalancing: true,
            rooms: BTreeMap::new(),
        }
    }

    fn shards_of(assigned: &[(PlacementName, Vec<NodeId>)]) -> BTreeMap<ShardId, Shard> {
        let shard = |(placement, nodes): &(PlacementName, Vec<NodeId>)| Shard {
            placement: placement.clone(),
            nodes: nodes.clone(),
            count: REPLICAS,
            leaving: Vec::new(),
            can_change: true,
            need: Need::of_replica((0, 80)),
        };
        (1..).map(ShardId).zip(assigned.iter().map(shard)).collect()
    }

    #[test]
    fn six_partitions_on_six_nodes_give_each_three_replicas_and_one_leadership() {
        let placed = planner(0..6, BTreeMap::new()).place(&PlacementName::new("p").unwrap(), 6, REPLICAS);
        for node in (0..6).map(NodeId) {
            assert_eq!(placed.iter().filter(|nodes| nodes.contains(&node)).count(), 3);
            assert_eq!(placed.iter().filter(|nodes| nodes[0] == node).count(), 1);
        }
    }

    #[test]
    fn a_lost_node_is_replaced_during_a_move_away_from_the_only_spare_one() {
        let [lost, kept, new, leaving] = [9, 0, 1, 2].map(NodeId);
        let mut shards = shards_of(&[(PlacementName::new("p").unwrap(), vec![lost, kept, new])]);
        shards.get_mut(&ShardId(1)).unwrap().leaving.push(leaving);
        let steps = Vec::from_iter(planner(0..3, shards).steps().map(|(_, nodes)| nodes));
        assert_eq!(steps, [vec![kept, new], vec![kept, new, leaving]]);
    }

    #[test]
    fn lost_replicas_are_replaced_only_as_far_as_the_survivors_have_room() {
        let shard = |nodes: [u64; 3]| (PlacementName::new("p").unwrap(), nodes.map(NodeId).to_vec());
        let planner = || {
            let room = |(node, bytes)| {
                (
                    NodeId(node),
                    Room {
                        memory_bytes: None,
                        disk_bytes: Some(bytes),
                    },
                )
            };
            Planner {
                rooms: [(0, 0), (1, 0), (2, 150)].map(room).into(),
                is_rebalancing: false,
                ..planner(0..3, shards_of(&[shard([0, 1, 8]), shard([0, 1, 9])]))
            }
        };
        let steps = planner()
            .steps()
            .map(|(_, nodes)| Vec::from_iter(nodes.iter().map(|node| node.0)));
        assert_eq!(Vec::from_iter(steps), [vec![0, 1, 2], vec![0, 1]]);
        assert_eq!(planner().left_without_room(), [(ShardId(2), 2, 3)]);
    }

    /// Node `n` is in zone `n / 2`.
    fn in_zones(nodes: impl Iterator<Item = u64>, shards: BTreeMap<ShardId, Shard>) -> Planner {
        let zone = |node: u64| (NodeId(node), ZoneName::new(&(node / 2).to_string()).unwrap());
        Planner {
            zones: (0..8).map(zone).collect(),
            ..planner(nodes, shards)
        }
    }

    fn per_zone(nodes: &[NodeId]) -> Vec<usize> {
        let mut counts =
            Vec::from_iter((0..3).map(|zone| nodes.iter().filter(|it| it.0 / 2 == zone).count()));
        counts.sort_unstable();
        counts
    }

    #[test]
    fn replicas_are_spread_over_the_zones_and_then_over_the_nodes() {
        let name = PlacementName::new("p").unwrap();
        for (count, spread) in [(3, [1, 1, 1]), (5, [1, 2, 2])] {
            let placed = in_zones(0..6, BTreeMap::new()).place(&name, 6, count);
            assert!(placed.iter().all(|nodes| per_zone(nodes) == spread), "{placed:?}");
            for node in (0..6).map(NodeId) {
                assert_eq!(
                    placed.iter().filter(|nodes| nodes.contains(&node)).count(),
                    count,
                    "{placed:?}"
                );
                assert_eq!(placed.iter().filter(|nodes| nodes[0] == node).count(), 1);
            }
        }
    }

    #[test]
    fn a_new_shard_leaves_out_a_zone_that_is_down() {
        let mut planner = in_zones(0..6, BTreeMap::new());
        planner.up.retain(|node| node.0 >= 2);
        let placed = planner.place(&PlacementName::new("p").unwrap(), 2, REPLICAS);
        assert!(
            placed
                .iter()
                .all(|nodes| per_zone(nodes) == [0, 1, 1] && nodes.iter().all(|it| it.0 >= 2)),
            "{placed:?}"
        );
    }

    #[test]
    fn a_new_shard_replaces_the_nodes_that_have_failed_since_its_creation() {
        let shard = || Shard {
            placement: PlacementName::new("p").unwrap(),
            nodes: [0, 2, 4].map(NodeId).to_vec(),
            count: REPLICAS,
            leaving: Vec::new(),
            can_change: false,
            need: Need::default(),
        };
        for (down, expected) in [
            (&[][..], None),
            (&[0, 4], Some(vec![2, 1, 5])),
            (&[0, 1], Some(vec![2, 4])),
        ] {
            let mut planner = in_zones(0..6, BTreeMap::from([(ShardId(1), shard())]));
            planner.up.retain(|node| !down.contains(&node.0));
            let nodes = planner.replace_failed(ShardId(1));
            assert_eq!(
                nodes.map(|all| Vec::from_iter(all.iter().map(|it| it.0))),
                expected,
                "{down:?}"
            );
        }
    }

    #[test]
    fn a_rebalance_repairs_a_layout_from_before_the_zones() {
        let name = PlacementName::new("p").unwrap();
        let mut placed = planner(0..6, BTreeMap::new()).place(&name, 6, REPLICAS);
        assert!(placed.iter().any(|nodes| per_zone(nodes) != [1, 1, 1]));
        let assigned = Vec::from_iter(placed.iter().map(|nodes| (name.clone(), nodes.clone())));
        for (shard, nodes) in in_zones(0..6, shards_of(&assigned)).steps() {
            placed[usize::from(shard.0) - 1] = nodes;
        }
        assert!(
            placed.iter().all(|nodes| per_zone(nodes) == [1, 1, 1]),
            "{placed:?}"
        );
        let loads = (0..6).map(|node| placed.iter().flatten().filter(|it| it.0 == node).count());
        assert_eq!(Vec::from_iter(loads), [3; 6]);
    }

    #[test]
    fn no_zone_gets_a_second_replica_until_the_nodes_of_one_that_is_down_are_removed() {
        let shards = || shards_of(&[(PlacementName::new("p").unwrap(), [0, 2, 4].map(NodeId).to_vec())]);
        let mut one_removed = in_zones([0, 1, 2, 3, 5].into_iter(), shards());
        one_removed.up.remove(&NodeId(5));
        assert_eq!(one_removed.obstacle(ShardId(1)), Some(Obstacle::Zone));
        assert_eq!(one_removed.repair(), None);
        let (_, nodes) = in_zones(0..4, shards()).repair().unwrap();
        assert_eq!(per_zone(&nodes), [0, 1, 2]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(36), ..ProptestConfig::default() })]

        #[test]
        fn a_rebalance_ends_evenly_and_moves_one_replica_at_a_time(
            sizes in prop::collection::vec(1..7_usize, 1..4),
            before in 1..7_u64,
            (first, count) in (0..2_u64, 1..9_u64),
        ) {
            let mut assigned = Vec::new();
            for (name, size) in sizes.into_iter().enumerate() {
                let name = PlacementName::new(&name.to_string()).unwrap();
                let placed = planner(0..before, shards_of(&assigned)).place(&name, size, REPLICAS);
                assigned.extend(placed.into_iter().map(|nodes| (name.clone(), nodes)));
            }
            let after = first..first + count;
            let steps: Vec<_> = planner(after.clone(), shards_of(&assigned)).steps().take(1_000).collect();
            prop_assert!(steps.len() < 1_000);
            for (shard, nodes) in steps {
                let old = std::mem::replace(&mut assigned[usize::from(shard.0) - 1].1, nodes.clone());
                prop_assert!(nodes.iter().filter(|node| !old.contains(node)).count() <= 1);
            }
            for (_, nodes) in &assigned {
                prop_assert_eq!(nodes.len(), REPLICAS.min(count as usize));
                prop_assert!(nodes.iter().all(|node| after.contains(&node.0)));
            }
            let loads = after.map(|node| assigned.iter().filter(|(_, nodes)| nodes.contains(&NodeId(node))).count());
            prop_assert!(loads.clone().max().unwrap() - loads.min().unwrap() <= 1);
        }
    }
}
