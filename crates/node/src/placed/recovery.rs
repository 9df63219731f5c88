//! Chooses the replica from which a shard without a majority continues.
//!
//! A recovery stops all other replicas, but their directories stay until the shard has a second voter. So if the chosen node
//! fails before that, another recovery can continue from one of them.

use quorate_core::access::Role;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::{PlacementChange, ShardRecord};
use quorate_raft::LogEnd;

use super::dirs::Log;
use crate::broker::Broker;
use crate::error::BrokerError;

/// A running or stopped replica on a node that is up.
#[derive(Clone)]
pub(super) struct Candidate {
    log: Log,
    /// Known only while it runs.
    applied_index: Option<u64>,
    is_voter: bool,
    /// Names its directory.
    since: u64,
    node: NodeId,
    node_name: String,
}

impl Broker {
    /// Makes one replica the only one of a shard that has no leader, or starts the shard without messages. Returns its node.
    pub async fn recover_shard(
        &self,
        shard: ShardId,
        node: Option<NodeId>,
        is_empty: bool,
    ) -> Result<NodeId, BrokerError> {
        self.rights_on_leader()?.role(Role::Admin)?;
        let current_record = || {
            let record = self.look_at_placements(|all| all.shards.get(&shard).cloned());
            record.ok_or_else(|| invalid("shard", format!("there is no shard {shard}")))
        };
        current_record()?;
        self.shards().reports.refresh().await;
        if self.wait_for_leader(shard).await.is_ok() {
            return Err(invalid(
                "shard",
                format!("shard {shard} has a leader, and needs no recovery"),
            ));
        }
        let record = current_record()?;
        if node.is_none() || is_empty {
            self.check_standbys_are_up(shard)?;
        }
        let (node, since) = match is_empty {
            true => self
                .check_no_replica(shard, &record)
                .map(|()| (self.node_id(), None))?,
            false => self
                .choose_replica(shard, &record, node)
                .map(|it| (it.node, Some(it.since)))?,
        };
        self.change_placement(None, PlacementChange::Recover { shard, node, since })
            .await?;
        Ok(node)
    }

    /// The operator has given up the voters that are down, but may not know that a standby is down too.
    fn check_standbys_are_up(&self, shard: ShardId) -> Result<(), BrokerError> {
        let members = self.root().consensus.status().members;
        match members
            .iter()
            .find(|it| it.standby && self.report_of(it.node_id).is_none())
        {
            Some(down) => Err(invalid(
                "shard",
                format!(
                    "standby {} does not answer, and may have the latest log of shard {shard}; try again when it runs, or name \
                 the node to recover from, or remove the standby from the cluster",
                    down.name
                ),
            )),
            None => Ok(()),
        }
    }

    fn check_no_replica(&self, shard: ShardId, record: &ShardRecord) -> Result<(), BrokerError> {
        match self.recovery_candidates(shard, record).pop() {
            Some(best) => Err(invalid("empty", best.advice(shard))),
            None => Ok(()),
        }
    }

    fn choose_replica(
        &self,
        shard: ShardId,
        record: &ShardRecord,
        node: Option<NodeId>,
    ) -> Result<Candidate, BrokerError> {
        let is_allowed = |other| node.is_none_or(|node| node == other);
        let (candidates, first) = (self.recovery_candidates(shard, record), &record.replicas[0]);
        let is_first = |it: &Candidate| (it.node, it.since) == (first.node, first.since);
        if record.is_recovering && is_allowed(first.node) && candidates.iter().any(is_first) {
            let problem = format!("shard {shard} is being recovered; see `quorate cluster status`");
            return Err(invalid("shard", problem));
        }
        if node.is_none()
            && candidates.len() > 1
            && let Some(unread) = candidates.iter().find(|it| it.log.end().is_none())
        {
            let problem = format!(
                "node {} has not been able to read its replica of shard {shard}, which may have the latest entries; see that \
                 node's log and try again, or name the node to recover from",
                unread.node_name
            );
            return Err(invalid("shard", problem));
        }
        let chosen = candidates.iter().rfind(|it| is_allowed(it.node));
        chosen.cloned().ok_or_else(|| {
            let problem = match candidates.last() {
                Some(best) => format!("that node is down or has no replica, but {}", best.advice(shard)),
                None => format!(
                    "no running node has a replica of shard {shard}; start a node that has one, or start the shard empty, \
                     which loses its messages"
                ),
            };
            invalid(if node.is_some() { "node_id" } else { "shard" }, problem)
        })
    }

