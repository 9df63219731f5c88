//! Finds the copies that a recovery has superseded, and that may have messages which the cluster lacks.

use std::collections::BTreeSet;
use std::path::PathBuf;

use parking_lot::Mutex;
use quorate_core::ids::{NodeId, ShardId};
use quorate_raft::LogEnd;

use super::RaftGroups;

/// Begins the name of such a directory in `shards/`.
pub const SUPERSEDED_PREFIX: &str = "superseded-";

/// Begins the name of a directory that an operator has copied there, and that no recovery has used.
pub const UNUSED_PREFIX: &str = "unused-";

/// What a node knows of them.
#[derive(Default)]
pub(crate) struct SupersededCopies {
    /// Its own directories.
    pub(crate) own: Mutex<Vec<PathBuf>>,
    /// The former members that have reported one.
    holders: Mutex<BTreeSet<NodeId>>,
}

impl RaftGroups {
    /// Whether a log of a shard is from before a recovery, and may have entries that the shard lacks.
    pub(crate) fn is_superseded(&self, shard: ShardId, end: LogEnd) -> bool {
        let Some(cluster) = end.cluster.filter(|_| end.index > 0) else {
            return false;
        };
        match self.look_at_root(|state| state.forks().of(cluster).copied()) {
            Some(fork) => !fork.includes_log(end.term, end.index),
            None => self.clusters_of(shard).iter().any(|current| *current != cluster),
        }
    }

    /// Looks at the logs that a node has reported, if it is a former member.
    pub(super) fn note_logs_of(&self, node: NodeId, mut logs: impl Iterator<Item = (ShardId, LogEnd)>) {
        let former = self.root().consensus.former_members();
        let is_former = |node: &NodeId| former.iter().any(|it| it.node == *node);
        if is_former(&node) && logs.any(|(shard, end)| self.is_superseded(shard, end)) {
            let mut holders = self.superseded().holders.lock();
            holders.insert(node);
            holders.retain(is_former);
        }
    }

    /// Names this node's superseded copies and those of the former members that it has heard from, as a finding.
    pub(crate) fn superseded_copies(&self) -> Option<String> {
        let (own, holders) = (
            self.superseded().own.lock().clone(),
            self.superseded().holders.lock().clone(),
        );
        let mut former = self.root().consensus.former_members();
        former.retain(|it| it.is_superseded || holders.contains(&it.node));
        if !former.is_empty() {
            self.look_at_root(|state| former.retain(|it| !state.forks().salvaged_nodes.contains(&it.node)));
        }
        let own = own.iter().map(|path| format!("its directory {}", path.display()));
        let former = former
            .iter()
            .map(|it| format!("the data directory of the former node at {}", it.address));
        let places = Vec::from_iter(own.chain(former));
        (!places.is_empty()).then(|| {
            format!(
                "knows of a superseded copy, which may have confirmed messages that the cluster lacks, in {}",
                places.join(", and in ")
            )
        })
    }
}
