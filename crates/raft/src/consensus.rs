//! [`Consensus`]: the handle on a running node's consensus layer.

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::impls::ProgressResponder;
use parking_lot::Mutex;
use quorate_core::ids::{Incarnation, MessageId, NodeId, Timestamp};
use quorate_core::outcome::Outcome;
use quorate_core::{Broker, MachineVersion, Repeated};
use quorate_mutants::mutant;
use quorate_proto::internal as wire;
use quorate_proto::internal::peer_server::PeerServer;
use quorate_storage::{DiskSpace, DiskUse, StorageError, Store};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::transport::Channel;

use crate::backup::{self, Backup};
use crate::blocking;
use crate::bootstrap::{Bootstrap, SeenPeers};
use crate::clock::Clock;
use crate::compaction;
use crate::config::{Config, KEEPALIVE, MESSAGE_BYTES_MAX, raft_config};
use crate::contents::Reader;
use crate::divergence::Divergence;
use crate::epoch::Epoch;
use crate::error::{
    ContentError, Failure, MembershipError, ProposeError, ReadError, StartError, UpgradeBlocked,
};
use crate::failover::{self, Contact};
use crate::identity::{ClusterId, Identity};
use crate::leadership::{self, Leadership, describe};
use crate::log_store::{Appended, LogStore, contents_of};
use crate::long_apply::Watchdog;
use crate::membership::Membership;
use crate::monitor::{self, Findings};
use crate::network::client::Network;
use crate::network::pool::{ChannelKind, Pool};
use crate::network::server::PeerService;
use crate::reads;
use crate::snapshot::Receiver;
use crate::state_machine::{Observer, Shared, StateMachine, members};
use crate::status::{Alarm, MemberStatus, Role, Status};
use crate::transport::Listener;
use crate::types::{Batch, Member, Raft, TypeConfig};
use crate::versions::Versions;

/// A running node. Cheap to clone; stop it with [`Consensus::shutdown`].
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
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
    contact: Arc<Contact>,
    peer_addr: SocketAddr,
    started: tokio::time::Instant,
    disk: Arc<Mutex<Vec<DiskUse>>>,
    leader_changes: Arc<AtomicU64>,
    contents: Arc<Reader>,
    failure: watch::Sender<Option<Failure>>,
    stopping: AtomicBool,
    stop_serving: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    server: Mutex<Option<JoinHandle<()>>>,
}

