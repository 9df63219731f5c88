//! Users, their permissions and tokens, and the other things that only an administrator changes.
//!
//! The state stores password hashes, token digests and permission patterns, but never computes or matches them: a node
//! does that before it proposes a command.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{ExchangeName, IssuerName, Millis, Timestamp, TokenName, UserName, VhostName};
use crate::issuer::{Issuer, IssuerChange};
use crate::legacy::{OldRule, Rules};
use crate::limits::{
    API_TOKENS_MAX, METADATA_BYTES_MAX, PARAMETERS_MAX, PASSWORD_HASH_BYTES_MAX, PATTERN_BYTES_MAX,
    PERMISSIONS_MAX, SETUP_PARAMETERS_MAX, USERS_MAX,
};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::{check_span, invalid};
use crate::quota::{Quota, QuotaOwner};
use crate::vhost::VhostInfo;

/// The first user, whose password is its name. It cannot log in while authentication is enabled.
pub const GUEST: &str = "guest";

/// The global parameters with this prefix record the steps of the cluster's set-up. No client sees or sets them.
pub const SETUP_PARAMETER_PREFIX: &str = "quorate.setup.";
const GUEST_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$Yrs3shOq/03UaeduuiLcIQ$OB5caiUWUgww16dRXRo4vV3CQ+TL2OBYgG5u2p7EwIE";

/// Persisted in snapshots. The skipped fields, also those of users, have frames of their own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    is_enabled: bool,
    pub(crate) vhosts: BTreeSet<VhostName>,
    pub(crate) users: BTreeMap<UserName, Arc<User>>,
    /// By the digest of the token.
    tokens: BTreeMap<Secret<[u8; 32]>, ApiToken>,
    /// Only those that have a limit.
    pub(crate) quotas: BTreeMap<QuotaOwner, Quota>,
    #[serde(skip)]
    pub(crate) vhost_infos: BTreeMap<VhostName, VhostInfo>,
    #[serde(skip)]
    pub(crate) parameters: BTreeMap<String, String>,
    #[serde(skip)]
    pub(crate) login_rule: LoginRule,
    #[serde(skip)]
    pub(crate) issuers: BTreeMap<IssuerName, Arc<Issuer>>,
}

/// Whether logins and permissions are enforced although authentication is not enabled. As in RabbitMQ, `guest` is a user like any
/// other then, and there need not be an administrator. Persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginRule {
    /// They are not.
    #[default]
    Optional,
    /// The rule becomes `Required` when `guest` is deleted or gets another password.
    RequiredOnceGuestChanges,
    /// They are, until authentication is disabled.
    Required,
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
    /// RabbitMQ's tags, as they were given. See [`all_tags`](Self::all_tags).
    #[serde(skip)]
    pub tags: Vec<String>,
    /// A topic exchange that is not here is open to every routing key.
    #[serde(skip)]
    pub topic_permissions: BTreeMap<ExchangeName, TopicPermissions>,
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

/// Regular expressions over the routing keys of one topic exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicPermissions {
    /// Publish.
    pub write: String,
    /// Bind and unbind.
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
    /// Deletes a user, with its tokens, its mappings and its quota.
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
    /// Adds or changes a user, with the role that follows from its tags. The reply says whether it was created.
    PutUser {
        /// The user.
        name: UserName,
        /// For a new user: see [`User::key`].
        key: Secret<[u8; 32]>,
        /// None = as it is; empty = no password.
        password_hash: Option<Secret<String>>,
        /// See [`User::tags`].
        tags: Vec<String>,
    },
    /// Sets the routing keys that a user may use on a topic exchange.
    SetTopicPermissions {
        /// The user.
        user: UserName,
        /// It need not exist.
        exchange: ExchangeName,
        /// None allows every key.
        permissions: Option<TopicPermissions>,
    },
    /// Replaces the properties of a vhost.
    SetVhostInfo(VhostName, VhostInfo),
    /// Sets a global parameter: a value that tools keep in the broker, without any effect on it.
    SetParameter {
        /// Its name.
        name: String,
        /// None removes it.
        json: Option<String>,
    },
    /// Replaces the rule, except that only `Optional` replaces `Required`.
    SetLoginRule(LoginRule),
    /// Changes an identity provider.
    ChangeIssuer(IssuerName, IssuerChange),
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
            vhost_infos: BTreeMap::new(),
            parameters: BTreeMap::new(),
            login_rule: LoginRule::default(),
            issuers: BTreeMap::new(),
        }
    }
}

