//! The token of an identity provider, which its login keeps and verifies again whenever an issuer changes.
//!
//! A login whose token would now be refused, be another user or lose a scope is refused. One whose token would only gain scopes
//! goes on with those that it has, so that a wider alias ends no consumer. As with the expiry, only the client's node checks this.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_core::access::Secret;
use quorate_core::ids::Millis;

use super::Access;
use super::jwt::{Issuers, Jwt};
use super::login::Login;
use super::rights::Checked;
use crate::common::caller::Principal;
use crate::common::error::BrokerError;

/// The token of a login. The logins that derive from that one share it.
pub(super) type SharedToken = Arc<Mutex<ProviderToken>>;

pub(super) struct ProviderToken {
    text: Secret<Vec<u8>>,
    /// What `standing` was decided under. While these are held, the state replaces an issuer to change it.
    issuers: Issuers,
    standing: Standing,
    /// Its login ends when it expires. A login that derives from that one may have no expiry of its own.
    expires: bool,
}

/// How a new login with the token would differ from the open one.
#[derive(Clone)]
enum Standing {
    Same,
    Wider,
    Withdrawn(String),
}

impl ProviderToken {
    /// Call it before the token is verified, so that a change of the issuers in between is noticed.
    pub(super) fn new(access: &Access, token: &Jwt<'_>) -> Self {
        Self {
            text: Secret(token.text.to_vec()),
            issuers: access.issuers(),
            standing: Standing::Same,
            expires: false,
        }
    }

    /// For the login that has verified it.
    pub(super) fn of(self, login: &Login) -> Self {
        Self {
            expires: login.can_expire(),
            ..self
        }
    }
}

impl Login {
    /// Fails if a change of the issuers has withdrawn a right of its token.
    pub(super) fn check_provider_token(&self) -> Checked {
        match self.standing() {
            Standing::Same | Standing::Wider => Ok(()),
            Standing::Withdrawn(why) => Err(BrokerError::LoginRefused(why.into())),
        }
    }

    /// Whether a new login with the same credentials would have the same rights, so that a cache may use this one instead.
    pub(crate) fn is_current(&self) -> bool {
        self.rights().is_ok() && matches!(self.standing(), Standing::Same)
    }

    fn standing(&self) -> Standing {
        let (Some(token), Some(principal)) = (&self.provider_token, &self.caller.user) else {
            return Standing::Same;
        };
        let mut token = token.lock();
        let is_unchanged = self.root().consensus.with_state(|state| {
            let known = token.issuers.values().map(Arc::as_ptr);
            known.eq(state.issuers().values().map(Arc::as_ptr))
        });
        if !is_unchanged {
            let issuers = self.access.issuers();
            token.standing = self.verify_again(&token, issuers.clone(), principal);
            token.issuers = issuers;
        }
        token.standing.clone()
    }

    fn verify_again(&self, kept: &ProviderToken, mut issuers: Issuers, principal: &Principal) -> Standing {
        // A new address drops an issuer's keys until a later entry stores those of that address. That withdraws none.
        for (name, issuer) in &mut issuers {
            if let Some(earlier) = kept.issuers.get(name)
                && earlier.settings.source() != issuer.settings.source()
                && issuer.settings.has_source()
                && issuer.fetched.keys.is_empty()
            {
                Arc::make_mut(issuer).fetched = earlier.fetched.clone();
            }
        }
        let token = Jwt::parse(&kept.text.0).expect("it was parsed for the login");
        // The expiry has its own check.
        let verified = self
            .access
            .verify_under(issuers, &token, Millis(u64::MAX), &mut Vec::new());
        let accepted = match verified {
            Ok(accepted) => accepted,
            Err(refusal) => return Standing::Withdrawn(refusal.why),
        };
        let keeps_expiry = kept.expires || accepted.is_checked_at_login_only;
        if keeps_expiry && accepted.principal == *principal {
            Standing::Same
        } else if keeps_expiry && accepted.principal.covers(principal) {
            Standing::Wider
        } else {
            Standing::Withdrawn("the token's issuer now gives it other rights; connect again".to_owned())
        }
    }
}
