//! What an operator or an orchestrator waits for between two steps: whether this node has caught up in all its Raft
//! groups, and whether a node is safe to stop. Every probe, health check and command uses these two rules.

use std::sync::atomic::Ordering;

use futures_util::future::{BoxFuture, join_all};
use quorate_core::ids::{NodeId, ShardId};
use quorate_mutants::mutant;
use quorate_raft::{Redundancy, Role, Status};

use super::Broker;
use crate::error::BrokerError;

/// A Raft group that would have no caught-up majority without a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CriticalGroup {
    /// The root or a shard.
    pub shard: ShardId,
    /// How many voters would be left, for people.
    pub problem: String,
}

impl Broker {
    /// Ok if the node [can serve](Self::can_serve) and has [caught up](Self::caught_up); otherwise why not.
    pub fn ready(&self) -> Result<(), String> {
        self.can_serve()?;
        self.caught_up()
    }

    /// Ok if this node can serve requests of this handle's Raft group, or redirect them, and is not [stalled](Self::stall); otherwise why not.
    pub fn can_serve(&self) -> Result<(), String> {
        if self.is_draining() {
            return Err("shutting down".to_owned());
        }
        if self.is_standby() && !self.is_bound_to_replica() {
            return Err("is a standby".to_owned());
        }
        let current = self.shard().check_current();
        match (!self.is_bound_to_replica()).then(|| self.stall()).flatten() {
            Some(stall) if current.is_ok() || self.fault().is_some() => Err(stall),
            _ => current,
        }
    }

    /// Ok once this node, since its start, has been a caught-up voter in the root and in all its shards, while no shard was
    /// waiting for a lost replica to be replaced. A shard that cannot elect a leader is not waited for, because nothing can
    /// catch up with it. The result does not change back, so moving replicas takes no node out of service.
    pub fn caught_up(&self) -> Result<(), String> {
        if !self.node.has_caught_up.load(Ordering::Relaxed) {
            self.serves_as_voter()?;
            // A node that hears the leader may still be unable to reach it.
            if !*self.root().announced.borrow() {
                return Err("has committed no command of its own yet".to_owned());
            }
            self.check_zone_is_recorded()?;
            if !mutant!("ready-ignores-shards") {
                self.replicas_caught_up()?;
            }
            self.node.has_caught_up.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Ok if this node can serve this handle's Raft group, and is one of its voters.
    pub(crate) fn serves_as_voter(&self) -> Result<(), String> {
        self.can_serve()?;
        let Status {
            role,
            is_changing_voters,
            ..
        } = self.status();
        match role {
            Role::Learner | Role::Standby | Role::Waiting | Role::Removed => {
                Err("is not a voter yet".to_owned())
            }
            _ if is_changing_voters => Err("waits for a change of the voters to end".to_owned()),
            _ => Ok(()),
        }
    }

    /// The Raft groups on a member that would have no caught-up majority without it. It is safe to stop if there are none.
    /// Any node serves it, also without a leader.
    #[inline(never)]
    pub fn critical_groups(&self, node: NodeId) -> BoxFuture<'_, Result<Vec<CriticalGroup>, BrokerError>> {
        Box::pin(async move {
            self.rights()?;
            self.catch_up_if_possible().await;
            let members = Vec::from_iter(self.status().members.iter().map(|member| member.node_id));
            if !members.contains(&node) {
                let problem = format!("node {} is not a member", node.0);
                return Err(BrokerError::Invalid {
                    field: "node_id",
                    problem,
                });
            }
            let voters = Vec::from_iter(
                self.status()
                    .members
                    .iter()
                    .filter(|it| it.voter || !it.standby)
                    .map(|it| it.node_id),
            );
            let mut groups = Vec::from_iter(voters.contains(&node).then_some((ShardId::ROOT, voters)));
            self.look_at_placements(|all| {
                let on_node = all.shards.iter().filter(|(_, record)| record.on(node).is_some());
                groups.extend(
                    on_node
                        .map(|(shard, record)| (*shard, record.replicas.iter().map(|it| it.node).collect())),
                );
            });
            let checks = groups.iter().map(async |(shard, nodes)| {
                CriticalGroup::of(*shard, &self.consensus().redundancy(*shard, nodes).await, node)
            });
            Ok(join_all(checks).await.into_iter().flatten().collect())
        })
    }
}

impl CriticalGroup {
    fn of(shard: ShardId, group: &Redundancy, node: NodeId) -> Option<Self> {
        let name = match shard {
            ShardId::ROOT => "the root".to_owned(),
            _ => format!("shard {shard}"),
        };
        let mut problem = match group.voters {
            0 => format!("no replica of {name} answers"),
            voters => format!(
                "{name} would be left with {} of {voters} voters running and caught up",
                group.left_without(node)
            ),
        };
        if group.certificate_expired.iter().any(|other| *other != node) {
            problem += ", because a voter with an expired certificate cannot reconnect";
        }
        let is_between_others = |(from, to): &(NodeId, NodeId)| {
            [from, to]
                .iter()
                .all(|end| **end != node && group.caught_up.contains(end))
        };
        if group.broken_links.iter().any(is_between_others) {
            problem += ", because a link between the others is broken";
        }
        (!group.has_majority_without(node)).then_some(Self { shard, problem })
    }
}
