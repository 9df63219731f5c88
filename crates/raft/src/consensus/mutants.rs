//! The leader lease that the mutant `lease-reads` trusts in place of a read barrier.

use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};

use crate::types::Raft;

/// A lease that outlasts an election, as it would after the clock was set back.
const LEASE: Duration = Duration::from_secs(5);

/// Whether a quorum has acknowledged this node as leader within [`LEASE`].
pub(super) fn holds_lease(raft: &Raft) -> bool {
    let acked = raft.metrics().borrow_watched().last_quorum_acked;
    acked.is_some_and(|at| at.elapsed() < LEASE)
}
