//! A backup of a cluster with placements: a snapshot of each shard, from its leader or a standby, and then the root's.
//!
//! The root's comes last, so it has every definition that a shard's has. Each is written when the file reaches it. A move that
//! switches in between could leave its messages in no snapshot, so the backup then fails.

use std::io;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_core::ids::ShardId;
use quorate_raft::Backup;

use super::RaftGroups;
use super::member::Member;
use super::wire::Encoding;
use crate::common::error::BrokerError;

type Parts = BoxStream<'static, io::Result<Bytes>>;

impl RaftGroups {
    /// `index` is the root's read index.
    pub(crate) fn back_up_shards(&self, index: u64, shards: Vec<ShardId>, from_standby: bool) -> Backup {
        let in_shards = shards
            .iter()
            .filter_map(|shard| Some(self.leader_of(*shard)?.1.bytes));
        let estimated_bytes =
            self.look_at_root(quorate_core::StateMachine::content_bytes) + in_shards.sum::<u64>();
        let (groups, switched_at) = (self.clone(), self.switched_at());
        let backups = stream::iter(shards)
            .chain(stream::iter([ShardId::ROOT]))
            .then(move |shard| {
                let groups = groups.clone();
                async move {
                    groups
                        .fetch_backup(shard, switched_at, from_standby)
                        .await
                        .map_err(|error| io::Error::other(format!("back up shard {shard}: {error}")))
                }
            });
        Backup {
            index,
            estimated_bytes,
            parts: Backup::join(backups.boxed()),
        }
    }

    fn switched_at(&self) -> u64 {
        self.look_at_root(|state| state.moves().switched_at)
    }

    async fn fetch_backup(
        &self,
        shard: ShardId,
        switched_at: u64,
        from_standby: bool,
    ) -> Result<Parts, BrokerError> {
        if shard == ShardId::ROOT {
            match from_standby {
                true => self.root_member().catch_up_for_backup().await.map(drop)?,
                false => self.root().catch_up().await?,
            }
            let parts = self.root_member().back_up_group().await?.parts;
            return match self.switched_at() == switched_at {
                true => Ok(parts),
                false => Err(BrokerError::Busy(
                    "queues were moved during the backup; take it again",
                )),
            };
        }
        if from_standby {
            let replica = self.copy_of(shard)?;
            replica.catch_up_for_backup().await?;
            return Ok(replica.back_up_group().await?.parts);
        }
        let leader = self.wait_for_leader(shard).await?;
        if leader == self.node_id() {
            return self.back_up_replica(shard).await;
        }
        let (mut client, request) = self.call_node(leader, shard, Encoding::Positional, Bytes::new())?;
        let messages = client.back_up_shard(request).await;
        let messages = messages
            .map_err(|status| BrokerError::Internal(status.message().to_owned()))?
            .into_inner();
        let truncated = stream::once(async { Err(io::Error::other("a shard's backup is truncated")) });
        let parts = messages
            .map_ok(|message| message.payload)
            .map_err(io::Error::other)
            .chain(truncated);
        Ok(parts
            .try_take_while(|part| std::future::ready(Ok(!part.is_empty())))
            .boxed())
    }

    /// On a standby: its replica of a shard, unless that has received nothing yet.
    pub(crate) fn copy_of(&self, shard: ShardId) -> Result<Member, BrokerError> {
        let replica = self
            .replica(shard)
            .filter(|it| it.consensus().status().state_index > 0);
        replica.ok_or(BrokerError::Busy(
            "this standby has not received every shard yet; try again, or skip the unavailable ones",
        ))
    }

    /// The snapshot of a shard that this node leads, with all that the shard has committed.
    pub(crate) async fn back_up_replica(&self, shard: ShardId) -> Result<Parts, BrokerError> {
        let replica = self.replica(shard).ok_or(BrokerError::ShardUnavailable(shard))?;
        replica.read_state(|_| ()).await?;
        Ok(replica.back_up_group().await?.parts)
    }
}

impl Member {
    /// On a standby: applies all that this group has committed, if it hears a leader. Returns the index of its state.
    pub(crate) async fn catch_up_for_backup(&self) -> Result<u64, BrokerError> {
        self.shard().check_not_diverged()?;
        // The leader may have been lost just now.
        if self.consensus().hears_leader()
            && let Err(error) = self.shard().catch_up().await
            && self.consensus().hears_leader()
        {
            return Err(error);
        }
        Ok(self.consensus().with_state(quorate_core::StateMachine::index))
    }

    pub(crate) async fn back_up_group(&self) -> Result<Backup, BrokerError> {
        self.consensus()
            .backup()
            .await
            .map_err(|error| BrokerError::Internal(error.to_string()))
    }
}
