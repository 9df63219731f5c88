//! Permissions and topic permissions.

use axum::Json;
use axum::extract::Path;
use quorate_client::{Permissions, TopicPermissions};
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Answer, Routes, routes};
use crate::caller::ClusterCaller;
use crate::input::{Input, VhostFilter};

/// Regular expressions over names. One that is not given matches nothing.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct PermissionsInput {
    configure: String,
    write: String,
    read: String,
}

/// Regular expressions over routing keys. One that is not given matches nothing.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct TopicPermissionsInput {
    write: String,
    read: String,
}

/// The permissions.
#[derive(Serialize, ToSchema)]
struct PermissionsList {
    /// One for each user and vhost.
    permissions: Vec<json::Permissions>,
}

/// The result of setting or revoking permissions.
#[derive(Serialize, ToSchema)]
struct PermissionsChanged {
    #[serde(flatten)]
    position: Position,
    /// The user's name.
    user: String,
    /// The vhost's name.
    vhost: String,
}

/// The topic permissions.
#[derive(Serialize, ToSchema)]
struct TopicPermissionsList {
    /// One for each user and exchange.
    topic_permissions: Vec<json::TopicPermissions>,
}

/// The result of setting or clearing topic permissions.
#[derive(Serialize, ToSchema)]
struct TopicPermissionsChanged {
    #[serde(flatten)]
    position: Position,
    /// The exchange's name.
    exchange: String,
    /// The user's name.
    user: String,
    /// The vhost's name.
    vhost: String,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_permissions as DESCRIBE_ACCESS,
        set_permissions as SET_PERMISSIONS,
        clear_permissions as SET_PERMISSIONS,
        list_topic_permissions as DESCRIBE_ACCESS,
        set_topic_permissions as SET_TOPIC_PERMISSIONS,
        clear_topic_permissions as SET_TOPIC_PERMISSIONS,
    }
}

/// List what each user may do in each vhost.
#[utoipa::path(get, path = "/api/v1/permissions", params(VhostFilter))]
async fn list_permissions(
    ClusterCaller(client): ClusterCaller,
    only: VhostFilter,
) -> Answer<PermissionsList> {
    let users = client.describe_access().await?.users;
    let all = users.iter().flat_map(|user| {
        user.permissions
            .iter()
            .map(|(vhost, granted)| json::permissions(&user.name, vhost, granted))
    });
    let permissions = all.filter(|it| only.matches(&it.vhost)).collect();
    Ok(Json(PermissionsList { permissions }))
}

/// Set what a user may do in a vhost.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/permissions/{user}", request_body = PermissionsInput)]
async fn set_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user)): Path<(String, String)>,
    Input(input): Input<PermissionsInput>,
) -> Answer<PermissionsChanged> {
    let PermissionsInput {
        configure,
        write,
        read,
    } = input;
    let commit = client
        .set_permissions(
            &user,
            &vhost,
            Some(Permissions {
                configure,
                write,
                read,
            }),
        )
        .await?;
    Ok(Json(PermissionsChanged {
        position: commit,
        user,
        vhost,
    }))
}

/// Revoke a user's permissions in a vhost.
#[utoipa::path(delete, path = "/api/v1/vhosts/{name}/permissions/{user}")]
async fn clear_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user)): Path<(String, String)>,
) -> Answer<PermissionsChanged> {
    let commit = client.set_permissions(&user, &vhost, None).await?;
    Ok(Json(PermissionsChanged {
        position: commit,
        user,
        vhost,
    }))
}

/// List the routing keys that each user may use on topic exchanges.
#[utoipa::path(get, path = "/api/v1/topic-permissions", params(VhostFilter))]
async fn list_topic_permissions(
    ClusterCaller(client): ClusterCaller,
    only: VhostFilter,
) -> Answer<TopicPermissionsList> {
    let users = client.describe_access().await?.users;
    let all = users.iter().flat_map(json::topic_permissions);
    let topic_permissions = all.filter(|it| only.matches(&it.vhost)).collect();
    Ok(Json(TopicPermissionsList { topic_permissions }))
}

/// Restrict the routing keys that a user may use on a topic exchange.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/topic-permissions/{user}/{exchange}", request_body = TopicPermissionsInput)]
async fn set_topic_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
    Input(TopicPermissionsInput { write, read }): Input<TopicPermissionsInput>,
) -> Answer<TopicPermissionsChanged> {
    let commit = client
        .set_topic_permissions(&user, &vhost, &exchange, Some(TopicPermissions { write, read }))
        .await?;
    Ok(Json(TopicPermissionsChanged {
        position: commit,
        exchange,
        user,
        vhost,
    }))
}

/// Allow a user every routing key on a topic exchange again.
#[utoipa::path(delete, path = "/api/v1/vhosts/{name}/topic-permissions/{user}/{exchange}")]
async fn clear_topic_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
) -> Answer<TopicPermissionsChanged> {
    let commit = client
        .set_topic_permissions(&user, &vhost, &exchange, None)
        .await?;
    Ok(Json(TopicPermissionsChanged {
        position: commit,
        exchange,
        user,
        vhost,
    }))
}
