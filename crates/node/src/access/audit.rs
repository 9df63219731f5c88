//! The audit lines of administrative changes, of refused logins and of refused permissions.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;

use parking_lot::Mutex;
use quorate_core::access::Role;
use quorate_raft::{AUDIT_TARGET, MembershipError};

use super::login::Login;
use super::{LOGIN_BYTES_MAX, without_tokens};
use crate::common::error::BrokerError;
use crate::common::warnings::Warnings;
use crate::net::socket::Origin;

/// Most bytes of the change, and of the outcome, in one line. Both may quote a request.
const TEXT_BYTES_MAX: usize = 1024;

/// Most users whose refusals are logged at a time.
const REFUSED_USERS_MAX: usize = 64;

/// The recent refusals of each user, so that one user's flood hides none of another's.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<String, Warnings>>);

tokio::task_local! {
    /// Whether a failure of the running request has its line.
    static HAS_FAILURE: Cell<bool>;
}

impl Login {
    /// Logs an administrative change that the caller asked for.
    pub(crate) fn audit<T, E: Display>(&self, change: &str, result: &Result<T, E>) {
        let origin = self.origin();
        let outcome = result
            .as_ref()
            .map_or_else(ToString::to_string, |_| "done".to_owned());
        if result.is_err() {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the node's own changes are in no request"
            )]
            let _ = HAS_FAILURE.try_with(|has_failure| has_failure.set(true));
        }
        tracing::info!(
            target: AUDIT_TARGET,
            user = self.caller.user.as_ref().map(|user| user.name.as_str()),
            protocol = origin.map(|origin| origin.protocol),
            from = origin.map(|origin| tracing::field::display(origin.address)),
            change = shortened(&without_tokens(change)),
            outcome = shortened(&without_tokens(&outcome)),
            "administrative change"
        );
    }

    /// Logs the outcome of an administrative call, unless it is a retryable refusal such as a redirect.
    pub(crate) async fn audited<T>(
        &self,
        change: &str,
        call: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        let result = call.await;
        if !result
            .as_ref()
            .is_err_and(|error| error.is_retryable() && !error.may_have_applied())
        {
            self.audit(change, &result);
        }
        result
    }

    /// Runs a change of the members for an administrator, with an audit line.
    pub(crate) async fn change_members<T>(
        &self,
        what: &str,
        change: impl Future<Output = Result<T, MembershipError>>,
    ) -> MembershipChange<T> {
        self.require_role(Role::Admin)?;
        let result = change.await;
        if !matches!(result, Err(MembershipError::NotLeader { .. })) {
            self.audit(what, &result);
        }
        Ok(result)
    }
}

impl Refusals {
    /// Logs a refused permission, unless it repeats a recent one. `lack` names the permission and the resource.
    pub(super) fn log(&self, user: &str, origin: Option<Origin>, lack: &str) {
        let lack = shortened(&without_tokens(lack));
        let mut users = self.0.lock();
        users.retain(|_, recent| recent.has_recent());
        let has_room = users.len() < REFUSED_USERS_MAX || users.contains_key(user);
        if has_room && users.entry(user.to_owned()).or_default().is_new(&lack) {
            tracing::warn!(
                target: AUDIT_TARGET,
                user,
                protocol = origin.map(|origin| origin.protocol),
                from = origin.map(|origin| tracing::field::display(origin.address)),
                reason = lack,
                "permission refused"
            );
        }
    }
}

/// `user` is the name that the client claimed.
pub(crate) fn audit_refused_login(origin: Origin, user: Option<&str>, reason: &str) {
    tracing::warn!(target: AUDIT_TARGET, user, protocol = origin.protocol, from = %origin.address, reason, "login failed");
}

/// For a request before a login, which a gateway refuses unread because it exceeds [`LOGIN_BYTES_MAX`]. It may have a token.
pub fn audit_oversized_login(origin: Origin) {
    audit_refused_login(
        origin,
        None,
        &format!("a request before the login has more than {LOGIN_BYTES_MAX} bytes"),
    );
}

/// Also returns whether the handler has logged a failure.
pub(crate) async fn watch_failures<T>(handler: impl Future<Output = T>) -> (T, bool) {
    let watched = async { (handler.await, HAS_FAILURE.with(Cell::get)) };
    HAS_FAILURE.scope(Cell::new(false), watched).await
}

fn shortened(text: &str) -> String {
    match text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX)) {
        (all, "") => all.to_owned(),
        (start, rest) => format!("{start}… ({} more bytes)", rest.len()),
    }
}

/// The outer error is an authorization failure; the inner one is a failure of the change itself.
pub type MembershipChange<T> = Result<Result<T, MembershipError>, BrokerError>;
