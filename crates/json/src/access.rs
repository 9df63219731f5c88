//! Users, permissions, API tokens and quotas.

use quorate_client::{self as client, QuotaOwner};
pub use quorate_client::{TokenInfo as Token, UserInfo as User};
use serde::Serialize;
use utoipa::ToSchema;

/// What a user may do in a vhost.
#[derive(Serialize, ToSchema)]
pub struct Permissions {
    /// A regular expression over the names that it may declare and delete.
    pub configure: String,
    /// A regular expression over the names that it may consume from.
    pub read: String,
    /// The user's name.
    pub user: String,
    /// The vhost's name.
    pub vhost: String,
    /// A regular expression over the names that it may publish to.
    pub write: String,
}

/// The routing keys that a user may use on a topic exchange.
#[derive(Serialize, ToSchema)]
pub struct TopicPermissions {
    /// The exchange's name.
    pub exchange: String,
    /// A regular expression over the keys that it may bind.
    pub read: String,
    /// The user's name.
    pub user: String,
    /// The exchange's vhost.
    pub vhost: String,
    /// A regular expression over the keys that it may publish with.
    pub write: String,
}

/// The limits of a vhost or a user. `null` is unlimited.
#[derive(Serialize, ToSchema)]
pub struct Quota {
    /// Most bytes of the messages in its queues.
    pub bytes: Option<u64>,
    /// Most channels of its connections.
    pub channels: Option<u64>,
    /// Most connections per node.
    pub connections: Option<u64>,
    /// Most queues. A queue counts against the user who declared it.
    pub queues: Option<u64>,
    /// The user or the vhost.
    #[serde(flatten)]
    pub subject: QuotaSubject,
}

/// Either a user or a vhost.
#[derive(Serialize, ToSchema)]
pub struct QuotaSubject {
    /// The user that the quota limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The vhost that the quota limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
}

/// Converts a user's permissions in a vhost.
pub fn permissions(user: &str, vhost: &str, granted: &client::Permissions) -> Permissions {
    Permissions {
        configure: granted.configure.clone(),
        read: granted.read.clone(),
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        write: granted.write.clone(),
    }
}

/// One for each topic exchange that restricts the user's routing keys.
pub fn topic_permissions(user: &User) -> impl Iterator<Item = TopicPermissions> {
    user.topic_permissions
        .iter()
        .map(|((vhost, exchange), granted)| TopicPermissions {
            exchange: exchange.clone(),
            read: granted.read.clone(),
            user: user.name.clone(),
            vhost: vhost.clone(),
            write: granted.write.clone(),
        })
}

/// Converts a quota.
pub fn quota((owner, quota): &(QuotaOwner, client::Quota)) -> Quota {
    Quota {
        bytes: quota.bytes,
        channels: quota.channels,
        connections: quota.connections,
        queues: quota.queues,
        subject: owner.clone().into(),
    }
}

/// `vhost` or `user`, and the name.
pub fn quota_owner(owner: &QuotaOwner) -> (&'static str, &str) {
    match owner {
        QuotaOwner::Vhost(name) => ("vhost", name),
        QuotaOwner::User(name) => ("user", name),
    }
}

impl From<QuotaOwner> for QuotaSubject {
    fn from(owner: QuotaOwner) -> Self {
        let (user, vhost) = match owner {
            QuotaOwner::User(name) => (Some(name), None),
            QuotaOwner::Vhost(name) => (None, Some(name)),
        };
        Self { user, vhost }
    }
}
