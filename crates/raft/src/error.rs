//! This crate's errors, and whether a failed operation may have taken effect.

use quorate_core::ids::{MessageId, ShardId};
use quorate_core::{MachineVersion, UnsupportedVersion};
use quorate_storage::disk_failure_in;

use crate::election::epoch::LeaderInfo;

/// The node cannot run.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings contradict each other.
    #[error("invalid setting: {0}")]
    Config(String),
    /// The peer port cannot be bound.
    #[error("listen for peers on {address}: {source}")]
    Listen {
        /// The listen address.
        address: std::net::SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Open(#[from] quorate_storage::OpenError),
    /// The cluster still runs an older release.
    #[error(transparent)]
    OlderMember(#[from] OlderMember),
    /// The recovery that was asked for does not fit the data directory or the running nodes. Nothing was changed.
    #[error("{0}")]
    RecoveryRefused(String),
    /// The file is not a backup, or is incomplete.
    #[error("restore {}: {problem}", path.display())]
    Backup {
        /// The file.
        path: std::path::PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// A recovery could not write to the data directory.
    #[error("write to the data directory: {0}; check the disk, then repeat the command")]
    Recovery(#[from] std::io::Error),
    /// The log or the snapshot could not be loaded, because the disk has refused an operation.
    #[error(
        "the disk is full or has failed: {0}; free some space or repair the disk, then start the node again"
    )]
    Disk(String),
    /// The log and the state do not fit together, or cannot be read.
    #[error("load the log: {0}")]
    Raft(String),
}

impl StartError {
    /// The log or the snapshot could not be loaded, and only the text of the cause is known.
    pub(crate) fn of_loading(cause: &impl ToString) -> Self {
        let cause = cause.to_string();
        match disk_failure_in(&cause) {
            Some(_) => Self::Disk(cause),
            None => Self::Raft(cause),
        }
    }
}

/// Why a running node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A write or a sync failed, or data read back is corrupt. No confirm depended on the failed operation.
    #[error("the storage failed: {0}; check the disk, then start the node again")]
    Storage(String),
    /// A stored message is not what was written.
    #[error(
        "the data directory is damaged: {0}; empty it, start the node, and run `quorate cluster add`, which copies \
         the data from the other nodes"
    )]
    Damaged(String),
    /// The leader's log lacks entries that this node has applied.
    #[error(
        "this node has applied the log up to index {applied}, and its leader, node {leader}, has another history from \
         index {index} on: some nodes were started from older copies of their data directories. This directory is \
         intact. To go on from it, stop the other nodes and start this one with --force-new-cluster. To go on from the \
         leader's data and lose what only this node has, empty this directory, start the node, and run `quorate cluster add`"
    )]
    Forked {
        /// Its node id.
        leader: u64,
        /// An index at which the two logs differ.
        index: u64,
        /// The last entry that is applied here.
        applied: u64,
    },
    /// Another member has become a new cluster. The number is the last entry of the root that it took along.
    #[error(
        "a new cluster has superseded this node's, with its log up to index {0}. This directory is intact, and may hold \
         later messages; run `quorate salvage` on it before you empty it"
    )]
    Superseded(u64),
    /// An operator's recovery continues from this node's log. The node must start again with
    /// [`Recovery::WithSurvivors`](crate::Recovery::WithSurvivors).
    #[error("the cluster is recovered from this node's log")]
    Recovering(crate::Survivors),
    /// The cluster has removed this node.
    #[error(
        "the cluster has removed this node; to bring this machine back, empty its data directory, start it, and run \
         `quorate cluster add`. If a recovery has removed it, run `quorate salvage` on the directory first"
    )]
    Removed,
    /// The cluster has moved to a machine version that this program does not have.
    #[error(transparent)]
    Version(UnsupportedVersion),
    /// The cluster still runs an older release.
    #[error(transparent)]
    OlderMember(OlderMember),
    /// This node's replica of a shard has failed.
    #[error("the replica of shard {shard} has failed: {cause}. {}", replica_advice(*shard, cause))]
    Replica {
        /// The shard.
        shard: ShardId,
        /// The failure of the replica.
        cause: String,
    },
    /// Consensus cannot go on: a bug, or a log that does not fit the state.
    #[error("consensus cannot go on: {0}")]
    Consensus(String),
}

