//! Chooses the replica from which a shard without a majority continues.
//!
//! A recovery stops all other replicas, but their directories stay until the shard has a second voter. So if the chosen node
//! fails before that, another recovery can continue from one of them.

use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::ShardRecord;
use quorate_mutants::mutant;
use quorate_raft::{MemberStatus, RunningLogs};

use super::PlacementController;
use crate::groups::{Log, NodeReport};

/// A running or stopped replica on a node that is up.
#[derive(Clone)]
struct Candidate {
    log: Log,
    is_voter: bool,
    /// Names its directory.
    since: u64,
    node: NodeId,
    node_name: String,
}

/// The directory from which a shard would continue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) node: NodeId,
    pub(crate) since: u64,
    pub(crate) last_index: u64,
}

impl PlacementController {
    /// The latest log of a shard on these nodes, if they have any. `running` is more current than their reports. The error is what
    /// keeps it from being known.
    pub(crate) fn best_source(
        &self,
        shard: ShardId,
        record: &ShardRecord,
        nodes: &[NodeId],
        running: &RunningLogs,
    ) -> Result<Option<Source>, String> {
        let members = self.groups.root().consensus.status().members;
        for member in members.iter().filter(|it| nodes.contains(&it.node_id)) {
            let is_silent = |it: &NodeReport| {
                it.replicas.contains_key(&shard) && !running.0.contains_key(&member.node_id)
            };
            if self
                .groups
                .report_of(member.node_id)
                .is_none_or(|it| is_silent(&it))
            {
                return Err(format!("node {} has not answered for shard {shard}", member.name));
            }
        }
        let mut candidates = self.unranked_candidates(shard);
        candidates.retain(|it| nodes.contains(&it.node));
        for candidate in &mut candidates {
            let is_listed = record
                .with_standbys()
                .any(|it| (it.node, it.since) == (candidate.node, candidate.since));
            if let Some(log) = running.0.get(&candidate.node).filter(|_| is_listed) {
                candidate.log = Log::EndsAt(log.end);
            }
        }
        let mut candidates = ranked(candidates);
        if let Some(unread) = candidates.iter().find(|it| it.log.end().is_none()) {
            return Err(unread.why_unread(shard));
        }
        if mutant!("recovery-takes-older-copy") {
            candidates.reverse();
        }
        Ok(candidates.last().map(|it| Source {
            node: it.node,
            since: it.since,
            last_index: it.log.end().map_or(0, |end| end.index),
        }))
    }

    /// Why a node cannot start its replica of a shard, if it has said so.
    pub(crate) fn start_error(&self, shard: ShardId, node: NodeId) -> Option<String> {
        self.groups.report_of(node)?.dirs.start_errors.remove(&shard)
    }

    fn unranked_candidates(&self, shard: ShardId) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for member in self.groups.root().consensus.status().members {
            let node = member.node_id;
            let Some(report) = self.groups.report_of(node) else {
                continue;
            };
            let candidate = |since, log| Candidate {
                log,
                is_voter: member.voter,
                since,
                node,
                node_name: member.name.clone(),
            };
            let dirs = report.dirs.of(shard);
            candidates.extend(dirs.into_iter().map(|(dir, log)| candidate(dir.since, log)));
        }
        candidates
    }
}

/// Drops the empty replicas, and sorts the best one last.
fn ranked(mut candidates: Vec<Candidate>) -> Vec<Candidate> {
    candidates.retain(|it| it.log.end().is_none_or(|end| end.index > 0));
    let ends = Vec::from_iter(candidates.iter().filter_map(|it| it.log.end()));
    candidates.sort_by_key(|it| {
        let rank = it.log.end().map(|end| end.rank_among(&ends));
        (rank, it.is_voter, it.since, it.node)
    });
    candidates
}

impl Candidate {
    fn why_unread(&self, shard: ShardId) -> String {
        format!(
            "node {} has not been able to read its replica of shard {shard}, which may have the latest entries; see that \
             node's log and try again, or give that replica up: stop the node, move the replica's directory out of `shards`, \
             and start the node again",
            self.node_name
        )
    }
}

/// The command that recovers from the loss of these members, in backticks.
pub(crate) fn recover_command<'a>(lost: impl Iterator<Item = &'a MemberStatus>) -> String {
    // An id needs no quotes in a shell.
    let is_plain = |name: &str| {
        !name.is_empty()
            && name
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
    };
    let names = lost.map(|it| match is_plain(&it.name) {
        true => it.name.clone(),
        false => it.node_id.0.to_string(),
    });
    match Vec::from_iter(names).join(",") {
        names if names.is_empty() => "`quorate cluster recover`".to_owned(),
        names => format!("`quorate cluster recover --lost {names}`"),
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::LogEnd;

    use super::*;

    fn at(term: u64, index: u64) -> Log {
        Log::EndsAt(LogEnd {
            cluster: (term > 0).then_some([1; 16]),
            term,
            index,
        })
    }

    fn ranked_logs(logs: &[Log]) -> Vec<Log> {
        let candidates = logs.iter().map(|&log| Candidate {
            log,
            is_voter: true,
            since: 1,
            node: NodeId(1),
            node_name: String::new(),
        });
        ranked(candidates.collect()).iter().map(|it| it.log).collect()
    }

    #[test]
    fn an_empty_replica_is_no_candidate_and_an_unknown_one_is_the_last_resort() {
        let stopped = [at(2, 5), at(0, 0), at(1, 9), Log::Unreadable];
        assert_eq!(ranked_logs(&stopped), [Log::Unreadable, at(1, 9), at(2, 5)]);
    }
}
