//! One node of a cluster: the [`Broker`] handle that every gateway uses.
//!
//! A gateway turns a protocol into calls on [`Broker`]. The broker turns calls into commands, batches
//! commands into log entries, and turns the state machine's output into results and deliveries.
//!
//! A module uses only the modules below it in this table, and the methods of a type are all in the module that defines it.
//! The architecture test checks both rules.
//!
//! | layer | module | purpose |
//! | --- | --- | --- |
//! | wiring | `node` | starts, drains and stops a node |
//! | wiring | `peer_service` | serves the calls of other nodes |
//! | monitoring | [`metrics`] | metric names, help texts and values |
//! | monitoring | [`monitoring`] | queues and nodes that need attention, history, cluster events |
//! | clients | [`pubsub`] | a pub/sub client, and its bridge to queues |
//! | clients | [`connection`] | a client connection, for the protocols that every node serves |
//! | broker | [`broker`] | one caller's handle, with one method per client operation |
//! | services | [`session`] | the consumers and leases of a client, and the delivery loop |
//! | services | `registry` | this node's connections, which it blocks and closes |
//! | services | `readers` | this node's readers of streams, for listings |
//! | services | `channels` | this node's pub/sub subscriptions |
//! | services | [`admin`] | the first step of every administrative request |
//! | services | [`relay`] | connections to the native API of any node, for administration over HTTP |
//! | services | `trace` | traces messages in this node's journals |
//! | services | `events` | the cluster events that this node has seen |
//! | controllers | `replicas` | opens, supervises and deletes this node's replicas |
//! | controllers | `recovery` | recovers a running cluster from lost nodes |
//! | controllers | `sites` | zones, standbys and the switch to them |
//! | controllers | `step_check` | whether a stop, a removal, a switch, a move or a rebalance is safe |
//! | controllers | `placed` | decides which nodes hold each shard |
//! | controllers | `moves` | moves queues to another placement |
//! | controllers | `summaries` | adds up the counts of a queue's partitions |
//! | controllers | [`schedule`] | computes the times of schedules, and proposes their occurrences |
//! | controllers | `dead_letters` | reads the contents that the route of a dead letter needs |
//! | controllers | `streams` | packs streams into blocks, and trims histories when disk space runs short |
//! | controllers | [`issuers`] | fetches the keys of identity providers |
//! | controllers | `watermarks` | raises an alarm when disk or memory run short |
//! | requests | `requests` | one caller's commands and queries, for any Raft group |
//! | groups | `groups` | this node's replicas, links and pipelines, and the health of all groups |
//! | access | [`access`] | logins and rights |
//! | shard | `shard` | the runtime of one Raft group |
//! | sockets | `net` | sockets, TLS and memory |
//! | types | `publication` | messages as gateways publish them |
//! | types | [`config`] | settings and limits |
//! | types | [`audit`] | a record of applied entries for checkers; off by default |
//! | types | [`content`] | the stored format of a message's properties and body |
//! | types | `position` | the log position of a request |
//! | types | [`error`] | errors, their reason codes, and whether a request may be retried or may have been applied |
//! | types | `caller` | whom a command is for |
//! | types | `grant` | what the token of an identity provider allows |
//! | types | `task` | a task that ends with its owner |
//! | types | [`wait`] | waits with a time limit, whose end needs no handling |
//! | types | `words` | counts and durations in messages for people |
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

#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]

pub mod access;
pub mod admin;
pub mod audit;
pub mod broker;
pub mod config;
pub mod connection;
pub mod content;
pub mod error;
pub mod issuers;
pub mod metrics;
pub mod monitoring;
pub mod pubsub;
pub mod relay;
pub mod schedule;
pub mod session;

mod caller;
mod channels;
mod grant;
mod groups;
mod moves;
mod publication;
mod readers;
mod registry;
mod replicas;
mod requests;
mod step_check;
mod streams;
mod summaries;
mod task;
mod trace;

mod dead_letters;
mod events;
mod net;
mod node;
mod peer_service;

mod placed;
mod position;
mod recovery;
mod shard;
mod sites;
pub mod wait;
mod watermarks;
mod words;

