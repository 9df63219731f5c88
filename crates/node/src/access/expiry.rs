//! The expiry of an identity provider's token.
//!
//! Only the client's node knows it. So a renewal changes nothing in other nodes, and a command that was accepted cannot expire
//! on its way to the leader.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::ids::{Millis, Timestamp};
use tokio::sync::watch;

use super::jwt::Jwt;
use super::login::Login;
use super::provider_token::ProviderToken;
use super::rights::Checked;
use super::{Credentials, audit_refused_login};
use crate::common::error::BrokerError;
use crate::common::wait;

/// For this long after its token has expired, a client may settle the messages that it holds.
pub(crate) const SETTLE_WITHIN: Millis = Millis(5 * 60 * 1_000);

/// A wait reads the cluster's time again after this long, because that may have been corrected.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// When a login ends. The logins that derive from one share it.
#[derive(Clone, Default)]
pub(super) struct Expiry {
    /// In wall time. None if it never does.
    pub(super) at: Option<Arc<watch::Sender<Timestamp>>>,
    /// It is accepted for this much longer.
    pub(super) grace: Millis,
}

impl Login {
    /// Whether it has a token that expires.
    pub(crate) fn can_expire(&self) -> bool {
        self.expiry.at.is_some()
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.time_left() == Some(Duration::ZERO)
    }

    /// A connection stays open for its acks, so its commands are refused as if a permission were missing.
    pub(crate) fn check_expiry(&self) -> Checked {
        match self.has_expired() {
            false => Ok(()),
            true if self.caller.is_call() => Err(BrokerError::LoginRefused("the token has expired".into())),
            true => Err(BrokerError::AccessRefused("the token has expired".to_owned())),
        }
    }

    /// Resolves when [`has_expired`](Self::has_expired) is true.
    pub(crate) async fn until_expired(&self) {
        let Some(at) = &self.expiry.at else {
            return std::future::pending().await;
        };
        let mut renewals = at.subscribe();
        while let Some(left) = self.time_left().filter(|left| !left.is_zero()) {
            wait::at_most(left.min(SLEEP_MAX), renewals.changed()).await;
        }
    }

    fn time_left(&self) -> Option<Duration> {
        let ends_at = self.expiry.at.as_ref()?.borrow().after(self.expiry.grace);
        Some(Duration::from_millis(
            ends_at.0.saturating_sub(self.access.wall_time().0),
        ))
    }

    /// The same login for the node's own steps on behalf of a session, which go on until the session ends.
    pub(crate) fn without_expiry(self: &Arc<Self>) -> Arc<Self> {
        match self.can_expire() {
            true => Arc::new(self.with_expiry(Expiry::default())),
            false => self.clone(),
        }
    }

    /// The same login for settlements only, which are accepted [for longer](SETTLE_WITHIN).
    pub(crate) fn for_settling(&self) -> Self {
        self.with_expiry(Expiry {
            at: self.expiry.at.clone(),
            grace: SETTLE_WITHIN,
        })
    }

    /// Whether the credentials are a token that says that it has expired.
    pub(crate) fn is_expired_token(&self, credentials: &Credentials) -> bool {
        let expires_at = credentials.as_jwt().and_then(|token| token.expires_at());
        expires_at.is_some_and(|at| at <= self.access.wall_time())
    }

    /// Continues with another token of the same subject and at least the same rights. The login keeps its own rights.
    /// Other logins have nothing to renew.
    pub(crate) async fn renew(&self, secret: &[u8]) -> Checked {
        let Some(own) = self.caller.user.as_ref().filter(|user| user.grant.is_some()) else {
            return Ok(());
        };
        let verified = match Jwt::parse(secret) {
            Some(token) => {
                let kept = ProviderToken::new(&self.access, &token);
                let verified = self.access.verify(&token, Millis(0)).await?;
                verified.map(|new| (new, kept)).map_err(|refusal| refusal.why)
            }
            None => Err("it is not a JSON Web Token".to_owned()),
        };
        let why = match verified {
            Ok((new, _)) if new.principal.name != own.name => "the token is of another subject".to_owned(),
            Ok((new, _)) if !new.principal.covers(own) => {
                "the token lacks rights that the connection has; connect again with it".to_owned()
            }
            Ok((new, kept)) => {
                if let Some(token) = &self.provider_token {
                    *token.lock() = kept.of(self);
                }
                if let Some(at) = &self.expiry.at {
                    at.send_replace(new.expires_at);
                }
                return Ok(());
            }
            Err(why) => why,
        };
        if let Some(origin) = self.origin() {
            audit_refused_login(origin, Some(own.name.as_str()), &why);
        }
        Err(BrokerError::LoginRefused(why.into()))
    }
}
