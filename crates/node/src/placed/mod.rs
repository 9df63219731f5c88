//! Placed queues: their messages are in shards, which are further Raft groups. ADR 0052 has the design.
//!
//! A node plays up to two parts for a shard. As the *origin* of a client's request it needs no replica: it finds the
//! shard in its copy of the root's state, and sends the request to the shard's leader. As a *replica* it runs the same
//! code as for the root, through a [`Broker`] handle that is bound to that replica. Permissions are always those in the
//! root's state.
//!
//! | file | part | purpose |
//! | --- | --- | --- |
//! | `link` | origin | the leader and the pipeline of one shard |
//! | `queues`, `messages` | origin | merges the partitions' counts; browses and redrives the messages of any queue |
//! | `empty` | origin | shows that a queue is empty, for a delete with `if_empty` |
//! | `ids` | both | makes message ids and positions unique across shards |
//! | `queries`, `wire` | both | the reads that a replica serves, and their encoding |
//! | `reports` | both | tells every node the leaders and the health of all shards |
//! | `backup` | both | collects the shards' snapshots |
//! | `replicas` | replica | opens, stops and deletes the replicas that the root assigns to this node |
//! | `thread` | replica | keeps a long apply in one shard from delaying the others |
//! | `leader` | replica | applies the root's definitions and its wanted members to a shard |
//! | `shares` | replica | divides the limits of a queue among its partitions |
//! | `planner`, `controller` | root's leader | decides where replicas go, one move at a time |
//! | `recovery` | root's leader | chooses the replica from which a shard without a majority continues |
//! | `moves`, `mover` | root's leader | the operator's calls for moves of queues, and the task that copies them |
//! | `lifetimes` | root's leader | tells the root of outages, and deletes the backlog queues that have become empty |
//! | `readiness` | any | tells whether this node's replicas have caught up, and whether a shard is being repaired |
//! | `status` | any | describes placements, and what a shard needs from an operator |

mod backup;
mod controller;
mod dirs;
mod empty;
mod ids;
mod leader;
mod lifetimes;
mod link;
mod messages;
mod mover;
mod moves;
mod planner;
mod queries;
mod queues;
mod readiness;
mod recovery;
mod replicas;
mod reports;
mod shares;
mod status;
mod thread;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, RwLock};
use quorate_core::Broker as State;
use quorate_core::ids::ShardId;
use quorate_core::placement::Placements;
use quorate_raft::Failure;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) use self::empty::DeleteIfEmpty;
pub(crate) use self::ids::Partition;
pub(crate) use self::link::{Link, PATIENCE};
pub use self::moves::{MoveMember, MoveOptions, MoveStatus, MoveView, PAUSE_MAX_DEFAULT, RunningMove};
pub(crate) use self::planner::Zone;
pub(crate) use self::queues::nonzero_if_partial;
pub(crate) use self::replicas::Replicas;
pub use self::status::{PlacementView, PlacementsView, ReplicaRole, ReplicaView, ShardState, ShardView};
use crate::broker::Broker;
use crate::shard::Shard;

/// What a node keeps for all shards.
pub(crate) struct Shards {
    /// The replicas that run here.
    replicas: RwLock<BTreeMap<ShardId, Arc<Shard>>>,
    links: RwLock<BTreeMap<ShardId, link::Connected>>,
    reports: reports::Reports,
    summaries: Mutex<queues::Summaries>,
    progress: Mutex<mover::Progress>,
    /// They outlive the task that starts them, so that a stopping node can close its replicas.
    threads: Mutex<BTreeMap<ShardId, thread::Thread>>,
    /// Set when a replica has failed, which stops the node.
    pub(crate) failure: watch::Sender<Option<Failure>>,
}

/// Aborts its task when it is dropped.
pub(crate) struct Task<T = ()>(pub(crate) JoinHandle<T>);

impl Default for Shards {
    fn default() -> Self {
        Self {
            replicas: RwLock::default(),
            links: RwLock::default(),
            reports: reports::Reports::default(),
            summaries: Mutex::default(),
            progress: Mutex::default(),
            threads: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }
}

impl Task {
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(tracing::Instrument::in_current_span(task)))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The tasks of a node for shards. Each sleeps until there is a placement.
pub(crate) fn spawn(broker: &Broker, replicas: Replicas) -> [JoinHandle<()>; 6] {
    [
        tokio::spawn(replicas.run()),
        tokio::spawn(reports::run(broker.clone())),
        tokio::spawn(controller::run(broker.clone())),
        tokio::spawn(mover::run(broker.clone())),
        tokio::spawn(queues::follow(broker.clone())),
        tokio::spawn(lifetimes::run(broker.clone())),
    ]
}

impl Broker {
    /// Whether there has been a placement. It takes no lock.
    #[inline]
    pub(crate) fn has_placements(&self) -> bool {
        self.root().observers.has_placements.load(Ordering::Relaxed)
    }

    pub(crate) fn look_at_root<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.root().consensus.with_state(look)
    }

    pub(crate) fn look_at_placements<T>(&self, look: impl FnOnce(&Placements) -> T) -> T {
        self.look_at_root(|state| look(state.placements()))
    }

    /// The shards that may hold messages.
    pub(crate) fn ready_shards(&self) -> Vec<ShardId> {
        self.look_at_placements(|all| {
            let ready = all.shards.iter().filter(|(_, record)| record.is_ready);
            ready.map(|(shard, _)| *shard).collect()
        })
    }

    /// Signals each change of the placements or of their definitions.
    pub(crate) fn placement_changes(&self) -> watch::Receiver<u64> {
        self.root().observers.placements_changed_at.subscribe()
    }

    async fn wait_for_a_placement(&self) {
        // The sender is in `self`, so this cannot fail.
        let _ = self.placement_changes().wait_for(|index| *index > 0).await;
    }

    /// This handle, bound to this node's replica of a shard.
    pub(crate) fn in_replica(&self, shard: ShardId) -> Option<Self> {
        let replica = self.shards().replicas.read().get(&shard).cloned();
        replica.map(|replica| self.bound_to(replica))
    }

    /// [`in_replica`](Self::in_replica) for any Raft group. Every node is a member of the root.
    pub(crate) fn in_member(&self, shard: ShardId) -> Option<Self> {
        match shard {
            ShardId::ROOT => Some(self.clone()),
            _ => self.in_replica(shard),
        }
    }

    /// This handle, bound to each replica of this node.
    pub(crate) fn in_replicas(&self) -> Vec<Self> {
        let replicas = self.shards().replicas.read();
        replicas
            .values()
            .map(|replica| self.bound_to(replica.clone()))
            .collect()
    }

    /// Stops the pipelines and the replicas, and closes their stores.
    pub(crate) async fn stop_shards(&self) {
        self.shards().links.write().clear();
        let replicas = std::mem::take(&mut *self.shards().replicas.write());
        futures_util::future::join_all(replicas.values().map(|replica| replica.consensus.shutdown())).await;
        self.shards().threads.lock().clear();
    }
}
