//! Users, permissions, API tokens and quotas.

use quorate_client::{Permissions, Quota, QuotaOwner, TokenInfo, UserInfo};
use serde_json::{Value, json};

/// A user, without its permissions.
pub fn user(user: &UserInfo) -> Value {
    json!({ "name": user.name, "role": user.role.as_str(), "has_password": user.has_password })
}

/// What a user may do in a vhost.
pub fn permissions(
    user: &str,
    vhost: &str,
    Permissions {
        configure,
        write,
        read,
    }: &Permissions,
) -> Value {
    json!({ "user": user, "vhost": vhost, "configure": configure, "write": write, "read": read })
}

/// The routing keys that a user may use, for each topic exchange that restricts them.
pub fn topic_permissions(user: &UserInfo) -> impl Iterator<Item = Value> {
    user.topic_permissions.iter().map(|((vhost, exchange), granted)| {
        json!({
            "user": user.name,
            "vhost": vhost,
            "exchange": exchange,
            "write": granted.write,
            "read": granted.read,
        })
    })
}

/// An API token, without its secret.
pub fn token(token: &TokenInfo) -> Value {
    json!({ "user": token.user, "name": token.name, "expires_at_ms": token.expires_at_ms })
}

/// The limits of a vhost or a user.
pub fn quota((owner, quota): &(QuotaOwner, Quota)) -> Value {
    let (kind, name) = quota_owner(owner);
    json!({ kind: name, "connections": quota.connections, "channels": quota.channels, "queues": quota.queues, "bytes": quota.bytes })
}

/// `vhost` or `user`, and the name.
pub fn quota_owner(owner: &QuotaOwner) -> (&'static str, &str) {
    match owner {
        QuotaOwner::Vhost(name) => ("vhost", name),
        QuotaOwner::User(name) => ("user", name),
    }
}
