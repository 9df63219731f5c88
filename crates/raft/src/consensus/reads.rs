//! The barrier before a linearizable read.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;

use crate::election::leadership::describe;
use crate::error::ReadError;
use crate::types::Raft;

/// Waits until the state holds everything that is committed now, and returns that index.
///
/// The read is given up when this node's vote moves to another leader. openraft would wait for an entry of that leader,
/// and then return an index that the log may never reach, for which the caller's node would wait.
pub(crate) async fn barrier(raft: &Raft, own: u64, lease: Duration) -> Result<u64, ReadError> {
    let not_leader = |leader: Option<u64>| ReadError::NotLeader {
        leader: describe(raft, leader.filter(|id| *id != own)),
    };
    let mut metrics = raft.server_metrics();
    let began_under = metrics.borrow_and_update().vote.leader_id;
    let deposed = async {
        while metrics.changed().await.is_ok() {
            let now = metrics.borrow_and_update();
            if now.vote.leader_id != began_under {
                return now.current_leader;
            }
        }
        // The node has stopped, and the read says why.
        std::future::pending().await
    };
    let read_index = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(lease);
    tokio::select! {
        biased;
        read = raft.ensure_linearizable(read_index) => match read {
            Ok(read) => Ok(read.index()),
            Err(RaftError::Fatal(fatal)) => Err(ReadError::Fatal(fatal.to_string())),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(not_leader(None)),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Err(not_leader(to.leader_id)),
        },
        leader = deposed => Err(not_leader(leader)),
    }
}
