//! Starts a node: opens the store, and starts openraft and the peer listener.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use openraft::storage::RaftLogStorage as _;
use parking_lot::Mutex;
use quorate_core::ids::ShardId;
use quorate_proto::internal::peer_server::PeerServer;
use quorate_storage::{Store, restore};
use tokio::sync::watch;
use tonic::service::Routes;

use super::tasks::Tasks;
use super::{Consensus, Inner};
use crate::config::{Config, KEEPALIVE, MESSAGE_BYTES_MAX, PING_WITHIN, raft_config};
use crate::election::contact::Contact;
use crate::environment::transport::Listener;
use crate::error::StartError;
use crate::health::Progress;
use crate::machine::state_machine::{MachineAdapter, Observer};
use crate::members::identity::{ClusterId, Identity};
use crate::members::membership::Membership;
use crate::members::versions::Versions;
use crate::network::client::Network;
use crate::network::groups::Groups;
use crate::network::pool::Pool;
use crate::network::server::PeerService;
use crate::network::traffic::Traffic;
use crate::recovery::Recovery;
use crate::recovery::log_end::LogEnd;
use crate::snapshot::Receiver;
use crate::store::contents::Reader;
use crate::store::log_store::{LogStore, contents_of};
use crate::types::{Member, Raft};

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
                let meta = crate::store::codec::decode_snapshot_meta(&image.meta).map_err(io::Error::from)?;
                last = last.max(meta.last_log_id);
            }
            let closed = crate::environment::blocking::run(&log, move || store.close()).await;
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
        let raft_config = raft_config(&config)?;
        let member = Member {
            name: config.name.clone(),
            client_address: config.client_address.clone(),
            peer_address: advertised(&config, peer_addr)?,
        };
        let machine = open_machine(&config, observer, &member).await?;
        let shared = machine.shared();
        if config.shard == ShardId::ROOT {
            groups.revisions = Arc::clone(&shared.revisions);
        }
        let log = LogStore::new(shared.store.log.clone());
        let (appended, election_hold) = (log.appended(), log.election_hold.clone());
        let progress = Progress::new(log.reads.clone());
        let membership = start_raft(&config, raft_config, member, log, machine, &groups).await?;
        tracing::info!(
            node = membership.identity.node_id,
            incarnation = membership.identity.incarnation.0,
            peers = %peer_addr,
            cluster = membership.identity.cluster().map(tracing::field::display),
            "consensus is running"
        );

        let tasks = Tasks::new(election_hold);
        let service = PeerService {
            identity: Arc::clone(&membership.identity),
            raft: membership.raft.clone(),
            seen: Arc::clone(&tasks.seen),
            election_hold: tasks.election_hold.clone(),
            receiver: Receiver::new(Arc::clone(&shared), config.snapshot_stall),
            membership: membership.clone(),
            state: Arc::clone(&shared),
            machine_version_max: config.machine_version_max,
        };
        groups.insert(config.shard, service);
        let inner = Arc::new(Inner {
            identity: Arc::clone(&membership.identity),
            store: Arc::clone(&shared.store),
            raft: membership.raft.clone(),
            shared: Arc::clone(&shared),
            pool: membership.pool.clone(),
            membership,
            leadership: tasks.leadership.subscribe(),
            appended,
            divergence: tasks.divergence.subscribe(),
            findings: tasks.findings.subscribe(),
            progress: progress.clone(),
            peer_addr,
            started: tokio::time::Instant::now(),
            disk: Arc::default(),
            leader_changes: Arc::default(),
            contents: Reader::new(Arc::clone(&shared.store), progress.reads, move || {
                shared.applied().map_or(0, |id| id.index)
            }),
            failure: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            groups,
            stop_serving: watch::Sender::new(false),
            tasks: Mutex::default(),
            server: Mutex::default(),
            config,
        });
        tasks.spawn(&inner).await;
        Ok(Self { inner: inner.into() })
    }
}

/// Opens the store, and runs the recovery that the settings ask for.
async fn open_machine(
    config: &Config,
    observer: Arc<dyn Observer>,
    member: &Member,
) -> Result<MachineAdapter, StartError> {
    let store = Arc::new(open(config.data_dir.clone(), config.storage.clone()).await?);
    let machine = MachineAdapter::new(store.identity().node_id, store, observer);
    #[cfg(feature = "simulation")]
    if let Some(disk) = &config.storage.disk {
        machine.shared().simulated_disk.get_or_init(|| disk.clone());
    }
    if let Some(recovery) = &config.recovery {
        Box::pin(recovery.run(&machine, member, config)).await?;
    }
    Ok(machine)
}

/// Starts openraft, which replays the log as far as it is known to be committed.
async fn start_raft(
    config: &Config,
    raft_config: Arc<openraft::Config>,
    member: Member,
    log: LogStore,
    machine: MachineAdapter,
    groups: &Groups,
) -> Result<Membership, StartError> {
    let (state, is_root) = (machine.shared(), config.shard == ShardId::ROOT);
    let has_peers = is_root && !config.peers.is_empty();
    let identity = Arc::new(Identity::new(
        Arc::clone(&state.store),
        config.shard,
        member,
        has_peers,
    ));
    let pool = Pool::new(config);
    let contact = Arc::new(Contact::new(config.election_timeout_max));
    let network = Network::new(
        Arc::clone(&identity),
        pool.clone(),
        Arc::clone(&state),
        log.election_hold.clone(),
        Arc::clone(&contact),
        groups,
    );
    let raft = Box::pin(openraft::Raft::new(
        identity.node_id,
        raft_config,
        network,
        log,
        machine,
    ))
    .await
    .map(Raft::new)
    .map_err(|error| not_loaded(&state.store, &error))?;
    crate::recovery::replace_superseded_id(&identity, &state).await?;
    let membership = Membership {
        raft,
        identity,
        pool,
        state,
        versions: Arc::new(Versions::new(config.machine_version_max)),
        groups: groups.clone(),
        clock: config.clock.clone(),
        contact,
        requires_login: is_root && config.requires_login,
        has_default_name: config.has_default_name,
    };
    if is_root && membership.state.is_below_floor() {
        // openraft publishes the members only once its core runs.
        let is_running = membership.raft.with_raft_state(|_| ()).await;
        is_running.map_err(|error| not_loaded(&membership.state.store, &error))?;
        if let Err(older) = membership.check_members_reach_floor(&membership.survey().await) {
            let _ = membership.raft.shutdown().await;
            return Err(older.into());
        }
    }
    Ok(membership)
}

/// openraft may report only a consequence of a failed write, such as a closed channel.
fn not_loaded(store: &Store, error: &impl ToString) -> StartError {
    match store.log.failed() {
        Some(failure) if failure.is_disk_failure() => StartError::Disk(failure.to_string()),
        _ => StartError::of_loading(error),
    }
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