impl StateMachine {
    /// Whether logins and permissions are enforced.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.access.is_enabled
    }

    /// Whether they are enforced without that.
    #[must_use]
    pub fn login_rule(&self) -> LoginRule {
        self.access.login_rule
    }

    /// Whether every node refuses anonymous callers, whatever its settings.
    #[must_use]
    pub fn requires_logins(&self) -> bool {
        self.access.is_enabled || self.access.login_rule == LoginRule::Required
    }

    /// The users other than `guest` who have the role `admin` and a password.
    pub fn administrators(&self) -> impl Iterator<Item = &UserName> {
        self.access.administrators()
    }

    /// The password hash of `guest`, if that user exists and has one.
    #[must_use]
    pub fn guest_hash(&self) -> Option<&Secret<String>> {
        let guest = self.access.users.get(&UserName::new(GUEST).ok()?)?;
        guest.password_hash.as_ref()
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

    /// The JSON of each global parameter.
    #[must_use]
    pub fn parameters(&self) -> &BTreeMap<String, String> {
        &self.access.parameters
    }

    pub(crate) fn change_access(&mut self, change: &AccessChange) -> Outcome {
        if let AccessChange::SetPermissions { vhost, .. }
        | AccessChange::SetVhostInfo(vhost, _)
        | AccessChange::SetQuota(QuotaOwner::Vhost(vhost), _) = change
        {
            self.check_vhost(vhost)?;
        }
        if let AccessChange::SetTopicPermissions { exchange, .. } = change {
            self.check_scope(exchange.vhost(), &[])?;
        }
        let reply = match change {
            AccessChange::PutUser { name, .. } => Reply::Created(!self.access.users.contains_key(name)),
            _ => Reply::Done,
        };
        self.ignored_by_quotas = None;
        let guest_hash = self.guest_hash().cloned();
        self.access.change(change, self.now, self.rules)?;
        if self.access.login_rule == LoginRule::RequiredOnceGuestChanges
            && self.guest_hash() != guest_hash.as_ref()
        {
            self.access.login_rule = LoginRule::Required;
        }
        self.follow_quotas();
        Ok(reply)
    }
}

impl Access {
    fn change(&mut self, change: &AccessChange, now: Timestamp, rules: Rules) -> Result<(), Rejection> {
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
                user.tags.retain(|tag| Role::of_tags([tag]) <= user.role);
                user.password_hash = password_hash.clone().or(user.password_hash.take());
            }
            AccessChange::DeleteUser(name) => {
                self.user_mut(name)?;
                if self.is_enabled {
                    self.check_has_admin(Some(name))?;
                }
                self.users.remove(name);
                self.tokens.retain(|_, token| token.user != *name);
                self.remove_mappings_to(name);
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
                if !is_enabled && self.login_rule == LoginRule::Required {
                    self.login_rule = LoginRule::Optional;
                }
            }
            AccessChange::ChangeIssuer(name, change) => self.change_issuer(name, change)?,
            AccessChange::SetLoginRule(rule) => {
                if self.login_rule != LoginRule::Required || *rule == LoginRule::Optional {
                    self.login_rule = *rule;
                }
            }
            AccessChange::PutUser {
                name,
                key,
                password_hash,
                tags,
            } => self.put_user(name, *key, password_hash.as_ref(), tags)?,
            AccessChange::SetTopicPermissions {
                user,
                exchange,
                permissions,
            } => self.set_topic_permissions(user, exchange, permissions.as_ref())?,
            AccessChange::SetVhostInfo(vhost, info) => {
                check_metadata(
                    "description and tags",
                    info.tags.iter().chain([&info.description]),
                )?;
                self.vhost_infos.insert(vhost.clone(), info.clone());
            }
            AccessChange::SetParameter { name, json: None } => drop(self.parameters.remove(name)),
            AccessChange::SetParameter {
                name,
                json: Some(json),
            } => {
                check_metadata("parameter", [name, json])?;
                if !self.parameters.contains_key(name) {
                    let is_record = name.starts_with(SETUP_PARAMETER_PREFIX)
                        && !rules.has(OldRule::SetupRecordWithinLimit);
                    let count_max = PARAMETERS_MAX + if is_record { SETUP_PARAMETERS_MAX } else { 0 };
                    check_count(self.parameters.len(), count_max, "global parameters")?;
                }
                self.parameters.insert(name.clone(), json.clone());
            }
        }
        Ok(())
    }

    fn put_user(
        &mut self,
        name: &UserName,
        key: Secret<[u8; 32]>,
        password_hash: Option<&Secret<String>>,
        tags: &[String],
    ) -> Result<(), Rejection> {
        check_hash(password_hash)?;
        check_metadata("tags", tags)?;
        let mut user = if let Some(known) = self.users.get(name) {
            User::clone(known)
        } else {
            check_count(self.users.len(), USERS_MAX, "users")?;
            User {
                key,
                ..User::default()
            }
        };
        user.password_hash = password_hash
            .cloned()
            .or(user.password_hash)
            .filter(|hash| !hash.0.is_empty());
        (user.role, user.tags) = (Role::of_tags(tags), tags.to_vec());
        if self.is_enabled && (user.role != Role::Admin || user.password_hash.is_none()) {
            self.check_has_admin(Some(name))?;
        }
        self.users.insert(name.clone(), Arc::new(user));
        Ok(())
    }

    fn set_topic_permissions(
        &mut self,
        user: &UserName,
        exchange: &ExchangeName,
        permissions: Option<&TopicPermissions>,
    ) -> Result<(), Rejection> {
        let count = self.users.values().map(|user| user.topic_permissions.len()).sum();
        let granted = &mut self.user_mut(user)?.topic_permissions;
        let Some(permissions) = permissions else {
            granted.remove(exchange);
            return Ok(());
        };
        check_metadata("write and read", [&permissions.write, &permissions.read])?;
        if !granted.contains_key(exchange) {
            check_count(count, PERMISSIONS_MAX, "topic permissions")?;
        }
        granted.insert(exchange.clone(), permissions.clone());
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

    fn administrators(&self) -> impl Iterator<Item = &UserName> {
        let others = self.users.iter().filter(|(name, _)| name.as_str() != GUEST);
        let admins = others.filter(|(_, user)| user.role == Role::Admin && user.password_hash.is_some());
        admins.map(|(name, _)| name)
    }

    /// Someone other than `leaving` can log in and administer the cluster.
    fn check_has_admin(&self, leaving: Option<&UserName>) -> Result<(), Rejection> {
        if self.administrators().any(|name| Some(name) != leaving) {
            return Ok(());
        }
        Err(Rejection::AdminRequired)
    }
}

