//! Users, permissions, API tokens and quotas.

use axum::Json;
use axum::extract::Path;
use quorate_client::{Client, Permissions, Quota, QuotaOwner, Role, TopicPermissions};
use serde::Deserialize;
use serde_json::json;
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::{Answer, Routes, changed, listed};
use crate::caller::ClusterCaller;
use crate::input::{Input, duration};
use crate::problem::Problem;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UserInput {
    password: Option<String>,
    role: Option<RoleInput>,
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum RoleInput {
    User,
    Monitor,
    Admin,
}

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

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TokenInput {
    /// It never expires if not given.
    ttl_ms: Option<u64>,
}

/// A limit that is not given is lifted.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct QuotaInput {
    connections: Option<u64>,
    channels: Option<u64>,
    queues: Option<u64>,
    bytes: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AuthInput {
    enabled: bool,
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_users))
        .routes(routes!(add_user, change_user, delete_user))
        .routes(routes!(list_permissions))
        .routes(routes!(set_permissions, clear_permissions))
        .routes(routes!(list_topic_permissions))
        .routes(routes!(set_topic_permissions, clear_topic_permissions))
        .routes(routes!(list_tokens))
        .routes(routes!(create_token, revoke_token))
        .routes(routes!(list_quotas))
        .routes(routes!(set_user_quota))
        .routes(routes!(set_vhost_quota))
        .routes(routes!(auth_status, set_auth))
}

/// List the users.
#[utoipa::path(get, path = "/api/v1/users")]
async fn list_users(ClusterCaller(client): ClusterCaller) -> Answer {
    listed(
        "users",
        client
            .describe_access()
            .await?
            .users
            .iter()
            .map(quorate_json::user),
    )
}

/// Add a user. One without a password logs in with API tokens or a certificate.
#[utoipa::path(post, path = "/api/v1/users/{user}", request_body = UserInput)]
async fn add_user(
    ClusterCaller(client): ClusterCaller,
    Path(user): Path<String>,
    Input(input): Input<UserInput>,
) -> Answer {
    let commit = client
        .add_user(
            &user,
            input.password.as_deref(),
            input.role.map(Role::from).unwrap_or_default(),
        )
        .await?;
    changed(json!({ "user": user }), &commit)
}

/// Change either the password or the role of a user.
#[utoipa::path(patch, path = "/api/v1/users/{user}", request_body = UserInput)]
async fn change_user(
    ClusterCaller(client): ClusterCaller,
    Path(user): Path<String>,
    Input(input): Input<UserInput>,
) -> Answer {
    let commit = match (input.password, input.role) {
        (Some(password), None) => client.set_password(&user, &password).await?,
        (None, Some(role)) => client.set_role(&user, role.into()).await?,
        _ => return Err(Problem::invalid("give either a password or a role")),
    };
    changed(json!({ "user": user }), &commit)
}

/// Delete a user, and close its connections.
#[utoipa::path(delete, path = "/api/v1/users/{user}")]
async fn delete_user(ClusterCaller(client): ClusterCaller, Path(user): Path<String>) -> Answer {
    changed(json!({ "user": user }), &client.delete_user(&user).await?)
}

/// List what each user may do in each vhost.
#[utoipa::path(get, path = "/api/v1/permissions")]
async fn list_permissions(ClusterCaller(client): ClusterCaller) -> Answer {
    let users = client.describe_access().await?.users;
    let all = users.iter().flat_map(|user| {
        user.permissions
            .iter()
            .map(|(vhost, granted)| quorate_json::permissions(&user.name, vhost, granted))
    });
    listed("permissions", all)
}

/// Set what a user may do in a vhost.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/permissions/{user}", request_body = PermissionsInput)]
async fn set_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user)): Path<(String, String)>,
    Input(input): Input<PermissionsInput>,
) -> Answer {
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
    changed(json!({ "user": user, "vhost": vhost }), &commit)
}

/// Revoke a user's permissions in a vhost.
#[utoipa::path(delete, path = "/api/v1/vhosts/{name}/permissions/{user}")]
async fn clear_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user)): Path<(String, String)>,
) -> Answer {
    changed(
        json!({ "user": user, "vhost": vhost }),
        &client.set_permissions(&user, &vhost, None).await?,
    )
}

/// List the routing keys that each user may use on topic exchanges.
#[utoipa::path(get, path = "/api/v1/topic-permissions")]
async fn list_topic_permissions(ClusterCaller(client): ClusterCaller) -> Answer {
    let users = client.describe_access().await?.users;
    listed(
        "topic_permissions",
        users.iter().flat_map(quorate_json::topic_permissions),
    )
}

