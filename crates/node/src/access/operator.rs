//! The operator, who has all rights because they can read the node's files, and the setting that requires logins.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::StateMachine;
use quorate_core::access::{GUEST, LoginRule, Secret};
use quorate_core::ids::UserName;

use super::Access;
use super::credentials::new_api_token;
use crate::common::error::BrokerError;

/// The part of access control that is not replicated.
#[derive(Default)]
pub(super) struct Local {
    /// See [`Broker::require_login`].
    requires_login: AtomicBool,
    /// The operator's token and its digest.
    token: OnceLock<(Secret<String>, Secret<[u8; 32]>)>,
}

impl Access {
    /// An API token that logs in as the [operator](Self::for_operator), on this node and until it stops.
    pub(crate) fn operator_token(&self) -> Secret<String> {
        self.local.token.get_or_init(new_api_token).0.clone()
    }

    pub(super) fn is_operator_token(&self, digest: Secret<[u8; 32]>) -> bool {
        self.local.token.get().is_some_and(|(_, own)| *own == digest)
    }

    /// Enforces [`LoginRule::Required`] on this node, until [`set_login_rule`](Self::set_login_rule) has replicated that.
    pub(crate) fn require_login(&self) {
        self.local.requires_login.store(true, Ordering::Release);
    }

    /// The cluster has the rule of this node's setting.
    pub(crate) fn end_local_requirement(&self) {
        self.local.requires_login.store(false, Ordering::Release);
    }

    /// Whether logins and permissions are enforced.
    pub(crate) fn enforces_access(&self, state: &StateMachine) -> bool {
        self.local.enforces_access(state)
    }

    /// Refuses to disable authentication while this node's setting would require logins again at its next start.
    pub(crate) fn check_login_is_not_required(&self) -> Result<(), BrokerError> {
        if !self.root.consensus.requires_login() {
            return Ok(());
        }
        let problem =
            "this node requires logins by its own setting; first restart it with --require-login=false"
                .to_owned();
        Err(BrokerError::Invalid {
            field: "auth",
            problem,
        })
    }

    /// Whether this user can own queues and schedules. `guest` usually stands for anonymous callers.
    pub(super) fn is_owner(&self, name: &UserName) -> bool {
        let local = &self.local;
        name.as_str() != GUEST || (self.root.consensus).with_state_nested(|state| local.requires_login(state))
    }
}

impl Local {
    fn enforces_access(&self, state: &StateMachine) -> bool {
        state.is_auth_enabled() || self.requires_login(state)
    }

    fn requires_login(&self, state: &StateMachine) -> bool {
        state.login_rule() == LoginRule::Required || self.requires_login.load(Ordering::Acquire)
    }
}
