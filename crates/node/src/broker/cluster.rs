//! Cluster status, membership changes, snapshots and backups.

use futures_util::StreamExt as _;

use quorate_core::access::Role;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::outcome::Rejection;
use quorate_raft::{Backup, MembershipError, SnapshotError, Status};

use super::Broker;

use crate::config::Limits;
use crate::error::BrokerError;

/// The outer error is an authorization failure; the inner one is a failure of the change itself.
pub type MembershipChange<T> = Result<Result<T, MembershipError>, BrokerError>;

impl Broker {
    /// This node's view of itself and the cluster.
    #[must_use]
    pub fn status(&self) -> Status {
        let mut status = self.consensus().status();
        if let disk_bytes @ 1.. = self.disk_bytes_of_replicas() {
            status.disk_bytes += disk_bytes;
            status.disk.push(quorate_raft::DiskUse {
                name: "shards",
                disk_bytes,
                live_bytes: None,
            });
        }
        status
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.root().consensus.node_id()
    }

    /// Watches the current leadership.
    #[must_use]
    pub fn leadership(&self) -> tokio::sync::watch::Receiver<quorate_raft::Leadership> {
        self.consensus().leadership()
    }

    /// Resolves with the error that should end a client's stream: another node leads, or this node is
    /// shutting down or has diverged.
    pub async fn gone(&self) -> BrokerError {
        let here = self.consensus().node_id();
        let mut leadership = self.consensus().leadership();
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
        let mut divergence = self.consensus().divergence().clone();
        tokio::select! {
            biased;
            () = self.until_closing() => BrokerError::ShuttingDown,
            Ok(found) = divergence.wait_for(Option::is_some) => found.map_or(BrokerError::NoLeader, BrokerError::Diverged),
        }
    }

    /// Like [`stopped`](Self::stopped), for a stream that was directed to a shard's leader. It also ends when this node gives way, so that
    /// its client moves to a healthy one.
    pub async fn stopped_or_unfit(&self) -> BrokerError {
        tokio::select! {
            biased;
            stopped = self.stopped() => stopped,
            () = self.consensus().gives_way() => BrokerError::NoLeader,
        }
    }

    /// Adds the node at a peer address to the cluster, and waits until the shards that lacked a replica have one again.
    pub async fn add_node(&self, peer_address: &str) -> MembershipChange<NodeId> {
        self.check_login_is_not_required("address")?;
        let (what, add) = (
            format!("add the node at {peer_address}"),
            self.consensus().add_node(peer_address),
        );
        let added = self.change_members(&what, add).await?;
        if added.is_ok() {
            Box::pin(self.wait_for_repairs()).await;
        }
        Ok(added)
    }

    /// Removes a member.
    pub async fn remove_node(&self, node: NodeId) -> MembershipChange<()> {
        let remove = async {
            match Box::pin(self.drain_node(node)).await {
                Some(result) => result,
                None => self.consensus().remove_node(node).await,
            }
        };
        self.change_members(&format!("remove node {}", node.0), remove)
            .await
    }

    /// Hands leadership over.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> MembershipChange<()> {
        self.change_members("transfer the leadership", self.consensus().transfer_leader(to))
            .await
    }

    pub(crate) async fn change_members<T>(
        &self,
        what: &str,
        change: impl Future<Output = Result<T, MembershipError>>,
    ) -> MembershipChange<T> {
        self.require_role(Role::Admin)?;
        let result = change.await;
        if !matches!(result, Err(MembershipError::NotLeader { .. })) {
            self.audit(what, &result);
        }
        Ok(result)
    }

    /// Writes a snapshot of each Raft group on this node, and returns the index of the root's.
    pub async fn snapshot(&self) -> Result<u64, BrokerError> {
        self.audited("write a snapshot", async {
            self.require_role(Role::Admin)?;
            let failed = |error: SnapshotError| BrokerError::Internal(error.to_string());
            for replica in self.in_replicas() {
                replica.consensus().snapshot().await.map_err(failed)?;
            }
            self.consensus().snapshot().await.map_err(failed)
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
        self.require_role(Role::Admin)?;
        let turn = self.shard().backup.clone().try_lock_owned();
        let turn = turn.map_err(|_| Rejection::LimitExceeded("1 backup at a time".to_owned()))?;
        if from_standby && !self.is_standby() {
            let problem =
                "this node is not a standby; name one, or take the backup from the leader".to_owned();
            return Err(BrokerError::Invalid {
                field: "from_standby",
                problem,
            });
        }
        if let Some(current) = self
            .current_move()
            .filter(|_| !from_standby || self.consensus().hears_leader())
        {
            self.until_move_ends(current.id).await;
        }
        let index = match from_standby {
            true => self.catch_up_for_backup().await?,
            false => self.read_barrier().await?,
        };
        let (mut shards, mut skipped) = (Vec::new(), Vec::new());
        for shard in self.ready_shards() {
            let source = match from_standby {
                true => self.copy_of(shard).map(drop),
                false => self.wait_for_leader(shard).await.map(drop),
            };
            match source {
                Ok(()) => shards.push(shard),
                Err(_) if skip_unavailable => skipped.push(shard),
                Err(unavailable) => return Err(unavailable),
            }
        }
        let mut backup = match shards.is_empty() {
            true => self.back_up_group().await?,
            false => self.back_up_shards(index, shards, from_standby),
        };
        backup.parts = backup
            .parts
            .inspect(move |_| {
                let _turn = &turn;
            })
            .boxed();
        Ok((backup, skipped))
    }

    pub(crate) async fn back_up_group(&self) -> Result<Backup, BrokerError> {
        self.consensus()
            .backup()
            .await
            .map_err(|error| BrokerError::Internal(error.to_string()))
    }

    /// This node's buffer and batching limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.node.limits
    }
}
