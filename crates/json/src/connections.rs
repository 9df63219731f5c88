//! Connections, their channels, and the consumers of a queue.

use quorate_client::{ChannelInfo, ConnectionInfo, Connections, ConsumerInfo, Consumers};
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::outcome::FailedNode;
use crate::{embedded, millis};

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
    #[serde(flatten)]
    info: ConnectionInfo,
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
    #[serde(flatten)]
    info: ConsumerInfo,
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
            info: connection.clone(),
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
            info: consumer.clone(),
            connection: consumer.connection.as_ref().map(Into::into),
        }
    }
}
