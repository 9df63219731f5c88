//! Vhosts, policies, users, permissions, connections and definitions.

use std::collections::BTreeSet;

use quorate_node::types::{TokenName, TopicPermissions, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use quorate_rabbitmq::definitions::{self, Exported, Report};

use crate::{answer_size, convert};

/// Maximum bytes of connections with their details in one response: about 100,000 with one channel each.
const CONNECTION_DETAILS_BYTES_MAX: usize = 64 << 20;

pub(crate) async fn declare_vhost(
    broker: Broker,
    request: v1::DeclareVhostRequest,
) -> Result<v1::DeclareVhostResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::vhost_name(&request.name)?;
    let (position, created) = broker.declare_vhost(id, name).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::DeclareVhostResponse { commit, created })
}

pub(crate) async fn delete_vhost(
    broker: Broker,
    request: v1::DeleteVhostRequest,
) -> Result<v1::DeleteVhostResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let name = convert::vhost_name(&request.name)?;
    let (position, (deleted, partial)) = broker.delete_vhost(id, name, !request.force).await?;
    Ok(v1::DeleteVhostResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        deleted,
        partial: partial.map(convert::partial),
    })
}

pub(crate) async fn list_vhosts(
    broker: Broker,
    _: v1::ListVhostsRequest,
) -> Result<v1::ListVhostsResponse, BrokerError> {
    let (read_index, names) = broker.vhosts().await?;
    let names = names.iter().map(ToString::to_string).collect();
    Ok(v1::ListVhostsResponse { names, read_index })
}

pub(crate) async fn set_policy(
    broker: Broker,
    vhost: VhostName,
    request: v1::SetPolicyRequest,
) -> Result<v1::SetPolicyResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let policy = convert::policy(vhost, &request.policy.unwrap_or_default())?;
    let (position, created) = broker.set_policy(id, policy).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::SetPolicyResponse { commit, created })
}

pub(crate) async fn clear_policy(
    broker: Broker,
    vhost: VhostName,
    request: v1::ClearPolicyRequest,
) -> Result<v1::ClearPolicyResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let policy = convert::policy_id(vhost, &request.name, request.operator)?;
    let (position, existed) = broker.clear_policy(id, policy).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::ClearPolicyResponse { commit, existed })
}

pub(crate) async fn list_policies(
    broker: Broker,
    vhost: VhostName,
    _: v1::ListPoliciesRequest,
) -> Result<v1::ListPoliciesResponse, BrokerError> {
    let (read_index, all) = broker.policies().await?;
    let in_vhost = all.iter().filter(|policy| policy.id.vhost == vhost);
    let policies = in_vhost.map(|policy| convert::policy_info(policy)).collect();
    Ok(v1::ListPoliciesResponse { policies, read_index })
}

pub(crate) async fn put_user(
    broker: Broker,
    request: v1::PutUserRequest,
) -> Result<v1::PutUserResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let (name, role) = (convert::user_name(&request.name)?, convert::role(request.role)?);
    let password = Some(&request.password[..]).filter(|password| !password.is_empty());
    let (position, ()) = if request.exists {
        broker.update_user(id, name, password, role).await?
    } else {
        broker
            .add_user(id, name, password, role.unwrap_or_default())
            .await?
    };
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::PutUserResponse { commit })
}

pub(crate) async fn delete_user(
    broker: Broker,
    request: v1::DeleteUserRequest,
) -> Result<v1::DeleteUserResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let (position, ()) = broker.delete_user(id, convert::user_name(&request.name)?).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::DeleteUserResponse { commit })
}

pub(crate) async fn set_permissions(
    broker: Broker,
    request: v1::SetPermissionsRequest,
) -> Result<v1::SetPermissionsResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let (user, vhost) = (
        convert::user_name(&request.user)?,
        convert::vhost_name(&request.vhost)?,
    );
    let permissions = request.permissions.map(convert::permissions);
    let (position, ()) = broker.set_permissions(id, user, vhost, permissions).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::SetPermissionsResponse { commit })
}

pub(crate) async fn set_topic_permissions(
    broker: Broker,
    request: v1::SetTopicPermissionsRequest,
) -> Result<v1::SetTopicPermissionsResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let user = convert::user_name(&request.user)?;
    let exchange = convert::exchange_name(&convert::vhost_name(&request.vhost)?, &request.exchange)?;
    let permissions = request
        .permissions
        .map(|v1::TopicPermissions { write, read }| TopicPermissions { write, read });
    let (position, ()) = broker
        .set_topic_permissions(id, user, exchange, permissions)
        .await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::SetTopicPermissionsResponse { commit })
}

