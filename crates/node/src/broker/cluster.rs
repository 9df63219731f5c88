//! Cluster status, membership changes, snapshots and backups.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use quorate_core::access::Role;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::outcome::Rejection;
use quorate_raft::{Backup, MembershipError, SnapshotError, Status};

use super::Broker;
use crate::access::MembershipChange;
use crate::common::config::Limits;
use crate::common::error::BrokerError;
use crate::controllers::step_check::{CriticalGroup, Step};
use crate::groups::RaftGroups;
use crate::services::events::ClusterEvent;

/// The check waits for nodes that do not answer, and for replicas to catch up.
const LEADER_CHECKS_WITHIN: Duration = Duration::from_secs(8);

impl Broker {
    /// This node's events, oldest first. Without the role `monitor`, it leaves out the connections of other users.
    pub fn events(&self) -> Result<Vec<ClusterEvent>, BrokerError> {
        let sees_all = self.rights()?.has_role(Role::Monitor);
        let mut events = self.services.events.all();
        events.retain(|event| sees_all || event.user.is_none() || event.user.as_ref() == self.user());
        Ok(events)
    }

    /// The Raft groups on a member that would stop serving or taking publishes without it. It is safe to stop if there are none.
    /// Any node serves it: with the leader's view, or without a leader with its own.
    #[inline(never)]
    pub fn critical_groups(&self, node: NodeId) -> BoxFuture<'_, Result<Vec<CriticalGroup>, BrokerError>> {
        Box::pin(async move {
            self.rights()?;
            self.root().catch_up_if_possible().await;
            if self.status().members.iter().all(|member| member.node_id != node) {
                let problem = format!("node {} is not a member", node.0);
                return Err(BrokerError::Invalid {
                    field: "node_id",
                    problem,
                });
            }
            match ask_leader_for_critical_groups(self.groups(), node).await {
                Some(groups) => Ok(groups),
                None => Ok(Step::Stop(node).examine(&self.services.placements).await.0),
            }
        })
    }

    /// This node's view of itself and the cluster.
    #[must_use]
    pub fn status(&self) -> Status {
        self.groups().status()
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.groups().node_id()
    }

    /// Watches the current leadership.
    #[must_use]
    pub fn leadership(&self) -> tokio::sync::watch::Receiver<quorate_raft::Leadership> {
        self.root().consensus.leadership()
    }

    /// Resolves with the error that should end a client's stream: another node leads, or this node is
    /// shutting down or has diverged.
    pub async fn gone(&self) -> BrokerError {
        let here = self.root().consensus.node_id();
        let mut leadership = self.root().consensus.leadership();
        let elsewhere =
            |now: &quorate_raft::Leadership| now.leader.clone().filter(|leader| leader.node_id != here);
        tokio::select! {
            biased;
            Ok(now) = leadership.wait_for(|now| elsewhere(now).is_some()) => {
                elsewhere(&now).map_or(BrokerError::NoLeader, BrokerError::NotLeader)
            }
            stopped = self.stopped() => stopped,
        }
    }

    /// Like [`gone`](Self::gone), for a stream that any node can serve.
    pub async fn stopped(&self) -> BrokerError {
        let mut divergence = self.root().consensus.divergence().clone();
        tokio::select! {
            biased;
            () = self.groups().until_closing() => BrokerError::ShuttingDown,
            Ok(found) = divergence.wait_for(Option::is_some) => found.map_or(BrokerError::NoLeader, BrokerError::Diverged),
        }
    }

    /// Like [`stopped`](Self::stopped), for a stream that was directed to a shard's leader. It also ends when this node gives way, so that
    /// its client moves to a healthy one.
    pub async fn stopped_or_unfit(&self) -> BrokerError {
        tokio::select! {
            biased;
            stopped = self.stopped() => stopped,
            () = self.root().consensus.gives_way() => BrokerError::NoLeader,
        }
    }

    /// Adds the node at a peer address to the cluster, and waits until the shards that lacked a replica have one again.
    /// Unless it is forced, the voters afterwards must be able to serve all that is served now.
    pub async fn add_node(&self, peer_address: &str, is_forced: bool) -> MembershipChange<NodeId> {
        let add = async {
            if !is_forced {
                let node = self.root().consensus.prepare_node(peer_address).await?;
                let checked = Step::Promote(node).check(&self.services.placements).await;
                checked.map_err(|problem| {
                    MembershipError::Refused(format!("it stays a learner, because {problem}"))
                })?;
            }
            self.root().consensus.add_node(peer_address).await
        };
        let what = format!("add the node at {peer_address}");
        let added = self.requester.login().change_members(&what, add).await?;
        if added.is_ok() {
            Box::pin(self.services.placements.wait_for_repairs()).await;
        }
        Ok(added)
    }

    /// Removes a member. Unless it is forced, the others must be able to serve all that is served now.
    pub async fn remove_node(&self, node: NodeId, is_forced: bool) -> MembershipChange<()> {
        let remove = async {
            let active = self.groups().active_nodes();
            let has_begun = self
                .groups()
                .look_at_placements(|all| all.draining.contains(&node));
            if !is_forced && !has_begun && active.len() > 1 && active.contains(&node) {
                // It fails on a node that does not lead, so a node that becomes the leader meanwhile skips no check.
                self.root().consensus.check_quorum_without(node).await?;
                let checked = Step::Remove(node).check(&self.services.placements).await;
                checked.map_err(MembershipError::Refused)?;
            }
            match Box::pin(self.services.placements.drain_node(node)).await {
                Some(result) => result,
                None => self.root().consensus.remove_node(node).await,
            }
        };
        self.requester
            .login()
            .change_members(&format!("remove node {}", node.0), remove)
            .await
    }

    /// Cancels the removal of a member that waits for its replicas to move. Leader only.
    pub async fn keep_node(&self, node: NodeId) -> Result<(), BrokerError> {
        Box::pin(self.services.placements.keep_node(&self.requester, node)).await
    }

    /// Hands leadership over.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> MembershipChange<()> {
        self.requester
            .login()
            .change_members(
                "transfer the leadership",
                self.root().consensus.transfer_leader(to),
            )
            .await
    }

    /// Writes a snapshot of each Raft group on this node, and returns the index of the root's.
    pub async fn snapshot(&self) -> Result<u64, BrokerError> {
        self.audited("write a snapshot", async {
            self.require_role(Role::Admin)?;
            let failed = |error: SnapshotError| BrokerError::Internal(error.to_string());
            for replica in self.groups().replicas() {
                replica.consensus().snapshot().await.map_err(failed)?;
            }
            self.root().consensus.snapshot().await.map_err(failed)
        })
        .await
    }

    /// Starts a backup that includes everything confirmed before this call. Leader only, and one at a time,
    /// because the files that it reads stay on disk until it is dropped.
    /// Also returns the shards that it leaves out, which with `skip_unavailable` are those without a leader.
    ///
    /// With `from_standby` this node must be a standby, and reads its own replicas. In a group whose leader it does not hear,
    /// the backup then has only what has reached it.
    pub async fn backup(
        &self,
        skip_unavailable: bool,
        from_standby: bool,
    ) -> Result<(Backup, Vec<ShardId>), BrokerError> {
        self.audited(
            "start a backup",
            self.start_backup(skip_unavailable, from_standby),
        )
        .await
    }

    async fn start_backup(
        &self,
        skip_unavailable: bool,
        from_standby: bool,
    ) -> Result<(Backup, Vec<ShardId>), BrokerError> {
        self.rights()?.backup()?;
        let turn = self.root().backup.clone().try_lock_owned();
        let turn = turn.map_err(|_| Rejection::LimitExceeded("1 backup at a time".to_owned()))?;
        if from_standby && !self.groups().is_standby() {
            let problem =
                "this node is not a standby; name one, or take the backup from the leader".to_owned();
            return Err(BrokerError::Invalid {
                field: "from_standby",
                problem,
            });
        }
        if let Some(current) = self
            .groups()
            .current_move()
            .filter(|_| !from_standby || self.root().consensus.hears_leader())
        {
            self.groups().until_move_ends(current.id).await;
        }
        let index = match from_standby {
            true => self.requester.member().catch_up_for_backup().await?,
            false => self.requester.read_barrier().await?,
        };
        let (mut shards, mut skipped) = (Vec::new(), Vec::new());
        for shard in self.groups().ready_shards() {
            let source = match from_standby {
                true => self.groups().copy_of(shard).map(drop),
                false => self.groups().wait_for_leader(shard).await.map(drop),
            };
            match source {
                Ok(()) => shards.push(shard),
                Err(_) if skip_unavailable => skipped.push(shard),
                Err(unavailable) => return Err(unavailable),
            }
        }
        let mut backup = match shards.is_empty() {
            true => self.requester.member().back_up_group().await?,
            false => self.groups().back_up_shards(index, shards, from_standby),
        };
        backup.parts = backup
            .parts
            .inspect(move |_| {
                let _turn = &turn;
            })
            .boxed();
        Ok((backup, skipped))
    }

    /// This node's buffer and batching limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        self.groups().limits()
    }
}

/// A follower may have no link to a node that the leader works with. None if this node leads, or no leader answers.
async fn ask_leader_for_critical_groups(groups: &RaftGroups, node: NodeId) -> Option<Vec<CriticalGroup>> {
    let leader = groups
        .root()
        .consensus
        .leadership()
        .borrow()
        .leader
        .as_ref()?
        .node_id;
    let leader = Some(leader).filter(|leader| *leader != groups.node_id())?;
    let encoding = groups.encoding();
    // Discarded: this node's own view stands in, which counts a node that it cannot reach as down.
    let (mut client, message) = groups
        .call_node(leader, ShardId::ROOT, encoding, encoding.encode(&node))
        .ok()?;
    let answer = tokio::time::timeout(LEADER_CHECKS_WITHIN, client.critical_groups(message)).await;
    encoding.decode(&answer.ok()?.ok()?.get_ref().payload).ok()
}
