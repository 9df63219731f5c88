//! One node of a cluster: the [`Broker`] handle that every gateway uses.
//!
//! A gateway turns a protocol into calls on [`Broker`]. The broker turns calls into commands, batches
//! commands into log entries, and turns the state machine's output into results and deliveries.
//!
//! Each top-level module is a layer, which uses only the layers below it in this table. The methods of a type are all in the
//! module that defines it. The architecture test checks both rules.
//!
//! | layer | purpose |
//! | --- | --- |
//! | `node` | starts, drains and stops a node, and serves the calls of other nodes |
//! | [`monitoring`] | metrics, findings, history and cluster events |
//! | `clients` | a [`connection`] or a [`pubsub`] client, for the protocols that every node serves |
//! | [`broker`] | one caller's handle, with one method per client operation |
//! | `services` | [`session`]s, this node's lists of its clients, and the first step of a request |
//! | `controllers` | background duties, such as moves, schedules and watermarks |
//! | `requests` | one caller's commands and queries, for any Raft group |
//! | `groups` | this node's replicas, links and pipelines, the admission of requests, and the health of all groups |
//! | [`access`] | logins and rights |
//! | `shard` | the runtime of one Raft group |
//! | `net` | sockets, TLS and memory |
//! | `common` | settings, errors, contents and other types of all layers |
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
pub mod broker;
mod clients;
mod common;
mod controllers;
mod groups;
pub mod monitoring;
mod net;
mod node;
mod requests;
mod services;
mod shard;

pub use broker::Broker;
pub use clients::{connection, pubsub};
pub use common::{audit, config, content, error, wait};
pub use controllers::{issuers, schedule};
pub use monitoring::metrics;
pub use net::{listener, memory, panics, socket, tls};
pub use services::{admin, relay, session};
pub use shard::journal;
pub use shard::stats::{activity, rates};

pub use common::times::check_time;
pub use config::Config;
pub use error::{BrokerError, Class, Reason};
pub use groups::{SUPERSEDED_PREFIX, UNUSED_PREFIX};
pub use node::{Failure, Node, StartError};
pub use quorate_raft::{
    Backup, BackupSection, ENGINE_LOG_FILTER, LogEngine, OpenError, RESTORE_FILE, Recovery, Stage,
    StoredGroup, Survivors, Transition, panic_is_caught, private, restore,
};

pub use controllers::watermarks::memory_limit;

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
        Annotations, Binding, Command, DEDUP_ORIGIN_HEADER, DEFERRAL_TOKEN, DedupMarks, DedupMode,
        DelayedRetry, DelayedReturns, Destination, ExchangeKind, ExchangeSettings, ExchangeSettingsPatch,
        Given, HeaderMatch, Literal, Operation, Overflow, PurgeStates, Selector, Settings, SettingsPatch,
        Settlement, Target, Verdict, annotation_bytes, keep_shortest,
    };
    pub use quorate_core::effect::{DeadLetter, DeadReason, Leased};
    pub use quorate_core::event::{Change, Event, LeasedBy, Returned};
    pub use quorate_core::fork::{Fork, StoredMessage};
    pub use quorate_core::history::{Death, DeathRecords, LeaseDetails, Route};
    pub use quorate_core::ids::{
        ClientId, ConsumerId, ExchangeName, IssuerName, MessageId, Millis, NodeId, ParseError, PlacementName,
        PolicyName, QueueId, QueueName, RequestId, ScheduleName, SessionId, ShardId, Timestamp, Token,
        TokenName, UserName, VhostName, ZoneName,
    };
    pub use quorate_core::issuer::{Claim, Issuer, IssuerSettings};
    pub use quorate_core::limits::{
        ANNOTATIONS_BYTES_MAX, ANNOTATIONS_BYTES_MIN, ANNOTATIONS_MAX, ARGUMENT_BYTES_MAX,
        BACKOFF_INITIAL_DEFAULT, CREDIT_MAX, DELIVERIES_MAX, EXTRA_KEYS_MAX, LABEL_BYTES_MAX,
        METADATA_BYTES_MAX, PARTITIONS_MAX, PRIORITY_MAX, QUORUM_DELIVERIES_DEFAULT, RATE_COUNT_MAX,
        REASON_BYTES_MAX, ROUTING_KEY_BYTES_MAX, SPAN_MAX, UNLIMITED_CREDIT,
    };
    pub use quorate_core::outcome::{Duplicate, MessageState, Rejection, RemovalReason, Reply, Settled};
    pub use quorate_core::pattern::Pattern;
    pub use quorate_core::placement::{
        EndedMove, MoveRequest, PlacedBy, REPLICAS_DEFAULT, Selection, replica_count,
    };
    pub use quorate_core::policy::{
        ApplyTo, Policies, Policy, PolicyId, PolicyKind, QueueType, Source, is_rabbitmq_key,
    };
    pub use quorate_core::quota::{Quota, QuotaOwner};
    pub use quorate_core::rate_limit::{Rate, RateLimit};
    pub use quorate_core::schedule::{Next, Occurrence, OccurrenceResult, Schedule, ScheduleCounts, Timing};
    pub use quorate_core::stream::{Details, Extent, Letter, Start, check_reader_name, parse_max_age};
    pub use quorate_core::vhost::{DEFAULT_QUEUE_TYPE, VhostInfo};
    pub use quorate_core::{
        ConsumerView, HeldLeases, MachineVersion, Partial, QueueCounts, QueueView, WallOffset,
    };
    pub use quorate_raft::{LeaderInfo, MemberStatus, MembershipError, Status};
}
