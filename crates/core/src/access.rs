//! Vhosts, users and permissions.
//!
//! A vhost is a namespace of queues and exchanges; bindings and dead letters never cross vhosts. The state stores
//! password hashes, token digests and permission patterns, but never computes or matches them: a node does that before
//! it proposes a command.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::ids::{ExchangeName, Millis, QueueName, Timestamp, TokenName, UserName, VhostName};
use crate::limits::{
    API_TOKENS_MAX, PASSWORD_HASH_BYTES_MAX, PATTERN_BYTES_MAX, PERMISSIONS_MAX, USERS_MAX, VHOSTS_MAX,
};
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::{check_span, invalid};
use crate::quota::{Quota, QuotaOwner};

/// The first user, whose password is its name. It cannot log in while authentication is enabled.
pub const GUEST: &str = "guest";
const GUEST_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$Yrs3shOq/03UaeduuiLcIQ$OB5caiUWUgww16dRXRo4vV3CQ+TL2OBYgG5u2p7EwIE";

/// Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    is_enabled: bool,
    vhosts: BTreeSet<VhostName>,
    users: BTreeMap<UserName, Arc<User>>,
    /// By the digest of the token.
    tokens: BTreeMap<Secret<[u8; 32]>, ApiToken>,
    /// Only those that have a limit.
    pub(crate) quotas: BTreeMap<QuotaOwner, Quota>,
}

/// A value that `Debug` does not show.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Secret<T>(pub T);

/// Someone who can log in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Random and never changed. It signs the user's lease tokens, and distinguishes the user from an earlier one of
    /// the same name.
    pub key: Secret<[u8; 32]>,
    /// A PHC string. None: only a token or a certificate logs in.
    pub password_hash: Option<Secret<String>>,
    /// Rights in addition to the user's permissions.
    pub role: Role,
    /// A vhost that is not here is closed to the user.
    pub permissions: BTreeMap<VhostName, Permissions>,
}

/// Each role includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// May do what its permissions allow.
    #[default]
    User,
    /// Also sees metrics, connections, and all queues and exchanges without their messages.
    Monitor,
    /// May do everything in every vhost.
    Admin,
}

/// Regular expressions over the names of queues and exchanges. An empty one matches nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// Declare, change and delete.
    pub configure: String,
    /// Put messages in.
    pub write: String,
    /// Take messages out, or look at them.
    pub read: String,
}

/// A second way for a user to log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiToken {
    /// The user that it authenticates.
    pub user: UserName,
    /// Unique among that user's tokens.
    pub name: TokenName,
    /// None = never.
    pub expires_at: Option<Timestamp>,
}

/// A change to users, permissions, tokens or quotas. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Adds a user who does not exist.
    AddUser {
        /// The user.
        name: UserName,
        /// See [`User::key`].
        key: Secret<[u8; 32]>,
        /// See [`User::password_hash`].
        password_hash: Option<Secret<String>>,
        /// Its role.
        role: Role,
    },
    /// Changes a user. None = as it is.
    UpdateUser {
        /// The user.
        name: UserName,
        /// A PHC string.
        password_hash: Option<Secret<String>>,
        /// Its role.
        role: Option<Role>,
    },
    /// Deletes a user, with its tokens and its quota.
    DeleteUser(UserName),
    /// Sets what a user may do in a vhost.
    SetPermissions {
        /// The user.
        user: UserName,
        /// The vhost.
        vhost: VhostName,
        /// None closes the vhost to the user.
        permissions: Option<Permissions>,
    },
    /// Adds an API token.
    AddToken {
        /// The user that it authenticates.
        user: UserName,
        /// The user has no token of this name.
        name: TokenName,
        /// SHA-256 of the token.
        digest: Secret<[u8; 32]>,
        /// None = it does not expire.
        ttl: Option<Millis>,
    },
    /// Deletes an API token.
    RevokeToken {
        /// The token's user.
        user: UserName,
        /// The token's name.
        name: TokenName,
    },
    /// Replaces a quota.
    SetQuota(QuotaOwner, Quota),
    /// Turns the enforcement of logins and permissions on or off.
    SetEnabled(bool),
}

impl Default for Access {
    fn default() -> Self {
        let guest = User {
            password_hash: Some(Secret(GUEST_HASH.to_owned())),
            ..User::default()
        };
        Self {
            is_enabled: false,
            vhosts: [VhostName::default()].into(),
            users: [(UserName::new(GUEST).expect("it is a name"), Arc::new(guest))].into(),
            tokens: BTreeMap::new(),
            quotas: BTreeMap::new(),
        }
    }
}

impl Broker {
    /// All vhosts, by name.
    pub fn vhosts(&self) -> impl Iterator<Item = &VhostName> {
        self.access.vhosts.iter()
    }

    /// Ok if the vhost exists.
    ///
    /// # Errors
    ///
    /// If it does not.
    pub fn check_vhost(&self, vhost: &VhostName) -> Result<(), Rejection> {
        if self.access.vhosts.contains(vhost) {
            return Ok(());
        }
        Err(Rejection::VhostNotFound(vhost.clone()))
    }

