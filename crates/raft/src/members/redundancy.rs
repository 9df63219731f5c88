//! Finds out which voters of a Raft group have caught up and can serve, by asking the nodes that should have a replica of it.
//!
//! Any node can ask about any group, also one of which it has no replica. The requests are `Hello` and `JoinInfo`, which
//! every release answers, so it works during an upgrade. Nothing is cached: a node that stopped a moment ago must not count.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_core::ids::{NodeId, ShardId};
use quorate_proto::internal as wire;
use tokio::time::Instant;

use crate::machine::state_machine::members;
use crate::members::bootstrap::{self, ANSWER_WITHIN};
use crate::members::membership::Membership;

/// A voter has caught up if it applies within this time what the most advanced one had applied at the start.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(1);
const ASK_EVERY: Duration = Duration::from_millis(50);

/// The replicas of a Raft group, by their nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// The number of its voters. During a change it counts the old and the new ones. 0 if no replica answered.
    pub voters: usize,
    /// The voters that have caught up, and are not [unfit](Condition::unfit).
    pub caught_up: BTreeSet<NodeId>,
    /// The other voters that answer, and are not unfit.
    pub lagging: BTreeSet<NodeId>,
    /// Of all that answer, voters or not.
    pub conditions: BTreeMap<NodeId, Condition>,
    /// The reasons of those that are past a watermark.
    pub alarms: BTreeMap<NodeId, String>,
    /// The links that their first node has found broken.
    pub broken_links: BTreeSet<(NodeId, NodeId)>,
}

/// What a member says of itself, for the check of a planned step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// Why it cannot serve, as the words that follow its name.
    pub unfit: Option<String>,
    /// The memory up to the node's watermark. None if that is unknown, or if there is no watermark.
    pub spare_memory_bytes: Option<u64>,
    /// The same for disk space.
    pub spare_disk_bytes: Option<u64>,
}

impl Redundancy {
    /// The most of these nodes that one of them has working links to.
    #[must_use]
    pub fn linked_among(&self, nodes: &[NodeId]) -> usize {
        let works = |a, b| !self.broken_links.contains(&(a, b)) && !self.broken_links.contains(&(b, a));
        let linked = |leader: &NodeId| nodes.iter().filter(|other| works(*leader, **other)).count();
        nodes.iter().map(linked).max().unwrap_or(0)
    }
}

impl Condition {
    pub(crate) fn to_wire(&self) -> wire::Condition {
        wire::Condition {
            unfit: self.unfit.clone().unwrap_or_default(),
            spare_memory_bytes: self.spare_memory_bytes,
            spare_disk_bytes: self.spare_disk_bytes,
        }
    }

    fn of(hello: &wire::HelloResponse) -> Self {
        let reported = hello.condition.clone().unwrap_or_default();
        let reasons = [
            (hello.stopping, "is shutting down"),
            (
                hello.health.as_ref().is_some_and(|it| it.disk_stuck),
                "has a stuck disk",
            ),
            // An election needs new connections.
            (
                hello.certificate_expired,
                "cannot reconnect with its expired certificate",
            ),
            (!reported.unfit.is_empty(), &reported.unfit),
        ];
        Self {
            unfit: (reasons.into_iter()).find_map(|(applies, why)| applies.then(|| why.to_owned())),
            spare_memory_bytes: reported.spare_memory_bytes,
            spare_disk_bytes: reported.spare_disk_bytes,
        }
    }
}

/// What a node's replica has answered.
pub(crate) struct Answer {
    pub(crate) node: NodeId,
    pub(crate) hello: wire::HelloResponse,
    info: wire::JoinInfoResponse,
}

impl Membership {
    /// Of the root. `nodes` are members of it.
    pub(crate) async fn redundancy(&self, shard: ShardId, nodes: &[NodeId]) -> Redundancy {
        let mut answers = self.ask_replicas(shard, nodes).await;
        let infos = answers.iter().map(|answer| &answer.info);
        let Some(latest) = infos.max_by_key(|info| info.membership_index).cloned() else {
            return Redundancy::default();
        };
        let voters = latest.members.iter().filter(|member| member.voter);
        let voters = BTreeSet::from_iter(voters.map(|member| member.node_id));
        let mut group = Redundancy {
            voters: voters.len(),
            ..Redundancy::default()
        };
        for Answer { node, hello, .. } in &answers {
            group.conditions.insert(*node, Condition::of(hello));
            if !hello.alarm.is_empty() {
                group.alarms.insert(*node, hello.alarm.clone());
            }
            let broken = hello.health.iter().flat_map(|it| &it.broken);
            (group.broken_links).extend(broken.map(|other| (*node, NodeId(*other))));
        }
        let counts = |Answer { hello, .. }: &Answer| {
            let is_voter = hello.node.as_ref().is_some_and(|it| voters.contains(&it.node_id));
            is_voter && hello.cluster_id == latest.cluster_id && Condition::of(hello).unfit.is_none()
        };
        answers.retain(counts);
        group.lagging = answers.iter().map(|answer| answer.node).collect();
        let target = answers.iter().map(|answer| answer.hello.state_index).max();
        let until = Instant::now() + self.with_flushes(CATCH_UP_WITHIN);
        let waits = answers.into_iter().map(async |mut answer| {
            while Some(answer.hello.state_index) < target {
                if Instant::now() >= until {
                    return None;
                }
                tokio::time::sleep(ASK_EVERY).await;
                answer = self.ask_replica(shard, answer.node).await.filter(counts)?;
            }
            Some(answer.node)
        });
        group.caught_up = join_all(waits).await.into_iter().flatten().collect();
        group.lagging = &group.lagging - &group.caught_up;
        group
    }

    /// Of the root: the answers of those of these members that run a replica of a group.
    pub(crate) async fn ask_replicas(&self, shard: ShardId, nodes: &[NodeId]) -> Vec<Answer> {
        let asked = nodes.iter().map(|node| self.ask_replica(shard, *node));
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn ask_replica(&self, shard: ShardId, node: NodeId) -> Option<Answer> {
        let (hello, info) = if node.0 == self.identity.node_id {
            // A node need not be able to dial its own advertised address.
            self.groups.describe(shard).await?
        } else {
            let known = members(&self.effective()).remove(&node.0)?;
            let (pool, to) = (&self.pool, Some(node.0));
            let envelope = wire::Envelope {
                shard: shard.0.into(),
                ..self.identity.envelope(0)
            };
            let (hello, info) = join(
                bootstrap::hello_with(
                    pool,
                    envelope.clone(),
                    String::new(),
                    to,
                    &known.peer_address,
                    ANSWER_WITHIN,
                ),
                bootstrap::join_info(pool, envelope, to, &known.peer_address),
            )
            .await;
            (hello.ok()?, info.ok()?)
        };
        // Behind a stale name another node may answer, which must not count twice.
        let host = match hello.host_node {
            0 if shard == ShardId::ROOT => hello.node.as_ref()?.node_id,
            0 => node.0,
            host => host,
        };
        (host == node.0).then_some(Answer { node, hello, info })
    }
}
