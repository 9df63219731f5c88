//! The status that a node reports about itself and its cluster.

use std::fmt;
use std::time::Duration;

use quorate_core::MachineVersion;
use quorate_core::ids::{NodeId, Timestamp};

use crate::election::epoch::LeaderInfo;
use crate::machine::divergence::Divergence;
use crate::members::identity::ClusterId;

/// A node's status. The fields are read one after another, so they may be a few entries apart.
#[derive(Clone, Debug)]
pub struct Status {
    /// None while the node belongs to no cluster.
    pub cluster_id: Option<ClusterId>,
    /// This node.
    pub node_id: NodeId,
    /// Its Raft role.
    pub role: Role,
    /// Its term.
    pub term: u64,
    /// Who leads, if it knows.
    pub leader: Option<LeaderInfo>,
    /// Last entry of its log; 0 if it has none.
    pub last_log_index: u64,
    /// The term of that entry.
    pub last_log_term: u64,
    /// Last entry it knows to be committed.
    pub committed_index: u64,
    /// Last entry in its state.
    pub applied_index: u64,
    /// Last entry in its newest snapshot.
    pub snapshot_index: u64,
    /// Last entry that is gone from its log.
    pub purged_index: u64,
    /// Last batch in its state: two nodes with equal index have equal hash, or
    /// one is broken.
    pub state_index: u64,
    /// The hash of its state.
    pub state_hash: u128,
    /// The cluster time of its state.
    pub cluster_time: Timestamp,
    /// The machine version in force in its state.
    pub machine_version: MachineVersion,
    /// The newest machine version that it agrees to.
    pub machine_version_max: MachineVersion,
    /// Set while its state differs from the cluster's.
    pub diverged: Option<Divergence>,
    /// By how many entries it is behind the leader, if it lacks what that had applied three seconds ago, or had
    /// committed when this node started.
    pub behind: Option<u64>,
    /// The problem and its remedy, while it is a cluster of its own at the address of a member of another one. That is
    /// also an alarm.
    pub second_cluster: Option<String>,
    /// See [`Consensus::alarm`](crate::Consensus::alarm).
    pub alarm: Option<String>,
    /// Bytes of its log in use.
    pub log_bytes: u64,
    /// Bytes of all that is in `disk`.
    pub disk_bytes: u64,
    /// What occupies its disk, as last measured.
    pub disk: Vec<quorate_storage::DiskUse>,
    /// Time since its start.
    pub uptime: Duration,
    /// The members, as this node knows them.
    pub members: Vec<MemberStatus>,
    /// A change of the voters has begun, and its last entry is not in this node's log.
    pub is_changing_voters: bool,
    /// Write statistics of its log.
    pub log: quorate_storage::LogStats,
    /// Statistics of its journal.
    pub journal: quorate_storage::JournalStats,
    /// Bytes of the image of its newest snapshot.
    pub snapshot_bytes: u64,
    /// Cluster time there; None if it has no snapshot.
    pub snapshot_at: Option<Timestamp>,
    /// How often the known leader has changed, including changes to and from none.
    pub leader_changes: u64,
    /// Time since a quorum last acknowledged it. Leader only.
    pub quorum_ack_age: Option<Duration>,
}

/// A node is past a watermark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// A human-readable reason that names the node and the remedy.
    pub reason: String,
    /// The node is short of disk space, so it writes a snapshot as soon as that frees some.
    pub disk: bool,
}

/// A node's role in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Decides on the order of entries.
    Leader,
    /// Votes and follows.
    Follower,
    /// Stands for election.
    Candidate,
    /// Follows, and is to become a voter.
    Learner,
    /// Follows, and becomes a voter only by an operator's command.
    Standby,
    /// Belongs to no cluster yet.
    Waiting,
    /// Was removed from its cluster.
    Removed,
}

impl fmt::Display for Role {
    /// The word in the public API.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Standby => "standby",
            Self::Waiting => "waiting",
            Self::Removed => "removed",
        })
    }
}

/// A member, as a node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id.
    pub node_id: NodeId,
    /// A human-readable name.
    pub name: String,
    /// Its address for clients.
    pub client_address: String,
    /// Its address for other nodes.
    pub peer_address: String,
    /// False: a learner.
    pub voter: bool,
    /// It is on a standby. During a switch it may still vote.
    pub standby: bool,
    /// Highest index known to be in its log; from a leader only.
    pub matched_index: Option<u64>,
    /// Time since it last responded to the leader. Reported by a leader only.
    pub ack_age: Option<Duration>,
    /// It leads.
    pub leader: bool,
}
