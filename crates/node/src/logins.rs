//! Hashes and verifies passwords with argon2id, off the runtime and one at a time.
//!
//! A hash takes tens of milliseconds and 19 MiB. Clients open many connections, so the last password that was right is
//! remembered for each user, as a keyed digest of the password and the stored hash. A changed hash matches no digest.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use parking_lot::Mutex;
use quorate_core::ids::UserName;
use quorate_core::limits::USERS_MAX;

use crate::error::BrokerError;

#[derive(Default)]
pub(crate) struct Logins {
    /// The key of the digests, which never leaves this process.
    key: RandomState,
    verified: Mutex<BTreeMap<UserName, u64>>,
    hashing: Arc<tokio::sync::Mutex<()>>,
}

impl Logins {
    /// A PHC string with a new salt.
    pub(crate) async fn hash(&self, password: &[u8]) -> Result<String, BrokerError> {
        let password = password.to_vec();
        let hash = self
            .compute(move || Argon2::default().hash_password(&password))
            .await?;
        hash.map(|hash| hash.to_string())
            .map_err(|error| BrokerError::Internal(format!("hash a password: {error}")))
    }

    /// Whether this password was found right for this hash before.
    pub(crate) fn is_verified(&self, user: &UserName, hash: &str, password: &[u8]) -> bool {
        self.verified.lock().get(user) == Some(&self.key.hash_one((hash, password)))
    }

    pub(crate) async fn verify(
        &self,
        user: &UserName,
        hash: &str,
        password: &[u8],
    ) -> Result<bool, BrokerError> {
        let turn = self.hashing.clone().lock_owned().await;
        // Many connections of one client come at once, and the first has done the work.
        if self.is_verified(user, hash, password) {
            return Ok(true);
        }
        let digest = self.key.hash_one((hash, password));
        let (hash, password) = (hash.to_owned(), password.to_vec());
        let (_turn, is_right) = blocking(move || {
            let hash = PasswordHash::new(&hash);
            (
                turn,
                hash.is_ok_and(|hash| Argon2::default().verify_password(&password, &hash).is_ok()),
            )
        })
        .await?;
        if is_right {
            let mut verified = self.verified.lock();
            if verified.len() >= USERS_MAX {
                verified.clear();
            }
            verified.insert(user.clone(), digest);
        }
        Ok(is_right)
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let turn = self.hashing.clone().lock_owned().await;
        Ok(blocking(move || (turn, work())).await?.1)
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, BrokerError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| BrokerError::ShuttingDown)
}
