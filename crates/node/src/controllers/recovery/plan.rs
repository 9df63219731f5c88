//! Finds the lost nodes, the roles of the survivors, and the log from which each Raft group continues.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use quorate_core::ids::{NodeId, PlacementName, ShardId, Timestamp};
use quorate_core::placement::ShardRecord;
use quorate_raft::{MemberStatus, RunningLogs};

use super::{ClusterRecovery, GroupRecovery, RecoveryView, invalid};
use crate::common::error::BrokerError;
use crate::controllers::placed::{Source, recover_command};

pub(super) struct Plan {
    members: Vec<MemberStatus>,
    /// It has every survivor.
    pub(super) root: RunningLogs,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) standbys: BTreeSet<NodeId>,
    /// Those that do not serve.
    pub(super) shards: BTreeMap<ShardId, (PlacementName, ShardPlan)>,
}

pub(super) enum ShardPlan {
    /// It needs no recovery, or has had it, and waits for this.
    Waits(String),
    /// Why the latest log is not known yet.
    Unknown(String),
    /// With the wall time of the source's last applied entry.
    Recover(Source, Option<Timestamp>),
    /// No survivor has a copy.
    Empty,
}

impl ClusterRecovery<'_> {
    /// The inner error is the member that must make the plan: the root's leader, or else the one with the latest log.
    pub(super) async fn plan_recovery(&self, lost: &[String]) -> Result<Result<Plan, NodeId>, BrokerError> {
        let members = self.groups().status().members;
        let all = Vec::from_iter(members.iter().map(|it| it.node_id));
        let root = self
            .groups()
            .root()
            .consensus
            .running_logs(ShardId::ROOT, &all)
            .await;
        let can_elect = root.can_elect();
        let best = root.0.iter().max_by_key(|(node, it)| {
            let leads_in = (can_elect && it.is_leading).then_some(it.term);
            (leads_in, it.rank(), it.is_leading, it.is_voter(), **node)
        });
        match best {
            None => {
                return Err(invalid(
                    "this node is no member of a cluster; ask a survivor".to_owned(),
                ));
            }
            Some((node, _)) if *node != self.groups().node_id() => return Ok(Err(*node)),
            Some(_) => check_lost(&members, &root, lost)?,
        }

        let survivors = members.iter().filter(|it| root.0.contains_key(&it.node_id));
        let (standbys, voters): (Vec<_>, Vec<_>) = survivors.partition(|it| it.standby);
        let ids = |members: Vec<&MemberStatus>| BTreeSet::from_iter(members.iter().map(|it| it.node_id));
        let (voters, standbys) = match voters.is_empty() {
            true => (ids(standbys), BTreeSet::new()),
            false => (ids(voters), ids(standbys)),
        };
        let survivors = &Vec::from_iter(root.0.keys().copied());
        let records = self.groups().look_at_placements(|all| all.shards.clone());
        let shards = records.into_iter().map(async |(shard, record)| {
            let plan = self.plan_shard(shard, &record, survivors).await?;
            Ok::<_, BrokerError>(plan.map(|plan| (shard, (record.placement, plan))))
        });
        let shards = try_join_all(shards).await?.into_iter().flatten().collect();
        Ok(Ok(Plan {
            members,
            root,
            voters,
            standbys,
            shards,
        }))
    }

    /// None if it serves.
    async fn plan_shard(
        &self,
        shard: ShardId,
        record: &ShardRecord,
        survivors: &[NodeId],
    ) -> Result<Option<ShardPlan>, BrokerError> {
        let first = record.replicas[0].node;
        if record.is_recovering && survivors.contains(&first) {
            let cause = self
                .placements
                .start_error(shard, first)
                .map(|error| format!(": {error}"));
            let what = format!("shard {shard} to restart{}", cause.unwrap_or_default());
            return Ok(Some(ShardPlan::Waits(what)));
        }
        let running = self
            .groups()
            .root()
            .consensus
            .running_logs(shard, survivors)
            .await;
        // A replica that the root no longer lists is about to stop.
        let mut listed = running.clone();
        listed
            .0
            .retain(|node, _| record.with_standbys().any(|it| it.node == *node));
        if listed.can_elect() {
            let has_leader = listed.0.values().any(|it| it.is_leading);
            return Ok((!has_leader).then(|| ShardPlan::Waits(format!("shard {shard} to elect a leader"))));
        }
        Ok(Some(
            match self.placements.best_source(shard, record, survivors, &running) {
                Err(why) => ShardPlan::Unknown(why),
                Ok(Some(source)) => {
                    ShardPlan::Recover(source, listed.0.get(&source.node).and_then(|it| it.applied_at))
                }
                // It has had no messages, and the root's leader starts it on other nodes.
                Ok(None) if !record.is_ready => ShardPlan::Waits(format!("the new shard {shard} to start")),
                Ok(None) => ShardPlan::Empty,
            },
        ))
    }
}

