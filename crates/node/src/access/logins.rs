//! Who needs a login: by the cluster's state, and by this node's settings.

use std::sync::atomic::Ordering;

use quorate_core::StateMachine;
use quorate_core::access::{GUEST, LoginRule, Role};
use quorate_core::ids::UserName;

use super::Access;
use super::credentials::refused;
use super::login::Login;
use crate::common::config::Exposure;
use crate::common::error::BrokerError;

const AUTH_IS_ENABLED: &str =
    "authentication is enabled; log in with a password, an API token or a certificate";

const NOBODY_ADMINISTERS: &str = "authentication is enabled, and no user is an administrator; log in as a user, or add an \
    administrator with the cluster secret or by restarting a node with --reset-admin NAME";

const NODE_IS_CLOSED: &str = "this node can be reached from a network, so it needs the login of a user other than guest; \
    the holder of the cluster secret adds one with `quorate user add NAME --role admin --cluster-secret-file FILE`, \
    or restarts a node with --initial-admin NAME; --open admits clients without a login";

const CLIENT_IS_PROXIED: &str = "a request through a proxy needs the login of a user other than guest; add one with \
    `quorate user add NAME --role admin`, or start the node with --open";

/// Logins are required, and no user is an administrator. Deleting `guest`, or importing users, can lead to that.
fn lacks_administrator(state: &StateMachine) -> bool {
    state.requires_logins() && !state.users().iter().any(|(_, user)| user.role == Role::Admin)
}

impl Access {
    /// Whether anonymous callers are refused.
    pub(crate) fn enforces_access(&self, state: &StateMachine) -> bool {
        state.is_auth_enabled() || self.has_login_rule(state) || self.logins.exposure == Exposure::Closed
    }

    /// Fails with the reason unless a caller needs no login.
    pub(super) fn admit_anonymous(&self, state: &StateMachine) -> Result<(), BrokerError> {
        match self.enforces_access(state) {
            true if lacks_administrator(state) => Err(refused(NOBODY_ADMINISTERS)),
            true if state.is_auth_enabled() || self.has_login_rule(state) => Err(refused(AUTH_IS_ENABLED)),
            true => Err(refused(NODE_IS_CLOSED)),
            false => Ok(()),
        }
    }

    /// Everyone knows the password of `guest`.
    pub(super) fn admit_guest(&self, state: &StateMachine) -> Result<(), BrokerError> {
        match self.logins.exposure {
            _ if state.is_auth_enabled() => {
                Err(refused("guest cannot log in while authentication is enabled"))
            }
            Exposure::Closed if !self.logins.follows_rabbitmq => Err(refused(NODE_IS_CLOSED)),
            _ => Ok(()),
        }
    }

    /// Whether this user can own queues and schedules. `guest` usually stands for anonymous callers.
    pub(super) fn is_owner(&self, name: &UserName) -> bool {
        name.as_str() != GUEST || (self.root.consensus).with_state_nested(|state| self.has_login_rule(state))
    }

    /// Whether this node refuses a caller whom the cluster's state admits.
    pub(crate) fn is_stricter_than(&self, state: &StateMachine) -> bool {
        let admits_guest = state.guest_hash().is_some() && !state.is_auth_enabled();
        self.logins.exposure == Exposure::Closed
            && (!state.requires_logins() || (admits_guest && !self.logins.follows_rabbitmq))
    }

    /// The cluster has the rule of this node's setting `require-login`.
    pub(crate) fn end_local_requirement(&self) {
        self.requires_login.store(false, Ordering::Release);
    }

    /// Refuses to disable authentication while this node's settings would still require logins.
    pub(crate) fn check_login_is_not_required(&self) -> Result<(), BrokerError> {
        let flags = match (self.root.consensus.requires_login(), self.logins.exposure) {
            (true, Exposure::Closed) => "--require-login=false and --open",
            (true, _) => "--require-login=false",
            (false, Exposure::Closed) => "--open",
            (false, _) => return Ok(()),
        };
        Err(BrokerError::Invalid {
            field: "auth",
            problem: format!("this node requires logins by its own setting; first restart it with {flags}"),
        })
    }

    fn has_login_rule(&self, state: &StateMachine) -> bool {
        state.login_rule() == LoginRule::Required || self.requires_login.load(Ordering::Acquire)
    }
}

impl Login {
    /// The rules that depend on how the client has reached this node.
    pub(super) fn check_origin(&self) -> Result<(), BrokerError> {
        // The leader may lack the secret with which the operator has logged in here.
        let operator = self.caller.user.as_ref().filter(|user| user.is_operator());
        if operator
            .and_then(|it| it.token)
            .is_some_and(|token| !self.access.is_operator_token(token))
        {
            return Err(refused("the cluster secret has changed"));
        }
        let (logins, name) = (
            &self.access.logins,
            self.caller.user.as_ref().map(|user| &user.name),
        );
        let is_public = name.is_none_or(|name| name.as_str() == GUEST && !logins.follows_rabbitmq);
        if self.is_proxied && is_public && logins.exposure == Exposure::Loopback {
            return Err(refused(CLIENT_IS_PROXIED));
        }
        let is_remote = || {
            let address = self.origin().map(|origin| origin.address.ip().to_canonical());
            self.is_proxied || address.is_some_and(|ip| !ip.is_loopback())
        };
        match self
            .user()
            .is_some_and(|name| logins.loopback_users.contains(name))
            && is_remote()
        {
            true => Err(refused(
                "this user can log in only from the node's own machine; see loopback_users",
            )),
            false => Ok(()),
        }
    }
}
