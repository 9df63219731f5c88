//! Starts, drains and stops a node.

mod peer_service;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_core::ids::UserName;
use quorate_raft::Consensus;
pub use quorate_raft::{Failure, StartError};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::access::Access;
use crate::broker::{Broker, Services};
use crate::common::config::Config;
use crate::common::error::BrokerError;
use crate::controllers::dead_letters::DeadLetterRouter;
use crate::controllers::placed::Lifetimes;
use crate::controllers::replicas::Replicas;
use crate::controllers::schedule::Scheduler;
use crate::controllers::watermarks::{Watermarks, memory_limit};
use crate::groups::{Pipeline, RaftGroups, send_reports};
use crate::monitoring;
use crate::net::tls::ClusterSecrets;
use crate::services::channels::Subscriptions;
use crate::shard::dispatch::Dispatch;
use crate::shard::observers::Observers;
use crate::shard::{Shard, liveness, stats};

/// A node expects this many voters, unless its settings list fewer peers.
const VOTERS_TO_SURVIVE_A_LOSS: usize = 3;

/// A running node. Dropping it does not stop it; see [`drain`](Self::drain).
pub struct Node {
    broker: Broker,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Node {
    /// Opens the data directory and takes part in the cluster.
    // Boxed so that the node's tasks are compiled here once, not in each caller.
    #[inline(never)]
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_with_secrets(config, ClusterSecrets::default())
    }

