//! Starts a node: opens the store, starts openraft and the peer listener, and spawns the background tasks.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::RaftLogStorage as _;
use parking_lot::Mutex;
use quorate_core::ids::ShardId;
use quorate_mutants::mutant;
use quorate_proto::internal::peer_server::PeerServer;
use quorate_storage::{Store, restore};
use tokio::sync::watch;
use tonic::service::Routes;
use tracing::Instrument as _;

use super::{Consensus, Inner};
use crate::bootstrap::{Bootstrap, SeenPeers};
use crate::compaction;
use crate::config::{Config, KEEPALIVE, MESSAGE_BYTES_MAX, PING_WITHIN, raft_config};
use crate::contact::Contact;
use crate::contents::Reader;
use crate::error::{Failure, StartError};
use crate::failover;
use crate::health::{self, Progress};
use crate::identity::{ClusterId, Identity};
use crate::leadership::{self, Leadership};
use crate::log_end::LogEnd;
use crate::log_store::{LogStore, contents_of};
use crate::long_apply::Watchdog;
use crate::membership::Membership;
use crate::monitor::{self, Findings};
use crate::network::client::Network;
use crate::network::groups::Groups;
use crate::network::pool::Pool;
use crate::network::server::PeerService;
use crate::network::traffic::Traffic;
use crate::recovery::Recovery;
use crate::second_cluster::{SecondCluster, call_silent_members};
use crate::snapshot::Receiver;
use crate::state_machine::{MachineAdapter, Observer};
use crate::transition::begin_in_older_cluster;
use crate::transport::Listener;
use crate::types::{Member, Raft};
use crate::versions::Versions;

/// A failed start with fewer free bytes than this is reported as a full disk.
const DISK_FULL_BYTES: u64 = 8 << 20;

