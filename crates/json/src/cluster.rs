//! The status of the nodes.

use quorate_client::{CriticalGroup, DiskUse, Error, Member, NodeAddress, NodeDetails, NodeStatus};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{FailedNode, id, millis};

/// What each address has answered.
pub type Answers = Vec<(String, Result<NodeDetails, Error>)>;

/// All nodes, and which of them leads.
#[derive(Serialize, ToSchema)]
pub struct ClusterStatus {
    /// Null until the cluster has formed.
    cluster_id: Option<String>,
    /// The address of the leader.
    leader: Option<String>,
    /// The machine version in force.
    machine_version: Option<u32>,
    /// One for each address that was asked.
    nodes: Vec<NodeAnswer>,
}

/// The status of a node, or why there is none.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum NodeAnswer {
    Status(Box<Node>),
    Failed(FailedNode),
}

/// A node's view of itself and the cluster.
#[derive(Serialize, ToSchema)]
struct Node {
    /// The address at which it was asked.
    address: String,
    /// Empty while it belongs to no cluster.
    cluster_id: String,
    /// Its id.
    node_id: String,
    /// `leader`, `follower`, `candidate`, `learner`, `waiting` or `removed`.
    role: String,
    /// Its Raft term.
    term: u64,
    /// The leader that it knows.
    leader: Option<Leader>,
    /// The last entry of its log.
    last_log_index: u64,
    /// The last entry that it knows to be committed.
    committed_index: u64,
    /// The last entry that it has applied.
    applied_index: u64,
    /// The last entry in its newest snapshot.
    snapshot_index: u64,
    /// The last entry that is gone from its log.
    purged_index: u64,
    /// The last entry that changed its state.
    state_index: u64,
    /// Equal on nodes with the same `state_index`, unless one has diverged.
    state_hash: String,
    /// The cluster time of its state.
    cluster_time_ms: u64,
    /// The size of its log.
    log_bytes: u64,
    /// The size of its data directory.
    disk_bytes: u64,
    /// A breakdown of `disk_bytes`.
    disk: Vec<DiskPart>,
    /// Its release.
    version: String,
    /// The machine version in force.
    machine_version: u32,
    /// The newest machine version that it supports.
    machine_version_max: u32,
    /// How its state differs from the cluster's, if it does.
    diverged: Option<String>,
    /// The reason, while it can neither serve nor redirect.
    not_ready: Option<String>,
    /// The reason, while it has a disk or memory alarm.
    alarm: Option<String>,
    /// The reason, while it serves but has not caught up in all its Raft groups since its start.
    catching_up: Option<String>,
    /// What an operator should repair on it.
    findings: Vec<NodeFinding>,
    /// The time since its start.
    uptime_ms: u64,
    /// The time since a quorum last answered. Only a leader reports it.
    quorum_ack_age_ms: Option<u64>,
    /// The members that it knows.
    members: Vec<ClusterMember>,
}

/// Something that an operator should repair on a node.
#[derive(Serialize, ToSchema)]
struct NodeFinding {
    /// Such as `slow-disk` or `clock-offset`.
    kind: String,
    /// What is wrong, as the words that follow the node's name.
    problem: String,
    /// What to do about it.
    repair: String,
}

/// Whether every Raft group on a member keeps a caught-up majority without it.
#[derive(Serialize, ToSchema)]
pub struct SafeToStop {
    /// The member's id.
    node_id: String,
    /// True if it does.
    safe: bool,
    /// The groups that would have none.
    critical_groups: Vec<GroupWithoutMajority>,
}

/// A Raft group that would have no caught-up majority.
#[derive(Serialize, ToSchema)]
struct GroupWithoutMajority {
    /// The id of a shard, or 0 for the root.
    shard: u32,
    /// How many voters would be left, for people.
    problem: String,
}

impl SafeToStop {
    /// The result for a member with these critical groups.
    #[must_use]
    pub fn new(node_id: u64, groups: &[CriticalGroup]) -> Self {
        let critical = groups.iter().map(|group| GroupWithoutMajority {
            shard: group.shard,
            problem: group.problem.clone(),
        });
        Self {
            node_id: id(node_id),
            safe: groups.is_empty(),
            critical_groups: critical.collect(),
        }
    }
}

/// The node that leads.
#[derive(Serialize, ToSchema)]
pub struct Leader {
    /// Its id.
    node_id: String,
    /// `host:port` for clients.
    client_address: String,
}

/// One part of a data directory.
#[derive(Serialize, ToSchema)]
struct DiskPart {
    /// `log`, `contents`, `snapshots` or `journal`.
    part: String,
    /// Its size on disk.
    disk_bytes: u64,
    /// The bytes in use, if they are tracked.
    live_bytes: Option<u64>,
}

/// A member of the cluster.
#[derive(Serialize, ToSchema)]
struct ClusterMember {
    /// Its id.
    node_id: String,
    /// Its configured name.
    name: String,
    /// `host:port` for clients.
    client_address: String,
    /// `host:port` for other nodes.
    peer_address: String,
    /// False for a learner.
    voter: bool,
    /// The last entry known to be in its log. Only a leader reports it.
    matched_index: Option<u64>,
    /// Whether it leads.
    leader: bool,
}

