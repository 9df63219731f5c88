//! Starts a new single-node cluster from a surviving node's directory or from a backup.
//!
//! Both kinds of recovery run before openraft starts, and both generate a new cluster id, so that nodes of
//! the old cluster are refused if they return. Either can be repeated after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use openraft::entry::RaftEntry as _;
use openraft::storage::RaftLogStorage as _;
use openraft::vote::RaftLeaderId as _;
use openraft::{EntryPayload, RaftLogReader as _};
use quorate_core::ids::ShardId;
use quorate_proto::internal as wire;
use quorate_storage::{Record, Store};

use crate::config::Config;
use crate::error::StartError;
use crate::identity::Identity;
use crate::log_store::{self, LogStore};
use crate::network::pool::Pool;
use crate::types::{Entry, LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote};
use crate::{backup, blocking, bootstrap, codec, snapshot};

/// Where a new cluster takes its data from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// From this node's directory. All other members are dropped.
    ForceNewCluster,
    /// From a backup file. The directory must hold no data.
    Restore(PathBuf),
}

impl Recovery {
    /// What can be checked before the data directory is opened, and so created. Returns the shards that a backup has
    /// besides the root.
    pub async fn check(&self) -> Result<Vec<ShardId>, StartError> {
        let Self::Restore(path) = self else {
            return Ok(Vec::new());
        };
        tracing::info!(file = %path.display(), "checking the backup");
        let file = path.clone();
        let verified = tokio::task::spawn_blocking(move || backup::Reader::verify(&file)).await;
        verified
            .map_err(io::Error::other)?
            .map_err(|problem| bad_backup(path, problem))
    }

    pub(crate) async fn run(
        &self,
        store: &Arc<Store>,
        member: &Member,
        config: &Config,
    ) -> Result<(), StartError> {
        let mut node = Stopped {
            identity: Identity::new(Arc::clone(store), config.shard, member.clone(), false),
            store: Arc::clone(store),
            log: LogStore::new(store.log.clone()),
            pool: Pool::new(config),
        };
        match self {
            Self::ForceNewCluster => node.force_new_cluster().await,
            Self::Restore(path) => node.restore(path, &config.peers).await,
        }
    }
}

/// A node whose store is open, and that takes no part in consensus yet.
struct Stopped {
    identity: Identity,
    store: Arc<Store>,
    log: LogStore,
    pool: Pool,
}

impl Stopped {
    /// Keeps the whole log: an entry that this node does not know to be committed may have been confirmed.
    async fn force_new_cluster(&mut self) -> Result<(), StartError> {
        let own = self.identity.node_id;
        let last = self.log.get_log_state().await?.last_log_id;
        let Some((last, membership)) = last.zip(self.membership().await?) else {
            // A shard can be started again without messages.
            if self.identity.shard != ShardId::ROOT {
                return Ok(());
            }
            return Err(StartError::RecoveryRefused(
                "--force-new-cluster: the data directory holds no data of a cluster; check --data".to_owned(),
            ));
        };
        let others: Vec<_> = membership.nodes().filter(|(id, _)| **id != own).collect();
        if others.is_empty() && membership.get_node(&own).is_some() {
            tracing::warn!("--force-new-cluster has no effect: this node is the only member already");
            return Ok(());
        }
        let addresses = others.iter().map(|(_, member)| &member.peer_address);
        let is_member = |hello: &wire::HelloResponse| self.identity.is_own_cluster(&hello.cluster_id);
        if let Some(address) = self.first_running(addresses, is_member).await {
            return Err(StartError::RecoveryRefused(format!(
                "--force-new-cluster: the member at {address} is running, and there would be two clusters. Start this \
                 node without the flag; or, if a majority is lost for good, stop all nodes and use it on the one that \
                 has applied the most"
            )));
        }

        let term = self.log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        let leader_id = LeaderId::new(term.max(last.leader_id.term) + 1, own);
        self.begin_cluster(leader_id.term).await?;
        let entry = Entry::new(
            LogId::new(leader_id, last.index + 1),
            EntryPayload::Membership(self.alone()),
        );
        let record = Record {
            index: entry.log_id.index,
            bytes: codec::encode_record(&entry),
        };
        log_store::ordered(&self.store.log, |log, done| log.append(vec![record], done)).await?;
        tracing::warn!(
            dropped = others.len(),
            "this node is a new cluster of one; start it without --force-new-cluster from now on, and add empty nodes \
             with `quorate cluster add`"
        );
        Ok(())
    }

