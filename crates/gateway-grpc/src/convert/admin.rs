//! Connections and consumers, for listings.

use quorate_node::connection::{Availability, ConnectionInfo};
use quorate_node::types::{ConsumerView, NodeId, SessionId};
use quorate_proto::v1;

/// Most characters of a connection's name, which its client chooses.
const NAME_CHARS_MAX: usize = 255;

pub(crate) fn connection_info(node: NodeId, connection: ConnectionInfo) -> v1::ConnectionInfo {
    let client = connection.client;
    v1::ConnectionInfo {
        node_id: node.0,
        protocol: client.protocol.to_owned(),
        user: client.user.to_string(),
        vhost: client.vhost.to_string(),
        address: client.address.to_string(),
        name: client.name.chars().take(NAME_CHARS_MAX).collect(),
        channels: connection.channels as u64,
        connected_at_ms: connection.connected_at.0,
        blocked: match connection.availability {
            Availability::Open => None,
            Availability::Blocked(why) | Availability::Closed(why) => Some(why),
        },
        session: connection.session.map_or(0, |session| session.0),
    }
}

pub(crate) fn consumer_info(
    (session, node, consumer): (SessionId, NodeId, ConsumerView),
) -> v1::ConsumerInfo {
    v1::ConsumerInfo {
        session: session.0,
        consumer: consumer.id.0,
        name: consumer.name,
        node_id: node.0,
        credit: consumer.credit,
        in_flight: consumer.in_flight,
    }
}
