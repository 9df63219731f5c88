//! Consensus: a Raft log replicated to every node, and the broker state that is built from it.
//!
//! This crate joins three others. [`quorate_core`] is the deterministic state machine, [`quorate_storage`]
//! provides durability, and openraft replicates the log. No other crate depends on openraft: they see only
//! [`Consensus`], plain data types, and the [`Observer`] that they supply.
//!
//! # The path of an entry
//!
//! The node encodes a batch of commands once and [proposes](Consensus::propose) it. The leader sends the same
//! bytes to its log's writer thread and to the followers concurrently, and each node flushes them. Once a
//! quorum has flushed the entry it is committed, and only the loss of a majority of disks can lose it. Each
//! node's state machine applies entries in order, responds to the proposer if it is on that node, and passes
//! effects and events to the observer.
//!
//! # Where openraft's traits are implemented
//!
//! | trait | file |
//! |---|---|
//! | `RaftTypeConfig` | [`types`] |
//! | `RaftLogStorage`, `RaftLogReader` | [`log_store`] |
//! | `RaftStateMachine` | [`state_machine`] |
//! | `RaftSnapshotBuilder` | [`snapshot`] |
//! | `RaftNetworkFactory`, `Net*` | `network/client.rs` |
//! | the calls into openraft for requests of other nodes | `network/server.rs` |
//!
//! # Folders
//!
//! | folder | purpose |
//! |---|---|
//! | `consensus` | the handle, its start and its tasks |
//! | `election` | starts elections, and reports the current leader |
//! | `environment` | the network, the clocks and the threads |
//! | `health` | measures progress, probes the links between nodes, and makes a leader that cannot commit give way |
//! | `machine` | applies entries, and detects divergence |
//! | `members` | forms a cluster, changes its members, and keeps the machine version within what they support |
//! | `network` | Raft over gRPC |
//! | `recovery` | starts a new cluster from a backup or from surviving nodes |
//! | `snapshot` | snapshots, backups, and the purge of the log |
//! | `store` | the log, the contents of messages, and their encodings |
//!
//! # Replaceable environment
//!
//! A node has four replaceable interfaces to its environment: [`transport`] for the network, [`Clock`] for
//! time, `blocking` for threads that wait for the disk, and the storage options for the disk itself. With all
//! four replaced, a whole cluster runs in one thread in virtual time; the feature `simulation` supports that.
//!
//! # Invariants
//!
//! Breaking any of these loses acknowledged data or lets nodes diverge:
//!
//! 1. One thread performs all log writes in order: entries, vote, truncation, purge, snapshot pointer. A
//!    callback fires after its flush.
//! 2. A leader that restarts must be elected again. It may have lost entries that it replicated before its own
//!    flush, and would reuse their log ids.
//! 3. A node's id is stored with its data, and requests name their target id. A node whose data was wiped is a
//!    new node, and counts towards no quorum until it is added.
//! 4. Exactly one node initializes the first set of voters, after it has seen that all the others are empty.
//! 5. A snapshot's pointer becomes durable after the log up to its index, the image, and the contents that the
//!    image refers to. The log is purged only after the pointer is durable.
//! 6. Apply depends only on the entry and the state.
//!
//! # Results of a proposal
//!
//! An outcome is final. [`ProposeError::NotLeader`] means that the entry was certainly not appended. After any
//! other error the outcome is unknown, and only a retry with the same request ids is safe.

#![forbid(unsafe_code)]

mod config;
mod consensus;
mod election;
mod environment;
mod error;
mod health;
mod machine;
mod members;
mod network;
mod recovery;
pub mod snapshot;
mod status;
mod store;
pub mod types;

pub use config::Config;
pub use consensus::erased::ErasedArc;
pub use consensus::{Consensus, Proposed, SnapshotError};
pub use election::contact::ELECTIONS_WINDOW;
pub use election::epoch::{Epoch, LeaderInfo};
pub use election::leadership::Leadership;
pub use environment::clock::Clock;
#[cfg(feature = "simulation")]
pub use environment::simulation;
pub use environment::time::{CLOCK_TOLERANCE, QuorumClock, RunningTime};
pub use environment::transport;
pub use environment::transport::Transport;
pub use error::{
    ContentError, Failure, MembershipError, OlderMember, ProposeError, ReadError, StartError, UpgradeBlocked,
};
pub use health::{DiskOperation, Health, STALLED_AFTER, SUSPECT_AFTER, Wait, Waits};
pub use machine::divergence::Divergence;
pub use machine::state_machine::{BeforeReply, Observed, Observer, Payload};
pub use machine::{critical, state_machine};
pub use members::identity::ClusterId;
pub use members::redundancy::{Condition, Redundancy};
pub use members::standby::Lag;
pub use members::transition::{Stage, Transition};
pub use quorate_storage::{
    Coverage, DiskSpace, DiskUse, Journal, JournalStats, LogEngine, OpenError, RESTORE_FILE, ShardDirs,
    panic_is_caught, private, restore,
};
pub use recovery::log_end::LogEnd;
pub use recovery::running_logs::{RunningLog, RunningLogs};
pub use recovery::stored::StoredGroup;
pub use recovery::superseded::FormerMember;
pub use recovery::{Recovery, Survivors, check_clock};
pub use snapshot::backup::{Backup, BackupSection};
pub use status::{Alarm, MemberStatus, Role, Status};
pub use store::log_store;
pub use store::log_store::Appended;

/// The `tracing` target of the lines about failed logins and administrative changes.
pub const AUDIT_TARGET: &str = "quorate::audit";

/// The default log directives for the engines. They repeat the node's own log lines, so they log only errors. openraft's handle
/// also logs each error that it returns, even during an orderly stop. Targets match by prefix, so `raft_state` is named again.
pub const ENGINE_LOG_FILTER: &str = "openraft=error,openraft::raft=off,openraft::raft_state=error,sled=error";