    /// Whether logins and permissions are enforced.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.access.is_enabled
    }

    /// All users.
    #[must_use]
    pub fn users(&self) -> &BTreeMap<UserName, Arc<User>> {
        &self.access.users
    }

    /// All API tokens by their digests, expired ones included.
    #[must_use]
    pub fn api_tokens(&self) -> &BTreeMap<Secret<[u8; 32]>, ApiToken> {
        &self.access.tokens
    }

    /// The vhost of a queue or an exchange exists, and the names that it refers to are in the same one.
    pub(crate) fn check_scope(&self, vhost: &str, others: &[Option<&str>]) -> Result<(), Rejection> {
        self.check_vhost(&VhostName::new(vhost).expect("it was checked with its name"))?;
        match others.iter().flatten().find(|other| **other != vhost) {
            Some(other) => Err(invalid("vhost", format!("{vhost} cannot refer to vhost {other}"))),
            None => Ok(()),
        }
    }

    pub(crate) fn declare_vhost(&mut self, name: &VhostName) -> Outcome {
        let vhosts = &mut self.access.vhosts;
        if !vhosts.contains(name) {
            check_count(vhosts.len(), VHOSTS_MAX, "vhosts")?;
        }
        Ok(Reply::Created(vhosts.insert(name.clone())))
    }

    pub(crate) fn delete_vhost(&mut self, name: &VhostName, if_empty: bool) -> Outcome {
        self.check_vhost(name)?;
        if *name == VhostName::default() {
            return Err(invalid("vhost", "the default vhost cannot be deleted".to_owned()));
        }
        let queues: Vec<QueueName> = self.queue_names_in(name, None).cloned().collect();
        if if_empty {
            for queue in &queues {
                self.check_empty(queue)?;
            }
        }
        let mut count = 0;
        for queue in &queues {
            count += self.remove_queue(self.names[queue]);
        }
        let exchanges: Vec<ExchangeName> = self.exchange_names_in(name, None).cloned().collect();
        for exchange in &exchanges {
            self.remove_exchange(self.exchanges.names[exchange]);
        }
        self.access.vhosts.remove(name);
        self.access.quotas.remove(&QuotaOwner::Vhost(name.clone()));
        self.follow_quotas();
        for user in self
            .access
            .users
            .values_mut()
            .filter(|user| user.permissions.contains_key(name))
        {
            Arc::make_mut(user).permissions.remove(name);
        }
        Ok(Reply::Deleted { count })
    }

    pub(crate) fn change_access(&mut self, change: &AccessChange) -> Outcome {
        if let AccessChange::SetPermissions { vhost, .. }
        | AccessChange::SetQuota(QuotaOwner::Vhost(vhost), _) = change
        {
            self.check_vhost(vhost)?;
        }
        self.ignored_by_quotas = None;
        self.access.change(change, self.now)?;
        self.follow_quotas();
        Ok(Reply::Done)
    }
}

impl Access {
    fn change(&mut self, change: &AccessChange, now: Timestamp) -> Result<(), Rejection> {
        match change {
            AccessChange::AddUser {
                name,
                key,
                password_hash,
                role,
            } => {
                check_hash(password_hash.as_ref())?;
                if self.users.contains_key(name) {
                    return Err(Rejection::UserExists(name.clone()));
                }
                check_count(self.users.len(), USERS_MAX, "users")?;
                let user = User {
                    key: *key,
                    password_hash: password_hash.clone(),
                    role: *role,
                    ..User::default()
                };
                self.users.insert(name.clone(), Arc::new(user));
            }
            AccessChange::UpdateUser {
                name,
                password_hash,
                role,
            } => {
                check_hash(password_hash.as_ref())?;
                if self.is_enabled && role.is_some_and(|role| role != Role::Admin) {
                    self.check_has_admin(Some(name))?;
                }
                let user = self.user_mut(name)?;
                user.role = role.unwrap_or(user.role);
                user.password_hash = password_hash.clone().or(user.password_hash.take());
            }
            AccessChange::DeleteUser(name) => {
                self.user_mut(name)?;
                if self.is_enabled {
                    self.check_has_admin(Some(name))?;
                }
                self.users.remove(name);
                self.tokens.retain(|_, token| token.user != *name);
                self.quotas.remove(&QuotaOwner::User(name.clone()));
            }
            AccessChange::SetPermissions {
                user,
                vhost,
                permissions: None,
            } => {
                self.user_mut(user)?.permissions.remove(vhost);
            }
            AccessChange::SetPermissions {
                user,
                vhost,
                permissions: Some(permissions),
            } => {
                if let Some((field, _)) = permissions
                    .patterns()
                    .into_iter()
                    .find(|(_, pattern)| pattern.len() > PATTERN_BYTES_MAX)
                {
                    return Err(invalid(field, format!("at most {PATTERN_BYTES_MAX} bytes")));
                }
                if !self.user_mut(user)?.permissions.contains_key(vhost) {
                    let count = self.users.values().map(|user| user.permissions.len()).sum();
                    check_count(
                        count,
                        PERMISSIONS_MAX,
                        "pairs of a user and a vhost with permissions",
                    )?;
                }
                self.user_mut(user)?
                    .permissions
                    .insert(vhost.clone(), permissions.clone());
            }
            AccessChange::AddToken {
                user,
                name,
                digest,
                ttl,
            } => {
                self.user_mut(user)?;
                check_span("ttl_ms", ttl.unwrap_or_default())?;
                if self.token_named(user, name).is_some() {
                    return Err(invalid(
                        "name",
                        format!("user {user} has a token {name}; revoke it, or choose another name"),
                    ));
                }
                check_count(self.tokens.len(), API_TOKENS_MAX, "API tokens")?;
                let expires_at = ttl.map(|ttl| now.after(ttl));
                self.tokens.insert(
                    *digest,
                    ApiToken {
                        user: user.clone(),
                        name: name.clone(),
                        expires_at,
                    },
                );
            }
            AccessChange::RevokeToken { user, name } => {
                self.user_mut(user)?;
                let digest = self.token_named(user, name);
                self.tokens.remove(
                    &digest.ok_or_else(|| invalid("name", format!("user {user} has no token {name}")))?,
                );
            }
            AccessChange::SetQuota(owner, quota) => {
                if let QuotaOwner::User(user) = owner {
                    self.user_mut(user)?;
                }
                self.quotas.insert(owner.clone(), *quota);
                self.quotas.retain(|_, quota| *quota != Quota::default());
            }
            AccessChange::SetEnabled(is_enabled) => {
                if *is_enabled {
                    self.check_has_admin(None)?;
                }
                self.is_enabled = *is_enabled;
            }
        }
        Ok(())
    }

