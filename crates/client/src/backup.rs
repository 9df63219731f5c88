//! Reading a backup from a running cluster.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_proto::rpc::{self, Rpc};
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::cluster::Cluster;
use crate::error::{CallTarget, Error, Result};
use crate::failure::Failure;
use crate::method::{AnyAnswer, Call, Method};
use crate::pool::Link;
use crate::watchdog::{Needs, Watchdog};

/// A backup file streamed from the leader or a standby; see [`Cluster::backup`].
#[derive(Debug)]
pub struct Backup {
    parts: Streaming<v1::BackupResponse>,
    watchdog: Watchdog,
    timeout: Duration,
    source: CallTarget,
}

/// A chunk of a backup file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupPart {
    /// The next bytes of the file.
    pub data: Bytes,
    /// The last log index that the backup contains.
    pub index: u64,
    /// The estimated size of the whole file.
    pub estimated_bytes: u64,
    /// The shards that the file leaves out.
    pub skipped_shards: Vec<u32>,
}

impl Cluster {
    /// Starts a backup that contains everything confirmed before this call. `quorate serve --restore` starts
    /// a new cluster from it. The leader writes a snapshot first, so use a long
    /// [timeout](crate::Client::with_timeout).
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) while another backup is being read.
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn backup(&self) -> Result<Backup> {
        self.start_backup(false).await
    }

    /// Like [`backup`](Self::backup), but leaves out the shards that have no leader, with their messages. Each
    /// [`BackupPart`] names them.
    ///
    /// # Errors
    ///
    /// As for `backup`.
    pub async fn backup_available(&self) -> Result<Backup> {
        self.start_backup(true).await
    }

    /// Like [`backup`](Self::backup), but the standby at `endpoint` (`host:port`) serves it from its own data. While it hears from
    /// no leader, the backup has only what had reached it. `skip_unavailable` leaves out the shards that it lacks.
    ///
    /// # Errors
    ///
    /// As for `backup`, and [`Refused`](crate::Error::Refused) if the node is not a standby.
    pub async fn backup_from_standby(&self, endpoint: &str, skip_unavailable: bool) -> Result<Backup> {
        let (request, timeout) = (
            v1::BackupRequest {
                skip_unavailable,
                from_standby: true,
            },
            self.client.timeout(),
        );
        let address = crate::config::bare(endpoint);
        let (parts, link) = self.client.caller.call_node(address, request, timeout).await?;
        Ok(Backup {
            parts,
            watchdog: Watchdog::new(&self.client.caller.pool, &link, Needs::RunningNode),
            timeout,
            source: CallTarget::Node(address.to_owned()),
        })
    }

    async fn start_backup(&self, skip_unavailable: bool) -> Result<Backup> {
        let (parts, link) = self
            .client
            .call_slow(v1::BackupRequest {
                skip_unavailable,
                from_standby: false,
            })
            .await?;
        Ok(Backup {
            parts,
            watchdog: Watchdog::new(&self.client.caller.pool, &link, Needs::RunningNode),
            timeout: self.client.timeout(),
            source: CallTarget::Leader,
        })
    }
}

impl Backup {
    /// Returns the next chunk, or `None` when the file is complete.
    ///
    /// # Errors
    ///
    /// Fails if the transfer is interrupted. Discard the chunks received so far.
    pub async fn next(&mut self) -> Result<Option<BackupPart>> {
        self.read_part().await
    }

    #[inline(never)]
    fn read_part(&mut self) -> BoxFuture<'_, Result<Option<BackupPart>>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let cause = match self.watchdog.guard(self.parts.message(), deadline, false).await {
                Ok(Ok(part)) => {
                    return Ok(part.map(|part| BackupPart {
                        data: part.data,
                        index: part.index,
                        estimated_bytes: part.estimated_bytes,
                        skipped_shards: part.skipped_shards,
                    }));
                }
                Ok(Err(status)) => match Failure::from_status(&status) {
                    Failure::Retryable(hint) => hint.cause,
                    Failure::Final(refusal) | Failure::Forgotten(refusal) | Failure::SessionLost(refusal) => {
                        refusal.to_string()
                    }
                },
                Err(_) => "no answer in time".to_owned(),
            };
            Err(Error::Unreachable {
                who: self.source.clone(),
                cause: format!("the backup was interrupted: {cause}"),
                request_id: None,
            })
        })
    }
}

impl Call for v1::BackupRequest {
    type Answer = (Streaming<v1::BackupResponse>, Link);
}

impl Method for v1::BackupRequest {
    fn rpc(&self) -> &'static Rpc {
        &rpc::BACKUP
    }

    #[inline(never)]
    fn send<'a>(&self, link: &'a Link, _: Option<v1::RequestId>) -> BoxFuture<'a, Result<AnyAnswer, Status>> {
        let request = link.request(*self);
        Box::pin(async move {
            let parts = ClusterClient::new(link.channel.clone()).backup(request).await?;
            Ok(Box::new((parts.into_inner(), link.clone())) as AnyAnswer)
        })
    }
}