/// Restrict the routing keys that a user may use on a topic exchange.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/topic-permissions/{user}/{exchange}", request_body = TopicPermissionsInput)]
async fn set_topic_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
    Input(TopicPermissionsInput { write, read }): Input<TopicPermissionsInput>,
) -> Answer {
    let commit = client
        .set_topic_permissions(&user, &vhost, &exchange, Some(TopicPermissions { write, read }))
        .await?;
    changed(
        json!({ "user": user, "vhost": vhost, "exchange": exchange }),
        &commit,
    )
}

/// Allow a user every routing key on a topic exchange again.
#[utoipa::path(delete, path = "/api/v1/vhosts/{name}/topic-permissions/{user}/{exchange}")]
async fn clear_topic_permissions(
    ClusterCaller(client): ClusterCaller,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
) -> Answer {
    let commit = client
        .set_topic_permissions(&user, &vhost, &exchange, None)
        .await?;
    changed(
        json!({ "user": user, "vhost": vhost, "exchange": exchange }),
        &commit,
    )
}

/// List the API tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens")]
async fn list_tokens(ClusterCaller(client): ClusterCaller) -> Answer {
    listed(
        "tokens",
        client
            .describe_access()
            .await?
            .tokens
            .iter()
            .map(quorate_json::token),
    )
}

/// Create an API token. Its secret is returned only once.
#[utoipa::path(post, path = "/api/v1/users/{user}/tokens/{name}", request_body = TokenInput)]
async fn create_token(
    ClusterCaller(client): ClusterCaller,
    Path((user, name)): Path<(String, String)>,
    Input(input): Input<TokenInput>,
) -> Answer {
    let token = client.create_token(&user, &name, duration(input.ttl_ms)).await?;
    Ok(Json(json!({ "user": user, "name": name, "token": token })))
}

/// Revoke an API token, and close its connections.
#[utoipa::path(delete, path = "/api/v1/users/{user}/tokens/{name}")]
async fn revoke_token(
    ClusterCaller(client): ClusterCaller,
    Path((user, name)): Path<(String, String)>,
) -> Answer {
    changed(
        json!({ "user": user, "name": name }),
        &client.revoke_token(&user, &name).await?,
    )
}

/// List the quotas.
#[utoipa::path(get, path = "/api/v1/quotas")]
async fn list_quotas(ClusterCaller(client): ClusterCaller) -> Answer {
    listed(
        "quotas",
        client
            .describe_access()
            .await?
            .quotas
            .iter()
            .map(quorate_json::quota),
    )
}

/// Set the quota of a user.
#[utoipa::path(put, path = "/api/v1/users/{user}/quota", request_body = QuotaInput)]
async fn set_user_quota(
    ClusterCaller(client): ClusterCaller,
    Path(user): Path<String>,
    Input(input): Input<QuotaInput>,
) -> Answer {
    input.set(&client, QuotaOwner::User(user)).await
}

/// Set the quota of a vhost.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}/quota", request_body = QuotaInput)]
async fn set_vhost_quota(
    ClusterCaller(client): ClusterCaller,
    Path(vhost): Path<String>,
    Input(input): Input<QuotaInput>,
) -> Answer {
    input.set(&client, QuotaOwner::Vhost(vhost)).await
}

/// Show whether logins and permissions are enforced.
#[utoipa::path(get, path = "/api/v1/auth")]
async fn auth_status(ClusterCaller(client): ClusterCaller) -> Answer {
    Ok(Json(
        json!({ "enabled": client.describe_access().await?.auth_enabled }),
    ))
}

/// Turn the enforcement of logins and permissions on or off.
#[utoipa::path(put, path = "/api/v1/auth", request_body = AuthInput)]
async fn set_auth(
    ClusterCaller(client): ClusterCaller,
    Input(AuthInput { enabled }): Input<AuthInput>,
) -> Answer {
    changed(
        json!({ "enabled": enabled }),
        &client.set_auth_enabled(enabled).await?,
    )
}

impl QuotaInput {
    async fn set(self, client: &Client, owner: QuotaOwner) -> Answer {
        let Self {
            connections,
            channels,
            queues,
            bytes,
        } = self;
        let (kind, name) = quorate_json::quota_owner(&owner);
        changed(
            json!({ kind: name }),
            &client
                .set_quota(
                    owner.clone(),
                    Quota {
                        connections,
                        channels,
                        queues,
                        bytes,
                    },
                )
                .await?,
        )
    }
}

impl From<RoleInput> for Role {
    fn from(role: RoleInput) -> Self {
        match role {
            RoleInput::User => Self::User,
            RoleInput::Monitor => Self::Monitor,
            RoleInput::Admin => Self::Admin,
        }
    }
}
