//! Decides which nodes hold the replicas of each shard. Pure, so every node can tell how many moves are left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::ids::{NodeId, PlacementName, ShardId};
use quorate_core::placement::Placements;

/// The replicas of a shard, if the cluster has that many nodes.
pub(super) const REPLICAS: usize = 3;

/// A shard and its new nodes, the preferred leader first.
pub(super) type Step = (ShardId, Vec<NodeId>);

pub(super) struct Planner {
    shards: BTreeMap<ShardId, Shard>,
    /// The members that may keep replicas.
    staying: BTreeSet<NodeId>,
    /// Those of them that are up, and may get more.
    up: BTreeSet<NodeId>,
    is_rebalancing: bool,
}

struct Shard {
    placement: PlacementName,
    nodes: Vec<NodeId>,
    /// The nodes that it is leaving, and cannot return to yet.
    leaving: Vec<NodeId>,
    /// It has a leader, which every change needs.
    can_change: bool,
}

impl Planner {
    /// Each member comes with whether it is up.
    pub(super) fn new(
        placements: &Placements,
        members: &[(NodeId, bool)],
        has_leader: impl Fn(ShardId) -> bool,
    ) -> Self {
        let shards = placements.shards.iter().map(|(id, record)| {
            let nodes = |is_leaving| {
                record
                    .replicas
                    .iter()
                    .filter(move |it| it.is_leaving == is_leaving)
                    .map(|it| it.node)
            };
            let shard = Shard {
                placement: record.placement.clone(),
                nodes: nodes(false).collect(),
                leaving: nodes(true).collect(),
                can_change: has_leader(*id) && !record.is_recovering,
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
            is_rebalancing: placements.is_rebalancing,
        }
    }

    /// The nodes of each partition of a new placement. Nodes that are down are used only if too few are up.
    pub(super) fn place(mut self, placement: &PlacementName, partitions: usize) -> Vec<Vec<NodeId>> {
        let count = REPLICAS.min(self.staying.len());
        let candidates = if self.up.len() >= count {
            self.up.clone()
        } else {
            self.staying.clone()
        };
        let mut placed = Vec::new();
        for id in (0..=u16::MAX).rev().take(partitions).map(ShardId) {
            let mut others = Vec::from_iter(candidates.iter().copied());
            others.sort_by_key(|node| (self.leaderships(*node), self.load(*node, placement)));
            // Leaderships are spread already, so the followers are spread by themselves.
            others[1..].sort_by_key(|node| {
                self.load(*node, placement).0 - i64::try_from(self.leaderships(*node)).unwrap_or(0)
            });
            others.truncate(count);
            placed.push(others.clone());
            self.shards.insert(
                id,
                Shard {
                    placement: placement.clone(),
                    nodes: others,
                    leaving: Vec::new(),
                    can_change: false,
                },
            );
        }
        placed
    }

    /// All steps that are possible now or after earlier ones, in order.
    pub(super) fn steps(mut self) -> impl Iterator<Item = Step> {
        std::iter::from_fn(move || {
            let rebalance = || {
                self.is_rebalancing
                    .then(|| self.even_replicas().or_else(|| self.even_leaders()))
            };
            let (id, nodes) = self.repair().or_else(|| rebalance()?)?;
            let shard = self.shards.get_mut(&id)?;
            shard.nodes.clone_from(&nodes);
            shard.leaving.clear();
            Some((id, nodes))
        })
    }

    /// Replaces a replica on a node that leaves or has left, or adds one that is missing. If the only other node is leaving the
    /// shard, the replica is dropped first: that move may be waiting for it, and the other node can return only afterwards.
    fn repair(&self) -> Option<Step> {
        self.changeable().find_map(|(id, shard)| {
            let spare = self
                .spare_nodes(shard)
                .min_by_key(|node| self.load(*node, &shard.placement));
            let mut nodes = shard.nodes.clone();
            let returning = shard.leaving.iter().filter(|node| self.staying.contains(node));
            let can_drop = nodes.len() > 1 && nodes.len() + returning.count() > self.staying.len();
            match (nodes.iter().position(|node| !self.staying.contains(node)), spare) {
                (Some(place), Some(spare)) => nodes[place] = spare,
                (Some(place), None) if can_drop => drop(nodes.remove(place)),
                (None, Some(spare)) if nodes.len() < REPLICAS => nodes.push(spare),
                _ => return None,
            }
            Some((id, nodes))
        })
    }

    /// The move that evens out most: the replicas of each node, and then those of each placement.
    fn even_replicas(&self) -> Option<Step> {
        let mut best = None;
        for (id, shard) in self.changeable() {
            let load = |node| self.load(node, &shard.placement);
            let Some(to) = self.spare_nodes(shard).min_by_key(|node| load(*node)) else {
                continue;
            };
            for (place, from) in shard
                .nodes
                .iter()
                .enumerate()
                .filter(|(_, node)| self.up.contains(node))
            {
                let gain = (load(*from).0 - load(to).0 - 1, load(*from).1 - load(to).1 - 1);
                if gain > (0, 0) && best.as_ref().is_none_or(|(most, _)| gain >= *most) {
                    let mut nodes = shard.nodes.clone();
                    nodes[place] = to;
                    best = Some((gain, (id, nodes)));
                }
            }
        }
        best.map(|(_, step)| step)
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

    fn spare_nodes<'a>(&'a self, shard: &'a Shard) -> impl Iterator<Item = NodeId> + 'a {
        self.up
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

    fn planner(nodes: impl Iterator<Item = u64>, shards: BTreeMap<ShardId, Shard>) -> Planner {
        let staying = BTreeSet::from_iter(nodes.map(NodeId));
        Planner {
            shards,
            up: staying.clone(),
            staying,
            is_rebalancing: true,
        }
    }

    fn shards_of(assigned: &[(PlacementName, Vec<NodeId>)]) -> BTreeMap<ShardId, Shard> {
        let shard = |(placement, nodes): &(PlacementName, Vec<NodeId>)| Shard {
            placement: placement.clone(),
            nodes: nodes.clone(),
            leaving: Vec::new(),
            can_change: true,
        };
        (1..).map(ShardId).zip(assigned.iter().map(shard)).collect()
    }

    #[test]
    fn six_partitions_on_six_nodes_give_each_three_replicas_and_one_leadership() {
        let placed = planner(0..6, BTreeMap::new()).place(&PlacementName::new("p").unwrap(), 6);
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
                let placed = planner(0..before, shards_of(&assigned)).place(&name, size);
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