/// The operator must give up exactly the members that do not answer, because any of them may have the latest log.
fn check_lost(members: &[MemberStatus], root: &RunningLogs, lost: &[String]) -> Result<(), BrokerError> {
    let is_named = |it: &MemberStatus| {
        let (id, addresses) = (it.node_id.0.to_string(), [&it.client_address, &it.peer_address]);
        let hosts = addresses
            .into_iter()
            .filter_map(|address| Some(address.rsplit_once(':')?.0));
        let hosts = hosts.flat_map(|host| [host, host.trim_matches(['[', ']'])]);
        let mut names = [&id, &it.name]
            .into_iter()
            .chain(addresses)
            .map(String::as_str)
            .chain(hosts);
        names.any(|name| lost.iter().any(|given| given == name))
    };
    let (running, silent): (Vec<_>, Vec<_>) = members.iter().partition(|it| root.0.contains_key(&it.node_id));
    // A lost node and a survivor may have one name.
    let is_namesake = |it: &MemberStatus| silent.iter().any(|lost| lost.name == it.name);
    if let Some(member) = running.iter().find(|it| is_named(it) && !is_namesake(it)) {
        let problem = format!(
            "node {} answers, so it is not lost; leave it out, or stop it first",
            member.name
        );
        return Err(invalid(problem));
    }
    match silent.iter().find(|it| !is_named(it)) {
        Some(member) => Err(invalid(format!(
            "node {} does not answer either, and may have the latest log; start it, or run {} if it is lost too",
            member.name,
            recover_command(silent.iter().copied())
        ))),
        None => Ok(()),
    }
}

impl Plan {
    pub(super) fn survivors(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members
            .iter()
            .filter(|it| self.root.0.contains_key(&it.node_id))
    }

    pub(super) fn lost(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members
            .iter()
            .filter(|it| !self.root.0.contains_key(&it.node_id))
    }

    /// A plan that leaves out a shard would understate the loss.
    pub(super) fn check_is_known(&self) -> Result<(), BrokerError> {
        match self.shards.values().find_map(|(_, plan)| plan.unknown()) {
            Some(why) => Err(BrokerError::Invalid {
                field: "shards",
                problem: why.to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// `own` has made the plan.
    pub(super) fn view(&self, own: NodeId) -> RecoveryView {
        let members = |nodes: &BTreeSet<NodeId>| {
            Vec::from_iter(self.survivors().filter(|it| nodes.contains(&it.node_id)).cloned())
        };
        let member = |node| self.survivors().find(|it| it.node_id == node).cloned();
        let root = self.root.0.get(&own).filter(|_| !self.root.can_elect());
        let root = root.map(|log| GroupRecovery {
            shard: ShardId::ROOT,
            placement: None,
            source: member(own),
            last_index: log.end.index,
            applied_at: log.applied_at,
        });
        let shards = self.shards.iter().filter_map(|(shard, (placement, plan))| {
            let (source, applied_at) = match plan {
                ShardPlan::Recover(source, applied_at) => (Some(source), *applied_at),
                ShardPlan::Empty => (None, None),
                ShardPlan::Waits(_) | ShardPlan::Unknown(_) => return None,
            };
            Some(GroupRecovery {
                shard: *shard,
                placement: Some(placement.clone()),
                source: source.and_then(|it| member(it.node)),
                last_index: source.map_or(0, |it| it.last_index),
                applied_at,
            })
        });
        RecoveryView {
            lost: self.lost().cloned().collect(),
            voters: members(&self.voters),
            standbys: members(&self.standbys),
            groups: root.into_iter().chain(shards).collect(),
            ..RecoveryView::default()
        }
    }
}

impl ShardPlan {
    fn unknown(&self) -> Option<&str> {
        match self {
            Self::Unknown(why) => Some(why),
            _ => None,
        }
    }
}
