//! Listing and closing client connections, and listing queue consumers.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::v1;

use crate::client::Client;
use crate::cluster::Member;
use crate::config::bare;
use crate::error::{CallTarget, Error, Result};
use crate::message::nonzero;
use crate::method::Call;
use crate::wire::from_wire;

/// Maximum connections that one request closes.
const CLOSE_MAX: usize = 4096;
/// How long a listing waits for one node, if it can do without that node's response.
const OPTIONAL_WITHIN: Duration = Duration::from_secs(1);

/// The connections of all nodes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Connections {
    /// The connections, sorted by node and then oldest first.
    pub connections: Vec<ConnectionInfo>,
    /// The number of connections left out because each node's response is limited to 4 MiB, or 64 MiB with details.
    pub omitted: u64,
    /// The address and error of each member that did not respond.
    pub failed: Vec<(String, Error)>,
}

/// A client's connection to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ConnectionInfo {
    /// The id of its node.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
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
    /// The session of its consumers. Absent for gRPC, where each consumer has its own.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::optional_id"), schema(value_type = Option<String>))]
    pub session: Option<u64>,
    /// The id by which it can be closed. Empty if the node is too old to close connections.
    pub id: String,
    /// `host:port` that the client connected to.
    pub server_address: String,
    /// Whether the connection uses TLS.
    pub tls: bool,
    /// Bytes that the node has read from the socket.
    pub received_bytes: u64,
    /// Bytes that the node has written to the socket.
    pub sent_bytes: u64,
    /// The rate of `received_bytes` over the last 5 to 10 seconds.
    pub received_bytes_per_second: Option<u64>,
    /// The same for `sent_bytes`.
    pub sent_bytes_per_second: Option<u64>,
    /// The SASL mechanism. This and the following fields are set for AMQP only.
    #[cfg_attr(feature = "json", serde(skip))]
    pub auth_mechanism: Option<String>,
    /// The negotiated heartbeat. Zero means none.
    #[cfg_attr(feature = "json", serde(skip))]
    pub heartbeat: Duration,
    /// The negotiated maximum bytes of a frame.
    #[cfg_attr(feature = "json", serde(skip))]
    pub frame_max: u32,
    /// The negotiated highest channel number.
    #[cfg_attr(feature = "json", serde(skip))]
    pub channel_max: u32,
    /// The client's properties as a JSON object; see [`Client::list_connection_details`].
    #[cfg_attr(feature = "json", serde(skip))]
    pub client_properties: Option<String>,
    /// The container id of an AMQP 1.0 client; see [`Client::list_connection_details`].
    #[cfg_attr(feature = "json", serde(skip))]
    pub container_id: Option<String>,
    /// The channels, sorted by number; see [`Client::list_connection_details`].
    #[cfg_attr(feature = "json", serde(skip))]
    pub channel_details: Vec<ChannelInfo>,
}

/// An AMQP channel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = AmqpChannel))]
pub struct ChannelInfo {
    /// The channel's number within its connection.
    pub number: u32,
    /// The prefetch of each new consumer; 0 means unlimited.
    pub prefetch: u32,
    /// The prefetch of all consumers together; 0 means unlimited.
    pub global_prefetch: u32,
    /// Whether publishes are confirmed.
    pub confirm: bool,
    /// Whether publishes and acks wait for a commit.
    pub transactional: bool,
    /// Deliveries that wait for an ack.
    pub unacked: u64,
    /// Publishes that wait for a confirm.
    pub unconfirmed: u64,
    /// The channel's consumers.
    pub consumers: Vec<ChannelConsumer>,
}

/// A consumer on an AMQP channel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = AmqpConsumer))]
pub struct ChannelConsumer {
    /// The consumer's number within the connection's session.
    pub consumer: u32,
    /// The consumer tag. It may contain control characters.
    pub tag: String,
    /// The consumed queue.
    pub queue: String,
    /// Whether deliveries need no ack.
    pub no_ack: bool,
    /// Whether the consumer excludes others.
    pub exclusive: bool,
    /// The consumer's prefetch; 0 means unlimited.
    pub prefetch: u32,
    /// The arguments as a JSON object, which is empty if they exceed 256 bytes.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::embedded"), schema(value_type = Value))]
    pub arguments: String,
}

/// The consumers of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consumers {
    /// The consumers, sorted by session and number.
    pub consumers: Vec<ConsumerInfo>,
    /// Sessions that hold leases without a consumer: from AMQP's `basic.get` (number 0), or of a cancelled consumer.
    /// Their `name`, `credit` and `lease` are not set.
    pub other_holders: Vec<ConsumerInfo>,
    /// The number of consumers left out because the response is limited to 4 MiB.
    pub omitted: u64,
    /// The response reflects all log entries up to this index.
    pub read_index: u64,
}

