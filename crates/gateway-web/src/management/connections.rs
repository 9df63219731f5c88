//! The connections of all nodes and protocols, and their channels.

use std::net::SocketAddr;

use quorate_client::{ChannelInfo, ConnectionInfo};
use quorate_node::types::Role;
use serde_json::{Value, json};

use super::answer::{Answer, done, merged, not_found};
use super::call::Object;
use super::{Call, stats};
use crate::problem::Result;

pub(super) async fn get(call: &Call) -> Answer {
    let found = selected(call).await?;
    if let Some(connection) = found.first().filter(|_| call.has("connection")) {
        return call.show(json(connection));
    }
    call.list_of(found, name, json).await
}

pub(super) async fn close(call: &Call) -> Answer {
    // The caller may not see that user's connections, and would be told that all are closed.
    if call
        .broker
        .user()
        .is_some_and(|own| !call.selects("user", own.as_str()))
    {
        call.broker.require_role(Role::Admin)?;
    }
    let ids: Vec<_> = selected(call)
        .await?
        .into_iter()
        .map(|connection| connection.id)
        .collect();
    let reason = call
        .head
        .headers
        .get("x-reason")
        .map(|reason| String::from_utf8_lossy(reason.as_bytes()));
    let reason = reason.as_deref().unwrap_or("Closed via management plugin");
    call.visitor
        .login()
        .await?
        .close_connections(&ids, reason)
        .await?;
    done()
}

pub(super) async fn channels(call: &Call) -> Answer {
    let mut listing = call.listing()?;
    for connection in selected(call).await? {
        for channel in &connection.channel_details {
            let name = channel_name(&connection, channel);
            if !call.has("channel") {
                listing.add(&name, &|| channel_json(&connection, channel));
            } else if call.selects("channel", &name) {
                return call.show(channel_json(&connection, channel));
            }
        }
        tokio::task::consume_budget().await;
    }
    match call.has("channel") {
        true => Err(not_found()),
        false => listing.finish().await,
    }
}

/// The connections with the vhost, the user and the name that the path has.
pub(super) async fn selected(call: &Call) -> Result<Vec<ConnectionInfo>> {
    call.optional_vhost().await?;
    let client = call.visitor.login().await?;
    let mut found = client.list_connection_details().await?.connections;
    found.retain(|one| {
        call.selects("vhost", &one.vhost)
            && call.selects("user", &one.user)
            && call.selects("connection", &name(one))
    });
    if found.is_empty() && call.has("connection") {
        return Err(not_found());
    }
    Ok(found)
}

/// The fields that identify a channel.
pub(super) fn channel_details(connection: &ConnectionInfo, channel: &ChannelInfo) -> Value {
    let details = json!({
        "name": channel_name(connection, channel),
        "number": channel.number,
        "connection_name": name(connection),
        "node": connection.node_name,
        "user": connection.user,
    });
    merged(peer(connection), details)
}

/// Empty if the text is not a JSON object.
pub(super) fn object(text: &str) -> Object {
    serde_json::from_str(text).unwrap_or_default()
}

fn name(connection: &ConnectionInfo) -> String {
    format!("{} -> {}", connection.address, connection.server_address)
}

fn channel_name(connection: &ConnectionInfo, channel: &ChannelInfo) -> String {
    format!("{} ({})", name(connection), channel.number)
}

fn host_and_port(address: &str) -> (Option<String>, Option<u16>) {
    address
        .parse()
        .ok()
        .map(|address: SocketAddr| (address.ip().to_string(), address.port()))
        .unzip()
}

fn peer(connection: &ConnectionInfo) -> Value {
    let (host, port) = host_and_port(&connection.address);
    json!({ "name": name(connection), "peer_host": host, "peer_port": port })
}

fn json(connection: &ConnectionInfo) -> Value {
    let (host, port) = host_and_port(&connection.server_address);
    let mut fields = json!({
        "node": connection.node_name,
        "vhost": connection.vhost,
        "user": connection.user,
        "user_provided_name": connection.name,
        "type": "network",
        "protocol": match connection.protocol.as_str() {
            "amqp" => "AMQP 0-9-1",
            "amqp1" => "AMQP 1-0",
            other => other,
        },
        "state": if connection.blocked.is_some() { "blocked" } else { "running" },
        "connected_at": connection.connected_at_ms,
        "host": host,
        "port": port,
        "ssl": connection.tls,
        "auth_mechanism": connection.auth_mechanism,
        "timeout": connection.heartbeat.as_secs(),
        "frame_max": connection.frame_max,
        "channel_max": connection.channel_max,
        "channels": connection.channels,
        "recv_oct": connection.received_bytes,
        "send_oct": connection.sent_bytes,
        "client_properties": object(connection.client_properties.as_deref().unwrap_or_default()),
    });
    if let Some(id) = &connection.container_id {
        fields["container_id"] = id.as_str().into();
    }
    for (name, rate) in [
        ("recv_oct_details", connection.received_bytes_per_second),
        ("send_oct_details", connection.sent_bytes_per_second),
    ] {
        if let Some(rate) = rate {
            fields[name] = stats::details(rate as f64);
        }
    }
    merged(fields, peer(connection))
}

fn channel_json(connection: &ConnectionInfo, channel: &ChannelInfo) -> Value {
    let fields = json!({
        "vhost": connection.vhost,
        "connection_details": peer(connection),
        "state": "running",
        "confirm": channel.confirm,
        "transactional": channel.transactional,
        "consumer_count": channel.consumers.len(),
        "prefetch_count": channel.prefetch,
        "global_prefetch_count": channel.global_prefetch,
        "messages_unacknowledged": channel.unacked,
        "messages_unconfirmed": channel.unconfirmed,
    });
    merged(fields, channel_details(connection, channel))
}
