//! Compares the logs of a Raft group's running replicas, to tell whether they can elect a leader without a recovery.

use std::collections::{BTreeMap, BTreeSet};

use openraft::async_runtime::WatchReceiver as _;
use quorate_core::StateMachine;
use quorate_core::ids::{NodeId, ShardId, Timestamp};
use quorate_proto::internal as wire;

use crate::members::membership::Membership;
use crate::network::convert;
use crate::recovery::log_end::LogEnd;

/// The replicas of a group that have answered, by their nodes.
#[derive(Clone, Debug, Default)]
pub struct RunningLogs(pub BTreeMap<NodeId, RunningLog>);

/// The log of one replica.
#[derive(Clone, Debug)]
pub struct RunningLog {
    /// Its last entry.
    pub end: LogEnd,
    /// The highest term that the replica has seen.
    pub term: u64,
    /// It is elected, though it may have lost its majority since.
    pub is_leading: bool,
    /// The wall time of its last applied entry.
    pub applied_at: Option<Timestamp>,
    /// Its Raft id.
    id: u64,
    /// Of the last membership in its log.
    voter_sets: Vec<BTreeSet<u64>>,
}

impl RunningLog {
    /// Raft's order of logs. A recovery continues in a later term than all that it has compared.
    #[must_use]
    pub fn rank(&self) -> (u64, u64) {
        (self.end.term, self.end.index)
    }

    /// By the last membership in its log.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.voter_sets.iter().any(|voters| voters.contains(&self.id))
    }
}

impl RunningLogs {
    /// Whether one of them can get the votes of a majority of each of its sets of voters from the others.
    #[must_use]
    pub fn can_elect(&self) -> bool {
        self.0.values().filter(|it| it.is_voter()).any(|candidate| {
            let would_vote =
                |it: &&RunningLog| it.end.cluster == candidate.end.cluster && it.rank() <= candidate.rank();
            let votes = BTreeSet::from_iter(self.0.values().filter(would_vote).map(|it| it.id));
            // The followers of a busy leader answer later than it does, and may have more by then.
            let followers = BTreeSet::from_iter(
                self.0
                    .values()
                    .filter(|it| it.term == candidate.term)
                    .map(|it| it.id),
            );
            let votes = if candidate.is_leading {
                &votes | &followers
            } else {
                votes
            };
            (candidate.voter_sets.iter()).all(|voters| (voters & &votes).len() > voters.len() / 2)
        })
    }
}

impl Membership {
    /// For this replica's `Hello` response.
    pub(crate) fn log_state(&self, state: &StateMachine) -> wire::LogState {
        let membership = self.effective();
        let voter_sets = membership.membership().get_joint_config().iter();
        let last = self.raft.data_metrics().borrow_watched().last_log;
        // Inside the literal, the borrow would still hold the lock that `lead` takes.
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        wire::LogState {
            last: last.max(self.state.applied()).as_ref().map(convert::log_id),
            voter_sets: Vec::from_iter(voter_sets.map(|ids| wire::Voters {
                ids: ids.iter().copied().collect(),
            })),
            term,
            leading: self.lead().is_ok(),
            applied_at_ms: if state.index() == 0 { 0 } else { state.wall_now().0 },
        }
    }

    /// Of the root: asks these members.
    pub(crate) async fn running_logs(&self, shard: ShardId, nodes: &[NodeId]) -> RunningLogs {
        let logs = self
            .ask_replicas(shard, nodes)
            .await
            .into_iter()
            .filter_map(|answer| {
                let (hello, node) = (answer.hello, answer.node);
                let log = hello.log?;
                let last = log.last.unwrap_or_default();
                let running = RunningLog {
                    end: LogEnd {
                        cluster: hello.cluster_id[..].try_into().ok(),
                        term: last.term,
                        index: last.index,
                    },
                    term: log.term,
                    is_leading: log.leading,
                    applied_at: (log.applied_at_ms != 0).then_some(Timestamp(log.applied_at_ms)),
                    id: hello.node.map_or(0, |it| it.node_id),
                    voter_sets: (log.voter_sets.into_iter())
                        .map(|it| it.ids.into_iter().collect())
                        .collect(),
                };
                Some((node, running))
            });
        RunningLogs(logs.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each replica has its id, its last index, and its sets of voters.
    fn can_elect(replicas: &[(u64, u64, &[&[u64]])]) -> bool {
        let logs = replicas.iter().map(|&(id, index, sets)| {
            let log = RunningLog {
                end: LogEnd {
                    cluster: Some([1; 16]),
                    term: 1,
                    index,
                },
                term: 1,
                is_leading: false,
                applied_at: None,
                id,
                voter_sets: sets.iter().map(|set| set.iter().copied().collect()).collect(),
            };
            (NodeId(id), log)
        });
        RunningLogs(logs.collect()).can_elect()
    }

    #[test]
    fn an_election_needs_a_majority_of_each_set_of_the_candidate_s_voters() {
        let (old, joint): (&[&[u64]], &[&[u64]]) = (&[&[1, 2, 3]], &[&[1, 2, 3], &[4, 5, 6]]);
        assert!(can_elect(&[(1, 7, old), (2, 9, old)]));
        assert!(!can_elect(&[(1, 7, old), (4, 9, old)]), "a learner");
        assert!(
            !can_elect(&[(1, 7, old), (2, 8, joint)]),
            "the longer log needs the lost site"
        );
        assert!(can_elect(&[(1, 7, old), (2, 8, joint), (3, 7, old)]));
        assert!(!can_elect(&[]));
    }
}
