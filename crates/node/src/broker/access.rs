//! Vhosts, users, permissions, tokens and quotas.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::access::{
    AccessChange, ApiToken, GUEST, LoginRule, Permissions, Role, Secret, TopicPermissions, User,
};
use quorate_core::command::Command;
use quorate_core::ids::{ExchangeName, Millis, RequestId, ShardId, TokenName, UserName, VhostName};
use quorate_core::outcome::Rejection;
use quorate_core::quota::{Quota, QuotaOwner};
use quorate_core::vhost::VhostInfo;
use quorate_core::{Partial, StateMachine};

use super::{Broker, SetupStep};
use crate::access::{Identity, check_permissions, check_topic_permissions, check_user_name, new_api_token};
use crate::common::error::BrokerError;
use crate::common::position::Answered;

/// Most bytes of a password.
const PASSWORD_BYTES_MAX: usize = 1024;

/// Users, tokens and quotas as of one log index.
#[derive(Clone, Debug)]
pub struct AccessView {
    /// Anonymous callers are refused.
    pub is_enabled: bool,
    /// All users.
    pub users: BTreeMap<UserName, Arc<User>>,
    /// API tokens, sorted by user and name.
    pub tokens: Vec<ApiToken>,
    /// The quotas of all vhosts and users that have one.
    pub quotas: BTreeMap<QuotaOwner, Quota>,
}

impl Broker {
    /// Declares a vhost. Returns true if it was created.
    pub async fn declare_vhost(&self, id: Option<RequestId>, name: VhostName) -> Answered<bool> {
        let needs_permissions = self.follows_rabbitmq();
        self.declare_vhost_granting(id, name, needs_permissions).await
    }

    /// With `grants`, a stored user gets all permissions in a vhost that it creates, as in RabbitMQ.
    pub async fn declare_vhost_granting(
        &self,
        id: Option<RequestId>,
        name: VhostName,
        grants: bool,
    ) -> Answered<bool> {
        let change = format!("add vhost {name}");
        let declare = self.created(id, Command::DeclareVhost { name: name.clone() });
        let (position, is_new) = self.audited(&change, declare).await?;
        let is_granted = grants && is_new && self.identity().is_some_and(|user| user.is_stored);
        if let Some(user) = self.user().filter(|_| is_granted) {
            let [configure, write, read] = [".*"; 3].map(str::to_owned);
            let all = Permissions {
                configure,
                write,
                read,
            };
            Box::pin(self.set_permissions(None, user.clone(), name, Some(all))).await?;
        }
        Ok((position, is_new))
    }

    /// Deletes a vhost with its queues and exchanges. Returns the number of messages deleted.
    pub async fn delete_vhost(
        &self,
        id: Option<RequestId>,
        name: VhostName,
        if_empty: bool,
    ) -> Answered<(u64, Option<Partial>)> {
        let change = format!("delete vhost {name}");
        let delete = self.propose_delete(id, Command::DeleteVhost { name, if_empty });
        self.audited(&change, delete).await
    }

    /// Checks that the vhost exists and that the caller may use it.
    ///
    /// Success is decided on local state and needs no leader. A refusal is confirmed by a consistent read.
    pub async fn check_vhost(&self, vhost: &VhostName) -> Result<(), BrokerError> {
        let check = || {
            self.rights()?.vhost(vhost)?;
            Ok::<_, BrokerError>(
                self.root()
                    .consensus
                    .with_state(|state| state.check_vhost(vhost))?,
            )
        };
        if check().is_err() {
            self.root().check_not_diverged()?;
            self.root().catch_up().await?;
            check()?;
        }
        Ok(())
    }

    /// Returns the read index and the vhosts that the caller may use. Linearizable.
    pub async fn vhosts(&self) -> Result<(u64, Vec<VhostName>), BrokerError> {
        self.requester
            .look(false, |state, rights| {
                Ok(state
                    .vhosts()
                    .filter(|vhost| rights.quietly().vhost(vhost).is_ok())
                    .cloned()
                    .collect())
            })
            .await
    }

    /// Replaces the properties of a vhost.
    pub async fn set_vhost_info(
        &self,
        id: Option<RequestId>,
        vhost: VhostName,
        info: VhostInfo,
    ) -> Answered<()> {
        self.change_access(id, AccessChange::SetVhostInfo(vhost, info))
            .await
    }

