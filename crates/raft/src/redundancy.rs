//! Finds out which voters of a Raft group have caught up, by asking the nodes that should have a replica of it.
//!
//! Any node can ask about any group, also one of which it has no replica. The requests are `Hello` and `JoinInfo`, which
//! every release answers, so it works during an upgrade. Nothing is cached: a node that stopped a moment ago must not count.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_core::ids::{NodeId, ShardId};
use quorate_proto::internal as wire;
use tokio::time::Instant;

use crate::bootstrap::{self, ANSWER_WITHIN};
use crate::membership::Membership;
use crate::state_machine::members;

/// A voter has caught up if it applies within this time what the most advanced one had applied at the start.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(1);
const ASK_EVERY: Duration = Duration::from_millis(50);

/// The voters of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// Their number. During a change it counts the old and the new ones. 0 if no replica answered.
    pub voters: usize,
    /// The nodes whose replica votes, has caught up and is not stopping, and whose disk is not stuck.
    pub caught_up: BTreeSet<NodeId>,
    /// The nodes that are left out of those because their certificate has expired: an election needs new connections.
    pub certificate_expired: BTreeSet<NodeId>,
    /// The links that their first node has found broken.
    pub broken_links: BTreeSet<(NodeId, NodeId)>,
}

impl Redundancy {
    /// The most voters that would be left without a node, and that one of them has working links to.
    #[must_use]
    pub fn left_without(&self, node: NodeId) -> usize {
        let left = || self.caught_up.iter().copied().filter(|other| *other != node);
        let works = |a, b| !self.broken_links.contains(&(a, b)) && !self.broken_links.contains(&(b, a));
        let linked = left().map(|leader| left().filter(|other| works(leader, *other)).count());
        linked.max().unwrap_or(0)
    }

    /// Whether those are a majority.
    #[must_use]
    pub fn has_majority_without(&self, node: NodeId) -> bool {
        self.left_without(node) > self.voters / 2
    }
}

/// What a node's replica has answered.
struct Answer {
    node: NodeId,
    hello: wire::HelloResponse,
    info: wire::JoinInfoResponse,
}

impl Membership {
    /// Of the root. `nodes` are members of it.
    pub(crate) async fn redundancy(&self, shard: ShardId, nodes: &[NodeId]) -> Redundancy {
        let asked = nodes.iter().map(|node| self.ask_replica(shard, *node));
        let mut answers = Vec::from_iter(join_all(asked).await.into_iter().flatten());
        let infos = answers.iter().map(|answer| &answer.info);
        let Some(latest) = infos.max_by_key(|info| info.membership_index).cloned() else {
            return Redundancy::default();
        };
        let voters = latest.members.iter().filter(|member| member.voter);
        let voters = BTreeSet::from_iter(voters.map(|member| member.node_id));
        let counts = |Answer { hello, .. }: &Answer| {
            let is_voter = hello.node.as_ref().is_some_and(|it| voters.contains(&it.node_id));
            let is_disk_stuck = hello.health.as_ref().is_some_and(|it| it.disk_stuck);
            is_voter && hello.cluster_id == latest.cluster_id && !hello.stopping && !is_disk_stuck
        };
        answers.retain(counts);
        let expired = answers.extract_if(.., |answer| answer.hello.certificate_expired);
        let certificate_expired = expired.map(|answer| answer.node).collect();
        let broken_links = answers.iter().flat_map(|Answer { node, hello, .. }| {
            let broken = hello.health.iter().flat_map(|it| &it.broken);
            broken.map(|other| (*node, NodeId(*other)))
        });
        let broken_links = broken_links.collect();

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
        Redundancy {
            voters: voters.len(),
            caught_up: join_all(waits).await.into_iter().flatten().collect(),
            certificate_expired,
            broken_links,
        }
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
