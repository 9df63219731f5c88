//! Users, permissions, API tokens and quotas. These calls apply to the whole cluster, not to the client's
//! vhost.
//!
//! While authentication is enabled, each call requires the `admin` role and is refused with `ACCESS_REFUSED`
//! without it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::message::{Commit, commit};

/// A user's role. Each role includes the rights of the roles listed before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Role {
    /// Limited to the user's per-vhost permissions.
    #[default]
    User,
    /// Can also view metrics, connections, and all queues and exchanges, but not their messages.
    Monitor,
    /// Has full access to every vhost.
    Admin,
}

/// A user's permissions in one vhost, as regular expressions over queue and exchange names. The expressions
/// are not anchored, and an empty one matches nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// Names the user may declare, change and delete.
    pub configure: String,
    /// Names the user may publish to.
    pub write: String,
    /// Names the user may consume from or browse.
    pub read: String,
}

/// A user's permissions on one topic exchange, as unanchored regular expressions over routing keys. They apply in
/// addition to the user's [`Permissions`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicPermissions {
    /// Routing keys the user may publish with.
    pub write: String,
    /// Routing keys the user may bind with.
    pub read: String,
}

/// The vhost or user that a quota applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaOwner {
    /// A vhost.
    Vhost(String),
    /// A user, across all vhosts.
    User(String),
}

/// Resource limits of a vhost or user. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// Maximum connections per node.
    pub connections: Option<u64>,
    /// Maximum channels across those connections.
    pub channels: Option<u64>,
    /// Maximum queues in the cluster. A queue counts against the user who declared it.
    pub queues: Option<u64>,
    /// Maximum bytes of the messages in those queues.
    pub bytes: Option<u64>,
}

/// The cluster's access configuration; see [`Client::describe_access`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Access {
    /// Whether logins and permissions are enforced.
    pub auth_enabled: bool,
    /// Users, sorted by name.
    pub users: Vec<UserInfo>,
    /// API tokens, including expired ones, sorted by user and name.
    pub tokens: Vec<TokenInfo>,
    /// The quotas that set at least one limit.
    pub quotas: Vec<(QuotaOwner, Quota)>,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = User))]
pub struct UserInfo {
    /// The user name.
    pub name: String,
    /// `user`, `monitor` or `admin`.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::role"), schema(value_type = String))]
    pub role: Role,
    /// Whether the user has a password. A user without one logs in with a token or a certificate.
    pub has_password: bool,
    /// Permissions, keyed by vhost.
    #[cfg_attr(feature = "json", serde(skip))]
    pub permissions: BTreeMap<String, Permissions>,
    /// Topic permissions, keyed by vhost and exchange.
    #[cfg_attr(feature = "json", serde(skip))]
    pub topic_permissions: BTreeMap<(String, String), TopicPermissions>,
}

/// An API token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = Token))]
pub struct TokenInfo {
    /// The user that the token authenticates.
    pub user: String,
    /// The token's name, unique per user.
    pub name: String,
    /// Expiry time in milliseconds since the Unix epoch. `None` if the token never expires.
    pub expires_at_ms: Option<u64>,
}