    /// The properties of a vhost, as this node knows them. Its default queue type may be the global one.
    #[must_use]
    pub fn vhost_info(&self, vhost: &VhostName) -> VhostInfo {
        self.root().consensus.with_state(|state| VhostInfo {
            default_queue_type: state.default_queue_type(vhost.as_str()),
            ..state.vhost_info(vhost.as_str()).cloned().unwrap_or_default()
        })
    }

    /// Sets or removes a global parameter.
    pub async fn set_parameter(
        &self,
        id: Option<RequestId>,
        name: String,
        json: Option<String>,
    ) -> Answered<()> {
        if SetupStep::is_parameter(&name) {
            return Err(invalid(
                "name",
                "it is reserved for the nodes; choose another".to_owned(),
            ));
        }
        self.change_access(id, AccessChange::SetParameter { name, json })
            .await
    }

    /// Returns the read index and the JSON of each global parameter. Only an administrator sees more than the cluster's
    /// name and tags. Linearizable.
    pub async fn parameters(&self) -> Result<(u64, BTreeMap<String, String>), BrokerError> {
        self.requester
            .look(false, |state, rights| {
                let visible = state.parameters().iter().filter(|(name, _)| {
                    rights.has_role(Role::Admin) && !SetupStep::is_parameter(name)
                        || matches!(name.as_str(), "cluster_name" | "cluster_tags")
                });
                Ok(visible.map(|(name, json)| (name.clone(), json.clone())).collect())
            })
            .await
    }

    /// Adds a user. Without a password it logs in with a token or a certificate.
    pub async fn add_user(
        &self,
        id: Option<RequestId>,
        name: UserName,
        password: Option<&[u8]>,
        role: Role,
    ) -> Answered<()> {
        check_user_name(&name)?;
        let password_hash = self.hash_for_admin(password).await?;
        self.change_access(id, put_user(name, false, password_hash, role))
            .await
    }

    /// Changes the password of a user, its role, or both.
    pub async fn update_user(
        &self,
        id: Option<RequestId>,
        name: UserName,
        password: Option<&[u8]>,
        role: Option<Role>,
    ) -> Answered<()> {
        self.check_unprotected(&name)?;
        if role.is_some_and(|role| role != Role::Admin) {
            self.check_other_administrator(&name)?;
        }
        let password_hash = self.hash_for_admin(password).await?;
        self.change_access(
            id,
            AccessChange::UpdateUser {
                name,
                password_hash,
                role,
            },
        )
        .await
    }

    /// Adds or changes a user, with the role that its tags give. Returns true if it was created.
    ///
    /// The hash is from [`password_hash`](Self::password_hash) or
    /// [`imported_password_hash`](crate::access::imported_password_hash). None keeps the password, and an empty hash
    /// removes it.
    pub async fn put_user(
        &self,
        name: UserName,
        password_hash: Option<Secret<String>>,
        tags: Vec<String>,
    ) -> Answered<bool> {
        check_user_name(&name)?;
        self.check_unprotected(&name)?;
        let loses_password = password_hash.as_ref().is_some_and(|hash| hash.0.is_empty());
        if loses_password || Role::of_tags(&tags) != Role::Admin {
            self.check_other_administrator(&name)?;
        }
        let change = AccessChange::PutUser {
            name,
            key: Secret(rand::random()),
            password_hash,
            tags,
        };
        let answer = self
            .audited(
                &change.to_string(),
                self.created(None, Command::ChangeAccess(Box::new(change))),
            )
            .await?;
        // Tags are checked against this node's state, and the caller's next request may need them.
        self.root().catch_up_if_possible().await;
        Ok(answer)
    }

    /// Whether `guest` can log in with the password `guest`, as this node knows it.
    pub async fn admits_default_guest(&self) -> Result<bool, BrokerError> {
        self.require_role(Role::Admin)?;
        let Some(hash) = self.groups().look_at_root(|state| state.guest_hash().cloned()) else {
            return Ok(false);
        };
        let passwords = &self.groups().access().passwords;
        passwords.verify(GUEST, Some(&hash.0), GUEST.as_bytes()).await
    }

    /// Whether this node stands in for RabbitMQ's image, and so has its rules of access.
    #[must_use]
    pub fn follows_rabbitmq(&self) -> bool {
        self.groups().access().logins.follows_rabbitmq
    }

