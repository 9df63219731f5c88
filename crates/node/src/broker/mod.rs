//! The handle that gateways use, with one method per client operation.
//!
//! | file | purpose |
//! | --- | --- |
//! | `router` | finds the Raft groups of a queue, a publish or a settlement |
//! | `partitions` | splits a command among those groups, and joins their replies |
//! | `propose` | how a command reaches one group's leader, which authorizes it |
//! | `publisher` | keeps a publisher's order when a target changes its group |
//! | `resend` | repeats requests across changes of the leader |
//! | `moving` | repeats requests across moves of queues |
//! | `pacing` | delays costly declares and updates |
//! | `queues` | declare, update, purge, pause, delete and describe queues |
//! | `activity`, `gauges` | the counters and the gauges that monitoring agents read |
//! | `explain` | explains why a queue does not deliver |
//! | `exchanges` | declare, update, delete and describe exchanges; bindings |
//! | `builtin` | commands as a gateway builds them, and the exchanges that every vhost has |
//! | `publish` | publishes to queues and exchanges |
//! | `leasing` | pull leases and settlements |
//! | `polling` | pull leases that choose a partition |
//! | `transact` | transactions of settlements and publishes |
//! | `retries` | the check that a repeated request id has the same request |
//! | `browse` | read-only access to messages and their contents |
//! | `dead_letters` | groups dead letters by origin, reason and error |
//! | `operate` | operator actions on individual messages; redrive and its undo |
//! | `access` | vhosts, users, permissions, tokens and quotas |
//! | `policies` | sets, clears and lists policies |
//! | `schedules` | adds, changes, runs and lists schedules |
//! | `trace`, `trace_contents` | the events of messages, by id or by content |
//! | `time` | cluster time and wall time |
//! | `cluster` | status, membership, backup |
//! | `health`, `readiness` | whether this node makes progress, is ready, and is safe to stop |

mod access;
mod activity;
mod browse;
mod builtin;
mod cluster;
mod dead_letters;
mod exchanges;
mod explain;
mod gauges;
mod health;
mod leasing;
mod moving;
mod operate;
mod pacing;
mod partitions;
mod policies;
mod polling;
mod propose;
mod publish;
mod publisher;
mod queues;
mod readiness;
mod resend;
mod retries;
mod router;
mod schedules;
mod time;
mod trace;
mod trace_contents;
mod transact;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_core::Broker as State;
pub use quorate_core::browse::ErrorPattern;
pub use quorate_core::command::CopyId;
use quorate_core::ids::ZoneName;
use quorate_core::outcome::Reply;
use quorate_raft::{Consensus, ErasedArc};
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::access::AccessView;
pub use self::activity::Counter;
pub use self::browse::{Browse, BrowsedMessage, ContentFilter, Page};
pub use self::builtin::{standard_exchanges, standard_kind, undeclared};
pub use self::cluster::MembershipChange;
pub use self::dead_letters::{DeadLetterGroup, DeadLetterGroups};
pub use self::explain::Finding;
pub(crate) use self::gauges::{Head, PartitionGauges};
pub use self::gauges::{HeadReads, QueueGauges};
pub use self::leasing::{LeaseOptions, Leases, SubmittedSettle};
pub use self::operate::{Redrive, Redriven, Undone};
pub(crate) use self::propose::is_refused_by_alarm;
pub(crate) use self::publish::Encoder;
pub use self::publish::{Publication, Publish, Published, SubmittedPublishes};
pub use self::publisher::Publisher;
pub(crate) use self::publisher::Routed;
pub use self::queues::Explanation;
pub use self::readiness::CriticalGroup;
pub(crate) use self::resend::until_applied;
pub(crate) use self::schedules::last_refusal;
pub use self::schedules::{NewSchedule, ScheduleView};
pub use self::transact::Transacted;
use crate::access::{Caller, Checks, Login, Rights};
pub(crate) use crate::caller::Route;
use crate::config::{Limits, MESSAGES_PER_REQUEST_MAX};
use crate::connection::Registry;
use crate::error::BrokerError;
use crate::events::EventLog;
use crate::net::listener::{Listener, Task};
use crate::net::memory::Budget;
use crate::net::socket::{Socket, SocketInfo, Sockets};
use crate::net::stalls::Stalls;
pub use crate::pipeline::Order;
use crate::pipeline::Pipeline;
use crate::placed::Shards;
pub use crate::placed::{
    MoveMember, MoveOptions, MoveStatus, MoveView, PAUSE_MAX_DEFAULT, PlacementView, PlacementsView,
    ReplicaRole, ReplicaView, RunningMove, ShardState, ShardView,
};
pub use crate::position::{Answered, Position};
use crate::pubsub::{Peers, Subscriptions};
use crate::relay::Relays;
use crate::shard::Shard;
use crate::shard::dispatch::Dispatch;
use crate::shard::journal::Journal;
pub use crate::sites::{SitesView, StandbyView, ZoneRisk};
use crate::watermarks::Levels;

