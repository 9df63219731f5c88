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
//! # Other modules
//!
//! | file | purpose |
//! |---|---|
//! | `bootstrap` | forms a cluster, or joins one |
//! | `membership` | adds and removes nodes |
//! | `leadership` | reports the current leader |
//! | `epoch` | identifies a leadership and its leader |
//! | `failover` | starts an election when the leader is silent, and early when its process has died |
//! | `contact` | lengthens the lease while leaders are late, and counts elections |
//! | `health` | measures progress, probes the links between nodes, and makes a leader that cannot commit give way |
//! | `adaptive_timeout` | a timeout that grows after it has fired in vain |
//! | `election_hold` | keeps a new election from interrupting one that waits for slow disks |
//! | `compaction` | decides when to write a snapshot and how much log to purge |
//! | `identity` | checks the cluster and node ids of every request |
//! | `contents` | reads message bodies |
//! | `codec` | the on-disk encodings |
//! | `survey` | queries the other members, for `versions` and `monitor` |
//! | `redundancy` | finds the voters of a group that have caught up |
//! | `time` | estimates the cluster time and the wall clock of a quorum |
//! | `versions` | keeps the machine version within what every member supports |
//! | `monitor` | runs `divergence`, which compares state hashes, `addresses`, which tracks moved nodes, and `second_cluster` |
//! | `history` | refuses a leader that lacks applied entries |
//! | `long_apply` | keeps heartbeats going while a slow entry is applied or built |
//! | `backup` | the backup file |
//! | `recovery` | starts a new cluster from a backup or from one surviving node |
//! | `running_logs` | tells whether the running replicas of a group can elect a leader |
//! | `superseded` | moves the survivors of a recovery to the new cluster, and stops the other nodes of the old one |
//! | `revisions` | keeps a shard from getting ahead of the root's definitions |
//! | `stored` | reads a directory that no node runs |
//! | `standby` | finds the learners that are standbys, and measures their lag |
//! | `transition` | the time in which a cluster of release 0.6.0 gets its secret |
//! | `erased` | the pointer that keeps the handles cheap to compile |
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

mod adaptive_timeout;
mod addresses;
mod backup;
mod blocking;
mod bootstrap;
mod clock;
mod codec;
mod compaction;
mod config;
mod consensus;
mod contact;
mod contents;
pub mod critical;
mod divergence;
mod duty_cycle;
mod election_hold;
mod epoch;
mod erased;
mod error;
mod failover;
mod health;
mod history;
mod identity;
mod leadership;
mod log_end;
pub mod log_store;
mod long_apply;
mod membership;
mod monitor;
mod network;
#[cfg(test)]
mod openraft_contract;
mod reads;
mod recovery;
mod redundancy;
mod revisions;
mod running_logs;
mod second_cluster;
#[cfg(feature = "simulation")]
pub mod simulation;
mod sizing;
pub mod snapshot;
mod standby;
mod state_lock;
pub mod state_machine;
mod status;
mod stored;
mod superseded;
mod survey;
mod time;
mod transition;
pub mod transport;
pub mod types;
mod versions;

pub use backup::{Backup, BackupSection};
pub use clock::Clock;
pub use config::Config;
pub use consensus::{Consensus, Proposed, SnapshotError};
pub use contact::ELECTIONS_WINDOW;
pub use divergence::Divergence;
pub use epoch::{Epoch, LeaderInfo};
pub use erased::ErasedArc;
pub use error::{
    ContentError, Failure, MembershipError, ProposeError, ReadError, StartError, UpgradeBlocked,
};
pub use health::{DiskOperation, Health, STALLED_AFTER, SUSPECT_AFTER, Wait, Waits};
pub use identity::ClusterId;
pub use leadership::Leadership;
pub use log_end::LogEnd;
pub use log_store::Appended;
pub use quorate_storage::{
    Coverage, DiskSpace, DiskUse, Journal, JournalStats, LogEngine, OpenError, RESTORE_FILE, ShardDirs,
    panic_is_caught, private, restore,
};
pub use recovery::{Recovery, Survivors, check_clock};
pub use redundancy::{Condition, Redundancy};
pub use running_logs::{RunningLog, RunningLogs};
pub use standby::Lag;
pub use state_machine::{BeforeReply, Observed, Observer, Payload};
pub use status::{Alarm, MemberStatus, Role, Status};
pub use stored::StoredGroup;
pub use superseded::FormerMember;
pub use time::{CLOCK_TOLERANCE, QuorumClock, RunningTime};
pub use transition::{Stage, Transition};
pub use transport::Transport;

/// The `tracing` target of the lines about failed logins and administrative changes.
pub const AUDIT_TARGET: &str = "quorate::audit";

/// The default log directives for the engines. They repeat the node's own log lines, so they log only errors. openraft's handle
/// also logs each error that it returns, even during an orderly stop. Targets match by prefix, so `raft_state` is named again.
pub const ENGINE_LOG_FILTER: &str = "openraft=error,openraft::raft=off,openraft::raft_state=error,sled=error";