    /// Whether the caller may not change this user. As in RabbitMQ, only the operator changes one with the tag `protected`.
    #[must_use]
    pub fn is_protected(&self, name: &UserName) -> bool {
        let has_tag = |state: &StateMachine| {
            state
                .users()
                .get(name)
                .is_some_and(|user| user.has_tag("protected"))
        };
        self.follows_rabbitmq() && self.user().is_some() && self.groups().look_at_root(has_tag)
    }

    fn check_unprotected(&self, name: &UserName) -> Result<(), BrokerError> {
        match self.has_role(Role::Admin) && self.is_protected(name) {
            true => Err(invalid(
                "user",
                format!("'{name}' has the tag protected; change it with rabbitmqctl"),
            )),
            false => Ok(()),
        }
    }

    /// Keeps the last administrator of a cluster that requires logins, if no operator could add another.
    fn check_other_administrator(&self, leaving: &UserName) -> Result<(), BrokerError> {
        let has_operator = self.follows_rabbitmq() || !self.groups().access().secrets.all().is_empty();
        let is_last = |state: &StateMachine| state.requires_logins() && state.administrators().eq([leaving]);
        match !has_operator && self.has_role(Role::Admin) && self.groups().look_at_root(is_last) {
            true => Err(Rejection::AdminRequired.into()),
            false => Ok(()),
        }
    }

    /// The handle for an import of definitions. Where permissions bind an administrator, they do not in an import, which could
    /// grant them anyway.
    #[must_use]
    pub fn for_import(&self) -> Self {
        let is_stored_admin =
            self.has_role(Role::Admin) && self.identity().is_some_and(|user| user.is_stored);
        match self.follows_rabbitmq() && is_stored_admin {
            true => self.for_operator(),
            false => self.clone(),
        }
    }