/// A proposal that is committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Log index of its entry.
    pub index: u64,
    /// The term of its leader.
    pub term: u64,
    /// One for each command, in the order of the batch.
    pub outcomes: Vec<Outcome>,
    /// The commands that were duplicates of earlier requests, in order.
    pub repeated: Vec<Repeated>,
}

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
        Box::pin(Self::open_and_join(config, observer, extra))
    }

    async fn open_and_join(
        config: Config,
        observer: Arc<dyn Observer>,
        extra: Routes,
    ) -> Result<Self, StartError> {
        let raft_config = raft_config(&config)?;
        let listen = |source| StartError::Listen {
            address: config.listen,
            source,
        };
        let listener = config.transport.listen(config.listen).await.map_err(listen)?;
        let peer_addr = listener.address;
        let member = Member {
            name: config.name.clone(),
            client_address: config.client_address.clone(),
            peer_address: advertised(&config, peer_addr)?,
        };

        let (dir, options) = (config.data_dir.clone(), config.storage.clone());
        if let Some(recovery) = &config.recovery {
            recovery.check().await?;
        }
        let store = Arc::new(open(dir, options).await?);
        if let Some(recovery) = &config.recovery {
            Box::pin(recovery.run(&store, &member, &config)).await?;
        }
        let identity = Arc::new(Identity::new(
            Arc::clone(&store),
            member,
            !config.peers.is_empty(),
        ));
        let node_id = identity.node_id;
        let pool = Pool::new(&config);
        let machine = StateMachine::new(node_id, Arc::clone(&store), observer);
        let shared = machine.shared();
        let log = LogStore::new(store.log.clone());
        let appended = log.appended();
        let raft = Box::pin(Raft::new(
            node_id,
            raft_config,
            Network::new(Arc::clone(&identity), pool.clone(), Arc::clone(&shared), &config),
            log,
            machine,
        ))
        .await
        .map_err(|error| match store.disk_space() {
            // openraft keeps only the text of the cause.
            Ok(space) if space.free_bytes < DISK_FULL_BYTES => StartError::DiskFull(error.to_string()),
            _ => StartError::Raft(error.to_string()),
        })?;
        tracing::info!(
            node = node_id,
            incarnation = identity.incarnation.0,
            peers = %peer_addr,
            cluster = identity.cluster().map(tracing::field::display),
            "consensus is running"
        );

        let seen = Arc::new(Mutex::new(SeenPeers::default()));
        let contact = Arc::new(Contact::new());
        let service = PeerService {
            identity: Arc::clone(&identity),
            raft: raft.clone(),
            seen: Arc::clone(&seen),
            contact: Arc::clone(&contact),
            receiver: Receiver::new(Arc::clone(&shared), config.snapshot_stall),
            clock: config.clock.clone(),
            pool: pool.clone(),
            state: Arc::clone(&shared),
            machine_version_max: config.machine_version_max,
        };
        let (stop_serving, stopped) = watch::channel(false);
        let serving = serve(listener, service, extra, stopped);
        let (leadership_in, leadership) = watch::channel(Leadership::default());
        let membership = Membership {
            raft: raft.clone(),
            identity: Arc::clone(&identity),
            pool: pool.clone(),
            state: Arc::clone(&shared),
            versions: Arc::new(Versions::new(config.machine_version_max)),
        };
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
            findings,
            contact: Arc::clone(&contact),
            peer_addr,
            started: tokio::time::Instant::now(),
            disk: Arc::default(),
            leader_changes: Arc::default(),
            contents: Reader::new(Arc::clone(&store), {
                let shared = Arc::clone(&shared);
                move || shared.applied().map_or(0, |id| id.index)
            }),
            failure: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            stop_serving,
            tasks: Mutex::default(),
            server: Mutex::new(Some(tokio::spawn(serving))),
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
            findings_in,
            divergence_in,
        );
        let mut forked = shared.forked.subscribe();
        let bootstrap = Bootstrap {
            identity,
            raft: raft.clone(),
            pool: pool.clone(),
            seen,
            config: config.clone(),
        };
        let lease = config.election_timeout_max;
        *inner.tasks.lock() = vec![
            tokio::spawn(leadership::run(
                raft.clone(),
                Arc::clone(&shared),
                lease,
                leadership_in,
                Arc::clone(&inner.leader_changes),
            )),
            tokio::spawn(failover::run(
                raft.clone(),
                Arc::clone(&contact),
                pool,
                config.clone(),
            )),
            tokio::spawn(compaction::run(raft.clone(), Arc::clone(&shared), config)),
            tokio::spawn(compaction::measure(shared, Arc::clone(&inner.disk))),
            tokio::spawn(fail_with(Arc::downgrade(&inner), async {
                Some(Failure::Version(monitor.await))
            })),
            tokio::spawn(fail_with(Arc::downgrade(&inner), async move {
                forked.wait_for(Option::is_some).await.ok()?.clone()
            })),
            tokio::spawn(membership.finish_changes()),
            tokio::spawn(bootstrap.run()),
            tokio::spawn(watch_failures(Arc::downgrade(&inner))),
            tokio::spawn(watch_removal(Arc::downgrade(&inner), contact)),
        ];
        if store.log.blocks() {
            inner.tasks.lock().push(tokio::spawn(watchdog.run()));
        }
        let failing = Arc::downgrade(&inner);
        store.log.on_failure(move |error| {
            if let Some(inner) = failing.upgrade() {
                inner.fail(Failure::Storage(error.to_string()));
            }
        });
        Ok(Self { inner })
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId(self.inner.identity.node_id)
    }

    /// This node's current incarnation.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.inner.identity.incarnation
    }

    /// The cluster id, or None while this node belongs to no cluster.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.inner.identity.cluster()
    }

    /// This node's clock.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.inner.config.clock
    }

    /// Where the peer listener is bound.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.inner.peer_addr
    }

    /// Watches the current leadership.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Watches the count of batches appended to this node's log.
    #[must_use]
    pub fn appended(&self) -> watch::Receiver<Appended> {
        self.inner.appended.clone()
    }

    /// Whether this node leads or has heard from a leader within one lease. By contrast,
    /// [`leadership`](Self::leadership) names the last known leader until there is a new one.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        let lease = self.inner.config.election_timeout_max;
        self.inner.leadership.borrow().leading || !self.inner.contact.silent_for(lease)
    }

    /// Proposes one entry. The future resolves when the entry is applied on this node.
    ///
    /// The entry is queued before this returns, so accepted entries are in the log in call order. But a
    /// leader whose lease has briefly lapsed may refuse one entry and accept the next, so a caller that needs
    /// ordering waits until the first is [`appended`](Self::appended). Any number of proposals may be in
    /// flight. `epoch` is that of the [`Leadership`] under which the caller built the entry; under any other
    /// leadership the entry is refused.
    ///
    /// Dropping the future does not cancel the proposal.
    pub fn propose(
        &self,
        entry: Bytes,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Proposed, ProposeError>> + Send + 'static {
        let (responder, answer) = ProgressResponder::complete_only();
        let write = self
            .inner
            .raft
            .write(Batch(entry))
            .with_leader(epoch.leader_id())
            .responder(responder);
        // The first poll pushes the entry into openraft's queue, unless that is full. It runs outside Tokio's
        // cooperative budget, which could defer the push.
        let pushed = tokio::task::unconstrained(write.into_future()).now_or_never();
        let inner = Arc::clone(&self.inner);
        async move {
            match pushed {
                Some(Ok(())) => {}
                Some(Err(fatal)) => return Err(ProposeError::Fatal(fatal.to_string())),
                // The queue is full, and dropping the future has cancelled the push.
                None => return Err(ProposeError::NotLeader { leader: None }),
            }
            match answer.await {
                Ok(Ok(response)) => Ok(Proposed {
                    index: response.log_id.index,
                    term: response.log_id.leader_id.term,
                    outcomes: response.data.outcomes,
                    repeated: response.data.repeated,
                }),
                Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(ProposeError::NotLeader {
                    leader: describe(
                        &inner.raft,
                        to.leader_id.filter(|id| *id != inner.identity.node_id),
                    ),
                }),
                Ok(Err(error)) => Err(ProposeError::Unknown(error.to_string())),
                Err(_) => Err(ProposeError::Unknown(
                    "the node stopped while it was in flight".to_owned(),
                )),
            }
        }
    }

    /// Waits until this node's state includes everything that was committed before this call, and returns
    /// that index. Leader only; costs a round trip to a quorum.
    pub async fn read_barrier(&self) -> Result<u64, ReadError> {
        if mutant!("stale-reads") || (mutant!("lease-reads") && self.heard_quorum_within(LEASE_OF_MUTANT)) {
            return Ok(self.with_state(Broker::index));
        }
        reads::barrier(&self.inner.raft, self.inner.identity.node_id).await
    }

    /// Succeeds if every member, this one included, supports a machine version. From then on this node adds
    /// no member that does not. Call it before proposing the upgrade.
    pub async fn allow_upgrade(&self, to: MachineVersion) -> Result<(), UpgradeBlocked> {
        self.inner.membership.allow_upgrade(to).await
    }

    /// Watches whether this node's state has diverged from the cluster's.
    #[must_use]
    pub fn divergence(&self) -> &watch::Receiver<Option<Divergence>> {
        &self.inner.divergence
    }

    /// Whether a quorum has acknowledged this node as leader within `lease`.
    fn heard_quorum_within(&self, lease: Duration) -> bool {
        let acked = self.inner.raft.metrics().borrow_watched().last_quorum_acked;
        acked.is_some_and(|at| at.elapsed() < lease)
    }

    /// Reads the state under its lock, which blocks apply. Keep `look` short, and do not nest calls.
    pub fn with_state<T>(&self, look: impl FnOnce(&Broker) -> T) -> T {
        look(&self.inner.shared.broker.read())
    }

    /// Reads the content of a message; `bytes` is its expected length. A read error makes the node
    /// [fail](Self::failed), because continuing would use up the attempts of a message that other nodes can
    /// deliver.
    pub async fn content(&self, id: MessageId, bytes: u32) -> Result<Bytes, ContentError> {
        let content = self.inner.contents.content(id, bytes).await;
        content.inspect_err(|error| match error {
            ContentError::Gone(_) => {}
            ContentError::Damaged { .. }
            | ContentError::Storage {
                source: StorageError::Corrupt { .. },
                ..
            } => self.inner.fail(Failure::Damaged(error.to_string())),
            ContentError::Storage { .. } => self.inner.fail(Failure::Storage(error.to_string())),
        })
    }

    /// The lower median of the wall clocks of a quorum of voters, so that one fast clock cannot advance the
    /// time. Includes this node if it is a voter. None if no quorum responds in time.
    pub async fn quorum_clock(&self) -> Option<Timestamp> {
        let inner = &self.inner;
        let membership = {
            let metrics = inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.clone()
        };
        let voters: Vec<u64> = membership.voter_ids().collect();
        let quorum = voters.len() / 2 + 1;
        let known = members(&membership);
        let own = inner.identity.node_id;
        let within = inner.config.election_timeout_max;
        let mut asked: FuturesUnordered<_> = voters
            .iter()
            .filter(|id| **id != own)
            .filter_map(|id| Some((*id, known.get(id)?)))
            .filter_map(|(id, node)| {
                Some((
                    id,
                    inner
                        .pool
                        .client(Some(id), &node.peer_address, ChannelKind::Heartbeat)?,
                ))
            })
            .map(|(id, mut client)| async move {
                let request = wire::ClockRequest {
                    envelope: Some(inner.identity.envelope(id)),
                };
                match tokio::time::timeout(within, client.clock(request)).await {
                    Ok(Ok(response)) => Some(response.into_inner().wall_ms),
                    _ => None,
                }
            })
            .collect();
        let mut samples = Vec::with_capacity(quorum);
        if voters.contains(&own) {
            samples.push(inner.config.clock.wall_ms());
        }
        while samples.len() < quorum {
            samples.extend(asked.next().await?);
        }
        samples.sort_unstable();
        Some(Timestamp(samples[(samples.len() - 1) / 2]))
    }

    /// A connection to another member's peer port, for the services that were
    /// given as `extra` there.
    #[must_use]
    pub fn peer_channel(&self, node: NodeId) -> Option<Channel> {
        let address = {
            let metrics = self.inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics
                .membership_config
                .membership()
                .get_node(&node.0)?
                .peer_address
                .clone()
        };
        self.inner
            .pool
            .channel(Some(node.0), &address, ChannelKind::Forward)
    }

    /// Suspends batching of replication to a follower briefly, because one of its clients waits for it to
    /// apply.
    pub fn replicate_promptly_to(&self, node: NodeId) {
        self.inner.pool.set_urgent(node.0, PROMPT_FOR);
    }

    /// The envelope for a request to another node.
    #[must_use]
    pub fn envelope(&self, to: NodeId) -> wire::Envelope {
        self.inner.identity.envelope(to.0)
    }

    /// Checks the envelope of a request from another node and returns the sender's id, or the status to
    /// refuse it with.
    pub fn admit(&self, envelope: Option<&wire::Envelope>) -> Result<NodeId, Box<tonic::Status>> {
        let envelope = envelope
            .ok_or_else(|| Box::new(tonic::Status::invalid_argument("the request has no envelope")))?;
        self.inner.identity.check(envelope).map_err(Box::new)?;
        Ok(NodeId(envelope.from_node))
    }

    /// This node's current status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.inner.status()
    }

    /// Adds the node at `peer_address` as a learner, and promotes it to voter once it has caught up. An
    /// existing member with that address has lost its data and is replaced in the same change. Leader only. A
    /// retry after a failure resumes the change.
    pub async fn add_node(&self, peer_address: &str) -> Result<NodeId, MembershipError> {
        Box::pin(self.inner.membership.add(peer_address)).await
    }

    /// Removes a member permanently. Leader only.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), MembershipError> {
        Box::pin(self.inner.membership.remove(node)).await
    }

    /// Hands leadership to a voter, the most advanced if none is named, and
    /// waits until it has taken over. Leader only.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<(), MembershipError> {
        self.inner.membership.transfer(to).await
    }

    /// Writes a snapshot that includes at least the current state, and returns its index.
    pub async fn snapshot(&self) -> Result<u64, SnapshotError> {
        let index = compaction::write(&self.inner.raft, &self.inner.shared)
            .await
            .map_err(SnapshotError)?;
        self.inner.shared.grown.notify_one();
        Ok(index)
    }

    /// Writes a snapshot that includes at least the current state, and streams it as a backup file.
    pub async fn backup(&self) -> Result<Backup, SnapshotError> {
        self.snapshot().await?;
        backup::of(&self.inner.shared).map_err(|error| SnapshotError(error.to_string()))
    }

    /// Space on the data directory's file system, counting the next snapshot as used. None for an in-memory
    /// disk or if it cannot be measured. Blocks on the disk.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        let store = &self.inner.store;
        let mut space = store.log.blocks().then(|| store.disk_space().ok())??;
        let needed = compaction::next_snapshot_bytes(&self.inner.shared);
        space.free_bytes = space.free_bytes.saturating_sub(needed);
        Some(space)
    }

    /// Raises or clears this node's watermark alarm. The other members learn of it within a second.
    pub fn set_alarm(&self, alarm: Option<Alarm>) {
        *self.inner.shared.alarm.lock() = alarm;
    }

    /// The reason for this node's alarm, or for another member's if no majority of the voters is free of
    /// alarms.
    #[must_use]
    pub fn alarm(&self) -> Option<String> {
        self.inner.alarm()
    }

    /// Resolves with the reason when the node must stop: the storage failed, an
    /// invariant does not hold, or the cluster removed this node.
    pub fn failed(&self) -> impl Future<Output = Failure> + Send + 'static {
        let mut failure = self.inner.failure.subscribe();
        async move {
            let reason = failure
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|reason| reason.clone());
            match reason {
                Some(reason) => reason,
                // Every handle was dropped, so the node cannot fail any more.
                None => std::future::pending().await,
            }
        }
    }

    /// Stops the node and closes the store. A leader should [transfer](Self::transfer_leader) its leadership
    /// first; otherwise the others have to detect that it is gone.
    pub async fn shutdown(&self) {
        self.inner.stop(Duration::from_millis(500)).await;
        let store = Store::clone(&self.inner.store);
        match blocking::run(&self.inner.store.log, move || store.close()).await {
            Ok(Ok(())) => tracing::info!(node = self.inner.identity.node_id, "consensus has stopped"),
            Ok(Err(error)) => tracing::error!(%error, "close the store"),
            Err(error) => tracing::error!(%error, "close the store"),
        }
    }

    /// Stops like a killed process, without transferring leadership or closing the store. For tests.
    #[doc(hidden)]
    pub async fn abandon(self) {
        self.inner.stop(Duration::from_millis(20)).await;
    }
}