/// All nodes, and which of them leads.
pub fn cluster_status(answers: &Answers) -> ClusterStatus {
    let nodes = answers.iter().map(|(address, answer)| match answer {
        Ok(status) => NodeAnswer::Status(Box::new(node(address, status))),
        Err(error) => NodeAnswer::Failed(FailedNode {
            address: address.clone(),
            error: error.to_string(),
        }),
    });
    let mut ids = answers
        .iter()
        .filter_map(|(_, answer)| Some(&answer.as_ref().ok()?.cluster_id));
    ClusterStatus {
        cluster_id: ids.find(|id| !id.is_empty()).cloned(),
        leader: leader(answers).map(|(address, _)| address.clone()),
        machine_version: machine_version(answers),
        nodes: nodes.collect(),
    }
}

fn node(address: &str, status: &NodeDetails) -> Node {
    Node {
        address: address.to_owned(),
        cluster_id: status.cluster_id.clone(),
        node_id: id(status.node_id),
        role: status.role.clone(),
        term: status.term,
        leader: status.leader.as_ref().map(Into::into),
        last_log_index: status.last_log_index,
        committed_index: status.committed_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        purged_index: status.purged_index,
        state_index: status.state_index,
        state_hash: status.state_hash.clone(),
        cluster_time_ms: status.cluster_time_ms,
        log_bytes: status.log_bytes,
        disk_bytes: status.disk_bytes,
        disk: status.disk.iter().map(Into::into).collect(),
        version: status.version.clone(),
        machine_version: status.machine_version,
        machine_version_max: status.machine_version_max,
        diverged: status.diverged.clone(),
        not_ready: status.not_ready.clone(),
        alarm: status.alarm.clone(),
        catching_up: status.catching_up.clone(),
        findings: Vec::from_iter(status.findings.iter().map(|finding| NodeFinding {
            kind: finding.kind.clone(),
            problem: finding.problem.clone(),
            repair: finding.repair.clone(),
        })),
        uptime_ms: millis(status.uptime),
        quorum_ack_age_ms: status.quorum_ack_age.map(millis),
        members: status.members.iter().map(Into::into).collect(),
    }
}

/// The node that leads and serves, by the highest term.
pub fn leader(answers: &Answers) -> Option<&(String, Result<NodeDetails, Error>)> {
    let term = |(_, answer): &&(String, Result<NodeDetails, Error>)| match answer {
        Ok(status) if status.role == "leader" && status.not_ready.is_none() => Some(status.term),
        _ => None,
    };
    answers
        .iter()
        .filter(|answer| term(answer).is_some())
        .max_by_key(term)
}

/// The highest version that a node has applied: it is committed.
pub fn machine_version(answers: &Answers) -> Option<u32> {
    answers
        .iter()
        .filter_map(|(_, node)| Some(node.as_ref().ok()?.machine_version))
        .max()
}

/// The status of the node that has applied the most, whose members are the latest. Fails if no node has answered.
pub fn latest_status(mut answers: Answers) -> Result<NodeStatus, Error> {
    answers.sort_by_key(|(_, node)| std::cmp::Reverse(node.as_ref().ok().map(|node| node.applied_index)));
    let best = answers.into_iter().next().map(|(_, node)| Ok(node?.status));
    best.unwrap_or_else(|| Ok(NodeStatus::default()))
}

/// The one member that has this id, name or client address.
pub fn member_id(node: &str, status: &NodeStatus) -> Option<u64> {
    let named = |member: &&Member| {
        member.node_id.to_string() == node
            || member.name == node
            || is_same_address(&member.client_address, node)
    };
    let mut found = status.members.iter().filter(named).map(|member| member.node_id);
    let first = found.next()?;
    // A name that two members share names neither.
    found.next().is_none().then_some(first)
}

fn is_same_address(one: &str, other: &str) -> bool {
    let loopback_port = |address: &str| {
        let (host, port) = address.rsplit_once(':')?;
        let is_loopback = host.eq_ignore_ascii_case("localhost") || ["127.0.0.1", "[::1]"].contains(&host);
        port.parse::<u16>().ok().filter(|_| is_loopback)
    };
    one == other || loopback_port(one).is_some_and(|port| loopback_port(other) == Some(port))
}

impl From<&NodeAddress> for Leader {
    fn from(leader: &NodeAddress) -> Self {
        Self {
            node_id: id(leader.node_id),
            client_address: leader.client_address.clone(),
        }
    }
}

impl From<&DiskUse> for DiskPart {
    fn from(part: &DiskUse) -> Self {
        Self {
            part: part.part.clone(),
            disk_bytes: part.disk_bytes,
            live_bytes: part.live_bytes,
        }
    }
}

impl From<&Member> for ClusterMember {
    fn from(member: &Member) -> Self {
        Self {
            node_id: id(member.node_id),
            name: member.name.clone(),
            client_address: member.client_address.clone(),
            peer_address: member.peer_address.clone(),
            voter: member.voter,
            matched_index: member.matched_index,
            leader: member.leader,
        }
    }
}
