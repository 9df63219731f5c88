//! [`Consensus`]: the handle on a running node's consensus layer.

pub(crate) mod erased;
mod handle;
mod mutants;
#[cfg(test)]
mod openraft_contract;
pub(crate) mod reads;
mod startup;
mod status;
mod tasks;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::Fatal;
use parking_lot::Mutex;
use quorate_core::ids::ShardId;
use quorate_storage::{DiskUse, Store};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub use self::handle::{Proposed, SnapshotError};
pub(crate) use self::startup::open as open_store;
use crate::config::Config;
use crate::consensus::erased::ErasedArc;
use crate::election::leadership::Leadership;
use crate::error::Failure;
use crate::health::Progress;
use crate::machine::divergence::Divergence;
use crate::machine::state_machine::Shared;
use crate::members::identity::Identity;
use crate::members::membership::Membership;
use crate::members::monitor::Findings;
use crate::network::groups::Groups;
use crate::network::pool::Pool;
use crate::store::contents::Reader;
use crate::store::log_store::Appended;
use crate::types::{Raft, TypeConfig};

/// A running node. Cheap to clone; stop it with [`Consensus::shutdown`].
#[derive(Clone)]
pub struct Consensus {
    inner: ErasedArc<Inner>,
}

struct Inner {
    config: Config,
    identity: Arc<Identity>,
    store: Arc<Store>,
    raft: Raft,
    shared: Arc<Shared>,
    pool: Pool,
    membership: Membership,
    leadership: watch::Receiver<Leadership>,
    appended: watch::Receiver<Appended>,
    divergence: watch::Receiver<Option<Divergence>>,
    findings: watch::Receiver<Findings>,
    progress: Progress,
    peer_addr: SocketAddr,
    started: tokio::time::Instant,
    disk: Arc<Mutex<Vec<DiskUse>>>,
    leader_changes: Arc<AtomicU64>,
    contents: Arc<Reader>,
    failure: watch::Sender<Option<Failure>>,
    stopping: AtomicBool,
    groups: Groups,
    stop_serving: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// The peer listener, which belongs to the root.
    server: Mutex<Option<JoinHandle<()>>>,
}

impl Inner {
    /// Determines why openraft stopped.
    fn kind_of(&self, fatal: Option<Fatal<TypeConfig>>) -> Failure {
        if let Some(broken) = self.shared.broken.get() {
            return broken.clone();
        }
        if let Some(error) = self.store.log.failed() {
            return Failure::Storage(error.to_string());
        }
        match fatal {
            // An error in a snapshot's image or in the contents.
            Some(Fatal::StorageError(error)) => Failure::Storage(error.to_string()),
            Some(fatal) => Failure::Consensus(fatal.to_string()),
            None => Failure::Consensus("the Raft core stopped without an error".to_owned()),
        }
    }

    fn fail(&self, reason: Failure) {
        if self.stopping.load(Ordering::Acquire) {
            return;
        }
        self.failure.send_if_modified(|known| {
            let news = known.is_none();
            if news {
                // The removal from a shard stops only that replica.
                if reason != Failure::Removed || self.config.shard == ShardId::ROOT {
                    tracing::error!(node = self.identity.node_id, "this node must stop: {reason}");
                }
                *known = Some(reason);
            }
            news
        });
    }

    /// In-flight requests get `drain` to finish. The streams of other nodes never finish, and end with the
    /// core.
    async fn stop(&self, drain: Duration) {
        self.stopping.store(true, Ordering::Release);
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
        self.stop_serving.send_replace(true);
        let server = self.server.lock().take();
        if let Some(mut server) = server
            && tokio::time::timeout(drain, &mut server).await.is_err()
        {
            server.abort();
        }
        self.groups.remove(self.config.shard);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "stop the core");
        }
        self.contents.rest().await;
    }
}