impl Consensus {
    /// Opens the data directory, restores the state and joins the cluster. `observer` also sees the entries
    /// that are replayed before this returns. The `extra` routes are served on the peer port beside the Raft
    /// service.
    // The box makes this crate compile openraft's generic code. An `async fn` would leave that to each program
    // and test that calls it, at that caller's optimisation level.
    #[inline(never)]
    pub fn start(
        config: Config,
        observer: Arc<dyn Observer>,
        extra: Routes,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let listen = |source| StartError::Listen {
                address: config.listen,
                source,
            };
            raft_config(&config)?;
            let listener = config.transport.listen(config.listen).await.map_err(listen)?;
            if let Some(recovery) = &config.recovery {
                recovery.check().await?;
            }
            discard_incomplete_restore(&config).await?;
            let groups = Groups::new(config.clock.clone());
            let root = Self::open_and_join(config, observer, listener.address, groups).await?;
            let serving = serve(
                listener,
                root.inner.groups.clone(),
                extra,
                root.inner.stop_serving.subscribe(),
            );
            *root.inner.server.lock() = Some(tokio::spawn(serving));
            Ok(root)
        })
    }

    /// The settings of a replica on this node. Its caches and its log are a part of the root's.
    #[must_use]
    pub fn replica_config(&self, shard: ShardId, data_dir: PathBuf) -> Config {
        let mut config = Config {
            shard,
            data_dir,
            recovery: None,
            ..self.inner.config.clone()
        };
        config.storage.log_engine = Some(self.inner.store.log_engine());
        config.fit_to_replica();
        config
    }

    /// Starts a replica of a shard, behind the peer listener of this root. An empty one waits until it is
    /// [initialized](Self::initialize) or added. Its id, its cluster id and its members are its own.
    #[inline(never)]
    pub fn start_replica(
        &self,
        config: Config,
        observer: Arc<dyn Observer>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open_and_join(
            config,
            observer,
            self.inner.peer_addr,
            self.inner.groups.clone(),
        ))
    }

    /// The last entry in the directory of a replica that does not run.
    #[inline(never)]
    pub fn stored_log_end(config: Config) -> BoxFuture<'static, Result<LogEnd, StartError>> {
        Box::pin(async move {
            let store = open(config.data_dir, config.storage).await?;
            let (log, cluster) = (store.log.clone(), store.identity().cluster_id);
            let mut last = LogStore::new(log.clone()).get_log_state().await?.last_log_id;
            // A received or recovered snapshot is ahead of the log until that is purged.
            if let Some(image) = store.snapshots.current() {
                let meta = crate::codec::decode_snapshot_meta(&image.meta).map_err(io::Error::from)?;
                last = last.max(meta.last_log_id);
            }
            let closed = crate::blocking::run(&log, move || store.close()).await;
            closed.map_err(io::Error::from)?.map_err(io::Error::other)?;
            let (term, index) = last.map_or((0, 0), |id| (id.leader_id.term, id.index));
            Ok(LogEnd { cluster, term, index })
        })
    }

    /// Makes an empty replica the only voter of its shard. Does nothing if it has a vote or a log.
    #[inline(never)]
    pub fn initialize(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Inner { raft, identity, .. } = &*self.inner;
            if raft.is_initialized().await.map_err(|error| error.to_string())? {
                return Ok(());
            }
            let adopted = identity.adopt(ClusterId(rand::random())).await;
            adopted.map_err(|status| status.message().to_owned())?;
            let alone = BTreeMap::from([(identity.node_id, identity.member.clone())]);
            raft.initialize(alone).await.map_err(|error| error.to_string())
        })
    }

    async fn open_and_join(
        config: Config,
        observer: Arc<dyn Observer>,
        peer_addr: SocketAddr,
        mut groups: Groups,
    ) -> Result<Self, StartError> {
        let (raft_config, is_root) = (raft_config(&config)?, config.shard == ShardId::ROOT);
        let member = Member {
            name: config.name.clone(),
            client_address: config.client_address.clone(),
            peer_address: advertised(&config, peer_addr)?,
        };

        let (dir, options) = (config.data_dir.clone(), config.storage.clone());
        let store = Arc::new(open(dir, options).await?);
        let machine = MachineAdapter::new(store.identity().node_id, Arc::clone(&store), observer);
        #[cfg(feature = "simulation")]
        if let Some(disk) = &config.storage.disk {
            machine.shared().simulated_disk.get_or_init(|| disk.clone());
        }
        if is_root {
            groups.revisions = Arc::clone(&machine.shared().revisions);
        }
        if let Some(recovery) = &config.recovery {
            Box::pin(recovery.run(&machine, &member, &config)).await?;
        }
        let identity = Arc::new(Identity::new(
            Arc::clone(&store),
            config.shard,
            member,
            is_root && !config.peers.is_empty(),
        ));
        let node_id = identity.node_id;
        let pool = Pool::new(&config);
        let shared = machine.shared();
        let log = LogStore::new(store.log.clone());
        let (appended, election_hold) = (log.appended(), log.election_hold.clone());
        let progress = Progress::new(log.reads.clone());
        let contact = Arc::new(Contact::new(config.election_timeout_max));
        let network = Network::new(
            Arc::clone(&identity),
            pool.clone(),
            Arc::clone(&shared),
            election_hold.clone(),
            Arc::clone(&contact),
            &groups,
        );
        let raft = Box::pin(openraft::Raft::new(node_id, raft_config, network, log, machine))
            .await
            .map(Raft::new)
            .map_err(|error| match store.disk_space() {
                // openraft keeps only the text of the cause.
                Ok(space) if space.free_bytes < DISK_FULL_BYTES => StartError::DiskFull(error.to_string()),
                _ => StartError::Raft(error.to_string()),
            })?;
        crate::recovery::replace_superseded_id(&identity, &shared).await?;
        tracing::info!(
            node = node_id,
            incarnation = identity.incarnation.0,
            peers = %peer_addr,
            cluster = identity.cluster().map(tracing::field::display),
            "consensus is running"
        );

        let seen = Arc::new(Mutex::new(SeenPeers::default()));
        let membership = Membership {
            raft: raft.clone(),
            identity: Arc::clone(&identity),
            pool: pool.clone(),
            state: Arc::clone(&shared),
            versions: Arc::new(Versions::new(config.machine_version_max)),
            groups: groups.clone(),
            clock: config.clock.clone(),
            contact: Arc::clone(&contact),
            requires_login: is_root && config.requires_login,
            has_default_name: config.has_default_name,
        };
        let check = health::Check::new(membership.clone(), progress.clone(), election_hold.clone());
        let service = PeerService {
            identity: Arc::clone(&identity),
            raft: raft.clone(),
            seen: Arc::clone(&seen),
            election_hold,
            receiver: Receiver::new(Arc::clone(&shared), config.snapshot_stall),
            membership: membership.clone(),
            state: Arc::clone(&shared),
            machine_version_max: config.machine_version_max,
        };
        groups.insert(config.shard, service);
        let (leadership_in, leadership) = watch::channel(Leadership::default());
        let (divergence_in, divergence) = watch::channel(None);
        let (findings_in, findings) = watch::channel(Findings::default());

        let inner = Arc::new(Inner {
            identity: Arc::clone(&identity),
            store: Arc::clone(&store),
            raft: raft.clone(),
            shared: Arc::clone(&shared),
            pool: pool.clone(),
            membership: membership.clone(),
            leadership,
            appended,
            divergence,
            findings: findings.clone(),
            progress: progress.clone(),
            peer_addr,
            started: tokio::time::Instant::now(),
            disk: Arc::default(),
            leader_changes: Arc::default(),
            contents: Reader::new(Arc::clone(&store), progress.reads, {
                let shared = Arc::clone(&shared);
                move || shared.applied().map_or(0, |id| id.index)
            }),
            failure: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            groups,
            stop_serving: watch::Sender::new(false),
            tasks: Mutex::default(),
            server: Mutex::default(),
            config: config.clone(),
        });
        let watchdog = Watchdog {
            applying: shared.applying.clone(),
            raft: raft.clone(),
            identity: Arc::downgrade(&identity),
            pool: pool.clone(),
            config: config.clone(),
        };
        let monitor = monitor::run(
            membership.clone(),
            config.peers.clone(),
            SecondCluster::new(Arc::clone(&seen)),
            findings_in,
            divergence_in,
        );
        let mut forked = shared.forked.subscribe();
        let bootstrap = Bootstrap {
            identity,
            raft: raft.clone(),
            pool: pool.clone(),
            seen,
            state: Arc::clone(&shared),
            config: config.clone(),
        };
        let lease = config.election_timeout_max;
        *inner.tasks.lock() = vec![
            spawn(leadership::run(
                raft.clone(),
                Arc::clone(&shared),
                Arc::clone(&contact),
                membership.groups.links.clone(),
                leadership_in,
                Arc::clone(&inner.leader_changes),
            )),
            spawn(failover::run(raft.clone(), contact, pool, config.clone())),
            spawn(compaction::run(membership.clone(), config)),
            spawn(compaction::measure(shared, Arc::clone(&inner.disk))),
            spawn(fail_with(Arc::downgrade(&inner), async {
                Some(Failure::Version(monitor.await))
            })),
            spawn(fail_with(Arc::downgrade(&inner), async move {
                forked.wait_for(Option::is_some).await.ok()?.clone()
            })),
            spawn(membership.clone().finish_changes()),
            spawn(watch_failures(Arc::downgrade(&inner))),
            spawn(watch_removal(Arc::downgrade(&inner))),
            spawn(check.run(move || findings.borrow().behind.is_some())),
        ];
        if is_root {
            let lenient = Pool::lenient(&inner.config);
            if let Some(transition) = inner.config.transport.transition().cloned() {
                let listed = inner.config.peers.clone();
                let begin = begin_in_older_cluster(membership.clone(), listed, lenient.clone(), transition);
                inner.tasks.lock().push(spawn(begin));
            }
            if let Some(lenient) = lenient.clone() {
                let call = call_silent_members(membership.clone(), lenient, inner.findings.clone());
                inner.tasks.lock().push(spawn(call));
            }
            inner.tasks.lock().push(spawn(bootstrap.run()));
            // Only one heartbeat is in flight, so a lease lasts two round trips.
            let probes = health::probes::run(membership.clone(), lease / 2);
            inner.tasks.lock().push(spawn(probes));
            inner
                .tasks
                .lock()
                .push(spawn(membership.clone().tell_superseded(lenient)));
            membership.ask_standbys().await;
            let superseded = membership.state.forked.borrow().clone();
            if let Some(failure) = superseded {
                inner.fail(failure);
            }
        }
        if store.log.blocks() {
            inner.tasks.lock().push(spawn(watchdog.run()));
        }
        let failing = Arc::downgrade(&inner);
        store.log.on_failure(move |error| {
            if let Some(inner) = failing.upgrade() {
                inner.fail(Failure::Storage(error.to_string()));
            }
        });
        Ok(Self { inner: inner.into() })
    }
}

