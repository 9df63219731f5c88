//! The Raft groups of the cluster, as one node sees them: its replicas, its links to their leaders, and their health.
//!
//! The root holds all definitions. A shard holds one partition of the queues of a placement; ADR 0052 has the design. A node
//! needs no replica to use a shard: it finds the shard in its copy of the root's state, and sends the request to the shard's
//! leader. A replica runs the same code as the root, through a [`Member`]. Permissions are always those in the root's state.
//!
//! This layer knows neither logins nor sessions. A command carries only its [caller](crate::common::caller).
//!
//! | file | purpose |
//! | --- | --- |
//! | `member` | this node's member of one group, and whether it serves |
//! | `thread` | keeps a long apply in one shard from delaying the others |
//! | `router` | finds the groups of a queue, a publish or a settlement |
//! | `ids` | makes message ids and positions unique across shards |
//! | `link` | the leader and the pipeline of one shard |
//! | `pipeline` | sends commands to a group's leader, in order and exactly once |
//! | `publisher` | keeps a publisher's order when a target changes its group |
//! | `resend` | repeats requests across changes of the leader |
//! | `moving` | repeats requests across moves of queues |
//! | `admission` | on a leader, the checks of every request of a client |
//! | `propose` | on a leader, authorizes and proposes the requests of other nodes |
//! | `fence` | lets a group answer only for what it owns |
//! | `retries` | the check that a repeated request id has the same request |
//! | `reports`, `dirs` | tells every node the leaders, the health and the directories of all shards |
//! | `room` | the memory and disk that a node has left, and that a replica needs |
//! | `quotas` | the byte quotas, which count the messages of all groups |
//! | `health` | whether this node makes progress |
//! | `superseded` | finds the copies that may have messages which the cluster lacks |
//! | `backup` | collects the snapshots of all groups |
//! | `counter` | counts what clients do on this node |
//! | `wire` | the encoding of calls between nodes |

mod admission;
mod backup;
mod counter;
mod dirs;
mod fence;
mod health;
mod ids;
mod link;
mod member;
mod moving;
mod pipeline;
mod propose;
mod publisher;
mod quotas;
mod reports;
mod resend;
mod retries;
mod room;
mod router;
mod superseded;
mod survey;
mod thread;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use quorate_core::ids::{NodeId, ShardId, Timestamp};
use quorate_core::placement::Placements;
use quorate_core::{StateMachine, WallOffset};
use quorate_raft::{ErasedArc, Failure, Status};
use tokio::sync::watch;

pub(crate) use self::admission::is_refused_by_alarm;
pub use self::counter::Counter;
pub(crate) use self::dirs::{Dir, Dirs, Log};
pub(crate) use self::fence::follow_outages;
pub(crate) use self::ids::Partition;
pub(crate) use self::link::Link;
pub(crate) use self::member::Member;
pub(crate) use self::pipeline::{COMMAND_BYTES, Pipeline, Place, Routing, SHARD_WITHIN, Sender, Submitter};
pub use self::pipeline::{Order, Pending};
pub use self::publisher::Publisher;
pub(crate) use self::reports::{Lags, NodeReport, describe_replica, send_reports};
pub(crate) use self::resend::until_applied;
pub(crate) use self::room::{Need, Room};
pub(crate) use self::router::Parts;
use self::superseded::SupersededCopies;
pub use self::superseded::{SUPERSEDED_PREFIX, UNUSED_PREFIX};
pub(crate) use self::thread::Thread;
use crate::access::Access;
use crate::common::config::Limits;
use crate::net::growth::Growth;
use crate::net::socket::Sockets;
use crate::shard::Shard;

/// A handle on the Raft groups of this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RaftGroups(ErasedArc<Shared>);

struct Shared {
    /// The group that holds all definitions, and the messages of unplaced queues.
    root: Arc<Shard>,
    /// To the root's leader.
    pipeline: Arc<Pipeline>,
    shards: Shards,
    superseded: SupersededCopies,
    access: Arc<Access>,
    sockets: Arc<Sockets>,
    limits: Limits,
    /// Counts the connections that have published to placements.
    publishers: AtomicU64,
    /// This node is past its watermark of disk space or memory.
    is_past_watermark: AtomicBool,
    draining: AtomicBool,
    /// Set after the attempt to transfer leadership on shutdown. Streams then end.
    closing: watch::Sender<bool>,
}

impl RaftGroups {
    /// The caller must run the task of the root's pipeline.
    pub(crate) fn new(root: Arc<Shard>, pipeline: Arc<Pipeline>, limits: Limits, access: Access) -> Self {
        let access = Arc::new(access);
        let requires_login = {
            let (access, consensus) = (access.clone(), root.consensus.clone());
            move || consensus.with_state(|state| access.enforces_access(state))
        };
        Self(ErasedArc::new(Shared {
            root,
            pipeline,
            shards: Shards::default(),
            superseded: SupersededCopies::default(),
            access,
            sockets: Sockets::new(limits.connection_bytes, Box::new(requires_login)),
            limits,
            publishers: AtomicU64::new(0),
            is_past_watermark: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            closing: watch::Sender::new(false),
        }))
    }