    /// The replicas that may have messages of a shard, the best one last.
    pub(super) fn recovery_candidates(&self, shard: ShardId, record: &ShardRecord) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for member in self.root().consensus.status().members {
            let node = member.node_id;
            let Some(report) = self.report_of(node) else {
                continue;
            };
            let running = record.on(node).zip(report.replicas.get(&shard));
            let candidate = |since, log| Candidate {
                log,
                applied_index: running
                    .and_then(|(listed, it)| (listed.since == since).then_some(it.applied_index)),
                is_voter: member.voter,
                since,
                node,
                node_name: member.name.clone(),
            };
            let dirs = report.dirs.of(shard);
            // Release 0.3.0 reports no directories.
            if dirs.is_empty()
                && let Some((listed, running)) = running
            {
                let applied = LogEnd {
                    index: running.applied_index,
                    ..LogEnd::default()
                };
                candidates.push(candidate(listed.since, Log::EndsAt(applied)));
            }
            candidates.extend(dirs.into_iter().map(|(dir, log)| candidate(dir.since, log)));
        }
        ranked(candidates)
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
    // Release 0.3.0 reports only its applied index, which the uncommitted entries of a deposed leader must not outrank.
    // The upgraded replicas share one index and so keep their order. The best of them has all that the others have applied.
    let has_term = |end: &LogEnd| end.term > 0 || end.cluster.is_some();
    let upgraded = candidates
        .iter()
        .filter_map(|it| Some((it.log.end().filter(has_term)?.index, it.applied_index)));
    let best = upgraded
        .clone()
        .next_back()
        .map(|(last, applied)| applied.unwrap_or(last));
    let shared = upgraded.filter_map(|(_, applied)| applied).max().max(best);
    candidates.sort_by_key(|it| {
        let end = it.log.end()?;
        if has_term(&end) { shared } else { Some(end.index) }
    });
    candidates
}

impl Candidate {
    fn advice(&self, shard: ShardId) -> String {
        format!(
            "node {} has a replica of shard {shard}; recover from that instead",
            self.node_name
        )
    }
}

fn invalid(field: &'static str, problem: String) -> BrokerError {
    BrokerError::Invalid { field, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> Log {
        Log::EndsAt(LogEnd {
            cluster: (term > 0).then_some([1; 16]),
            term,
            index,
        })
    }

    /// Each replica is a log and an applied index.
    fn ranked_logs(replicas: &[(Log, Option<u64>)]) -> Vec<Log> {
        let candidates = replicas.iter().map(|&(log, applied_index)| Candidate {
            log,
            applied_index,
            is_voter: true,
            since: 1,
            node: NodeId(1),
            node_name: String::new(),
        });
        ranked(candidates.collect()).iter().map(|it| it.log).collect()
    }

    #[test]
    fn an_empty_replica_is_no_candidate_and_an_unknown_one_is_the_last_resort() {
        let stopped = [at(2, 5), at(0, 0), at(1, 9), Log::Unreadable].map(|log| (log, None));
        assert_eq!(ranked_logs(&stopped), [Log::Unreadable, at(1, 9), at(2, 5)]);
    }

    #[test]
    fn the_applied_index_decides_only_beside_a_replica_that_reports_no_term() {
        let deposed = (at(1, 9), Some(3));
        assert_eq!(ranked_logs(&[(at(0, 5), Some(5)), deposed]), [at(1, 9), at(0, 5)]);
        assert_eq!(ranked_logs(&[(at(2, 5), Some(2)), deposed]), [at(1, 9), at(2, 5)]);
    }

    #[test]
    fn upgraded_replicas_keep_their_order_beside_one_that_reports_no_term() {
        let (latest, lagging, deposed) = ((at(2, 8), Some(3)), (at(2, 6), Some(6)), (at(1, 9), None));
        assert_eq!(
            ranked_logs(&[latest, lagging, deposed, (at(0, 5), Some(5))]),
            [at(0, 5), at(1, 9), at(2, 6), at(2, 8)]
        );
    }
}
