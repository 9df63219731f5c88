//! One node of a cluster: the [`Broker`] handle that every gateway uses.
//!
//! A gateway turns a protocol into calls on [`Broker`]. The broker turns calls into commands, batches
//! commands into log entries, and turns the state machine's output into results and deliveries.
//!
//! | file | purpose |
//! | --- | --- |
//! | [`broker`] | the handle, with one method per client operation |
//! | [`connection`] | a client connection, for the protocols that every node serves |
//! | `pipeline` | sends the commands of those connections to the leader, in order and exactly once |
//! | [`pubsub`] | pub/sub channels without consensus, and their bridge to queues |
//! | [`relay`] | connections to the native API of any node, for administration over HTTP |
//! | [`access`] | authentication and authorization |
//! | [`admin`] | the first step of every administrative request, and audit lines |
//! | [`listener`], [`tls`] | accept connections, with a connection limit and TLS |
//! | [`socket`], [`memory`] | the login deadline, liveness and memory budget of every client's socket |
//! | `shard` | what the node keeps for a Raft group |
//! | `placed` | queues whose messages are in further Raft groups: routing, replicas and their moves |
//! | `batcher` | merges the requests of all clients into log entries (group commit) |
//! | `position`, `counters` | the log position of a request, and counts of proposed entries |
//! | `work`, `budget` | the cost of a command, and byte budgets for waiting requests |
//! | `watermarks` | raises an alarm when disk or memory run short |
//! | [`resources`] | this node's limits, alarms and listeners, for monitoring |
//! | `stalls` | detects pauses of this process |
//! | `leadership` | commits the first entry of a leadership |
//! | `request_ids` | request ids for calls that the node retries itself |
//! | `clock` | cluster time of a leadership: quorum median, then monotonic |
//! | `dispatch` | delivers the effects that are addressed to this node |
//! | [`session`] | the consumers and leases of a connection, and the delivery loop |
//! | `observers` | passes applied entries to dispatch, journal, metrics, pub/sub and audit log |
//! | `ticker` | proposes a `Tick` when a deadline is due |
//! | [`schedule`] | computes the times of schedules, and proposes their occurrences |
//! | `forward` | forwards requests and their callers to the leader |
//! | `liveness` | reports node liveness to the state machine |
//! | [`content`] | the stored format of a message's properties and body |
//! | [`error`] | errors, and whether a request may be retried or may have been applied |
//! | `reason` | the reason code and context of an error, for every protocol |
//! | [`audit`] | a record of applied entries for checkers; off by default |
//! | [`journal`] | recent message events, for tracing |
//! | [`rates`] | recent message rates of queues |
//! | [`monitoring`] | queues that need attention, the history of rates and depths, cluster events |
//! | `words` | counts and durations in messages for people |
//! | [`metrics`] | metric names, help texts and values |
//!
//! Guarantees:
//!
//! - A request is applied, refused, or has an unknown outcome; [`BrokerError::may_have_applied`]
//!   distinguishes the last two. A request that was handed to consensus is reported as refused only if
//!   consensus refused it.
//! - A caller's requests that carry messages are proposed in call order, and so are its other requests. There
//!   is no order between the two kinds.
//! - A delivery goes only to the session and epoch that it is addressed to, and never after its lease has
//!   expired.
//! - Every internal queue is bounded: see [`Limits`](config::Limits).
//!
//! Protocols and queue semantics are in other crates.

pub mod access;
pub mod admin;
pub mod audit;
pub mod broker;
pub mod config;
pub mod connection;
pub mod content;
pub mod error;
pub mod journal;
pub mod listener;
pub mod memory;
pub mod metrics;
pub mod monitoring;
pub mod pubsub;
pub mod rates;
pub mod relay;
pub mod resources;
pub mod schedule;
pub mod session;
pub mod socket;
pub mod tls;

mod batcher;
mod budget;
mod clock;
mod consumer_bias;
mod counters;
mod dead_letters;
mod dispatch;
mod forward;
mod leadership;
mod liveness;
mod mutant_replies;
mod node;
mod observers;
mod pipeline;
mod placed;
mod position;
mod reason;
mod request_ids;
mod shard;
mod stalls;
mod ticker;
mod upgrade;
mod watermarks;
mod words;
mod work;

pub use batcher::Sequence;
pub use broker::Broker;

pub use config::Config;
pub use error::BrokerError;
pub use node::{Failure, Node, StartError};
pub use quorate_raft::{Backup, LogEngine, Recovery, panic_is_caught};
pub use reason::{Class, Reason};
pub use watermarks::memory_limit;

/// A node's replaceable transport and clock: see [`Config::transport`] and [`Config::clock`].
pub mod environment {
    #[cfg(feature = "simulation")]
    pub use crate::placed::ShardDisks;
    pub use quorate_raft::Clock;
    #[cfg(feature = "simulation")]
    pub use quorate_raft::simulation::{Disk, DiskStats, DurableLog, Region, Step, Unflushed, run_disk};
    pub use quorate_raft::transport::{Connection, Listener, Tcp, Transport};
}

/// The value types of the state machine, for gateways.
pub mod types {
    pub use quorate_core::access::{ApiToken, GUEST, Permissions, Role, Secret, TopicPermissions, User};
    pub use quorate_core::browse::{ExchangeView, Filter, LeaseView, MessageView, Obstacle};
    pub use quorate_core::command::{
        Binding, Command, DelayedRetry, DelayedReturns, Destination, ExchangeKind, ExchangeSettings,
        ExchangeSettingsPatch, Given, HeaderMatch, Operation, Overflow, PurgeStates, Selector, Settings,
        SettingsPatch, Settlement, Target, Verdict,
    };
    pub use quorate_core::effect::{DeadLetter, DeadReason, Leased};
    pub use quorate_core::event::{Change, Event, LeasedBy, Returned};
    pub use quorate_core::history::{Death, History, LeaseDetails, Route};
    pub use quorate_core::ids::{
        ClientId, ConsumerId, ExchangeName, MessageId, Millis, NodeId, ParseError, PlacementName, PolicyName,
        QueueName, RequestId, ScheduleName, SessionId, ShardId, Timestamp, Token, TokenName, UserName,
        VhostName,
    };
    pub use quorate_core::limits::{
        ARGUMENT_BYTES_MAX, CREDIT_MAX, DELIVERIES_MAX, LABEL_BYTES_MAX, METADATA_BYTES_MAX, PRIORITY_MAX,
        RATE_COUNT_MAX, REASON_BYTES_MAX, ROUTING_KEY_BYTES_MAX, SPAN_MAX,
    };
    pub use quorate_core::outcome::{Duplicate, MessageState, Rejection, RemovalReason, Reply, Settled};
    pub use quorate_core::pattern::Pattern;
    pub use quorate_core::policy::{ApplyTo, Policies, Policy, PolicyId, PolicyKind, QueueType, Source};
    pub use quorate_core::quota::{Quota, QuotaOwner};
    pub use quorate_core::rate_limit::{Rate, RateLimit};
    pub use quorate_core::schedule::{Next, Occurrence, OccurrenceResult, Schedule, ScheduleCounts, Timing};
    pub use quorate_core::vhost::VhostInfo;
    pub use quorate_core::{
        ConsumerView, HeldLeases, MachineVersion, Partial, QueueCounts, QueueView, WallOffset,
    };
    pub use quorate_raft::{LeaderInfo, MembershipError, Status};
}
