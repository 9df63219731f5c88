//! Converts users, permissions, quotas, connections and consumers.

use quorate_node::BrokerError;
use quorate_node::broker::AccessView;
use quorate_node::connection::{Availability, ChannelInfo, ChannelMode, ConnectionInfo};
use quorate_node::types::{
    ApiToken, ConsumerView, HeldLeases, NodeId, Permissions, Quota, QuotaOwner, Role, SessionId, User,
    UserName, VhostName, WallOffset,
};
use quorate_proto::v1;
use quorate_proto::v1::quota::Owner;

use super::named;
use crate::error::invalid;

pub(crate) fn connection_info(node: NodeId, connection: ConnectionInfo) -> v1::ConnectionInfo {
    let (client, socket, handshake) = (connection.client, connection.socket, connection.handshake);
    v1::ConnectionInfo {
        node_id: node.0,
        protocol: client.protocol.to_owned(),
        user: client.user.to_string(),
        vhost: client.vhost.to_string(),
        address: client.address.to_string(),
        name: client.name,
        channels: connection.channels as u64,
        connected_at_ms: connection.connected_at.0,
        blocked: match connection.availability {
            Availability::Open => None,
            Availability::Blocked(why) | Availability::Closed(_, why) => Some(why),
        },
        session: connection.session.map_or(0, |session| session.0),
        sessions: connection.sessions.iter().map(|session| session.0).collect(),
        id: connection.id,
        server_address: socket
            .server_address
            .map_or_default(|address| address.to_string()),
        tls: socket.is_tls,
        received_bytes: socket.received_bytes as u64,
        sent_bytes: socket.sent_bytes as u64,
        received_bytes_per_second: Some(connection.bytes_per_second[0].round() as u64),
        sent_bytes_per_second: Some(connection.bytes_per_second[1].round() as u64),
        auth_mechanism: handshake.auth_mechanism,
        heartbeat_ms: u64::try_from(handshake.heartbeat.as_millis()).unwrap_or(u64::MAX),
        frame_max: handshake.frame_max,
        channel_max: handshake.channel_max.into(),
        client_properties: handshake.client_properties,
        container_id: handshake.container_id,
        channel_details: connection.channel_details.into_iter().map(channel_info).collect(),
    }
}

fn channel_info(channel: ChannelInfo) -> v1::ChannelInfo {
    let setup = channel.setup;
    let consumers = setup
        .consumers
        .into_iter()
        .map(|(id, consumer)| v1::ChannelConsumer {
            consumer: id.0,
            tag: consumer.tag,
            queue: consumer.queue.to_string(),
            no_ack: consumer.no_ack,
            exclusive: consumer.is_exclusive,
            prefetch: consumer.prefetch.into(),
            arguments: consumer.arguments,
        });
    v1::ChannelInfo {
        number: channel.number.into(),
        prefetch: setup.prefetch.into(),
        global_prefetch: setup.global_prefetch.into(),
        confirm: setup.mode == ChannelMode::Confirm,
        transactional: setup.mode == ChannelMode::Transaction,
        unacked: channel.unacked,
        unconfirmed: channel.unconfirmed,
        consumers: consumers.collect(),
    }
}

pub(crate) fn consumer_info(
    (session, node, consumer): (SessionId, NodeId, ConsumerView),
    held: Option<HeldLeases>,
    offset: WallOffset,
) -> v1::ConsumerInfo {
    v1::ConsumerInfo {
        session: session.0,
        consumer: consumer.id.0,
        name: consumer.name,
        node_id: node.0,
        credit: consumer.credit,
        in_flight: consumer.in_flight,
        lease_ms: consumer.lease.map_or(0, |lease| lease.0),
        held_since_ms: offset.show(held.map(|held| held.since)),
    }
}

pub(crate) fn user_name(name: &str) -> Result<UserName, BrokerError> {
    named("user", name, UserName::new)
}

