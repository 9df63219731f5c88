//! Connections, their channels, and the consumers of a queue.

use quorate_client::{ChannelInfo, ConnectionInfo, Connections, ConsumerInfo, Consumers};
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::outcome::FailedNode;
use crate::{embedded, id, millis};

/// The connections of all nodes.
#[derive(Serialize, ToSchema)]
pub struct ConnectionList {
    /// Sorted by node, and then oldest first.
    connections: Vec<Connection>,
    /// The number of connections left out.
    omitted: u64,
    /// The members that did not respond.
    failed: Vec<FailedNode>,
}

/// A client's connection to a node.
#[derive(Serialize, ToSchema)]
struct Connection {
    /// The id by which it can be closed.
    id: String,
    /// The id of its node.
    node_id: String,
    /// The name of its node.
    node_name: String,
    /// Such as `amqp` or `grpc`.
    protocol: String,
    /// The user, or `guest` without a login.
    user: String,
    /// Its vhost.
    vhost: String,
    /// `host:port` of the client.
    address: String,
    /// `host:port` that the client connected to.
    server_address: String,
    /// Whether it uses TLS.
    tls: bool,
    /// The name that the client gave.
    name: Option<String>,
    /// Open channels.
    channels: u64,
    /// When the client connected, by the node's clock.
    connected_at_ms: u64,
    /// Bytes that the node has read.
    received_bytes: u64,
    /// Bytes that the node has written.
    sent_bytes: u64,
    /// The reason, while it must not publish.
    blocked: Option<String>,
    /// The session of its consumers. Null for gRPC, where each consumer has its own.
    session: Option<String>,
    /// Only for AMQP, and if details were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    amqp: Option<AmqpConnection>,
}

/// The handshake and the channels of an AMQP connection.
#[derive(Serialize, ToSchema)]
struct AmqpConnection {
    /// As the client sent them.
    client_properties: Value,
    /// The SASL mechanism.
    auth_mechanism: Option<String>,
    /// 0 means no heartbeats.
    heartbeat_ms: u64,
    /// Maximum bytes of a frame.
    frame_max: u32,
    /// The highest channel number.
    channel_max: u32,
    /// Sorted by number.
    channels: Vec<ChannelInfo>,
}

/// The consumers of a queue.
#[derive(Serialize, ToSchema)]
pub struct ConsumerList {
    /// The queue's name.
    queue: String,
    /// Sorted by session and number.
    consumers: Vec<Consumer>,
    /// Sessions that hold leases without a consumer: from AMQP's `basic.get` (number 0), or of a cancelled consumer.
    /// Their `name`, `credit` and `lease_ms` are not set.
    other_holders: Vec<Consumer>,
    /// The number of consumers left out.
    omitted: u64,
    /// The answer reflects all log entries up to this index.
    read_index: u64,
}

/// A consumer of any protocol.
#[derive(Serialize, ToSchema)]
struct Consumer {
    /// Its name or AMQP consumer tag.
    name: Option<String>,
    /// The node that it is connected to, or was last connected to.
    node_id: String,
    /// The name of that node.
    node_name: Option<String>,
    /// Its prefetch.
    credit: u32,
    /// The messages that are leased to it.
    in_flight: u32,
    /// How long its leases last. Null: until they are settled or the connection ends.
    lease_ms: Option<u64>,
    /// When its oldest lease began. Null if it holds none.
    held_since_ms: Option<u64>,
    /// Its session.
    session: String,
    /// Its number within the session.
    consumer: u32,
    /// Null if it is disconnected, its node does not respond, or the caller may not see that user's connections.
    connection: Option<Connection>,
}

/// The consumers of a queue.
pub fn consumers(queue: &str, all: &Consumers) -> ConsumerList {
    ConsumerList {
        queue: queue.to_owned(),
        consumers: all.consumers.iter().map(Into::into).collect(),
        other_holders: all.other_holders.iter().map(Into::into).collect(),
        omitted: all.omitted,
        read_index: all.read_index,
    }
}

impl From<&Connections> for ConnectionList {
    fn from(all: &Connections) -> Self {
        Self {
            connections: all.connections.iter().map(Into::into).collect(),
            omitted: all.omitted,
            failed: all.failed.iter().map(Into::into).collect(),
        }
    }
}

impl From<&ConnectionInfo> for Connection {
    fn from(connection: &ConnectionInfo) -> Self {
        Self {
            id: connection.id.clone(),
            node_id: id(connection.node_id),
            node_name: connection.node_name.clone(),
            protocol: connection.protocol.clone(),
            user: connection.user.clone(),
            vhost: connection.vhost.clone(),
            address: connection.address.clone(),
            server_address: connection.server_address.clone(),
            tls: connection.tls,
            name: connection.name.clone(),
            channels: connection.channels,
            connected_at_ms: connection.connected_at_ms,
            received_bytes: connection.received_bytes,
            sent_bytes: connection.sent_bytes,
            blocked: connection.blocked.clone(),
            session: connection.session.map(id),
            amqp: connection.client_properties.is_some().then(|| connection.into()),
        }
    }
}

impl From<&ConnectionInfo> for AmqpConnection {
    fn from(connection: &ConnectionInfo) -> Self {
        Self {
            client_properties: embedded(connection.client_properties.as_deref().unwrap_or_default()),
            auth_mechanism: connection.auth_mechanism.clone(),
            heartbeat_ms: millis(connection.heartbeat),
            frame_max: connection.frame_max,
            channel_max: connection.channel_max,
            channels: connection.channel_details.clone(),
        }
    }
}

impl From<&ConsumerInfo> for Consumer {
    fn from(consumer: &ConsumerInfo) -> Self {
        Self {
            name: consumer.name.clone(),
            node_id: id(consumer.node_id),
            node_name: consumer.node_name.clone(),
            credit: consumer.credit,
            in_flight: consumer.in_flight,
            lease_ms: consumer.lease.map(millis),
            held_since_ms: consumer.held_since_ms,
            session: id(consumer.session),
            consumer: consumer.consumer,
            connection: consumer.connection.as_ref().map(Into::into),
        }
    }
}