impl Client {
    /// Adds a user. A password must be 1 to 1,024 bytes long.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_EXISTS`, `INVALID_ARGUMENT` or `LIMIT_EXCEEDED`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn add_user(&self, name: &str, password: Option<&str>, role: Role) -> Result<Commit> {
        self.put_user(name, password, role.wire(), false).await
    }

    /// Changes a user's password. Existing AMQP connections and streams stay open.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND` or `INVALID_ARGUMENT`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn set_password(&self, name: &str, password: &str) -> Result<Commit> {
        self.put_user(name, Some(password), v1::Role::Unspecified, true)
            .await
    }

    /// Changes the role of a user.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND`, or `ADMIN_REQUIRED` for the last
    /// administrator. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no
    /// response arrives.
    pub async fn set_role(&self, name: &str, role: Role) -> Result<Commit> {
        self.put_user(name, None, role.wire(), true).await
    }

    async fn put_user(
        &self,
        name: &str,
        password: Option<&str>,
        role: v1::Role,
        exists: bool,
    ) -> Result<Commit> {
        if password == Some("") {
            return Err(Error::Invalid("the password must not be empty".to_owned()));
        }
        let password = Bytes::copy_from_slice(password.unwrap_or_default().as_bytes());
        let request = v1::PutUserRequest {
            request_id: None,
            name: name.to_owned(),
            password,
            exists,
            role: role.into(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Deletes a user with its tokens, and closes that user's connections.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND`, or `ADMIN_REQUIRED` for the last
    /// administrator. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no
    /// response arrives.
    pub async fn delete_user(&self, name: &str) -> Result<Commit> {
        let request = v1::DeleteUserRequest {
            request_id: None,
            name: name.to_owned(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Sets a user's permissions in a vhost. `None` revokes the user's access to the vhost.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND`, `VHOST_NOT_FOUND`, `INVALID_ARGUMENT` or
    /// `LIMIT_EXCEEDED`. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if
    /// no response arrives.
    pub async fn set_permissions(
        &self,
        user: &str,
        vhost: &str,
        permissions: Option<Permissions>,
    ) -> Result<Commit> {
        let permissions = permissions.map(
            |Permissions {
                 configure,
                 write,
                 read,
             }| v1::Permissions {
                configure,
                write,
                read,
            },
        );
        let request = v1::SetPermissionsRequest {
            request_id: None,
            user: user.to_owned(),
            vhost: vhost.to_owned(),
            permissions,
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Sets a user's permissions on a topic exchange. `None` allows every routing key.
    ///
    /// # Errors
    ///
    /// As for [`set_permissions`](Self::set_permissions).
    pub async fn set_topic_permissions(
        &self,
        user: &str,
        vhost: &str,
        exchange: &str,
        permissions: Option<TopicPermissions>,
    ) -> Result<Commit> {
        let request = v1::SetTopicPermissionsRequest {
            request_id: None,
            user: user.to_owned(),
            vhost: vhost.to_owned(),
            exchange: exchange.to_owned(),
            permissions: permissions
                .map(|TopicPermissions { write, read }| v1::TopicPermissions { write, read }),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Creates an API token and returns its secret, which cannot be retrieved later. Without a `ttl`, the
    /// token never expires.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND`, `LIMIT_EXCEEDED`, or `INVALID_ARGUMENT` if
    /// the user already has a token with that name. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives. After an unknown outcome, revoke
    /// the token and create it again.
    pub async fn create_token(&self, user: &str, name: &str, ttl: Option<Duration>) -> Result<String> {
        let ttl_ms = ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1));
        let request = v1::CreateTokenRequest {
            user: user.to_owned(),
            name: name.to_owned(),
            ttl_ms,
        };
        Ok(self.call(request).await?.token)
    }

    /// Deletes an API token, and closes the connections that logged in with it.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND`, or `INVALID_ARGUMENT` if there is no such
    /// token. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn revoke_token(&self, user: &str, name: &str) -> Result<Commit> {
        let request = v1::RevokeTokenRequest {
            request_id: None,
            user: user.to_owned(),
            name: name.to_owned(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Replaces a quota. Existing resources above the new limits are kept.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `USER_NOT_FOUND` or `VHOST_NOT_FOUND`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn set_quota(&self, owner: QuotaOwner, quota: Quota) -> Result<Commit> {
        let Quota {
            connections,
            channels,
            queues,
            bytes,
        } = quota;
        let owner = Some(match owner {
            QuotaOwner::Vhost(name) => v1::quota::Owner::Vhost(name),
            QuotaOwner::User(name) => v1::quota::Owner::User(name),
        });
        let quota = Some(v1::Quota {
            owner,
            connections,
            channels,
            queues,
            bytes,
        });
        Ok(commit(
            self.call(v1::SetQuotaRequest {
                request_id: None,
                quota,
            })
            .await?
            .commit,
        ))
    }

    /// Enables or disables the enforcement of logins and permissions.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `ADMIN_REQUIRED`. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn set_auth_enabled(&self, enabled: bool) -> Result<Commit> {
        Ok(commit(
            self.call(v1::SetAuthRequest {
                request_id: None,
                enabled,
            })
            .await?
            .commit,
        ))
    }

    /// Returns all users, permissions, tokens and quotas. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn describe_access(&self) -> Result<Access> {
        let answer = self.call(v1::DescribeAccessRequest {}).await?;
        let token = |v1::TokenInfo {
                         user,
                         name,
                         expires_at_ms,
                     }| TokenInfo {
            user,
            name,
            expires_at_ms: Some(expires_at_ms).filter(|at| *at > 0),
        };
        let quota = |v1::Quota {
                         owner,
                         connections,
                         channels,
                         queues,
                         bytes,
                     }| {
            let owner = match owner? {
                v1::quota::Owner::Vhost(name) => QuotaOwner::Vhost(name),
                v1::quota::Owner::User(name) => QuotaOwner::User(name),
            };
            Some((
                owner,
                Quota {
                    connections,
                    channels,
                    queues,
                    bytes,
                },
            ))
        };
        Ok(Access {
            auth_enabled: answer.auth_enabled,
            users: answer.users.into_iter().map(user_info).collect(),
            tokens: answer.tokens.into_iter().map(token).collect(),
            quotas: answer.quotas.into_iter().filter_map(quota).collect(),
        })
    }
}

fn user_info(user: v1::UserInfo) -> UserInfo {
    let role = Role::from_wire(user.role());
    let in_vhost = |(
        vhost,
        v1::Permissions {
            configure,
            write,
            read,
        },
    )| {
        (
            vhost,
            Permissions {
                configure,
                write,
                read,
            },
        )
    };
    let topics = user.topic_permissions.into_iter().map(|wire| {
        let v1::TopicPermissions { write, read } = wire.permissions.unwrap_or_default();
        ((wire.vhost, wire.exchange), TopicPermissions { write, read })
    });
    UserInfo {
        name: user.name,
        role,
        has_password: user.has_password,
        permissions: user.permissions.into_iter().map(in_vhost).collect(),
        topic_permissions: topics.collect(),
    }
}

impl Role {
    /// Returns `user`, `monitor` or `admin`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Monitor => "monitor",
            Self::Admin => "admin",
        }
    }

    pub(crate) fn from_wire(role: v1::Role) -> Self {
        match role {
            v1::Role::Unspecified | v1::Role::User => Self::User,
            v1::Role::Monitor => Self::Monitor,
            v1::Role::Admin => Self::Admin,
        }
    }

    fn wire(self) -> v1::Role {
        match self {
            Self::User => v1::Role::User,
            Self::Monitor => v1::Role::Monitor,
            Self::Admin => v1::Role::Admin,
        }
    }
}
