//! Nodes, with their resources and listeners.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use quorate_client::{NodeDetails, NodeResources};
use quorate_node::types::NodeId;
use serde_json::{Value, json};

use super::answer::{Answer, done, merged, not_found};
use super::{Call, RABBITMQ_VERSION};
use crate::problem::Result;

/// The plugins whose functions are built in.
const PLUGINS: [&str; 3] = [
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_management",
];
/// The parts of an Erlang node's memory, which clients require. All memory is reported as `other_system`.
const ERLANG_MEMORY: &str = "allocated_unused atom binary code connection_channels connection_other connection_readers \
    connection_writers metadata_store metadata_store_ets metrics mgmt_db mnesia msg_index other_ets other_proc plugins \
    queue_procs quorum_ets quorum_queue_procs reserved_unallocated stream_queue_coordinator_procs stream_queue_procs \
    stream_queue_replica_reader_procs";

pub(super) struct Node {
    pub(super) name: String,
    /// Its address and its answer. None if it did not answer.
    pub(super) details: Option<(String, NodeDetails)>,
}

/// The cluster's members, as this node sees them.
pub(super) struct Members {
    leader: String,
    names: Vec<(NodeId, String)>,
    /// None in this node's first second.
    unreachable: Option<Vec<NodeId>>,
}

pub(super) async fn get(call: &Call) -> Answer {
    call.show_or_list("node", described(call).await?).await
}

pub(super) async fn memory(call: &Call) -> Answer {
    let node = described(call).await?.pop().ok_or_else(not_found)?;
    let memory = node.get("mem_used").map_or_else(
        || "not_available".into(),
        |used| {
            let total = json!({ "rss": used, "allocated": used, "erlang": used });
            let unused = ERLANG_MEMORY.split(' ').map(|part| (part, 0)).collect();
            merged(
                unused,
                json!({ "strategy": "rss", "other_system": used, "total": total }),
            )
        },
    );
    call.show(json!({ "memory": memory }))
}

/// Only shards move: one node leads all queues without a placement.
pub(super) async fn rebalance(call: &Call) -> Answer {
    if !call.broker.placements().await?.placements.is_empty() {
        call.visitor.login().await?.cluster().rebalance().await?;
    }
    done()
}

/// The members, or the one that the path names.
pub(super) async fn selected(call: &Call) -> Result<Vec<Node>> {
    let (mut answers, mut failure) = (Vec::new(), None);
    for (address, answer) in call.visitor.login().await?.cluster().details_all().await {
        match answer {
            Ok(details) => answers.push((address, details)),
            Err(error) => failure = Some(error),
        }
    }
    if let Some(error) = failure.filter(|_| answers.is_empty()) {
        return Err(error.into());
    }
    let mut members = call.broker.status().members;
    members.retain(|member| call.selects("node", &member.name));
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let nodes = members.into_iter().map(|member| Node {
        details: answers
            .iter()
            .find(|(_, details)| details.node_id == member.node_id.0)
            .cloned(),
        name: member.name,
    });
    Ok(nodes.collect())
}

pub(super) fn own_name(call: &Call) -> String {
    let status = call.broker.status();
    let own = status
        .members
        .into_iter()
        .find(|member| member.node_id == status.node_id);
    own.map_or_default(|member| member.name)
}

impl Members {
    pub(super) fn of(call: &Call) -> Self {
        let members = call.broker.status().members;
        let leader = members.iter().find(|member| member.leader);
        Self {
            leader: leader.map_or_default(|member| member.name.clone()),
            names: members
                .into_iter()
                .filter(|member| member.voter || !member.standby)
                .map(|member| (member.node_id, member.name))
                .collect(),
            unreachable: call.broker.unreachable_members(),
        }
    }

    /// The fields that say where a queue is: on these nodes, or else on all.
    pub(super) fn replicas(&self, nodes: Option<&BTreeSet<NodeId>>) -> Value {
        let names = |without: &[NodeId]| {
            let has = |node| nodes.is_none_or(|nodes| nodes.contains(node)) && !without.contains(node);
            Vec::from_iter(
                self.names
                    .iter()
                    .filter(|(node, _)| has(node))
                    .map(|(_, name)| name),
            )
        };
        let mut fields = json!({ "node": self.leader, "leader": self.leader, "members": names(&[]) });
        if let Some(unreachable) = &self.unreachable {
            fields["online"] = json!(names(unreachable));
        }
        fields
    }
}

/// This node's listeners, by RabbitMQ's names for their protocols.
pub(super) fn listeners(call: &Call) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    call.broker.sockets().listeners().into_iter().map(|listener| {
        let protocol = match (listener.protocol, listener.is_tls) {
            ("amqp", true) => "amqp/ssl",
            ("web", false) => "http",
            ("web", true) => "https",
            ("health" | "rabbitmq_metrics", false) => "http/prometheus",
            ("health" | "rabbitmq_metrics", true) => "https/prometheus",
            (other, _) => other,
        };
        (protocol, listener.address)
    })
}

async fn described(call: &Call) -> Result<Vec<Value>> {
    let (cluster, mut described) = (call.visitor.login().await?.cluster(), Vec::new());
    for Node { name, details, .. } in selected(call).await? {
        let mut node =
            json!({ "name": name, "type": "disc", "running": details.is_some(), "being_drained": false });
        if let Some((address, details)) = details {
            match cluster.resources_of(&address).await {
                Ok(resources) => node = merged(node, running(&details, &resources)),
                Err(refused @ quorate_client::Error::Refused(_)) => return Err(refused.into()),
                // It has just stopped.
                Err(_) => {}
            }
        }
        described.push(node);
    }
    Ok(described)
}

fn running(details: &NodeDetails, resources: &NodeResources) -> Value {
    // Clients read it into 32 bits.
    let files_max = resources
        .open_files_max
        .unwrap_or(u64::MAX)
        .min(u64::from(u32::MAX >> 1));
    let of_disk = |bytes: u64| (!resources.disk_unknown).then_some(bytes);
    json!({
        "uptime": details.uptime.as_millis() as u64,
        "os_pid": resources.pid.to_string(),
        "processors": resources.processors,
        "run_queue": resources.run_queue,
        "fd_used": resources.open_files,
        "fd_total": files_max,
        // Erlang's processes limit the connections of RabbitMQ. Here open files do.
        "proc_used": resources.open_files,
        "proc_total": files_max,
        "mem_used": resources.resident_bytes,
        "mem_limit": resources.memory_max_bytes.unwrap_or(0),
        "mem_alarm": resources.memory_alarm,
        "disk_free": of_disk(resources.disk_free_bytes),
        "disk_free_limit": of_disk(resources.disk_free_min_bytes),
        "disk_free_alarm": resources.disk_alarm,
        "being_drained": resources.draining,
        "partitions": [],
        "rates_mode": "basic",
        "enabled_plugins": PLUGINS,
        "rabbitmq_version": RABBITMQ_VERSION,
        "applications": [{ "name": "quorate", "description": "Quorate", "version": details.version }],
    })
}