/// A handle on a node's broker that acts for [one caller](crate::access). Cheap to clone.
#[derive(Clone)]
pub struct Broker {
    node: ErasedArc<NodeState>,
    login: Arc<Login>,
    route: Route,
    /// The replica of a shard that serves this handle's calls. None is the root, which passes those for placed queues on.
    replica: Option<Arc<Shard>>,
    /// Of the connection that it acts for.
    order: Option<Arc<Order>>,
}

/// What belongs to the node, whatever Raft groups it is a member of.
struct NodeState {
    /// The group that holds all definitions, and the messages of unplaced queues.
    root: Arc<Shard>,
    /// To the root's leader.
    pipeline: Arc<Pipeline>,
    shards: Shards,
    /// From the settings.
    zone: Option<ZoneName>,
    /// Counts the connections that have published to placements.
    publishers: AtomicU64,
    limits: Limits,
    /// See [`Broker::caught_up`].
    has_caught_up: AtomicBool,
    draining: AtomicBool,
    /// Set after the attempt to transfer leadership on shutdown. Streams then end.
    closing: watch::Sender<bool>,
    sockets: Arc<Sockets>,
    subscriptions: Arc<Subscriptions>,
    connections: Registry,
    checks: Checks,
    pauses: pacing::Pauses,
    peers: Peers,
    relays: Relays,
    levels: Mutex<Levels>,
    events: EventLog,
    head_timestamps: gauges::HeadTimestamps,
}

impl Broker {
    pub(crate) fn new(
        root: Arc<Shard>,
        pipeline: Arc<Pipeline>,
        subscriptions: Arc<Subscriptions>,
        limits: Limits,
        zone: Option<ZoneName>,
    ) -> Self {
        let consensus = root.consensus.clone();
        let checks = Checks::default();
        let locally = checks.local.requires_login.clone();
        let requires_login =
            move || locally.load(Ordering::Acquire) || consensus.with_state(State::is_auth_enabled);
        let sockets = Sockets::new(limits.connection_bytes, Box::new(requires_login));
        Self {
            login: Arc::new(Login::of_node(sockets.memory.open_account())),
            node: ErasedArc::new(NodeState {
                root,
                pipeline,
                shards: Shards::default(),
                zone,
                publishers: AtomicU64::new(0),
                limits,
                has_caught_up: AtomicBool::new(false),
                draining: AtomicBool::new(false),
                closing: watch::Sender::new(false),
                sockets,
                subscriptions,
                connections: Registry::default(),
                checks,
                pauses: pacing::Pauses::default(),
                peers: Peers::default(),
                relays: Relays::default(),
                levels: Mutex::default(),
                events: EventLog::default(),
                head_timestamps: gauges::HeadTimestamps::default(),
            }),
            route: Route::Redirect,
            replica: None,
            order: None,
        }
    }

