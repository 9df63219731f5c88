//! Users, API tokens, and whether logins are enforced.

use axum::Json;
use axum::extract::Path;
use quorate_client::Role;
use quorate_json::{self as json, Position};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Answer, Routes, routes};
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

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TokenInput {
    /// It never expires if not given.
    ttl_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AuthInput {
    enabled: bool,
}

/// The users.
#[derive(Serialize, ToSchema)]
struct UserList {
    /// In the order of their names.
    users: Vec<json::User>,
}

/// The result of adding, changing or deleting a user.
#[derive(Serialize, ToSchema)]
struct UserChanged {
    #[serde(flatten)]
    position: Position,
    /// The user's name.
    user: String,
}

/// The API tokens.
#[derive(Serialize, ToSchema)]
struct TokenList {
    /// Without their secrets.
    tokens: Vec<json::Token>,
}

/// A new API token.
#[derive(Serialize, ToSchema)]
struct TokenCreated {
    /// The token's name.
    name: String,
    /// The secret. It cannot be read again.
    token: String,
    /// The user's name.
    user: String,
}

/// The result of revoking an API token.
#[derive(Serialize, ToSchema)]
struct TokenRevoked {
    #[serde(flatten)]
    position: Position,
    /// The token's name.
    name: String,
    /// The user's name.
    user: String,
}

/// Whether authentication is on.
#[derive(Serialize, ToSchema)]
struct AuthStatus {
    /// Logins and permissions are enforced.
    enabled: bool,
}

/// The result of turning authentication on or off.
#[derive(Serialize, ToSchema)]
struct AuthChanged {
    #[serde(flatten)]
    position: Position,
    /// Logins and permissions are enforced.
    enabled: bool,
}

pub(super) fn routes() -> Routes {
    routes! {
        list_users as DESCRIBE_ACCESS,
        add_user as PUT_USER,
        change_user as PUT_USER,
        delete_user as DELETE_USER,
        list_tokens as DESCRIBE_ACCESS,
        create_token as CREATE_TOKEN,
        revoke_token as REVOKE_TOKEN,
        auth_status as DESCRIBE_ACCESS,
        set_auth as SET_AUTH,
    }
}

/// List the users.
#[utoipa::path(get, path = "/api/v1/users")]
async fn list_users(ClusterCaller(client): ClusterCaller) -> Answer<UserList> {
    let access = client.describe_access().await?;
    let users = access.users;
    Ok(Json(UserList { users }))
}

/// Add a user. One without a password logs in with API tokens or a certificate.
#[utoipa::path(post, path = "/api/v1/users/{user}", request_body = UserInput)]
async fn add_user(
    ClusterCaller(client): ClusterCaller,
    Path(user): Path<String>,
    Input(input): Input<UserInput>,
) -> Answer<UserChanged> {
    let commit = client
        .add_user(
            &user,
            input.password.as_deref(),
            input.role.map_or_default(Role::from),
        )
        .await?;
    Ok(Json(UserChanged {
        position: commit,
        user,
    }))
}

/// Change either the password or the role of a user.
#[utoipa::path(patch, path = "/api/v1/users/{user}", request_body = UserInput)]
async fn change_user(
    ClusterCaller(client): ClusterCaller,
    Path(user): Path<String>,
    Input(input): Input<UserInput>,
) -> Answer<UserChanged> {
    let commit = match (input.password, input.role) {
        (Some(password), None) => client.set_password(&user, &password).await?,
        (None, Some(role)) => client.set_role(&user, role.into()).await?,
        _ => return Err(Problem::invalid("give either a password or a role")),
    };
    Ok(Json(UserChanged {
        position: commit,
        user,
    }))
}

/// Delete a user, and close its connections.
#[utoipa::path(delete, path = "/api/v1/users/{user}")]
async fn delete_user(ClusterCaller(client): ClusterCaller, Path(user): Path<String>) -> Answer<UserChanged> {
    let commit = client.delete_user(&user).await?;
    Ok(Json(UserChanged {
        position: commit,
        user,
    }))
}

/// List the API tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens")]
async fn list_tokens(ClusterCaller(client): ClusterCaller) -> Answer<TokenList> {
    let access = client.describe_access().await?;
    let tokens = access.tokens;
    Ok(Json(TokenList { tokens }))
}

/// Create an API token. Its secret is returned only once.
#[utoipa::path(post, path = "/api/v1/users/{user}/tokens/{name}", request_body = TokenInput)]
async fn create_token(
    ClusterCaller(client): ClusterCaller,
    Path((user, name)): Path<(String, String)>,
    Input(input): Input<TokenInput>,
) -> Answer<TokenCreated> {
    let token = client.create_token(&user, &name, duration(input.ttl_ms)).await?;
    Ok(Json(TokenCreated { name, token, user }))
}

/// Revoke an API token, and close its connections.
#[utoipa::path(delete, path = "/api/v1/users/{user}/tokens/{name}")]
async fn revoke_token(
    ClusterCaller(client): ClusterCaller,
    Path((user, name)): Path<(String, String)>,
) -> Answer<TokenRevoked> {
    let commit = client.revoke_token(&user, &name).await?;
    Ok(Json(TokenRevoked {
        position: commit,
        name,
        user,
    }))
}

/// Show whether logins and permissions are enforced.
#[utoipa::path(get, path = "/api/v1/auth")]
async fn auth_status(ClusterCaller(client): ClusterCaller) -> Answer<AuthStatus> {
    let enabled = client.describe_access().await?.auth_enabled;
    Ok(Json(AuthStatus { enabled }))
}

/// Turn the enforcement of logins and permissions on or off.
#[utoipa::path(put, path = "/api/v1/auth", request_body = AuthInput)]
async fn set_auth(
    ClusterCaller(client): ClusterCaller,
    Input(AuthInput { enabled }): Input<AuthInput>,
) -> Answer<AuthChanged> {
    let commit = client.set_auth_enabled(enabled).await?;
    Ok(Json(AuthChanged {
        position: commit,
        enabled,
    }))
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