/// The log lines of a replica's tasks name its shard.
fn spawn(task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
    tokio::spawn(task.in_current_span())
}

/// Opens the store on the blocking pool, or inline on a simulated disk.
pub(crate) async fn open(dir: PathBuf, mut options: quorate_storage::Options) -> Result<Store, StartError> {
    options.split = Some(contents_of);
    #[cfg(feature = "simulation")]
    if options.disk.is_some() {
        return Ok(Store::open(&dir, options)?);
    }
    let opened = tokio::task::spawn_blocking(move || Store::open(&dir, options)).await;
    Ok(opened.map_err(|error| StartError::Raft(error.to_string()))??)
}

/// Refuses what an interrupted restore has left, or deletes it if the restore is repeated.
async fn discard_incomplete_restore(config: &Config) -> Result<(), StartError> {
    #[cfg(feature = "simulation")]
    if config.storage.disk.is_some() {
        return Ok(());
    }
    let dir = config.data_dir.clone();
    if !restore::is_incomplete(&dir) {
        return Ok(());
    }
    if !matches!(config.recovery, Some(Recovery::Restore(_))) {
        return Err(StartError::RecoveryRefused(format!(
            "a restore into {} was interrupted, so it lacks the backup or a part of it; start the node with --restore again, or empty the directory",
            dir.display()
        )));
    }
    let discarded = tokio::task::spawn_blocking(move || restore::discard(&dir)).await;
    Ok(discarded.map_err(io::Error::other)??)
}

