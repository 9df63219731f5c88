//! One node of a cluster: the [`Broker`] handle that every gateway uses.
//!
//! A gateway turns a protocol into calls on [`Broker`]; the broker turns calls
//! into commands, commands into log entries, and what the state machine answers
//! into results and deliveries. In between stand the few things that are
//! neither protocol, nor consensus, nor state:
//!
//! | file | what it is |
//! | --- | --- |
//! | [`broker`] | the handle: one method per intent of a client |
//! | [`connection`] | the handle of one client of a protocol that every node serves |
//! | `pipeline` | takes the commands of those clients to the leader, in order and once |
//! | [`pubsub`] | channels without consensus, and their bridge to queues |
//! | [`relay`] | connections to the native API of any node, for the HTTP API |
//! | [`access`] | logins, and what each caller may do |
//! | [`listener`], [`tls`] | accept connections, within a limit and with TLS |
//! | `batcher` | merges the requests of all clients into entries, several in flight |
//! | `work`, `budget` | what a command counts for, and how many bytes may wait |
//! | `watermarks` | raises an alarm when disk or memory run short |
//! | `stalls` | notices when this node has stood still |
//! | `leadership` | the first entry of a leadership |
//! | `lease_ids` | request ids for leases that wait and bring none |
//! | `clock` | cluster time of a leadership: quorum median, then monotonic |
//! | `dispatch` | performs the effects that are addressed to this node |
//! | [`session`] | connections that hold leases, and their outboxes |
//! | `observers` | who is told what the state machine does |
//! | `ticker` | lets time pass when something is due |
//! | `forward` | requests of a node that does not lead |
//! | `nodes` | tells the state machine which nodes live |
//! | [`content`] | properties and body of a message, as stored |
//! | [`error`] | what can go wrong, and what the caller may conclude |
//! | `reason` | the reason and context of an error, for every protocol |
//! | [`audit`] | what was applied, for checkers; off unless asked for |
//! | [`journal`] | what happened to messages, kept for a while |
//! | [`metrics`] | names, help and values |
//!
//! What it promises:
//! - a result is done, refused or unknown; [`BrokerError::may_have_applied`]
//!   tells the last two apart, and nothing that was handed to consensus is ever
//!   reported as refused unless consensus says so;
//! - requests of one caller are proposed in the order of the calls: those that carry messages, and those that do not, each for
//!   themselves;
//! - a delivery goes to the session it is addressed to, under the epoch it is
//!   addressed to, and not after its lease has run out;
//! - every queue is bounded: see [`Limits`](config::Limits).
//!
//! What it leaves out: protocols, and the rules of queues.

pub mod access;
pub mod audit;
pub mod broker;
pub mod config;
pub mod connection;
pub mod content;
pub mod error;
pub mod journal;
pub mod listener;
pub mod metrics;
pub mod pubsub;
pub mod relay;
pub mod session;
pub mod tls;

mod balance;
mod batcher;
mod budget;
mod clock;
mod dispatch;
mod forward;
mod guess;
mod leadership;
mod lease_ids;
mod node;
mod nodes;
mod observers;
mod pipeline;
mod reason;
mod stalls;
mod ticker;
mod upgrade;
mod watermarks;
mod work;

pub use batcher::Order;
pub use broker::Broker;
pub use budget::Reservation;
pub use config::Config;
pub use error::BrokerError;
pub use node::{Failure, Node, StartError};
pub use quorate_raft::{Backup, LogEngine, Recovery, panic_is_caught};
pub use reason::Reason;

/// Where a node's connections and time come from: see [`Config::transport`] and
/// [`Config::clock`].
pub mod environment {
    pub use quorate_raft::Clock;
    #[cfg(feature = "simulation")]
    pub use quorate_raft::simulation::{Disk, DiskStats, DurableLog, Region, Step, Unflushed, run_disk};
    pub use quorate_raft::transport::{Connection, Listener, Tcp, Transport};
}

/// The value types of the state machine, for gateways.
pub mod types {
    pub use quorate_core::access::{ApiToken, Permissions, Role, Secret, User};
    pub use quorate_core::browse::{ExchangeView, Filter, LeaseView, MessageView, Obstacle};
    pub use quorate_core::command::{
        Binding, Command, Destination, ExchangeKind, ExchangeSettings, ExchangeSettingsPatch, HeaderMatch,
        Operation, Overflow, PurgeStates, Selector, Settings, SettingsPatch, Settlement, Target, Verdict,
    };
    pub use quorate_core::effect::{DeadLetter, DeadReason, Leased};
    pub use quorate_core::event::{Change, Event, LeasedBy, Returned};
    pub use quorate_core::history::{Death, History, LeaseDetails, Route};
    pub use quorate_core::ids::{
        ClientId, ConsumerId, ExchangeName, MessageId, Millis, NodeId, ParseError, QueueName, RequestId,
        SessionId, Timestamp, Token, TokenName, UserName, VhostName,
    };
    pub use quorate_core::limits::{CREDIT_MAX, DELIVERIES_MAX, PRIORITY_MAX, SPAN_MAX};
    pub use quorate_core::outcome::{Duplicate, Exit, MessageState, Rejection, Reply, Settled};
    pub use quorate_core::quota::{Quota, QuotaOwner};
    pub use quorate_core::{ConsumerView, MachineVersion, QueueCounts, QueueView};
    pub use quorate_raft::{LeaderInfo, MembershipError, Status};
}
