//! Users, permissions, API tokens and quotas. These calls concern the whole cluster, whatever the client's own vhost is.
//!
//! While authentication is enabled each needs the role `admin`, and is refused with `ACCESS_REFUSED` without it. At
//! machine version 1 changes are refused with `UPGRADE_PENDING`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::message::{Commit, commit};

/// Each role includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Role {
    /// May do what its permissions allow.
    #[default]
    User,
    /// Also sees metrics, connections, and all queues and exchanges without their messages.
    Monitor,
    /// May do everything in every vhost.
    Admin,
}

/// Regular expressions over the names of queues and exchanges. They are not anchored, and an empty one matches nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// Declare, change and delete.
    pub configure: String,
    /// Put messages in.
    pub write: String,
    /// Take messages out, or look at them.
    pub read: String,
}

/// Whose a quota is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaOwner {
    /// A vhost's.
    Vhost(String),
    /// A user's, over all vhosts.
    User(String),
}

/// None = no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// On each node.
    pub connections: Option<u64>,
    /// Of all those connections.
    pub channels: Option<u64>,
    /// In the cluster. A queue counts for the user who declared it.
    pub queues: Option<u64>,
    /// Of the messages in those queues.
    pub bytes: Option<u64>,
}

/// Who may do what; see [`Client::describe_access`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Access {
    /// Logins and permissions are enforced.
    pub auth_enabled: bool,
    /// By name.
    pub users: Vec<UserInfo>,
    /// By user and name; expired ones too.
    pub tokens: Vec<TokenInfo>,
    /// Those that have a limit.
    pub quotas: Vec<(QuotaOwner, Quota)>,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserInfo {
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Without one it logs in with a token or a certificate.
    pub has_password: bool,
    /// By vhost.
    pub permissions: BTreeMap<String, Permissions>,
}

/// An API token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    /// Who it logs in.
    pub user: String,
    /// Unique among that user's tokens.
    pub name: String,
    /// Milliseconds since the Unix epoch; None = never.
    pub expires_at_ms: Option<u64>,
}

impl Client {
    /// Adds a user. A password has 1 to 1,024 bytes.
    ///
    /// # Errors
    ///
    /// Refused with `USER_EXISTS`, `INVALID_ARGUMENT` or `LIMIT_EXCEEDED`; unknown; unreachable.
    pub async fn add_user(&self, name: &str, password: Option<&str>, role: Role) -> Result<Commit> {
        self.put_user(name, password, role.wire(), false).await
    }

    /// Changes the password of a user. Open AMQP connections and streams stay.
    ///
    /// # Errors
    ///
    /// Refused with `USER_NOT_FOUND` or `INVALID_ARGUMENT`; unknown; unreachable.
    pub async fn set_password(&self, name: &str, password: &str) -> Result<Commit> {
        self.put_user(name, Some(password), v1::Role::Unspecified, true)
            .await
    }

    /// Changes the role of a user.
    ///
    /// # Errors
    ///
    /// Refused with `USER_NOT_FOUND`, or `ADMIN_REQUIRED` for the last administrator; unknown; unreachable.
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
            return Err(Error::Invalid("a password is not empty".to_owned()));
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
    /// Refused with `USER_NOT_FOUND`, or `ADMIN_REQUIRED` for the last administrator; unknown; unreachable.
    pub async fn delete_user(&self, name: &str) -> Result<Commit> {
        let request = v1::DeleteUserRequest {
            request_id: None,
            name: name.to_owned(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Sets what a user may do in a vhost. None closes the vhost to the user.
    ///
    /// # Errors
    ///
    /// Refused with `USER_NOT_FOUND`, `VHOST_NOT_FOUND`, `INVALID_ARGUMENT` or `LIMIT_EXCEEDED`; unknown; unreachable.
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

    /// Makes an API token, which cannot be read again. Without a `ttl` it does not expire.
    ///
    /// # Errors
    ///
    /// Refused with `USER_NOT_FOUND`, `LIMIT_EXCEEDED`, or `INVALID_ARGUMENT` if the user has a token of that name;
    /// unreachable. After an unknown outcome, revoke the token and make it again.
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
    /// Refused with `USER_NOT_FOUND`, or `INVALID_ARGUMENT` if there is no such token; unknown; unreachable.
    pub async fn revoke_token(&self, user: &str, name: &str) -> Result<Commit> {
        let request = v1::RevokeTokenRequest {
            request_id: None,
            user: user.to_owned(),
            name: name.to_owned(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Replaces a quota. What is above it already stays.
    ///
    /// # Errors
    ///
    /// Refused with `USER_NOT_FOUND` or `VHOST_NOT_FOUND`; unknown; unreachable.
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

    /// Turns the enforcement of logins and permissions on or off.
    ///
    /// # Errors
    ///
    /// Refused with `ADMIN_REQUIRED`; unknown; unreachable.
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

    /// All users, permissions, tokens and quotas. Linearizable.
    ///
    /// # Errors
    ///
    /// Unreachable.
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
    let role = match user.role() {
        v1::Role::Unspecified | v1::Role::User => Role::User,
        v1::Role::Monitor => Role::Monitor,
        v1::Role::Admin => Role::Admin,
    };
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
    UserInfo {
        name: user.name,
        role,
        has_password: user.has_password,
        permissions: user.permissions.into_iter().map(in_vhost).collect(),
    }
}

impl Role {
    /// `user`, `monitor` or `admin`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Monitor => "monitor",
            Self::Admin => "admin",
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
