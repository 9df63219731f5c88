//! The members of a group that are on standbys: which they are, how far behind, and in which order they take entries.
//!
//! To Raft they are learners. The root's state tells them from the learners that are about to become voters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use quorate_core::batch::Batch;
use quorate_core::command::Command;
use quorate_core::ids::{ShardId, Timestamp};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Status;

use crate::contents::Reader;
use crate::membership::Membership;
use crate::types::Entry;

/// The oldest entry with a timestamp is looked for among this many. The others change members or begin a term.
const ENTRIES_READ_MAX: u64 = 8;
/// How long a shard's entry or snapshot waits for the root. The leader then sends it again.
const ROOT_WITHIN: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_millis(5);

/// What a member lacks of its leader's log. It is a format between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// The age of the oldest entry that it lacks. None if that is no longer in the log.
    pub age: Option<Duration>,
    /// Of those entries, and of the snapshot if it needs one.
    pub bytes: u64,
}

impl Membership {
    pub(crate) fn standbys(&self) -> BTreeSet<u64> {
        self.groups.standbys(self.identity.shard)
    }

    /// [`wait_for_root`](Self::wait_for_root) for the definitions in these entries.
    pub(crate) async fn wait_for_root_of(&self, entries: &[Entry]) -> Result<(), Status> {
        if entries.is_empty() || self.revision_max().is_none() {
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
        match revisions.max() {
            Some(revision) => self.wait_for_root(revision).await,
            None => Ok(()),
        }
    }

    /// On a standby, a shard takes no revision of its definitions before the root has it. After a promotion the root's
    /// definitions win: with a move that has ended only in its source, the root would copy the emptied queue again.
    pub(crate) async fn wait_for_root(&self, revision: u64) -> Result<(), Status> {
        let until = Instant::now() + ROOT_WITHIN;
        while self.revision_max().is_some_and(|max| max < revision) {
            if Instant::now() >= until {
                return Err(Status::unavailable("this standby's root is behind the shard"));
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
        Ok(())
    }

    /// The highest revision that this replica may take now. None for a voter, because commits may need it, and off standbys.
    fn revision_max(&self) -> Option<u64> {
        let shard = self.identity.shard;
        let is_learner = shard != ShardId::ROOT && !self.state.is_voter(self.identity.node_id);
        is_learner.then(|| self.groups.revision_on_standby(shard))?
    }

    /// None unless this node leads, and the member has answered it. `now` is the cluster time.
    pub(crate) async fn lag(&self, member: u64, now: Timestamp, contents: &Arc<Reader>) -> Option<Lag> {
        let (matched, last) = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            let matched = (*metrics.replication.as_ref()?.get(&member)?)?;
            (matched.index, metrics.last_log?.index)
        };
        let (store, mut age) = (&self.state.store, Duration::ZERO);
        // The estimate may include up to 64 KiB of earlier entries.
        let bytes = if matched < last {
            store.log.log_bytes(matched + 1)
        } else {
            0
        };
        if store.log.purged().is_some_and(|(purged, _)| matched < purged) {
            let image = store.snapshots.current().map_or(0, |image| image.bytes);
            let bytes = bytes + image + self.state.snapshot_content_bytes.load(Ordering::Acquire);
            return Some(Lag { age: None, bytes });
        }
        for index in matched + 1..=last.min(matched + ENTRIES_READ_MAX) {
            if let Some(batch) = contents.batch(index).await {
                age = Duration::from_millis(now.since(batch.at).0);
                break;
            }
        }
        Some(Lag {
            age: Some(age),
            bytes,
        })
    }
}