/// A consumer of any protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ConsumerInfo {
    /// The consumer's session.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub session: u64,
    /// The consumer's number within its session.
    pub consumer: u32,
    /// The consumer's name or AMQP consumer tag. It may contain control characters.
    pub name: Option<String>,
    /// The node that the consumer is connected to, or was last connected to.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// The maximum number of unsettled deliveries.
    pub credit: u32,
    /// The current number of unsettled deliveries.
    pub in_flight: u32,
    /// How long its leases last. `None` if they last until they are settled or the connection ends.
    #[cfg_attr(feature = "json", serde(rename = "lease_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub lease: Option<Duration>,
    /// When its oldest lease began, in cluster time (milliseconds since the Unix epoch). `None` if it holds none.
    pub held_since_ms: Option<u64>,
    /// The configured name of its node. `None` if no node reported it in time.
    pub node_name: Option<String>,
    /// Its connection. `None` if it is disconnected, if its node does not respond, or if it is another user's and the
    /// caller lacks the role `monitor`.
    #[cfg_attr(feature = "json", serde(skip))]
    pub connection: Option<ConnectionInfo>,
}

/// The responses of all nodes to one call.
pub(crate) struct NodeAnswers<T> {
    /// Each with the name of its node, sorted by node id.
    pub(crate) answers: Vec<(String, T)>,
    /// The address and error of each member that did not respond.
    pub(crate) failed: Vec<(String, Error)>,
    /// The members that any node knows.
    members: Vec<Member>,
}

impl Client {
    /// Lists the connections of every node, in all vhosts. Works without a leader. A client of the native API
    /// is listed from its first call in a vhost.
    ///
    /// # Errors
    ///
    /// Fails if no node returns its connections.
    pub async fn list_connections(&self) -> Result<Connections> {
        self.connections(false).await
    }

    /// Like [`list_connections`](Self::list_connections), but also returns client properties and channels.
    ///
    /// # Errors
    ///
    /// Fails if no node returns its connections.
    pub async fn list_connection_details(&self) -> Result<Connections> {
        self.connections(true).await
    }

    /// Like [`list_connection_details`](Self::list_connection_details), but only the connections that have one of these
    /// [sessions](ConsumerInfo::session). It waits only a second for a node that hangs.
    ///
    /// # Errors
    ///
    /// Fails if no node returns its connections.
    pub async fn connection_details_of_sessions(&self, sessions: &[u64]) -> Result<Connections> {
        if sessions.is_empty() {
            return Ok(Connections::default());
        }
        let (details, sessions) = (true, sessions.to_vec());
        let answers = self.call_responsive(v1::ListConnectionsRequest { details, sessions });
        answers.await.map(connections)
    }

    async fn connections(&self, details: bool) -> Result<Connections> {
        let sessions = Vec::new();
        let answers = self.call_all(v1::ListConnectionsRequest { details, sessions });
        answers.await.map(connections)
    }

    /// Closes connections of any protocol on any node, and returns the [ids](ConnectionInfo::id) that were found.
    /// Their leases are released without using an attempt. The reason, of up to 1,024 bytes, goes to the audit
    /// log and to the clients whose protocol can carry it.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `ACCESS_REFUSED` for another user's connection without the role
    /// `admin`, or `INVALID_ARGUMENT`. The error of a node that did not respond, unless the other nodes had all
    /// the connections. After an error, some of the connections may be closed.
    pub async fn close_connections(&self, ids: &[String], reason: &str) -> Result<Vec<String>> {
        let mut closed = Vec::new();
        for ids in ids.chunks(CLOSE_MAX) {
            let request = v1::CloseConnectionsRequest {
                ids: ids.to_vec(),
                reason: reason.to_owned(),
            };
            let NodeAnswers {
                answers, mut failed, ..
            } = self.call_all(request).await?;
            let found: Vec<_> = answers
                .into_iter()
                .flat_map(|(_, answer)| answer.closed)
                .collect();
            if let Some((_, error)) = failed.pop().filter(|_| ids.iter().any(|id| !found.contains(id))) {
                return Err(error);
            }
            closed.extend(found);
        }
        Ok(closed)
    }