/// The peer address that this node advertises.
fn advertised(config: &Config, bound: SocketAddr) -> Result<String, StartError> {
    match &config.advertise_peer {
        Some(address) => Ok(address.clone()),
        None if !bound.ip().is_unspecified() => Ok(bound.to_string()),
        None => Err(StartError::Config(format!(
            "the peer listener is bound to {bound}, which other nodes cannot dial: set the peer \
             address that this node advertises"
        ))),
    }
}

/// Serves the peer port until told to stop.
async fn serve(listener: Listener, service: Groups, extra: Routes, mut stopped: watch::Receiver<bool>) {
    let service = PeerServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let traffic = Traffic::default();
    let incoming = listener
        .incoming
        .map_ok(move |connection| traffic.watch(connection));
    let served = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(PING_WITHIN))
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .max_frame_size(quorate_http2::FRAME_BYTES_MAX)
        .add_routes(extra.add_service(service))
        .serve_with_incoming_shutdown(incoming, async move {
            let _ = stopped.wait_for(|stopped| *stopped).await;
        })
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "the peer listener ended");
    }
}

/// Fails the node if openraft's core stops on its own.
async fn watch_failures(inner: std::sync::Weak<Inner>) {
    // The server metrics close with the core, but unlike the others they do not change with every entry.
    let Some(mut metrics) = inner.upgrade().map(|inner| inner.raft.server_metrics()) else {
        return;
    };
    while metrics.changed().await.is_ok() {}
    if let Some(inner) = inner.upgrade() {
        let state = inner.raft.metrics().borrow_watched().running_state.clone();
        inner.fail(inner.kind_of(state.err()));
    }
}

/// Stops the node when a watcher finds a reason.
async fn fail_with(inner: std::sync::Weak<Inner>, watcher: impl Future<Output = Option<Failure>>) {
    if let Some(failure) = watcher.await
        && let Some(inner) = inner.upgrade()
    {
        inner.fail(failure);
    }
}

/// Fails the node once the cluster has removed it.
async fn watch_removal(inner: std::sync::Weak<Inner>) {
    /// Time for a removed leader to replicate the commit of its removal.
    const LINGER: Duration = Duration::from_secs(1);
    if mutant!("removed-node-serves") {
        return;
    }
    let Some((mut removed, membership)) = inner
        .upgrade()
        .map(|inner| (inner.shared.removed(), inner.membership.clone()))
    else {
        return;
    };
    tokio::select! {
        applied = removed.wait_for(|removed| *removed) => if applied.is_err() { return },
        () = membership.removed_elsewhere() => {}
    }
    tokio::time::sleep(LINGER).await;
    if let Some(inner) = inner.upgrade() {
        inner.shared.set_removed(true);
        inner.fail(Failure::Removed);
    }
}