pub use broker::Broker;
pub use net::{listener, memory, socket, tls};
pub use shard::journal;
pub use shard::stats::{activity, rates};

pub use config::Config;
pub use error::{BrokerError, Class, Reason};
pub use groups::{SUPERSEDED_PREFIX, UNUSED_PREFIX};
pub use node::{Failure, Node, StartError};
pub use quorate_raft::{
    Backup, BackupSection, ENGINE_LOG_FILTER, LogEngine, OpenError, RESTORE_FILE, Recovery, StoredGroup,
    Survivors, panic_is_caught, restore,
};

pub use watermarks::memory_limit;

/// A node's replaceable transport and clock: see [`Config::transport`] and [`Config::clock`].
pub mod environment {
    #[cfg(feature = "simulation")]
    pub use crate::config::ShardDisks;
    pub use quorate_raft::Clock;
    #[cfg(feature = "simulation")]
    pub use quorate_raft::simulation::{Disk, DiskStats, DurableLog, Region, Step, Unflushed, run_disk};
    pub use quorate_raft::transport::{Connection, Listener, Tcp, Transport};
}

/// The value types of the state machine, for gateways.
pub mod types {
    pub use quorate_core::access::{
        ApiToken, GUEST, LoginRule, Permissions, Role, Secret, TopicPermissions, User,
    };
    pub use quorate_core::browse::{ExchangeView, Filter, LeaseView, MessageView, Obstacle};
    pub use quorate_core::command::{
        Binding, Command, DelayedRetry, DelayedReturns, Destination, ExchangeKind, ExchangeSettings,
        ExchangeSettingsPatch, Given, HeaderMatch, Literal, Operation, Overflow, PurgeStates, Selector,
        Settings, SettingsPatch, Settlement, Target, Verdict,
    };
    pub use quorate_core::effect::{DeadLetter, DeadReason, Leased};
    pub use quorate_core::event::{Change, Event, LeasedBy, Returned};
    pub use quorate_core::fork::{Fork, StoredMessage};
    pub use quorate_core::history::{Death, History, LeaseDetails, Route};
    pub use quorate_core::ids::{
        ClientId, ConsumerId, ExchangeName, IssuerName, MessageId, Millis, NodeId, ParseError, PlacementName,
        PolicyName, QueueId, QueueName, RequestId, ScheduleName, SessionId, ShardId, Timestamp, Token,
        TokenName, UserName, VhostName, ZoneName,
    };
    pub use quorate_core::issuer::{Claim, Issuer, IssuerSettings};
    pub use quorate_core::limits::{
        ARGUMENT_BYTES_MAX, CREDIT_MAX, DELIVERIES_MAX, EXTRA_KEYS_MAX, LABEL_BYTES_MAX, METADATA_BYTES_MAX,
        PARTITIONS_MAX, PRIORITY_MAX, RATE_COUNT_MAX, REASON_BYTES_MAX, ROUTING_KEY_BYTES_MAX, SPAN_MAX,
    };
    pub use quorate_core::outcome::{Duplicate, MessageState, Rejection, RemovalReason, Reply, Settled};
    pub use quorate_core::pattern::Pattern;
    pub use quorate_core::placement::{
        ATTEMPT_SEPARATOR, EndedMove, MoveRequest, PlacedBy, REPLICAS_DEFAULT, Selection, replica_count,
    };
    pub use quorate_core::policy::{ApplyTo, Policies, Policy, PolicyId, PolicyKind, QueueType, Source};
    pub use quorate_core::quota::{Quota, QuotaOwner};
    pub use quorate_core::rate_limit::{Rate, RateLimit};
    pub use quorate_core::schedule::{Next, Occurrence, OccurrenceResult, Schedule, ScheduleCounts, Timing};
    pub use quorate_core::stream::{Details, Extent, Letter, Start, parse_max_age};
    pub use quorate_core::vhost::{DEFAULT_QUEUE_TYPE, VhostInfo};
    pub use quorate_core::{
        ConsumerView, HeldLeases, MachineVersion, Partial, QueueCounts, QueueView, WallOffset,
    };
    pub use quorate_raft::{LeaderInfo, MemberStatus, MembershipError, Status};
}
