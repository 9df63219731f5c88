//! The health of the whole node, from that of its Raft groups and of its links to shards. Readiness, blocked connections, findings and
//! through them status, the dashboard and the alerts all use these rules. [`quorate_raft::Health`] has the measurement.

use quorate_core::ids::ShardId;
use quorate_raft::{Consensus, DiskOperation, STALLED_AFTER, SUSPECT_AFTER};

use super::RaftGroups;
use super::link::Link;

impl RaftGroups {
    /// Why this node's clients make no progress, as the words that follow its name. It is the case if the root is stalled here, if a
    /// replica is stalled by this node's disk or links, or if the commands for a shard are and no other command commits. A shard without a leader
    /// does not count, and neither does a large transfer whose bytes move, because another node would serve no better.
    pub(crate) fn stall(&self) -> Option<String> {
        let group = self.group_that_stalls_node()?;
        (!self.waits_for_transfer()).then(|| self.stall_in(group))
    }

    fn group_that_stalls_node(&self) -> Option<ShardId> {
        let stalls_node = |member: &Consensus| {
            let health = member.health();
            let is_at_fault =
                || health.stuck_disk.is_some() || member.hears_leader() && self.fault().is_some();
            health.is_stalled && (member.shard() == ShardId::ROOT || is_at_fault())
        };
        if let Some(member) = self.group_members().find(stalls_node) {
            return Some(member.shard());
        }
        let (root, has_progress) = (&self.root().consensus, self.has_progress());
        // Deliveries may be stuck on a broken link while no command waits.
        let is_cut_off = |link: &Link| {
            link.leader()
                .is_some_and(|node| root.is_cut_from(node, &link.commands))
        };
        let mut links = self.used_links().into_iter();
        let stalled = links.find(|link| link.is_stalled() && !has_progress || is_cut_off(link))?;
        Some(stalled.shard)
    }

    /// Whether any command of this node has been applied lately, in any Raft group.
    fn has_progress(&self) -> bool {
        let links = self.used_links();
        let mut commands = links
            .iter()
            .map(|link| &link.commands)
            .chain([self.root().consensus.commands()]);
        commands.any(|it| it.has_progressed_within(STALLED_AFTER))
    }

    fn waits_for_transfer(&self) -> bool {
        self.root().consensus.waits_for_transfer(!self.has_progress())
    }

    /// The [stall](Self::stall), if this node's own disk or links cause it. Its clients would then do better on another node.
    pub(crate) fn stall_by_fault(&self) -> Option<String> {
        self.fault().and_then(|_| self.stall())
    }

    /// The first Raft group that has a leader and is stalled on this node, even if the node serves others.
    pub(crate) fn stalled_group(&self) -> Option<ShardId> {
        let stalled = self
            .group_members()
            .filter(|it| it.health().is_stalled && it.hears_leader());
        let links = self.used_links().into_iter().filter(|link| link.is_stalled());
        stalled
            .map(|it| it.shard())
            .chain(links.map(|link| link.shard))
            .next()
            .or_else(|| {
                self.group_that_stalls_node()
                    .filter(|group| *group != ShardId::ROOT)
            })
    }

    /// Describes a stall, with its cause if that is on this node.
    pub(crate) fn stall_in(&self, group: ShardId) -> String {
        let stall = match group {
            ShardId::ROOT => "makes no progress".to_owned(),
            shard => format!("makes no progress in shard {shard}"),
        };
        match self.fault() {
            Some(cause) => format!("{stall}, because it {cause}"),
            None if self.waits_for_transfer() => {
                format!("{stall}, because it waits for a large transfer between nodes")
            }
            None => stall,
        }
    }

    /// The disk or the link of this node that is at fault, if one is.
    pub(super) fn fault(&self) -> Option<String> {
        self.stuck_disk().or_else(|| self.broken_links())
    }

    pub(crate) fn stuck_disk(&self) -> Option<String> {
        let operation = match self.group_members().find_map(|it| it.health().stuck_disk)? {
            DiskOperation::Flush => "flush",
            DiskOperation::Read => "read",
        };
        Some(format!("has a stuck disk: a {operation} does not end"))
    }

    pub(crate) fn broken_links(&self) -> Option<String> {
        let root = &self.root().consensus;
        let broken = Some(root.broken_links()).filter(|nodes| !nodes.is_empty())?;
        let members = root
            .status()
            .members
            .into_iter()
            .filter(|it| broken.contains(&it.node_id));
        let names = Vec::from_iter(members.map(|it| format!("node {} ({})", it.name, it.peer_address)));
        Some(format!(
            "cannot exchange large requests with {}",
            names.join(" or with ")
        ))
    }

    /// This node's members of the root and of shards.
    pub(crate) fn group_members(&self) -> impl Iterator<Item = Consensus> {
        let replicas = self.replicas().into_iter().map(|it| it.consensus().clone());
        [self.root().consensus.clone()].into_iter().chain(replicas)
    }

    /// A member of a group notices its own delays. This does it for the links.
    pub(super) fn suspect_links_if_late(&self) {
        let is_late = |link: &Link| link.commands.silence() >= SUSPECT_AFTER && link.leader().is_some();
        if self.used_links().iter().any(|link| is_late(link)) {
            self.root().consensus.suspect_links();
        }
    }
}

impl Link {
    /// Whether the shard has a leader, and commits none of this node's commands.
    pub(crate) fn is_stalled(&self) -> bool {
        self.commands.silence() >= STALLED_AFTER && self.leader().is_some()
    }
}