fn replica_advice(shard: ShardId, cause: &str) -> String {
    match disk_failure_in(cause) {
        Some(_) => {
            "Keep its directory, and start the node again when the disk works and has space".to_owned()
        }
        None => format!(
            "If only this replica is damaged, delete shards/{shard}-* in the data directory instead, and start the node, which \
             copies it again. In a cluster of one, keep the data directory, and replace shards/{shard}-* with a complete copy"
        ),
    }
}

/// A member of an older release keeps the cluster below [the floor](MachineVersion::FLOOR) of machine versions.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OlderMember {
    /// The named member runs, and does not support the floor.
    #[error(
        "node {0} is running, and does not support machine version {floor}; this node can still go back. Either stop all \
         nodes and start them with this release, or first upgrade all nodes to the release before it, without \
         --machine-version-max",
        floor = MachineVersion::FLOOR
    )]
    Running(String),
    /// The named member does not answer, and the last release raises the version only when all do.
    #[error(
        "node {0} does not answer, so the members of the former release stay below machine version {floor}; this node can \
         still go back. Either stop all nodes and start them with this release, or first bring that node back or remove it",
        floor = MachineVersion::FLOOR
    )]
    Silent(String),
}

/// Not every member is known to support a machine version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("machine version {version} needs every member: {}", reasons.join("; "))]
pub struct UpgradeBlocked {
    /// The version that was asked for.
    pub version: MachineVersion,
    /// One reason for each blocking member, with its name.
    pub reasons: Vec<String>,
}

/// A proposal failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Certainly not appended: this node does not lead, or no longer in the
    /// given epoch, or has lost touch with its quorum, or has too many
    /// proposals waiting.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if known. None is usually brief, so retry.
        leader: Option<LeaderInfo>,
    },
    /// The proposal may or may not be committed, because leadership changed while it was in flight. Only a
    /// retry with the same request ids is safe.
    #[error("it is unknown whether the proposal is committed: {0}")]
    Unknown(String),
    /// This node has stopped. A proposal that was in flight may still be committed.
    #[error("the node has stopped: {0}")]
    Fatal(String),
}

/// A read could not be made linearizable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node does not lead, or cannot confirm that it still does. Retry at the leader, or later if none
    /// is known.
    #[error("not the leader")]
    NotLeader {
        /// Who leads, if known.
        leader: Option<LeaderInfo>,
    },
    /// This node has stopped.
    #[error("the node has stopped: {0}")]
    Fatal(String),
}

/// A content could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// No message refers to it any more.
    #[error("content {0} is gone")]
    Gone(MessageId),
    /// What is stored is not what was written.
    #[error("content {id}: {problem}")]
    Damaged {
        /// Its key.
        id: MessageId,
        /// What is wrong.
        problem: String,
    },
    /// The storage failed.
    #[error("read content {id}: {source}")]
    Storage {
        /// Its key.
        id: MessageId,
        /// Why.
        source: quorate_storage::StorageError,
    },
}

/// The members of the cluster were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This node does not lead. Retry at the leader.
    #[error("not the leader")]
    NotLeader {
        /// Who leads, if known.
        leader: Option<LeaderInfo>,
    },
    /// The request does not fit the cluster as it is.
    #[error("{0}")]
    Refused(String),
    /// The other node could not be reached; nothing was changed.
    #[error("{0}")]
    Unreachable(String),
    /// Another change is in progress, leadership moved, or a new node has not caught up yet. Check the
    /// status, then retry.
    #[error("the change may still take place: {0}")]
    Unknown(String),
    /// This node has stopped.
    #[error("the node has stopped: {0}")]
    Fatal(String),
}

impl From<ReadError> for MembershipError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { leader } => Self::NotLeader { leader },
            ReadError::Fatal(why) => Self::Fatal(why),
        }
    }
}
