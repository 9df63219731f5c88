//! A connection whose token expires. Its commands are refused and its consumers get nothing more, but it may settle what it holds.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::Connection;
use crate::access::{Login, SETTLE_WITHIN};
use crate::common::error::BrokerError;
use crate::services::registry::Entry;
use crate::services::session::{HOLDS_LEASES_EVERY, Session};

/// A connection that holds nothing still stays for this long, for its last confirms and for a late renewal.
const STAY_MIN: Duration = Duration::from_secs(2);

impl Connection {
    /// Continues with a newer token of an identity provider. A login with other credentials has nothing to renew.
    ///
    /// # Errors
    ///
    /// If the token is not valid, or its subject or its rights differ.
    pub async fn renew(&self, token: &[u8]) -> Result<(), BrokerError> {
        self.requester.login().renew(token).await
    }
}

/// Closes the connection after an expiry, unless the token is renewed first.
pub(super) async fn follow(login: Arc<Login>, session: Weak<OnceCell<Mutex<Session>>>, entry: Arc<Entry>) {
    loop {
        login.until_expired().await;
        let expired_at = Instant::now();
        while login.has_expired() {
            with(&session, Session::pause);
            let holds_leases = match with(&session, |session| session.holds_leases()) {
                Some(asked) => asked.await,
                None => false,
            };
            let stay = if holds_leases {
                Duration::from_millis(SETTLE_WITHIN.0)
            } else {
                STAY_MIN
            };
            if expired_at.elapsed() >= stay && login.has_expired() {
                return entry.close_as_expired();
            }
            tokio::time::sleep(HOLDS_LEASES_EVERY).await;
        }
        with(&session, Session::resume);
    }
}

/// None if the connection has no session, or has ended.
fn with<T>(session: &Weak<OnceCell<Mutex<Session>>>, step: impl FnOnce(&mut Session) -> T) -> Option<T> {
    let session = session.upgrade()?;
    let result = step(&mut session.get()?.lock());
    Some(result)
}
