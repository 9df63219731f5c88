//! The members of a group that are on standbys: which they are, and how far behind.
//!
//! To Raft they are learners. The root's state tells them from the learners that are about to become voters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use quorate_core::ids::Timestamp;
use serde::{Deserialize, Serialize};

use crate::members::membership::Membership;
use crate::store::contents::Reader;

/// The oldest entry with a timestamp is looked for among this many. The others change members or begin a term.
const ENTRIES_READ_MAX: u64 = 8;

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
