//! Listing client connections and queue consumers.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quorate_proto::v1;

use crate::client::Client;
use crate::cluster::Member;
use crate::config::bare;
use crate::error::{CallTarget, Error, Result};
use crate::message::{given, nonzero};

/// The connections of all nodes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Connections {
    /// The connections, sorted by node and then oldest first.
    pub connections: Vec<ConnectionInfo>,
    /// The number of connections left out because each node's response is limited to 4 MiB.
    pub omitted: u64,
    /// The address and error of each member that did not respond.
    pub failed: Vec<(String, Error)>,
}

/// A client's connection to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionInfo {
    /// The node id.
    pub node_id: u64,
    /// The configured name of the node.
    pub node_name: String,
    /// The protocol, such as `amqp`.
    pub protocol: String,
    /// The authenticated user.
    pub user: String,
    /// The connection's vhost.
    pub vhost: String,
    /// `host:port` of the client.
    pub address: String,
    /// The name that the client supplied. It may contain control characters.
    pub name: Option<String>,
    /// Open channels.
    pub channels: u64,
    /// When the client connected, by the node's clock, in milliseconds since the Unix epoch.
    pub connected_at_ms: u64,
    /// Set to the reason while the connection is blocked from publishing.
    pub blocked: Option<String>,
    /// The [session](ConsumerInfo::session) of the connection's consumers.
    pub session: Option<u64>,
}

/// The consumers of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consumers {
    /// The consumers, sorted by session and number.
    pub consumers: Vec<ConsumerInfo>,
    /// The number of consumers left out because the response is limited to 4 MiB.
    pub omitted: u64,
    /// The response reflects all log entries up to this index.
    pub read_index: u64,
}

/// A consumer of any protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// The consumer's session.
    pub session: u64,
    /// The consumer's number within its session.
    pub consumer: u32,
    /// The consumer's name or AMQP consumer tag. It may contain control characters.
    pub name: Option<String>,
    /// The node that the consumer is connected to, or was last connected to.
    pub node_id: u64,
    /// The maximum number of unsettled deliveries.
    pub credit: u32,
    /// The current number of unsettled deliveries.
    pub in_flight: u32,
}

impl Client {
    /// Lists the connections of every node, in all vhosts. Works without a leader. A client of the native API
    /// is listed from its first call in a vhost.
    ///
    /// # Errors
    ///
    /// Fails if no node returns its connections.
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
                who: CallTarget::Any,
                cause: causes.join("; "),
                request_id: None,
            });
        }
        // Report only members as failed: an endpoint that is not a member has no connections to miss.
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

    /// Lists a queue's consumers, across all protocols and nodes. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives.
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
