//! Directories that an operator has copied from another node, for a recovery.
//!
//! A copy has the Raft id of its original, so it would vote and report progress in that one's name. Only a recovery, which
//! starts a new group, may run it. It is never deleted, because the original may be gone.

use std::collections::BTreeSet;

use quorate_core::ids::ShardId;
use quorate_raft::StartError;

use super::Replicas;
use crate::groups::{Dir, Log};

impl Replicas {
    /// Refuses a directory of another shard, and a copy whose log cannot be compared with the others of its shard.
    pub(super) async fn find_copies(&mut self) -> Result<(), StartError> {
        let dirs = Vec::from_iter(self.dirs().logs.keys().copied());
        for dir in &dirs {
            let owner = self.disk.owner(&dir.name(), dir.shard.0)?;
            if owner.is_some_and(|owner| owner != self.groups.node_id().0) {
                tracing::warn!(
                    dir = dir.name(),
                    "a replica was copied from another node, so only a recovery can use it"
                );
                self.copies.insert(*dir);
            }
        }
        for copy in self.copies.clone() {
            let logs = self.logs_to_compare(copy.shard).await;
            let clusters = BTreeSet::from_iter(logs.iter().filter_map(|(_, log)| log.end()?.cluster));
            if clusters.len() > 1 {
                return Err(StartError::RecoveryRefused(format!(
                    "shards/{} was copied from another node, and is unrelated to the other shards/{}-*: they are of different \
                     clusters, or from before and after a recovery. Move away all but the one to continue from",
                    copy.name(),
                    copy.shard
                )));
            }
        }
        Ok(())
    }

    /// A directory that cannot be read wins, so that it stops the node and is not deleted.
    pub(super) async fn with_latest_log(&mut self, shard: ShardId) -> Option<Dir> {
        let logs = self.logs_to_compare(shard).await;
        let ends = Vec::from_iter(logs.iter().filter_map(|(_, log)| log.end()));
        let rank = |log: &Log| (log.end().is_none(), log.end().map(|end| end.rank_among(&ends)));
        logs.iter().max_by_key(|(_, log)| rank(log)).map(|(dir, _)| *dir)
    }

    /// Reads a shard's directories only if it has several.
    async fn logs_to_compare(&mut self, shard: ShardId) -> Vec<(Dir, Log)> {
        let dirs = self.dirs().of(shard);
        if dirs.len() > 1 {
            self.stop(shard).await;
            for (dir, _) in dirs {
                self.read_log_end(dir).await;
            }
        }
        self.dirs().of(shard)
    }
}
