//! Who is connected to the cluster, and who consumes a queue.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quorate_proto::v1;

use crate::client::Client;
use crate::cluster::Member;
use crate::config::bare;
use crate::error::{Error, Result, Sought};
use crate::message::{given, nonzero};

/// The connections of all nodes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Connections {
    /// By node, and of each node the oldest first.
    pub connections: Vec<ConnectionInfo>,
    /// How many more the nodes have than fit their answers, which are at most 4 MiB each.
    pub omitted: u64,
    /// The members that did not answer, by their address.
    pub failed: Vec<(String, Error)>,
}

/// A client's connection to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionInfo {
    /// The node.
    pub node_id: u64,
    /// The configured name of the node.
    pub node_name: String,
    /// Such as `amqp`.
    pub protocol: String,
    /// Who logged in.
    pub user: String,
    /// Where its queues and exchanges are.
    pub vhost: String,
    /// `host:port` of the client.
    pub address: String,
    /// What the client calls itself. It may contain control characters.
    pub name: Option<String>,
    /// Open channels.
    pub channels: u64,
    /// By the node's clock, milliseconds since the Unix epoch.
    pub connected_at_ms: u64,
    /// Set while it may not publish: why.
    pub blocked: Option<String>,
    /// The [session](ConsumerInfo::session) of its consumers.
    pub session: Option<u64>,
}

/// The consumers of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consumers {
    /// By session and number.
    pub consumers: Vec<ConsumerInfo>,
    /// How many more there are than fit an answer of 4 MiB.
    pub omitted: u64,
    /// The answer contains everything up to this log index.
    pub read_index: u64,
}

/// A consumer of any protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Its session.
    pub session: u64,
    /// Its number within the session.
    pub consumer: u32,
    /// Its name or AMQP consumer tag. It may contain control characters.
    pub name: Option<String>,
    /// The node that holds its connection, or held it last.
    pub node_id: u64,
    /// Most unsettled deliveries.
    pub credit: u32,
    /// Unsettled deliveries.
    pub in_flight: u32,
}

impl Client {
    /// Asks every node for its connections, in all vhosts. Works without a leader. Clients of the native API are not listed.
    ///
    /// # Errors
    ///
    /// If no node answered.
    pub async fn list_connections(&self) -> Result<Connections> {
        let mut nodes = BTreeMap::new();
        let mut members: Vec<Member> = Vec::new();
        let mut failed = Vec::new();
        for (address, status) in self.cluster().status_all().await {
            match status {
                Ok(status) => {
                    nodes.entry(status.node_id).or_insert(address);
                    members.extend(status.members);
                }
                Err(error) => failed.push((address, error)),
            }
        }
        if nodes.is_empty() {
            let causes: Vec<_> = failed.iter().map(|(_, error)| error.to_string()).collect();
            return Err(Error::Unreachable {
                who: Sought::Any,
                cause: causes.join("; "),
                request_id: None,
            });
        }
        // An endpoint that is no member's address hides no connections.
        let silent = || {
            members
                .iter()
                .filter(|member| !nodes.contains_key(&member.node_id))
        };
        failed.retain(|(address, _)| silent().any(|member| bare(&member.client_address) == address));

        let asking = nodes.values().map(|address| {
            self.caller
                .call_node(address, v1::ListConnectionsRequest {}, self.timeout())
        });
        let answers = join_all(asking).await;
        if let Some(Err(error)) = answers.first().filter(|_| answers.iter().all(Result::is_err)) {
            return Err(error.clone());
        }
        let mut all = Connections {
            failed,
            ..Connections::default()
        };
        for ((node_id, address), answer) in nodes.into_iter().zip(answers) {
            match answer {
                Ok(answer) => {
                    let member = members.iter().find(|member| member.node_id == node_id);
                    let name = member.map_or("", |member| &member.name);
                    all.connections
                        .extend(answer.connections.into_iter().map(|wire| connection(wire, name)));
                    all.omitted += answer.omitted;
                }
                Err(error) => all.failed.push((address, error)),
            }
        }
        Ok(all)
    }

    /// The consumers of a queue, of every protocol and on every node. Linearizable.
    ///
    /// # Errors
    ///
    /// Refused with `QUEUE_NOT_FOUND`; unreachable.
    pub async fn list_consumers(&self, queue: impl Into<String>) -> Result<Consumers> {
        let answer = self
            .call(v1::ListConsumersRequest { queue: queue.into() })
            .await?;
        let consumers = answer.consumers.into_iter().map(|wire| ConsumerInfo {
            session: wire.session,
            consumer: wire.consumer,
            name: given(wire.name),
            node_id: wire.node_id,
            credit: wire.credit,
            in_flight: wire.in_flight,
        });
        Ok(Consumers {
            consumers: consumers.collect(),
            omitted: answer.omitted,
            read_index: answer.read_index,
        })
    }
}

fn connection(wire: v1::ConnectionInfo, node_name: &str) -> ConnectionInfo {
    ConnectionInfo {
        node_id: wire.node_id,
        node_name: node_name.to_owned(),
        protocol: wire.protocol,
        user: wire.user,
        vhost: wire.vhost,
        address: wire.address,
        name: given(wire.name),
        channels: wire.channels,
        connected_at_ms: wire.connected_at_ms,
        blocked: wire.blocked,
        session: nonzero(wire.session),
    }
}
