//! The operator, who has all rights because they can read the node's files, and a single node's own requirement of logins.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use quorate_core::Broker as State;
use quorate_core::access::{GUEST, Secret};
use quorate_core::ids::UserName;

use super::{Caller, Principal, new_api_token};
use crate::broker::Broker;
use crate::error::BrokerError;

/// No user has this key: theirs are random, and that of `guest` is zero.
const OPERATOR_KEY: [u8; 32] = [0xff; 32];

/// The part of access control that is not replicated.
#[derive(Default)]
pub(crate) struct Local {
    pub(crate) requires_login: Arc<AtomicBool>,
    /// The operator's token and its digest.
    token: OnceLock<(Secret<String>, Secret<[u8; 32]>)>,
}

impl Principal {
    pub(super) fn operator() -> Self {
        Self {
            name: UserName::new("operator").expect("it is a valid name"),
            key: Secret(OPERATOR_KEY),
            token: None,
            password: None,
        }
    }

    pub(super) fn is_operator(&self) -> bool {
        self.key.0 == OPERATOR_KEY
    }
}

impl Broker {
    /// A handle with all rights, which is no user's.
    #[must_use]
    pub fn for_operator(&self) -> Self {
        let (user, session) = (Some(Principal::operator()), None);
        self.for_caller(Caller { user, session }, self.route())
    }

    /// An API token that logs in as the [operator](Self::for_operator), on this node and until it stops.
    #[must_use]
    pub fn operator_token(&self) -> Secret<String> {
        self.checks().local.token.get_or_init(new_api_token).0.clone()
    }

    pub(super) fn is_operator_token(&self, digest: Secret<[u8; 32]>) -> bool {
        self.checks()
            .local
            .token
            .get()
            .is_some_and(|(_, own)| *own == digest)
    }

    /// Enforces logins and permissions until this node stops. As in RabbitMQ, `guest` is a user like any other then, and
    /// there need not be an administrator. No other node would enforce them, so the node must be its cluster's only member.
    pub fn require_login(&self) {
        self.checks().local.requires_login.store(true, Ordering::Release);
    }

    /// Whether logins and permissions are enforced, by the cluster or by this node.
    pub(crate) fn enforces_access(&self, state: &State) -> bool {
        state.is_auth_enabled() || self.requires_login()
    }

    /// Refuses a change after which a client would need no login.
    pub(crate) fn check_login_is_not_required(&self, field: &'static str) -> Result<(), BrokerError> {
        if !self.requires_login() {
            return Ok(());
        }
        let problem =
            "this node requires logins by its own setting; first restart it with --require-login=false"
                .to_owned();
        Err(BrokerError::Invalid { field, problem })
    }

    /// Whether this user can own queues and schedules. `guest` usually stands for anonymous callers.
    pub(super) fn is_owner(&self, name: &UserName) -> bool {
        name.as_str() != GUEST || self.requires_login()
    }

    fn requires_login(&self) -> bool {
        self.checks().local.requires_login.load(Ordering::Acquire)
    }
}
