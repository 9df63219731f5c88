//! Decides whether a leader gives way. It does so only to a voter that has shown that it would do better, so a fault of all nodes causes
//! no election, and two nodes never hand the leadership back and forth.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::ids::NodeId;
use quorate_proto::internal::HealthReport;

use crate::members::membership::Membership;

/// The nodes of a Raft group's voters, and their reports.
struct Voters {
    leader: NodeId,
    nodes: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, HealthReport>,
    /// The leader is sending large entries, which may be what makes its links slow.
    is_transferring: bool,
}

/// The member to which this leader should give way, and why.
pub(super) fn of(cluster: &Membership) -> Option<(NodeId, &'static str)> {
    let (voters, members) = Voters::of(cluster, cluster.groups.root_id()?)?;
    let (nodes, reason) = voters.successors()?;
    let member = cluster.most_advanced(&nodes.iter().map(|node| members[node]).collect())?;
    Some((NodeId(member), reason))
}

/// Whether this follower's leader cannot commit, and another voter could.
pub(super) fn can_replace_leader(cluster: &Membership) -> bool {
    let leader = cluster.leader().and_then(|id| cluster.host_of(id));
    let voters = leader.and_then(|leader| Voters::of(cluster, leader));
    voters.is_some_and(|(it, _)| !it.has_majority(it.leader, |_| true) && it.successors().is_some())
}

impl Voters {
    /// With the member on each node. None while this node does not probe.
    fn of(cluster: &Membership, leader: NodeId) -> Option<(Self, BTreeMap<NodeId, u64>)> {
        let reports = cluster.groups.links.reports(cluster.groups.root_id()?)?;
        let membership = cluster.effective();
        let hosts = membership.voter_ids().map(|id| Some((cluster.host_of(id)?, id)));
        let members: BTreeMap<NodeId, u64> = hosts.collect::<Option<_>>()?;
        let voters = Self {
            leader,
            nodes: members.keys().copied().collect(),
            reports,
            is_transferring: cluster.pool.is_replicating(),
        };
        Some((voters, members))
    }

    /// The best of the nodes that would do better than the leader.
    fn successors(&self) -> Option<(Vec<NodeId>, &'static str)> {
        let others = self.nodes.iter().copied().filter(|node| *node != self.leader);
        let mut able = Vec::from_iter(others.filter(|node| self.has_majority(*node, |_| true)));
        let most = able.iter().map(|node| self.linked(*node).count()).max()?;
        able.retain(|node| self.linked(*node).count() == most);
        let is_fast = |node| self.has_majority(node, |other| !self.either_lists(node, other, |it| &it.slow));
        let reason = if self.is_disk_stuck(self.leader) {
            "its disk is stuck"
        } else if self.linked(self.leader).count() < most {
            "another voter has working links to more nodes"
        } else if !is_fast(self.leader) && !self.is_transferring {
            able.retain(|node| is_fast(*node));
            "its links are slow"
        } else {
            return None;
        };
        (!able.is_empty()).then_some((able, reason))
    }

    /// Whether a node has a working disk, and links to a majority of such nodes that `counts`.
    fn has_majority(&self, node: NodeId, counts: impl Fn(NodeId) -> bool) -> bool {
        let counted = self
            .linked(node)
            .filter(|other| !self.is_disk_stuck(*other) && counts(*other));
        !self.is_disk_stuck(node) && counted.count() > self.nodes.len() / 2
    }

    /// A node, and those with which it can exchange entries. A link without a result counts only for the leader.
    fn linked(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().copied().filter(move |other| {
            let is_shown = node == self.leader || self.lists(node, *other, |it| &it.reached);
            *other == node || is_shown && !self.either_lists(node, *other, |it| &it.broken)
        })
    }

    fn is_disk_stuck(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| report.disk_stuck)
    }

    fn either_lists(&self, one: NodeId, other: NodeId, list: fn(&HealthReport) -> &Vec<u64>) -> bool {
        self.lists(one, other, list) || self.lists(other, one, list)
    }

    fn lists(&self, node: NodeId, other: NodeId, list: fn(&HealthReport) -> &Vec<u64>) -> bool {
        self.reports
            .get(&node)
            .is_some_and(|report| list(report).contains(&other.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 leads three nodes, and the probes from the first node of each pair to the second fail.
    fn with_broken(broken: &[(u64, u64)]) -> Voters {
        let report = |node: u64| {
            let others = (1..=3).filter(|other| *other != node);
            let (broken, reached) = others.partition(|other| broken.contains(&(node, *other)));
            let report = HealthReport {
                reached,
                broken,
                ..HealthReport::default()
            };
            (NodeId(node), report)
        };
        Voters {
            leader: NodeId(1),
            nodes: (1..=3).map(NodeId).collect(),
            reports: (1..=3).map(report).collect(),
            is_transferring: false,
        }
    }

    fn successors(voters: &Voters) -> Vec<u64> {
        let nodes = voters.successors().into_iter().flat_map(|(nodes, _)| nodes);
        nodes.map(|node| node.0).collect()
    }

    fn report(voters: &mut Voters, node: u64) -> &mut HealthReport {
        voters.reports.get_mut(&NodeId(node)).unwrap()
    }

    #[test]
    fn a_leader_gives_way_only_to_a_node_with_more_working_links() {
        for (broken, expected) in [
            (&[][..], &[][..]),
            (&[(1, 2), (1, 3)], &[2, 3]),
            (&[(2, 1), (3, 1)], &[2, 3]),
            (&[(2, 1)], &[3]),
            (&[(2, 3)], &[]),
            // The fault is a follower's, or that of all nodes.
            (&[(2, 1), (2, 3)], &[]),
            (&[(1, 2), (3, 2)], &[]),
            (&[(1, 2), (1, 3), (2, 3)], &[]),
        ] {
            assert_eq!(successors(&with_broken(broken)), expected, "{broken:?}");
        }
    }

    #[test]
    fn a_node_without_a_report_is_no_successor() {
        let mut voters = with_broken(&[(1, 2), (1, 3)]);
        voters.reports.remove(&NodeId(3));
        assert_eq!(successors(&voters), [2]);
    }

    #[test]
    fn a_stuck_disk_gives_way_if_a_majority_has_working_ones() {
        let mut voters = with_broken(&[]);
        report(&mut voters, 1).disk_stuck = true;
        assert_eq!(successors(&voters), [2, 3]);
        report(&mut voters, 2).disk_stuck = true;
        assert_eq!(successors(&voters), [0; 0]);
    }

    #[test]
    fn slow_links_give_way_unless_a_transfer_fills_them() {
        let mut voters = with_broken(&[]);
        report(&mut voters, 1).slow = vec![2];
        assert_eq!(successors(&voters), [0; 0]);
        report(&mut voters, 1).slow = vec![2, 3];
        assert_eq!(successors(&voters), [2, 3]);
        voters.is_transferring = true;
        assert_eq!(successors(&voters), [0; 0]);
    }
}