    /// Like [`call_all`](Self::call_all), but waits only briefly for a node that hangs, unless no node responds in that time.
    pub(crate) async fn call_responsive<C: Call + Clone>(&self, call: C) -> Result<NodeAnswers<C::Answer>> {
        let brief = self.with_timeout(self.timeout().min(OPTIONAL_WITHIN));
        match brief.call_all(call.clone()).await {
            Err(Error::Unreachable { .. }) => self.call_all(call).await,
            answers => answers,
        }
    }

    /// Calls every node. Fails if none responds.
    pub(crate) async fn call_all<C: Call + Clone>(&self, call: C) -> Result<NodeAnswers<C::Answer>> {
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

        let asking = nodes
            .values()
            .map(|address| self.caller.call_node(address, call.clone(), self.timeout()));
        let answers = join_all(asking).await;
        if let Some(Err(error)) = answers.first().filter(|_| answers.iter().all(Result::is_err)) {
            return Err(error.clone());
        }
        let mut all = NodeAnswers {
            answers: Vec::new(),
            failed,
            members,
        };
        for ((node_id, address), answer) in nodes.into_iter().zip(answers) {
            match answer {
                Ok(answer) => {
                    let member = all.members.iter().find(|member| member.node_id == node_id);
                    let name = member.map_or("", |member| &member.name);
                    all.answers.push((name.to_owned(), answer));
                }
                Err(error) => all.failed.push((address, error)),
            }
        }
        Ok(all)
    }

    /// Lists a queue's consumers, across all protocols and nodes. The read is linearizable. Each node is then asked for
    /// the connections of its consumers.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives.
    pub async fn list_consumers(&self, queue: impl Into<String>) -> Result<Consumers> {
        let answer = self
            .call(v1::ListConsumersRequest { queue: queue.into() })
            .await?;
        let count = answer.consumers.len();
        let all = answer.consumers.into_iter().chain(answer.other_holders);
        let mut consumers = Vec::from_iter(all.map(ConsumerInfo::from));
        if !consumers.is_empty() {
            Box::pin(self.add_connections(&mut consumers)).await;
        }
        Ok(Consumers {
            other_holders: consumers.split_off(count),
            consumers,
            omitted: answer.omitted,
            read_index: answer.read_index,
        })
    }

    async fn add_connections(&self, consumers: &mut [ConsumerInfo]) {
        let request = v1::ListConnectionsRequest {
            details: false,
            sessions: consumers.iter().map(|consumer| consumer.session).collect(),
        };
        let Ok(NodeAnswers { answers, members, .. }) = self.call_responsive(request).await else {
            return;
        };
        // A session that was resumed may still be listed with its old connection. The newest comes last.
        let mut by_session = BTreeMap::new();
        for (name, answer) in answers {
            for mut wire in answer.connections {
                for session in std::mem::take(&mut wire.sessions)
                    .into_iter()
                    .chain(nonzero(wire.session))
                {
                    by_session.insert((wire.node_id, session), connection(wire.clone(), &name));
                }
            }
        }
        for consumer in consumers {
            let member = members.iter().find(|member| member.node_id == consumer.node_id);
            consumer.node_name = member.map(|member| member.name.clone());
            consumer.connection = by_session.get(&(consumer.node_id, consumer.session)).cloned();
        }
    }
}

fn connections(NodeAnswers { answers, failed, .. }: NodeAnswers<v1::ListConnectionsResponse>) -> Connections {
    let mut all = Connections {
        failed,
        ..Connections::default()
    };
    for (name, answer) in answers {
        all.connections
            .extend(answer.connections.into_iter().map(|wire| connection(wire, &name)));
        all.omitted += answer.omitted;
    }
    all
}

fn connection(wire: v1::ConnectionInfo, node_name: &str) -> ConnectionInfo {
    ConnectionInfo {
        node_name: node_name.to_owned(),
        ..wire.into()
    }
}

from_wire! {
    ConnectionInfo => ConnectionInfo {
        node_id, protocol, user, vhost, address, name, channels, connected_at_ms, blocked, session, id, server_address, tls,
        received_bytes, sent_bytes, auth_mechanism, heartbeat = heartbeat_ms, frame_max, channel_max, client_properties,
        container_id, channel_details, received_bytes_per_second, sent_bytes_per_second; node_name
    }
    ChannelInfo => ChannelInfo { number, prefetch, global_prefetch, confirm, transactional, unacked, unconfirmed, consumers }
    ChannelConsumer => ChannelConsumer { consumer, tag, queue, no_ack, exclusive, prefetch, arguments }
    ConsumerInfo => ConsumerInfo {
        session, consumer, name, node_id, credit, in_flight, lease = lease_ms, held_since_ms; node_name, connection
    }
}