    /// The user that this handle acts for, as this node knows it.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        self.requester.login().identity()
    }

    /// The user's current hash if it is of this password, or else a new one.
    pub async fn password_hash(
        &self,
        name: &UserName,
        password: &[u8],
    ) -> Result<Secret<String>, BrokerError> {
        self.require_role(Role::Admin)?;
        match self
            .root()
            .consensus
            .with_state(|state| state.users().get(name)?.password_hash.clone())
        {
            Some(hash)
                if self
                    .groups()
                    .access()
                    .passwords
                    .verify(name.as_str(), Some(&hash.0), password)
                    .await? =>
            {
                Ok(hash)
            }
            _ => self.hash(password).await,
        }
    }

    /// Deletes a user. Every node closes that user's connections. Without `guest`, logins are required.
    pub async fn delete_user(&self, id: Option<RequestId>, name: UserName) -> Answered<()> {
        self.check_unprotected(&name)?;
        self.check_other_administrator(&name)?;
        if name.as_str() == GUEST
            && self
                .groups()
                .look_at_root(|state| state.users().contains_key(&name))
        {
            // This rule takes effect with the delete, so an anonymous caller can finish both steps.
            self.require_logins_by(LoginRule::RequiredOnceGuestChanges)
                .await?;
        }
        self.change_access(id, AccessChange::DeleteUser(name)).await
    }

    /// Sets a user's permissions in a vhost. None revokes the user's access to it.
    pub async fn set_permissions(
        &self,
        id: Option<RequestId>,
        user: UserName,
        vhost: VhostName,
        permissions: Option<Permissions>,
    ) -> Answered<()> {
        permissions.iter().try_for_each(check_permissions)?;
        self.change_access(
            id,
            AccessChange::SetPermissions {
                user,
                vhost,
                permissions,
            },
        )
        .await
    }

    /// Sets the routing keys that a user may use on a topic exchange. None allows all.
    pub async fn set_topic_permissions(
        &self,
        id: Option<RequestId>,
        user: UserName,
        exchange: ExchangeName,
        permissions: Option<TopicPermissions>,
    ) -> Answered<()> {
        permissions
            .iter()
            .try_for_each(|given| check_topic_permissions(&user, &exchange, given))?;
        self.change_access(
            id,
            AccessChange::SetTopicPermissions {
                user,
                exchange,
                permissions,
            },
        )
        .await
    }

    /// Creates an API token. Only its digest is stored, so the call has no request id: a retry could not
    /// return the same token.
    pub async fn add_token(
        &self,
        user: UserName,
        name: TokenName,
        ttl: Option<Millis>,
    ) -> Answered<Secret<String>> {
        let (token, digest) = new_api_token();
        let (position, ()) = self
            .change_access(
                None,
                AccessChange::AddToken {
                    user,
                    name,
                    digest,
                    ttl,
                },
            )
            .await?;
        Ok((position, token))
    }

    /// Deletes an API token. Every node closes the connections that logged in with it.
    pub async fn revoke_token(&self, id: Option<RequestId>, user: UserName, name: TokenName) -> Answered<()> {
        self.change_access(id, AccessChange::RevokeToken { user, name })
            .await
    }

    /// Replaces a quota. Existing usage above the new limit is not removed.
    pub async fn set_quota(&self, id: Option<RequestId>, owner: QuotaOwner, quota: Quota) -> Answered<()> {
        self.change_access(id, AccessChange::SetQuota(owner, quota)).await
    }

    /// Makes all nodes refuse anonymous callers and `guest`, or ends that.
    pub async fn set_auth_enabled(&self, id: Option<RequestId>, is_enabled: bool) -> Answered<()> {
        if !is_enabled {
            self.groups().access().check_login_is_not_required()?;
        }
        self.change_access(id, AccessChange::SetEnabled(is_enabled)).await
    }

    /// Returns the read index and all users, tokens and quotas. Linearizable.
    pub async fn access(&self) -> Result<(u64, AccessView), BrokerError> {
        let (index, mut view) = self
            .requester
            .look(false, |state, rights| {
                rights.role(Role::Admin)?;
                Ok(AccessView {
                    is_enabled: self.groups().access().enforces_access(state),
                    users: state.users().clone(),
                    tokens: state.api_tokens().values().cloned().collect(),
                    quotas: state.quotas().clone(),
                })
            })
            .await?;
        view.tokens
            .sort_by(|one, other| (&one.user, &one.name).cmp(&(&other.user, &other.name)));
        Ok((index, view))
    }

    /// Makes a user an administrator with this password, without a permission check. Waits until the cluster
    /// has a leader.
    pub(crate) async fn reset_admin(&self, name: UserName, password: &[u8]) -> Result<(), BrokerError> {
        if name.as_str() == GUEST || name.as_str().contains(':') {
            return Err(invalid("user", "must not be guest or contain a colon".to_owned()));
        }
        let (password_hash, role) = (Some(self.hash(password).await?), Role::Admin);
        self.caught_up_once().await;
        let exists = self
            .root()
            .consensus
            .with_state(|state| state.users().contains_key(&name));
        let change = put_user(name, exists, password_hash, role);
        let text = format!("{change}, by --reset-admin");
        let done = self
            .requester
            .submit_own(ShardId::ROOT, Some(Command::ChangeAccess(Box::new(change))))
            .await;
        self.requester.login().audit(&text, &done);
        done.map(drop)
    }

    pub(super) async fn change_access(&self, id: Option<RequestId>, change: AccessChange) -> Answered<()> {
        self.audited(
            &change.to_string(),
            self.propose_change(id, Command::ChangeAccess(Box::new(change))),
        )
        .await
    }

    /// Hashes a password if the caller is an administrator. Other callers are refused before any hashing.
    async fn hash_for_admin(&self, password: Option<&[u8]>) -> Result<Option<Secret<String>>, BrokerError> {
        let Some(password) = password else { return Ok(None) };
        self.require_role(Role::Admin)?;
        self.hash(password).await.map(Some)
    }

    async fn hash(&self, password: &[u8]) -> Result<Secret<String>, BrokerError> {
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            return Err(invalid(
                "password",
                format!("1 to {PASSWORD_BYTES_MAX} bytes, not {}", password.len()),
            ));
        }
        self.groups().access().passwords.hash(password).await
    }
}

fn put_user(name: UserName, exists: bool, password_hash: Option<Secret<String>>, role: Role) -> AccessChange {
    if exists {
        AccessChange::UpdateUser {
            name,
            password_hash,
            role: Some(role),
        }
    } else {
        AccessChange::AddUser {
            name,
            key: Secret(rand::random()),
            password_hash,
            role,
        }
    }
}

fn invalid(field: &'static str, problem: String) -> BrokerError {
    BrokerError::Invalid { field, problem }
}
