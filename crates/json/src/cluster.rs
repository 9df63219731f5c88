//! The status of the nodes.

pub use quorate_client::NodeAddress as Leader;
use quorate_client::{CriticalGroup, Error, Member, NodeDetails, NodeStatus};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{FailedNode, id};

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
    #[serde(flatten)]
    details: NodeDetails,
}

/// Whether every Raft group on a member keeps a caught-up majority without it.
#[derive(Serialize, ToSchema)]
pub struct SafeToStop {
    /// The member's id.
    node_id: String,
    /// True if it does.
    safe: bool,
    /// The groups that would have none.
    critical_groups: Vec<CriticalGroup>,
}

impl SafeToStop {
    /// The result for a member with these critical groups.
    #[must_use]
    pub fn new(node_id: u64, groups: &[CriticalGroup]) -> Self {
        Self {
            node_id: id(node_id),
            safe: groups.is_empty(),
            critical_groups: groups.to_vec(),
        }
    }
}

/// All nodes, and which of them leads.
pub fn cluster_status(answers: &Answers) -> ClusterStatus {
    let nodes = answers.iter().map(|(address, answer)| match answer {
        Ok(status) => NodeAnswer::Status(Box::new(Node {
            address: address.clone(),
            details: status.clone(),
        })),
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

/// The node that leads and serves, by the highest term.
pub fn leader(answers: &Answers) -> Option<&(String, Result<NodeDetails, Error>)> {
    let term = |(_, answer): &&(String, Result<NodeDetails, Error>)| match answer {
        Ok(status)
            if status.role == "leader" && status.not_ready.is_none() && !is_replaced(answers, status) =>
        {
            Some(status.term)
        }
        _ => None,
    };
    answers
        .iter()
        .filter(|answer| term(answer).is_some())
        .max_by_key(term)
}

/// Whether another node of the same cluster claims to lead in a later term.
pub fn is_replaced(answers: &Answers, node: &NodeDetails) -> bool {
    let mut others = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    others
        .any(|other| other.role == "leader" && other.cluster_id == node.cluster_id && other.term > node.term)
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
