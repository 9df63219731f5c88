//! Connections, their channels, and the consumers of a queue.

use quorate_client::{ChannelConsumer, ChannelInfo, ConnectionInfo, Connections, Consumers};
use serde_json::{Value, json};

use crate::{embedded, failed_nodes, id, millis};

/// The connections of all nodes.
pub fn connections(all: &Connections) -> Value {
    json!({
        "connections": all.connections.iter().map(connection).collect::<Value>(),
        "omitted": all.omitted,
        "failed": failed_nodes(&all.failed),
    })
}

/// The consumers of a queue.
pub fn consumers(queue: &str, all: &Consumers) -> Value {
    json!({
        "queue": queue,
        "consumers": all.consumers.iter().map(|consumer| json!({
            "name": consumer.name,
            "node_id": id(consumer.node_id),
            "credit": consumer.credit,
            "in_flight": consumer.in_flight,
            "session": id(consumer.session),
            "consumer": consumer.consumer,
        })).collect::<Vec<_>>(),
        "omitted": all.omitted,
        "read_index": all.read_index,
    })
}

fn connection(connection: &ConnectionInfo) -> Value {
    let mut value = json!({
        "id": connection.id,
        "node_id": id(connection.node_id),
        "node_name": connection.node_name,
        "protocol": connection.protocol,
        "user": connection.user,
        "vhost": connection.vhost,
        "address": connection.address,
        "server_address": connection.server_address,
        "tls": connection.tls,
        "name": connection.name,
        "channels": connection.channels,
        "connected_at_ms": connection.connected_at_ms,
        "received_bytes": connection.received_bytes,
        "sent_bytes": connection.sent_bytes,
        "blocked": connection.blocked,
        "session": connection.session.map(id),
    });
    if let Some(properties) = &connection.client_properties {
        value["amqp"] = json!({
            "client_properties": embedded(properties),
            "auth_mechanism": connection.auth_mechanism,
            "heartbeat_ms": millis(connection.heartbeat),
            "frame_max": connection.frame_max,
            "channel_max": connection.channel_max,
            "channels": connection.channel_details.iter().map(channel).collect::<Value>(),
        });
    }
    value
}

fn channel(channel: &ChannelInfo) -> Value {
    json!({
        "number": channel.number,
        "prefetch": channel.prefetch,
        "global_prefetch": channel.global_prefetch,
        "confirm": channel.confirm,
        "transactional": channel.transactional,
        "unacked": channel.unacked,
        "unconfirmed": channel.unconfirmed,
        "consumers": channel.consumers.iter().map(channel_consumer).collect::<Value>(),
    })
}

fn channel_consumer(consumer: &ChannelConsumer) -> Value {
    json!({
        "consumer": consumer.consumer,
        "tag": consumer.tag,
        "queue": consumer.queue,
        "no_ack": consumer.no_ack,
        "exclusive": consumer.exclusive,
        "prefetch": consumer.prefetch,
        "arguments": embedded(&consumer.arguments),
    })
}
