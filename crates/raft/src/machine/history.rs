//! Detects a leader whose log lacks entries that this node has applied.
//!
//! Raft rules that out unless a majority has lost data, for example when two nodes of three start from older
//! copies of their directories. Following such a leader would overwrite the only complete copy, so requests
//! are checked in two ways before they reach openraft:
//!
//! - by log id: the current leader sends an entry of a later leadership for an index that is applied here;
//! - by the [starts of leaderships](quorate_core::LeadershipStart), which leaders include in their requests.
//!   These differ even if both logs have used the same term, or if the fork point is inside a snapshot.

use std::collections::VecDeque;

use quorate_core::StateMachine;
use quorate_core::limits::LEADERSHIPS_KEPT;
use quorate_proto::internal as wire;
use tonic::Status;

use crate::error::Failure;
use crate::machine::state_machine::Shared;
use crate::store::codec;
use crate::types::{LogId, Vote};

/// A copy of what the state knows of its leaderships, so that the network need not wait for the state's lock.
#[derive(Default)]
pub(crate) struct History {
    /// The last batch in the state.
    index: u64,
    starts: VecDeque<wire::LeadershipStart>,
}

impl History {
    pub(crate) fn record(&mut self, state: &StateMachine) {
        let mut starts = state.leaderships().map(|start| wire::LeadershipStart {
            index: start.index,
            at_ms: start.at.0,
        });
        self.index = state.index();
        let last = starts.next_back();
        if last.as_ref() != self.starts.back() {
            self.starts = starts.chain(last).collect();
        }
    }

    pub(crate) fn starts(&self) -> Vec<wire::LeadershipStart> {
        self.starts.iter().copied().collect()
    }

    /// The starts, if the last of them is newer than `sent`, which is then updated; else none.
    pub(crate) fn starts_after(&self, sent: &mut u64) -> Vec<wire::LeadershipStart> {
        let last = self.starts.back().map_or(0, |start| start.index);
        if std::mem::replace(sent, last) == last {
            Vec::new()
        } else {
            self.starts()
        }
    }

    /// The first index at which another node began a leadership and this one applied something else.
    fn fork(&self, theirs: &[wire::LeadershipStart]) -> Option<u64> {
        let is_full = self.starts.len() == LEADERSHIPS_KEPT;
        let known = if is_full { self.starts[0].index } else { 0 }..=self.index;
        let differs =
            |start: &&wire::LeadershipStart| known.contains(&start.index) && !self.starts.contains(start);
        theirs.iter().find(differs).map(|start| start.index)
    }
}

/// Refuses a leader's request that shows a fork, and every request after it: the node is about to stop.
pub(crate) fn check(
    state: &Shared,
    leaderships: &[wire::LeadershipStart],
    vote: &Vote,
    log_ids: impl Iterator<Item = LogId>,
) -> Result<(), Status> {
    if let Some(index) = fork(state, leaderships, vote, log_ids) {
        state.forked.send_replace(Some(Failure::Forked {
            leader: vote.leader_id.node_id,
            index,
            applied: state.applied().map_or(0, |id| id.index),
        }));
    }
    match *state.forked.borrow() {
        Some(Failure::Superseded(_)) => Err(Status::unavailable("a new cluster has superseded this one")),
        Some(_) => Err(Status::unavailable(
            "this node has applied entries that the leader lacks",
        )),
        None => Ok(()),
    }
}

/// An index at which the request shows that its sender's entry differs from the one applied here, if any.
fn fork(
    state: &Shared,
    leaderships: &[wire::LeadershipStart],
    vote: &Vote,
    mut log_ids: impl Iterator<Item = LogId>,
) -> Option<u64> {
    if let Some(index) = state.history.lock().fork(leaderships) {
        return Some(index);
    }
    let applied = state.applied()?;
    let later = log_ids.find(|id| id.index <= applied.index && id.leader_id > applied.leader_id)?;
    // A deposed leader may well have entries that were never committed.
    let own_vote = codec::decode_vote(&state.store.log.vote()?).ok()?;
    (vote.leader_id >= own_vote.leader_id).then_some(later.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(index: u64, at_ms: u64) -> wire::LeadershipStart {
        wire::LeadershipStart { index, at_ms }
    }

    #[test]
    fn only_a_start_within_what_is_applied_and_remembered_shows_a_fork() {
        let mut own = History {
            index: 1_000,
            starts: VecDeque::from([start(500, 7)]),
        };
        assert_eq!(own.fork(&[start(500, 7), start(1_001, 9)]), None);
        assert_eq!(own.fork(&[start(500, 8)]), Some(500));
        assert_eq!(own.fork(&[start(500, 7), start(1_000, 9)]), Some(1_000));
        assert_eq!(own.fork(&[start(3, 1)]), Some(3));

        own.starts = (500..)
            .take(LEADERSHIPS_KEPT)
            .map(|index| start(index, 7))
            .collect();
        assert_eq!(own.fork(&[start(3, 1)]), None);
    }
}