pub(crate) fn check_count(count: usize, max: usize, what: &str) -> Result<(), Rejection> {
    if count >= max {
        return Err(Rejection::LimitExceeded(format!("{max} {what}")));
    }
    Ok(())
}

/// Each text counts for at least one byte.
pub(crate) fn check_metadata<'a>(
    field: &str,
    texts: impl IntoIterator<Item = &'a String>,
) -> Result<(), Rejection> {
    match texts.into_iter().map(|text| text.len().max(1)).sum() {
        0..=METADATA_BYTES_MAX => Ok(()),
        bytes => Err(invalid(
            field,
            format!("at most {METADATA_BYTES_MAX} bytes, not {bytes}"),
        )),
    }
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

impl User {
    /// Its tags, including the one for its role.
    #[must_use]
    pub fn all_tags(&self) -> Vec<String> {
        let missing = Role::TAGS
            .into_iter()
            .filter(|(tag, role)| *role == self.role && !self.has_tag(tag));
        missing
            .map(|(tag, _)| tag.to_owned())
            .chain(self.tags.iter().cloned())
            .collect()
    }

    /// Whether it was given this tag.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|given| given == tag)
    }
}

impl Role {
    const TAGS: [(&str, Self); 2] = [("administrator", Self::Admin), ("monitoring", Self::Monitor)];

    /// The highest role that RabbitMQ's tags give.
    pub fn of_tags<'a>(tags: impl IntoIterator<Item = &'a String>) -> Self {
        let known = tags
            .into_iter()
            .filter_map(|tag| Self::TAGS.into_iter().find(|(known, _)| known == tag));
        known.map(|(_, role)| role).max().unwrap_or_default()
    }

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
            Self::PutUser {
                name,
                password_hash,
                tags,
                ..
            } => {
                let password = password_hash.as_ref().map_or("unchanged", |_| "set");
                write!(f, "set user {name}: password {password}, tags {tags:?}")
            }
            Self::SetTopicPermissions {
                user,
                exchange,
                permissions,
            } => write!(
                f,
                "set the topic permissions of user {user} for exchange {exchange} in vhost {} to {permissions:?}",
                exchange.vhost()
            ),
            Self::SetVhostInfo(vhost, info) => write!(f, "set vhost {vhost} to {info:?}"),
            Self::SetParameter { name, json: None } => write!(f, "clear the global parameter {name:?}"),
            Self::SetParameter { name, .. } => write!(f, "set the global parameter {name:?}"),
            Self::SetLoginRule(rule) => f.write_str(match rule {
                LoginRule::Optional => "require no logins unless authentication is enabled",
                LoginRule::RequiredOnceGuestChanges => "require logins once guest changes",
                LoginRule::Required => "require logins",
            }),
            Self::ChangeIssuer(name, change) => change.describe(name, f),
            Self::SetEnabled(true) => f.write_str("enable authentication"),
            Self::SetEnabled(false) => f.write_str("disable authentication"),
        }
    }
}
