//! Chooses the replica from which a shard without a majority continues.
//!
//! A recovery stops all other replicas, but their directories stay until the shard has a second voter. So if the chosen node
//! fails before that, another recovery can continue from one of them.

use quorate_core::access::Role;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::{PlacementChange, ShardRecord};

use crate::broker::Broker;
use crate::error::BrokerError;

/// A replica on a node that is up. The best one sorts last.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    is_running: bool,
    /// The last entry that it has applied or, if it is stopped, stored.
    index: Option<u64>,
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
            let candidate = |is_running, since, index| Candidate {
                is_running,
                index,
                is_voter: member.voter,
                since,
                node,
                node_name: member.name.clone(),
            };
            if let Some(listed) = record.with_standbys().find(|it| it.node == node)
                && let Some(running) = report.replicas.get(&shard)
            {
                candidates.push(candidate(true, listed.since, Some(running.applied_index)));
            }
            let stopped = report.stopped.dirs.iter().filter(|(dir, _)| dir.shard == shard);
            candidates.extend(stopped.map(|(dir, index)| candidate(false, dir.since, *index)));
        }
        candidates.retain(|it| it.index != Some(0));
        candidates.sort();
        candidates
    }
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
