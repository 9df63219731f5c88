//! Keeps a replica of a shard from taking definitions before its node's root has them.
//!
//! After a recovery the root's definitions win. A shard that was ahead of every surviving root would lose the messages of a queue
//! that the root does not know, and those of a move whose end the root does not know.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::EntryPayload;
use parking_lot::Mutex;
use quorate_core::StateMachine;
use quorate_core::batch::Batch;
use quorate_core::command::Command;
use quorate_core::ids::ShardId;
use tokio::sync::Notify;
use tonic::Status;

use crate::members::membership::Membership;
use crate::types::Entry;

/// How long a shard's entry or snapshot waits for the root. The leader then sends it again.
const ROOT_WITHIN: Duration = Duration::from_secs(2);

/// The revision of each shard's placement in this node's root. It is a copy, so that replication need not wait for the root's lock.
#[derive(Default)]
pub(crate) struct Revisions {
    by_shard: Mutex<BTreeMap<ShardId, u64>>,
    changed: Notify,
}

impl Revisions {
    pub(crate) fn record(&self, root: &StateMachine) {
        let placements = root.placements().by_name.values();
        let shards = placements.flat_map(|it| it.shards.iter().map(|shard| (*shard, it.revision)));
        *self.by_shard.lock() = shards.collect();
        self.changed.notify_waiters();
    }

    /// None for the root, and for a shard that the root does not have.
    pub(crate) fn of(&self, shard: ShardId) -> Option<u64> {
        (shard != ShardId::ROOT).then(|| self.by_shard.lock().get(&shard).copied())?
    }
}

impl Membership {
    /// [`wait_for_root`](Self::wait_for_root) for the definitions in these entries. A voter decodes them only if the `leaders`
    /// revision is later than its own. A learner always does, because it delays no commit.
    pub(crate) async fn wait_for_root_of(&self, entries: &[Entry], leaders: u64) -> Result<(), Status> {
        let may_be_ahead = |own| leaders > own || !self.state.is_voter(self.identity.node_id);
        if entries.is_empty()
            || !self
                .groups
                .revisions
                .of(self.identity.shard)
                .is_some_and(may_be_ahead)
        {
            return Ok(());
        }
        let batches = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => Batch::decode(batch.0.clone()).ok(),
            _ => None,
        });
        let revisions = (batches.flat_map(|batch| batch.requests)).filter_map(|it| match it.command {
            Command::Define(define) => Some(define.revision()),
            _ => None,
        });
        self.wait_for_root(revisions.max().unwrap_or(0)).await
    }

    /// Waits until this node's root has this revision of the shard's placement.
    pub(crate) async fn wait_for_root(&self, revision: u64) -> Result<(), Status> {
        let revisions = &self.groups.revisions;
        let has_it = async {
            loop {
                let changed = revisions.changed.notified();
                if revisions
                    .of(self.identity.shard)
                    .is_none_or(|own| own >= revision)
                {
                    return;
                }
                changed.await;
            }
        };
        let waited = tokio::time::timeout(ROOT_WITHIN, has_it).await;
        waited.map_err(|_| Status::unavailable("this node's root is behind the shard"))
    }
}