    /// Waits until the state is current, and returns the index that it includes and the caller's rights in it. The read
    /// is linearizable unless `local` is set.
    async fn begin_read(&self, local: bool) -> Result<(u64, Rights<'_>), BrokerError> {
        let index = if local {
            self.shard().check_not_diverged()?;
            self.refresh().await;
            0
        } else {
            self.read_barrier().await?
        };
        Ok((index, self.rights()?))
    }

    /// Reads the state for a caller. Also returns the log index that the read includes. `look` runs under the state's
    /// lock.
    pub(crate) async fn look<T>(
        &self,
        local: bool,
        look: impl FnOnce(&State, &Rights<'_>) -> Result<T, BrokerError>,
    ) -> Result<(u64, T), BrokerError> {
        let (index, rights) = self.begin_read(local).await?;
        self.consensus()
            .with_state(|state| Ok((index.max(state.index()), look(state, &rights)?)))
    }

    async fn read_barrier(&self) -> Result<u64, BrokerError> {
        if self.route == Route::Redirect {
            return self.shard().read_barrier(self.node.limits.request_timeout).await;
        }
        self.shard().check_not_diverged()?;
        self.shard().catch_up().await?;
        Ok(self.consensus().with_state(State::index))
    }

    /// Stops serving: new requests are refused or redirected.
    pub(crate) fn start_draining(&self) {
        self.node.draining.store(true, Ordering::Release);
        self.consensus().announce_stop();
    }

    /// Ends the streams that are still open.
    pub(crate) fn close_streams(&self) {
        self.node.closing.send_replace(true);
    }

    /// Refuses, with a redirect if possible, while the node drains or has diverged.
    pub(crate) fn check_running(&self) -> Result<(), BrokerError> {
        if self.is_draining() {
            return Err(self.shard().redirect_or(BrokerError::ShuttingDown));
        }
        self.shard().check_not_diverged()
    }

    /// [`check_running`](Self::check_running) for a client's request, which a standby refuses too.
    pub(crate) fn check_serving(&self) -> Result<(), BrokerError> {
        // During a switch, a standby's replica can still lead a shard.
        if self.is_standby() && !self.is_bound_to_replica() {
            return Err(self.shard().redirect_or(BrokerError::NoLeader));
        }
        self.check_running()
    }

    /// [`check_serving`](Self::check_serving) for a client that cannot follow a redirect.
    pub(crate) fn check_open(&self) -> Result<(), BrokerError> {
        self.check_serving().map_err(|error| match error {
            BrokerError::NotLeader(_) | BrokerError::NoLeader if self.is_standby() => BrokerError::Standby,
            BrokerError::NotLeader(_) => BrokerError::ShuttingDown,
            error => error,
        })
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.node.draining.load(Ordering::Acquire)
    }

    pub(crate) fn acting_for(&self, login: Login, route: Route) -> Self {
        Self {
            node: self.node.clone(),
            login: Arc::new(login),
            route,
            replica: self.replica.clone(),
            order: None,
        }
    }

    /// A handle for a connection. Its clones share one [`Order`].
    pub(crate) fn with_order(self) -> Self {
        Self {
            order: Some(Arc::default()),
            ..self
        }
    }

    pub(crate) fn order(&self) -> Option<&Arc<Order>> {
        self.order.as_ref()
    }

    /// The node's own handle, on the root.
    pub(crate) fn of_node(&self) -> Self {
        Self {
            replica: None,
            ..self.acting_for(Login::of_node(self.memory().open_account()), Route::Redirect)
        }
    }

    pub(crate) fn bound_to(&self, replica: Arc<Shard>) -> Self {
        Self {
            replica: Some(replica),
            ..self.clone()
        }
    }

    pub(crate) fn is_bound_to_replica(&self) -> bool {
        self.replica.is_some()
    }

    /// Whether requests keep the ids that their caller gave them.
    pub(crate) fn uses_callers_ids(&self) -> bool {
        self.route == Route::Redirect
    }

    /// Publishers take the partitions in turn. Each node starts at another one.
    pub(crate) fn next_publisher(&self) -> u64 {
        let members = self.consensus().status().members;
        let rank = members.iter().position(|member| member.node_id == self.node_id());
        rank.unwrap_or(0) as u64 + self.node.publishers.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns when the node ends its streams.
    pub(crate) async fn until_closing(&self) {
        // The sender is in `self`, so this cannot fail.
        let _ = self.node.closing.subscribe().wait_for(|closing| *closing).await;
    }

    pub(crate) fn zone(&self) -> Option<&ZoneName> {
        self.node.zone.as_ref()
    }

    pub(crate) fn shards(&self) -> &Shards {
        &self.node.shards
    }

    /// The Raft group of definitions and permissions.
    pub(crate) fn root(&self) -> &Arc<Shard> {
        &self.node.root
    }

    pub(crate) fn login_state(&self) -> &Login {
        &self.login
    }

    pub(crate) fn caller(&self) -> &Arc<Caller> {
        &self.login.caller
    }

    pub(crate) fn route(&self) -> Route {
        self.route
    }

    pub(crate) fn checks(&self) -> &Checks {
        &self.node.checks
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.node.peers
    }

    pub(crate) fn relays(&self) -> &Relays {
        &self.node.relays
    }

    /// As the watermarks last measured them.
    pub(crate) fn levels(&self) -> &Mutex<Levels> {
        &self.node.levels
    }

    pub(crate) fn event_log(&self) -> &EventLog {
        &self.node.events
    }

    pub(crate) fn stalls(&self) -> &Stalls {
        &self.node.sockets.stalls
    }

    pub(crate) fn memory(&self) -> &Arc<Budget> {
        &self.node.sockets.memory
    }

    /// The node's listeners and client sockets.
    #[must_use]
    pub fn sockets(&self) -> &Arc<Sockets> {
        &self.node.sockets
    }

    /// Gives each client of a listener a task with its anonymous handle, until `shutdown` resolves and they have ended.
    #[must_use]
    pub fn serve(
        self,
        listener: Listener,
        protocol: &'static str,
        shutdown: Task,
        serve: Box<dyn Fn(Self, Socket) -> Task + Send>,
    ) -> Task {
        let sockets = self.sockets().clone();
        let serve = move |socket| serve(self.for_socket(&socket), socket);
        listener.serve(sockets, protocol, shutdown, Box::new(serve))
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.node.connections
    }

    /// The Raft group that serves this handle's calls.
    pub(crate) fn shard(&self) -> &Arc<Shard> {
        self.replica.as_ref().unwrap_or(&self.node.root)
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.shard().consensus
    }

    /// The caller's socket. The default if it has none.
    #[must_use]
    pub fn socket_info(&self) -> SocketInfo {
        self.socket().map(|socket| socket.info()).unwrap_or_default()
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.shard().deadline()
    }

    pub(crate) fn root_pipeline(&self) -> &Arc<Pipeline> {
        &self.node.pipeline
    }

    pub(crate) fn dispatch(&self) -> &Arc<Dispatch> {
        self.shard().dispatch()
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.node.subscriptions
    }

    pub(crate) fn journal(&self) -> &Arc<Journal> {
        &self.shard().observers.journal
    }
}

/// Checks that a count is at least one and within the limit for one request.
pub(crate) fn check_count(field: &'static str, count: usize) -> Result<(), BrokerError> {
    if (1..=MESSAGES_PER_REQUEST_MAX).contains(&count) {
        return Ok(());
    }
    let problem = format!("1 to {MESSAGES_PER_REQUEST_MAX}, not {count}");
    Err(BrokerError::Invalid { field, problem })
}

/// A reply of another kind than the command's is the stored outcome of an earlier request with the same id.
pub(crate) fn unexpected(reply: &Reply) -> BrokerError {
    tracing::debug!(?reply, "a request id was reused");
    retries::reused()
}