    fn user_mut(&mut self, name: &UserName) -> Result<&mut User, Rejection> {
        let user = self.users.get_mut(name).map(Arc::make_mut);
        user.ok_or_else(|| Rejection::UserNotFound(name.clone()))
    }

    fn token_named(&self, user: &UserName, name: &TokenName) -> Option<Secret<[u8; 32]>> {
        let mut tokens = self.tokens.iter();
        tokens
            .find(|(_, token)| token.user == *user && token.name == *name)
            .map(|(digest, _)| *digest)
    }

    /// Someone other than `leaving` can log in and administer the cluster.
    fn check_has_admin(&self, leaving: Option<&UserName>) -> Result<(), Rejection> {
        let mut others = self
            .users
            .iter()
            .filter(|(name, _)| name.as_str() != GUEST && Some(*name) != leaving);
        if others.any(|(_, user)| user.role == Role::Admin && user.password_hash.is_some()) {
            return Ok(());
        }
        Err(Rejection::AdminRequired)
    }
}

fn check_count(count: usize, max: usize, what: &str) -> Result<(), Rejection> {
    if count >= max {
        return Err(Rejection::LimitExceeded(format!("{max} {what}")));
    }
    Ok(())
}

fn check_hash(hash: Option<&Secret<String>>) -> Result<(), Rejection> {
    if hash.is_some_and(|hash| hash.0.len() > PASSWORD_HASH_BYTES_MAX) {
        return Err(invalid(
            "password_hash",
            format!("at most {PASSWORD_HASH_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

impl Permissions {
    /// Each pattern with its name.
    #[must_use]
    pub fn patterns(&self) -> [(&'static str, &str); 3] {
        [
            ("configure", &self.configure),
            ("write", &self.write),
            ("read", &self.read),
        ]
    }
}

impl Role {
    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Monitor => "monitor",
            Self::Admin => "admin",
        }
    }
}

impl<T> fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// For logs. It has no secret.
impl fmt::Display for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddUser { name, role, .. } => write!(f, "add user {name} with role {}", role.name()),
            Self::UpdateUser {
                name,
                password_hash,
                role,
            } => {
                let password = if password_hash.is_some() {
                    "new"
                } else {
                    "unchanged"
                };
                write!(
                    f,
                    "update user {name}: password {password}, role {}",
                    role.map_or("unchanged", Role::name)
                )
            }
            Self::DeleteUser(name) => write!(f, "delete user {name}"),
            Self::SetPermissions {
                user,
                vhost,
                permissions: None,
            } => write!(f, "clear the permissions of user {user} in vhost {vhost}"),
            Self::SetPermissions {
                user,
                vhost,
                permissions: Some(permissions),
            } => {
                write!(f, "set the permissions of user {user} in vhost {vhost}:")?;
                permissions
                    .patterns()
                    .iter()
                    .try_for_each(|(name, pattern)| write!(f, " {name} {pattern:?}"))
            }
            Self::AddToken { user, name, .. } => write!(f, "add token {name} of user {user}"),
            Self::RevokeToken { user, name } => write!(f, "revoke token {name} of user {user}"),
            Self::SetQuota(owner, quota) => write!(f, "set the quota of {owner} to {quota:?}"),
            Self::SetEnabled(true) => f.write_str("enable authentication"),
            Self::SetEnabled(false) => f.write_str("disable authentication"),
        }
    }
}