    async fn restore(&mut self, path: &Path, peers: &[String]) -> Result<(), StartError> {
        if self.membership().await?.is_some() {
            return Err(StartError::RecoveryRefused(
                "--restore: the data directory holds data. Start without --restore to use that, or name an empty \
                 directory with --data"
                    .to_owned(),
            ));
        }
        if let Some(address) = self.first_running(peers.iter(), |hello| hello.initialized).await {
            return Err(StartError::RecoveryRefused(format!(
                "--restore: the peer at {address} belongs to a cluster, and there would be two. Restore on one node \
                 only, and add the others empty with `quorate cluster add`"
            )));
        }

        let (mut reader, begin) =
            backup::Reader::open(path, self.identity.shard).map_err(|problem| bad_backup(path, problem))?;
        let saved =
            codec::decode_snapshot_meta(&begin.meta).map_err(|error| bad_backup(path, error.to_string()))?;
        let last = saved
            .last_log_id
            .ok_or_else(|| bad_backup(path, "it holds no state".to_owned()))?;
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), self.alone()),
        };
        // First: with a vote, a directory that was restored in part cannot form or join a cluster.
        self.begin_cluster(last.leader_id.term + 1).await?;
        let store = Arc::clone(&self.store);
        let import = move || snapshot::import(&store, &meta, || reader.next_in_section());
        let imported = blocking::run(&self.store.log, import)
            .await
            .map_err(io::Error::from)?;
        imported?;
        tracing::warn!(
            index = last.index,
            "restored as a new cluster of one; start this node without --restore from now on, and add empty nodes with \
             `quorate cluster add`"
        );
        Ok(())
    }

    /// The latest one in the log or the snapshot.
    async fn membership(&mut self) -> io::Result<Option<Membership>> {
        let stored = self.store.snapshots.current();
        let meta = stored
            .map(|image| codec::decode_snapshot_meta(&image.meta))
            .transpose()?;
        let from = meta
            .as_ref()
            .and_then(|meta| meta.last_log_id)
            .map_or(0, |id| id.index + 1);
        let in_snapshot = meta.map(|meta| meta.last_membership.membership().clone());
        let entries = self.log.entries_stream(from..).await;
        let later = |before, entry: Entry| async move { Ok(entry.get_membership().or(before)) };
        entries.try_fold(in_snapshot, later).await
    }

    /// The first address whose `Hello` response satisfies `counts`.
    async fn first_running<'a>(
        &self,
        addresses: impl Iterator<Item = &'a String>,
        counts: impl Fn(&wire::HelloResponse) -> bool,
    ) -> Option<&'a String> {
        let addresses: Vec<_> = addresses
            .filter(|address| **address != self.identity.member.peer_address)
            .collect();
        let ask = |address: &&'a String| bootstrap::hello(&self.pool, &self.identity, None, address);
        let answers = join_all(addresses.iter().map(ask).collect::<Vec<_>>()).await;
        let found = answers
            .iter()
            .position(|answer| answer.as_ref().is_ok_and(&counts));
        found.map(|at| addresses[at])
    }

    /// Writes a vote for a term, and a new cluster id.
    async fn begin_cluster(&mut self, term: u64) -> io::Result<()> {
        self.log
            .save_vote(&Vote::new(term, self.identity.node_id))
            .await?;
        let store = Arc::clone(&self.store);
        let replaced =
            blocking::run(&self.store.log, move || store.replace_cluster_id(rand::random())).await?;
        replaced.map_err(io::Error::other)
    }

    fn alone(&self) -> Membership {
        let own = self.identity.node_id;
        let nodes = BTreeMap::from([(own, self.identity.member.clone())]);
        Membership::new(vec![BTreeSet::from([own])], nodes).expect("its one voter is among its nodes")
    }
}

fn bad_backup(path: &Path, problem: String) -> StartError {
    let path = path.to_owned();
    StartError::Backup { path, problem }
}
