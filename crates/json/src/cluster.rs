//! The status of the nodes.

use quorate_client::{Error, Member, NodeDetails, NodeStatus};
use serde_json::{Value, json};

use crate::millis;

/// What each address has answered.
pub type Answers = Vec<(String, Result<NodeDetails, Error>)>;

/// All nodes, and which of them leads.
pub fn cluster_status(answers: &Answers) -> Value {
    let nodes: Vec<_> = answers
        .iter()
        .map(|(address, answer)| match answer {
            Ok(status) => node(address, status),
            Err(error) => json!({ "address": address, "error": error.to_string() }),
        })
        .collect();
    let leader = leader(answers);
    let cluster_id = answers.iter().find_map(|(_, answer)| {
        answer
            .as_ref()
            .ok()
            .map(|status| status.cluster_id.as_str())
            .filter(|id| !id.is_empty())
    });
    json!({
        "cluster_id": cluster_id,
        "leader": leader.map(|(address, _)| address),
        "machine_version": machine_version(answers),
        "nodes": nodes,
    })
}

/// One node.
pub fn node(address: &str, status: &NodeDetails) -> Value {
    json!({
        "address": address,
        "cluster_id": status.cluster_id,
        "node_id": status.node_id.to_string(),
        "role": status.role,
        "term": status.term,
        "leader": status.leader.as_ref().map(|leader| json!({
            "node_id": leader.node_id.to_string(),
            "client_address": leader.client_address,
        })),
        "last_log_index": status.last_log_index,
        "committed_index": status.committed_index,
        "applied_index": status.applied_index,
        "snapshot_index": status.snapshot_index,
        "purged_index": status.purged_index,
        "state_index": status.state_index,
        "state_hash": status.state_hash,
        "cluster_time_ms": status.cluster_time_ms,
        "log_bytes": status.log_bytes,
        "disk_bytes": status.disk_bytes,
        "disk": status.disk.iter().map(|part| json!({
            "part": part.part,
            "disk_bytes": part.disk_bytes,
            "live_bytes": part.live_bytes,
        })).collect::<Vec<_>>(),
        "version": status.version,
        "machine_version": status.machine_version,
        "machine_version_max": status.machine_version_max,
        "diverged": status.diverged,
        "not_ready": status.not_ready,
        "alarm": status.alarm,
        "uptime_ms": millis(status.uptime),
        "quorum_ack_age_ms": status.quorum_ack_age.map(millis),
        "members": status.members.iter().map(|member| json!({
            "node_id": member.node_id.to_string(),
            "name": member.name,
            "client_address": member.client_address,
            "peer_address": member.peer_address,
            "voter": member.voter,
            "matched_index": member.matched_index,
            "leader": member.leader,
        })).collect::<Vec<_>>(),
    })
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

/// The one member that has this id, name or client address.
pub fn member_id(node: &str, status: &NodeStatus) -> Option<u64> {
    let named = |member: &&Member| {
        member.node_id.to_string() == node || member.name == node || member.client_address == node
    };
    let mut found = status.members.iter().filter(named).map(|member| member.node_id);
    let first = found.next()?;
    // A name that two members share names neither.
    found.next().is_none().then_some(first)
}