/// How long replication to a follower stays unbatched: a few consensus rounds.
const PROMPT_FOR: Duration = Duration::from_millis(20);

/// For the mutant `lease-reads`: a lease that outlasts an election, as it would after the clock was set back.
const LEASE_OF_MUTANT: Duration = Duration::from_secs(5);

/// A failed start with fewer free bytes than this is reported as a full disk.
const DISK_FULL_BYTES: u64 = 8 << 20;

/// A snapshot was not written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write a snapshot: {0}")]
pub struct SnapshotError(String);

/// Opens the store on the blocking pool, or inline on a simulated disk.
async fn open(dir: PathBuf, mut options: quorate_storage::Options) -> Result<Store, StartError> {
    options.split = Some(contents_of);
    #[cfg(feature = "simulation")]
    if options.disk.is_some() {
        return Ok(Store::open(&dir, options)?);
    }
    let opened = tokio::task::spawn_blocking(move || Store::open(&dir, options)).await;
    Ok(opened.map_err(|error| StartError::Raft(error.to_string()))??)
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
async fn serve(listener: Listener, service: PeerService, extra: Routes, mut stopped: watch::Receiver<bool>) {
    let service = PeerServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let served = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .max_frame_size(quorate_http2::FRAME_BYTES_MAX)
        .add_routes(extra.add_service(service))
        .serve_with_incoming_shutdown(listener.incoming, async move {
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
async fn watch_removal(inner: std::sync::Weak<Inner>, contact: Arc<Contact>) {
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
        () = membership.removed_elsewhere(contact) => {}
    }
    tokio::time::sleep(LINGER).await;
    if let Some(inner) = inner.upgrade() {
        inner.shared.mark_removed();
        inner.fail(Failure::Removed);
    }
}

impl Inner {
    fn alarm(&self) -> Option<String> {
        let own = self
            .shared
            .alarm
            .lock()
            .as_ref()
            .map(|alarm| alarm.reason.clone());
        own.or_else(|| self.findings.borrow().alarm.clone())
    }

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
                tracing::error!(node = self.identity.node_id, "this node must stop: {reason}");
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
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "stop the core");
        }
        self.contents.rest().await;
    }

    fn status(&self) -> Status {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = &metrics.membership_config;
        let own = self.identity.node_id;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let known = members(membership);
        let matched = |id: &u64| {
            metrics
                .replication
                .as_ref()
                .and_then(|all| all.get(id).copied().flatten())
        };
        let acked = |id: &u64| {
            metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(id).copied().flatten())
        };
        let role = match metrics.state {
            _ if *self.shared.removed().borrow() => Role::Removed,
            ServerState::Leader => Role::Leader,
            ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Follower,
            ServerState::Learner | ServerState::Shutdown if known.contains_key(&own) => Role::Learner,
            ServerState::Learner | ServerState::Shutdown => Role::Waiting,
        };
        let (state_index, state_hash, cluster_time, machine_version) = {
            let broker = self.shared.broker.read();
            (
                broker.index(),
                broker.state_hash(),
                broker.now(),
                broker.machine_version(),
            )
        };
        let disk = self.disk.lock().clone();
        let applied_index = self.shared.applied().map_or(0, |id| id.index);
        let committed_at_start = self.shared.committed_at_start.get();
        let lacks_since_start = committed_at_start.map(|committed| committed.saturating_sub(applied_index));
        Status {
            cluster_id: self.identity.cluster(),
            node_id: NodeId(own),
            role,
            term: metrics.current_term,
            leader: describe(&self.raft, metrics.current_leader),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: metrics.local_committed.map_or(0, |id| id.index),
            applied_index,
            snapshot_index: self.shared.snapshot_index.load(Ordering::Acquire),
            purged_index: metrics.purged.map_or(0, |id| id.index),
            state_index,
            state_hash,
            cluster_time,
            machine_version,
            machine_version_max: self.config.machine_version_max,
            diverged: *self.divergence.borrow(),
            behind: self
                .findings
                .borrow()
                .behind
                .or(lacks_since_start.filter(|entries| *entries > 0)),
            alarm: self.alarm(),
            log_bytes: self.store.log.log_bytes(0),
            disk_bytes: disk.iter().map(|part| part.disk_bytes).sum(),
            disk,
            uptime: self.started.elapsed(),
            members: known
                .into_iter()
                .map(|(id, member)| MemberStatus {
                    node_id: NodeId(id),
                    name: member.name,
                    client_address: member.client_address,
                    peer_address: member.peer_address,
                    voter: voters.contains(&id),
                    matched_index: matched(&id).map(|at| at.index),
                    ack_age: acked(&id).map(|at| at.elapsed()),
                    leader: metrics.current_leader == Some(id),
                })
                .collect(),
            log: self.store.log.stats(),
            journal: self.store.journal.stats(),
            snapshot_bytes: self.store.snapshots.current().map_or(0, |image| image.bytes),
            snapshot_at: match self.shared.snapshot_at.load(Ordering::Acquire) {
                0 => None,
                at => Some(Timestamp(at)),
            },
            leader_changes: self.leader_changes.load(Ordering::Relaxed),
            quorum_ack_age: metrics.last_quorum_acked.map(|at| at.elapsed()),
        }
    }
}