pub(crate) fn vhost_name(name: &str) -> Result<VhostName, BrokerError> {
    named("vhost", name, VhostName::new)
}

pub(crate) fn role(role: i32) -> Result<Option<Role>, BrokerError> {
    Ok(
        match v1::Role::try_from(role).map_err(|_| invalid("role", "must be user, monitor or admin"))? {
            v1::Role::Unspecified => None,
            v1::Role::User => Some(Role::User),
            v1::Role::Monitor => Some(Role::Monitor),
            v1::Role::Admin => Some(Role::Admin),
        },
    )
}

pub(crate) fn permissions(
    v1::Permissions {
        configure,
        write,
        read,
    }: v1::Permissions,
) -> Permissions {
    Permissions {
        configure,
        write,
        read,
    }
}

pub(crate) fn quota(quota: Option<v1::Quota>) -> Result<(QuotaOwner, Quota), BrokerError> {
    let v1::Quota {
        owner,
        connections,
        channels,
        queues,
        bytes,
    } = quota.unwrap_or_default();
    let owner = match owner.ok_or_else(|| invalid("quota", "must name a vhost or a user"))? {
        Owner::Vhost(name) => QuotaOwner::Vhost(vhost_name(&name)?),
        Owner::User(name) => QuotaOwner::User(user_name(&name)?),
    };
    Ok((
        owner,
        Quota {
            connections,
            channels,
            queues,
            bytes,
        },
    ))
}

pub(crate) fn access(read_index: u64, view: AccessView, offset: WallOffset) -> v1::DescribeAccessResponse {
    let token = |token: ApiToken| v1::TokenInfo {
        user: token.user.to_string(),
        name: token.name.to_string(),
        expires_at_ms: offset.show(token.expires_at),
    };
    let quota = |(
        owner,
        Quota {
            connections,
            channels,
            queues,
            bytes,
        },
    )| {
        let owner = Some(match owner {
            QuotaOwner::Vhost(name) => Owner::Vhost(name.to_string()),
            QuotaOwner::User(name) => Owner::User(name.to_string()),
        });
        // A negative limit of the management API is none.
        let [connections, channels, queues, bytes] =
            [connections, channels, queues, bytes].map(|max| max.filter(|max| max.cast_signed() >= 0));
        v1::Quota {
            owner,
            connections,
            channels,
            queues,
            bytes,
        }
    };
    v1::DescribeAccessResponse {
        auth_enabled: view.is_enabled,
        users: view
            .users
            .iter()
            .map(|(name, user)| user_info(name, user))
            .collect(),
        tokens: view.tokens.into_iter().map(token).collect(),
        quotas: view.quotas.into_iter().map(quota).collect(),
        read_index,
    }
}

pub(crate) fn role_to_wire(role: Role) -> v1::Role {
    match role {
        Role::User => v1::Role::User,
        Role::Monitor => v1::Role::Monitor,
        Role::Admin => v1::Role::Admin,
    }
}

fn user_info(name: &UserName, user: &User) -> v1::UserInfo {
    let role = role_to_wire(user.role);
    let in_vhost = |(
        vhost,
        Permissions {
            configure,
            write,
            read,
        },
    ): (VhostName, _)| {
        (
            vhost.to_string(),
            v1::Permissions {
                configure,
                write,
                read,
            },
        )
    };
    let topics = user
        .topic_permissions
        .iter()
        .map(|(exchange, granted)| v1::TopicPermissionsInfo {
            vhost: exchange.vhost().to_owned(),
            exchange: exchange.to_string(),
            permissions: Some(v1::TopicPermissions {
                write: granted.write.clone(),
                read: granted.read.clone(),
            }),
        });
    v1::UserInfo {
        name: name.to_string(),
        role: role.into(),
        has_password: user.password_hash.is_some(),
        permissions: user.permissions.clone().into_iter().map(in_vhost).collect(),
        topic_permissions: topics.collect(),
    }
}
