//! Starts, drains and stops a node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_core::ids::UserName;
use quorate_raft::Consensus;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::broker::Broker;
use crate::config::Config;
use crate::error::BrokerError;
use crate::pipeline::Pipeline;
use crate::pubsub::Subscriptions;
use crate::schedule::scheduler;
use crate::shard::Shard;
use crate::shard::dispatch::Dispatch;
use crate::shard::observers::Observers;
use crate::shard::{liveness, stats};
use crate::watermarks::{Watermarks, memory_limit};
use crate::{connection, monitoring, peer_service, placed};

pub use quorate_raft::{Failure, StartError};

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
        Box::pin(Self::open_and_join(config))
    }

    async fn open_and_join(config: Config) -> Result<Self, StartError> {
        let (dispatch, unclaimed) = Dispatch::new();
        // The peer listener starts before the broker exists, and refuses forwarded calls until then.
        let forwarded = Arc::new(OnceLock::new());
        let extra = tonic::service::Routes::new(peer_service::Service(forwarded.clone()).into_server());
        let watermarks = Watermarks::new(&config);
        let settings = config.clone();
        let mut raft = quorate_raft::Config {
            recovery: config.recovery,
            data_dir: config.data_dir,
            listen: config.peer_listen,
            advertise_peer: config.peer_advertise,
            client_address: config.client_advertise,
            name: config.name.clone(),
            peers: config.peers,
            is_standalone: config.is_standalone,
            auto_join: config.auto_join,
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
        let broker = Broker::new(root.clone(), pipeline, subscriptions, limits, config.zone);
        let replicas = match placed::Replicas::new(broker.clone(), &settings, has_resources).await {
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
        let _ = forwarded.set(broker.clone());

        let down_after = config.node_down_after;
        let mut tasks = Vec::from_iter(
            root.tasks(&root.consensus, down_after)
                .into_iter()
                .map(tokio::spawn),
        );
        tasks.extend([
            tokio::spawn(crate::dead_letters::run(broker.clone(), config.amqp_routing)),
            tokio::spawn(scheduler::run(broker.clone())),
            tokio::spawn(crate::sites::run(broker.clone())),
            tokio::spawn(commands.run(broker.clone(), None)),
            tokio::spawn(broker.sockets().clone().supervise()),
            tokio::spawn(connection::supervise(broker.clone(), down_after)),
            tokio::spawn(liveness::watch_processes(root.clone())),
            tokio::spawn(liveness::release_unclaimed(root.clone(), unclaimed)),
        ]);
        tasks.extend(placed::spawn(&broker, replicas));
        if has_resources {
            tasks.extend([
                tokio::spawn(stats::follow_progress(root)),
                tokio::spawn(monitoring::record_history(
                    broker.clone(),
                    watermarks.memory_max(),
                )),
                tokio::spawn(monitoring::watch_cluster(broker.clone(), config.name)),
                tokio::spawn(broker.clone().sample_activity()),
                tokio::spawn(watermarks.watch(broker.clone())),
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
        self.broker.consensus().peer_addr()
    }

    /// Resolves with the reason when the node must stop.
    pub async fn failed(&self) -> Failure {
        let mut of_replica = self.broker.shards().failure.subscribe();
        tokio::select! {
        biased;
        failure = self.broker.consensus().failed() => failure,
        Ok(failure) = of_replica.wait_for(Option::is_some) => failure.clone().expect("it was waited for"),
        }
    }

    /// Shuts down gracefully: refuses new requests, tries to transfer leadership before the deadline, and
    /// ends client streams. In-flight calls finish.
    #[inline(never)]
    pub fn drain(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let until = Instant::now() + deadline;
            self.broker.start_draining();
            let groups = self.broker.in_replicas().into_iter().chain([self.broker()]);
            join_all(groups.map(async |group| hand_over(group.consensus(), until).await)).await;
            self.broker.close_streams();
        })
    }

    /// Leaves consensus and closes the store. No call succeeds afterwards.
    pub async fn stop(self) {
        for task in &self.tasks {
            task.abort();
        }
        self.broker.stop_shards().await;
        self.broker.consensus().shutdown().await;
    }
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