    /// [`start`](Self::start), for a node whose [transport](crate::listener::PeerTransport) has these secrets.
    #[inline(never)]
    pub fn start_with_secrets(
        config: Config,
        secrets: ClusterSecrets,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open_and_join(config, secrets))
    }

    async fn open_and_join(config: Config, secrets: ClusterSecrets) -> Result<Self, StartError> {
        let (dispatch, unclaimed) = Dispatch::new();
        // The peer listener starts before the broker exists, and refuses forwarded calls until then.
        let forwarded = Arc::new(OnceLock::new());
        let extra = tonic::service::Routes::new(peer_service::Service(forwarded.clone()).into_server());
        let watermarks = Watermarks::new(&config);
        let settings = config.clone();
        let voters_wanted = match config.peers.len() {
            0 => VOTERS_TO_SURVIVE_A_LOSS,
            listed => listed.min(VOTERS_TO_SURVIVE_A_LOSS),
        };
        let mut raft = quorate_raft::Config {
            recovery: config.recovery,
            data_dir: config.data_dir,
            listen: config.peer_listen,
            advertise_peer: config.peer_advertise,
            client_address: config.client_advertise,
            name: config.name.clone(),
            peers: config.peers,
            is_standalone: config.is_standalone,
            has_default_name: config.has_default_name,
            auto_join: config.auto_join,
            requires_login: config.requires_login,
            peer_dial: config.peer_dial,
            heartbeat: config.heartbeat,
            election_timeout_min: config.election_timeout_min,
            election_timeout_max: config.election_timeout_max,
            snapshot_log_bytes: config.snapshot_log_bytes,
            log_keep_bytes: config.log_keep_bytes,
            log_keep_entries: config.log_keep_entries,
            machine_version_max: config.machine_version_max,
            transport: config.transport,
            clock: config.clock,
            ..quorate_raft::Config::default()
        };
        raft.storage.log_engine = config.log_engine;
        raft.storage.journal_bytes = config.journal_bytes;
        raft.storage.journal_age = config.journal_age;
        #[cfg(feature = "simulation")]
        let has_resources = {
            raft.storage.disk = config.disk;
            raft.storage.disk.is_none()
        };
        #[cfg(not(feature = "simulation"))]
        let has_resources = true;
        if has_resources {
            raft.fit_to_machine(watermarks.memory_max() as u64)?;
        }
        let subscriptions = Arc::new(Subscriptions::default());
        let subscribed = subscriptions.clone();
        let observers = Observers::new(
            dispatch,
            Arc::default(),
            config.audit.clone(),
            Box::new(move |it| subscribed.applied(it)),
        );
        let observers = Arc::new(observers);
        let consensus = Consensus::start(raft, observers.clone(), extra).await?;
        observers.start(consensus.node_id());
        let (pipeline, commands) = Pipeline::new();
        let mut limits = config.limits;
        let machine = memory_limit().and_then(|bytes| bytes.try_into().ok());
        limits.fit(watermarks.memory_max(), machine.unwrap_or(usize::MAX));
        let root = Shard::start(consensus, observers, &limits);
        let access = Access::new(root.clone(), config.logins, secrets);
        let groups = RaftGroups::new(root.clone(), pipeline, limits, access);
        let services = Arc::new(Services::new(
            groups.clone(),
            subscriptions,
            config.zone,
            voters_wanted,
        ));
        let broker = Broker::new(services.clone());
        let replicas = match Replicas::new(groups.clone(), &settings, has_resources).await {
            Ok(replicas) => replicas,
            Err(error) => {
                Self {
                    broker,
                    tasks: Vec::new(),
                }
                .stop()
                .await;
                return Err(error);
            }
        };
        forwarded.get_or_init(|| services.clone());

        let down_after = config.node_down_after;
        let mut tasks = Vec::from_iter(
            root.tasks(&root.consensus, down_after)
                .into_iter()
                .map(tokio::spawn),
        );
        let dead_letters = DeadLetterRouter {
            member: groups.root_member(),
            amqp_routing: config.amqp_routing,
        };
        tasks.extend([
            tokio::spawn(dead_letters.run()),
            tokio::spawn(crate::controllers::streams::keep_streams(groups.root_member())),
            tokio::spawn(Scheduler::new(&groups).run()),
            spawn(&services, |it| async move { it.sites.run().await }),
            tokio::spawn(commands.run(groups.clone(), None)),
            tokio::spawn(groups.sockets().clone().supervise()),
            spawn(
                &services,
                |it| async move { it.registry.supervise(down_after).await },
            ),
            tokio::spawn(liveness::watch_processes(root.clone())),
            tokio::spawn(liveness::release_unclaimed(root.clone(), unclaimed)),
            // These sleep until there is a placement.
            tokio::spawn(replicas.run()),
            tokio::spawn(send_reports(groups.clone())),
            spawn(&services, |it| async move { it.placements.run().await }),
            spawn(&services, |it| async move { it.mover.run().await }),
            spawn(&services, |it| async move { it.summaries.follow().await }),
            tokio::spawn(Lifetimes::new(&groups).run()),
        ]);
        if has_resources {
            tasks.extend([
                tokio::spawn(stats::follow_progress(root)),
                tokio::spawn(crate::controllers::issuers::keep_keys_current(groups.clone())),
                tokio::spawn(monitoring::record_history(
                    broker.clone(),
                    watermarks.memory_max(),
                )),
                tokio::spawn(monitoring::watch_cluster(broker.clone(), config.name)),
                spawn(&services, |it| async move { it.sample_activity().await }),
                spawn(&services, |services| async move {
                    services.readers.measure_lags(&services.groups).await;
                }),
                tokio::spawn(watermarks.watch(groups, services.levels.clone())),
            ]);
        }
        Ok(Self { broker, tasks })
    }

    /// The handle for gateways. It acts for an anonymous caller.
    #[must_use]
    pub fn broker(&self) -> Broker {
        self.broker.clone()
    }

    /// Makes a user an administrator with this password, for an operator who is locked out. It takes effect once the
    /// cluster has a leader.
    #[inline(never)]
    pub fn reset_admin(
        &self,
        name: UserName,
        password: Vec<u8>,
    ) -> BoxFuture<'static, Result<(), BrokerError>> {
        let broker = self.broker();
        Box::pin(async move { broker.reset_admin(name, &password).await })
    }

    /// Where the peer listener is bound.
    #[must_use]
    pub fn peer_addr(&self) -> std::net::SocketAddr {
        self.broker.root().consensus.peer_addr()
    }

    /// Resolves with the reason when the node must stop.
    pub async fn failed(&self) -> Failure {
        let mut of_replica = self.broker.groups().shards().failure.subscribe();
        tokio::select! {
        biased;
        failure = self.broker.root().consensus.failed() => failure,
        Ok(failure) = of_replica.wait_for(Option::is_some) => failure.clone().expect("it was waited for"),
        }
    }

    /// Shuts down gracefully: refuses new requests, tries to transfer leadership before the deadline, and
    /// ends client streams. In-flight calls finish.
    #[inline(never)]
    pub fn drain(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let until = Instant::now() + deadline;
            self.broker.groups().start_draining();
            let groups = self
                .broker
                .groups()
                .replicas()
                .into_iter()
                .chain([self.broker.groups().root_member()]);
            join_all(groups.map(async |group| hand_over(group.consensus(), until).await)).await;
            self.broker.groups().close_streams();
        })
    }

    /// Leaves consensus and closes the store. No call succeeds afterwards.
    pub async fn stop(self) {
        for task in &self.tasks {
            task.abort();
        }
        self.broker.groups().stop_shards().await;
        self.broker.root().consensus.shutdown().await;
    }
}

/// Starts the task of a service.
fn spawn<F>(services: &Arc<Services>, run: impl FnOnce(Arc<Services>) -> F) -> tokio::task::JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    tokio::spawn(run(services.clone()))
}

/// Transfers the leadership of one Raft group, if this node has it.
async fn hand_over(consensus: &Consensus, until: Instant) {
    let (mut leadership, shard) = (consensus.leadership(), consensus.shard().0);
    if !leadership.borrow().leading {
        return;
    }
    match consensus.transfer_leader(None).await {
        Ok(()) => match tokio::time::timeout_at(until, leadership.wait_for(|now| !now.leading)).await {
            Ok(_) => info!(shard, "leadership handed over"),
            Err(_) => warn!(shard, "leadership was not taken over in time"),
        },
        Err(error) => warn!(shard, %error, "leadership could not be handed over"),
    }
}