    /// The Raft group of definitions and permissions.
    pub(crate) fn root(&self) -> &Arc<Shard> {
        &self.0.root
    }

    pub(crate) fn shards(&self) -> &Shards {
        &self.0.shards
    }

    pub(crate) fn superseded(&self) -> &SupersededCopies {
        &self.0.superseded
    }

    pub(crate) fn access(&self) -> &Arc<Access> {
        &self.0.access
    }

    pub(crate) fn growth(&self) -> &Arc<Growth> {
        &self.sockets().growth
    }

    pub(crate) fn sockets(&self) -> &Arc<Sockets> {
        &self.0.sockets
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// The time of this node's wall clock.
    pub(crate) fn local_time(&self) -> Timestamp {
        Timestamp(self.root().consensus.clock().wall_ms())
    }

    /// A node past a watermark reports that it should get no leadership.
    pub(crate) fn set_past_watermark(&self, is_past: bool) {
        self.0.is_past_watermark.store(is_past, Ordering::Relaxed);
    }

    /// Stops serving: new requests are refused or redirected.
    pub(crate) fn start_draining(&self) {
        self.0.draining.store(true, Ordering::Release);
        self.root().consensus.announce_stop();
    }

    /// Ends the streams that are still open.
    pub(crate) fn close_streams(&self) {
        self.0.closing.send_replace(true);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.0.draining.load(Ordering::Acquire)
    }

    /// Returns when the node ends its streams.
    pub(crate) async fn until_closing(&self) {
        #[expect(clippy::let_underscore_must_use, reason = "the sender is in `self`")]
        let _ = self.0.closing.subscribe().wait_for(|closing| *closing).await;
    }

    /// Whether there has been a placement. It takes no lock.
    #[inline]
    pub(crate) fn has_placements(&self) -> bool {
        self.root().observers.has_placements.load(Ordering::Relaxed)
    }

    pub(crate) fn look_at_root<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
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

    pub(crate) async fn wait_for_a_placement(&self) {
        #[expect(clippy::let_underscore_must_use, reason = "the sender is in `self`")]
        let _ = self.placement_changes().wait_for(|index| *index > 0).await;
    }

    /// Stops the pipelines and the replicas, and closes their stores.
    pub(crate) async fn stop_shards(&self) {
        self.shards().links.write().clear();
        let replicas = std::mem::take(&mut *self.shards().replicas.write());
        futures_util::future::join_all(replicas.values().map(|replica| replica.consensus.shutdown())).await;
        self.shards().threads.lock().clear();
    }

    /// The root's cluster time as wall time.
    pub(crate) fn wall_time(&self) -> Timestamp {
        self.wall_offset().to_wall(self.root().time())
    }

    /// Converts the times of all Raft groups, which share the root's cluster time.
    pub(crate) fn wall_offset(&self) -> WallOffset {
        self.root().observers.wall_offset()
    }

    /// A leader that a switch makes a standby serves until it has handed over.
    #[inline]
    pub(crate) fn is_standby(&self) -> bool {
        self.root().observers.is_standby.load(Ordering::Relaxed) && !self.root().is_leading()
    }

    /// The members that may have replicas of shards: the voters, or those that a switch leads to.
    pub(crate) fn active_nodes(&self) -> Vec<NodeId> {
        let promoted = self
            .look_at_root(|state| state.sites().switching_to.clone())
            .unwrap_or_default();
        let members = self.root().consensus.status().members.into_iter();
        let active = members.filter(|it| !it.standby && (it.voter || promoted.contains(&it.node_id)));
        active.map(|it| it.node_id).collect()
    }

    /// This node's view of itself and the cluster.
    pub(crate) fn status(&self) -> Status {
        let mut status = self.root().consensus.status();
        if let disk_bytes @ 1.. = self.disk_bytes_of_replicas() {
            status.disk_bytes += disk_bytes;
            status.disk.push(quorate_raft::DiskUse {
                name: "shards",
                disk_bytes,
                live_bytes: None,
            });
        }
        status
    }

    /// This node's id.
    pub(crate) fn node_id(&self) -> NodeId {
        self.root().consensus.node_id()
    }
}

/// What a node keeps for all shards.
pub(crate) struct Shards {
    /// The replicas that run here.
    pub(crate) replicas: RwLock<BTreeMap<ShardId, Arc<Shard>>>,
    links: RwLock<BTreeMap<ShardId, link::Connected>>,
    pub(crate) reports: reports::Reports,
    /// They outlive the task that starts them, so that a stopping node can close its replicas.
    pub(crate) threads: Mutex<BTreeMap<ShardId, thread::Thread>>,
    /// Set when a replica has failed, which stops the node.
    pub(crate) failure: watch::Sender<Option<Failure>>,
}

impl Default for Shards {
    fn default() -> Self {
        Self {
            replicas: RwLock::default(),
            links: RwLock::default(),
            reports: reports::Reports::default(),
            threads: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }
}