pub(crate) async fn create_token(
    broker: Broker,
    request: v1::CreateTokenRequest,
) -> Result<v1::CreateTokenResponse, BrokerError> {
    let (user, name) = (
        convert::user_name(&request.user)?,
        convert::named("name", &request.name, TokenName::new)?,
    );
    let (position, token) = broker
        .add_token(user, name, convert::nonzero(request.ttl_ms))
        .await?;
    Ok(v1::CreateTokenResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        token: token.0,
    })
}

pub(crate) async fn revoke_token(
    broker: Broker,
    request: v1::RevokeTokenRequest,
) -> Result<v1::RevokeTokenResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let (user, name) = (
        convert::user_name(&request.user)?,
        convert::named("name", &request.name, TokenName::new)?,
    );
    let (position, ()) = broker.revoke_token(id, user, name).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::RevokeTokenResponse { commit })
}

pub(crate) async fn set_quota(
    broker: Broker,
    request: v1::SetQuotaRequest,
) -> Result<v1::SetQuotaResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let (owner, quota) = convert::quota(request.quota)?;
    let (position, ()) = broker.set_quota(id, owner, quota).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::SetQuotaResponse { commit })
}

pub(crate) async fn set_auth(
    broker: Broker,
    request: v1::SetAuthRequest,
) -> Result<v1::SetAuthResponse, BrokerError> {
    let id = convert::request_id(request.request_id)?;
    let (position, ()) = broker.set_auth_enabled(id, request.enabled).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::SetAuthResponse { commit })
}

pub(crate) async fn describe_access(
    broker: Broker,
    _: v1::DescribeAccessRequest,
) -> Result<v1::DescribeAccessResponse, BrokerError> {
    let (read_index, view) = broker.access().await?;
    Ok(convert::access(read_index, view, broker.wall_offset()))
}

pub(crate) async fn list_connections(
    broker: Broker,
    request: v1::ListConnectionsRequest,
) -> Result<v1::ListConnectionsResponse, BrokerError> {
    let info = |connection| convert::connection_info(broker.node_id(), connection);
    let wanted = BTreeSet::from_iter(request.sessions.into_iter().map(quorate_node::types::SessionId));
    let all = broker.local_connections(&wanted, request.details)?;
    let bytes_max = match request.details {
        true => CONNECTION_DETAILS_BYTES_MAX,
        false => answer_size::ITEMS_BYTES_MAX,
    };
    let count = all.len();
    let connections = Vec::from_iter(all.map(info).take_while(answer_size::fits_within(bytes_max)));
    let omitted = (count - connections.len()) as u64;
    Ok(v1::ListConnectionsResponse { connections, omitted })
}

pub(crate) async fn close_connections(
    broker: Broker,
    request: v1::CloseConnectionsRequest,
) -> Result<v1::CloseConnectionsResponse, BrokerError> {
    let closed = broker.close_connections(&request.ids, &request.reason).await?;
    Ok(v1::CloseConnectionsResponse { closed })
}

pub(crate) async fn preview_route(
    broker: Broker,
    vhost: VhostName,
    request: v1::PreviewRouteRequest,
) -> Result<v1::PreviewRouteResponse, BrokerError> {
    let exchange = convert::exchange_name(&vhost, &request.exchange)?;
    let (queues, exchanges) = broker
        .preview_route(&exchange, &request.routing_key, &request.headers)
        .await?;
    Ok(v1::PreviewRouteResponse {
        queues: queues.iter().map(ToString::to_string).collect(),
        exchanges: exchanges.iter().map(ToString::to_string).collect(),
    })
}

pub(crate) async fn import_definitions(
    broker: Broker,
    vhost: VhostName,
    request: v1::ImportDefinitionsRequest,
) -> Result<v1::ImportDefinitionsResponse, BrokerError> {
    let Report { counts, notes, .. } =
        definitions::import(&broker, vhost, request.json, request.dry_run).await?;
    let counts = counts.into_iter().map(|counts| v1::DefinitionCounts {
        kind: counts.kind.to_owned(),
        created: counts.created,
        updated: counts.updated,
        unchanged: counts.unchanged,
        skipped: counts.skipped,
    });
    Ok(v1::ImportDefinitionsResponse {
        counts: counts.collect(),
        notes,
    })
}

pub(crate) async fn export_definitions(
    broker: Broker,
    _: v1::ExportDefinitionsRequest,
) -> Result<v1::ExportDefinitionsResponse, BrokerError> {
    let Exported { json, notes } = Box::pin(definitions::export(&broker)).await?;
    Ok(v1::ExportDefinitionsResponse { json, notes })
}
