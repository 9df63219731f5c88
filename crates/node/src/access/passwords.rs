//! Hashes and verifies passwords with argon2id, one at a time on the blocking pool.
//!
//! A hash takes tens of milliseconds and 19 MiB. Clients open many connections, so each user's last correct
//! password is cached as a keyed digest of the password and the stored hash. Changing the hash invalidates
//! the digest.

use std::collections::BTreeMap;
use std::sync::Arc;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_core::access::Secret;
use quorate_core::limits::USERS_MAX;
use ring::hmac;

use super::foreign_hash;
use crate::common::error::BrokerError;

/// A keyed digest of a password and the hash that it is checked against.
pub(super) type Guess = [u8; 32];

pub(crate) struct Passwords {
    /// The key of the digests. It never leaves this process.
    key: hmac::Key,
    /// The last correct guess of each user.
    verified: Arc<Mutex<BTreeMap<String, Guess>>>,
    hashing: Arc<tokio::sync::Mutex<()>>,
    /// A simulation has no blocking pool.
    is_simulated: bool,
}

impl Passwords {
    pub(super) fn new(is_simulated: bool) -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            verified: Arc::default(),
            hashing: Arc::default(),
            is_simulated,
        }
    }

    /// A PHC string with a new salt.
    #[inline(never)]
    pub(crate) fn hash<'a>(
        &'a self,
        password: &'a [u8],
    ) -> BoxFuture<'a, Result<Secret<String>, BrokerError>> {
        Box::pin(async move {
            let (turn, password) = (self.hashing.clone().lock_owned().await, password.to_vec());
            let (_turn, hash) = self
                .blocking(move || (turn, Argon2::default().hash_password(&password)))
                .await?;
            hash.map(|hash| Secret(hash.to_string()))
                .map_err(|error| BrokerError::Internal(format!("hash a password: {error}")))
        })
    }

    pub(super) fn guess(&self, hash: Option<&str>, password: &[u8]) -> Guess {
        let tag = hmac::sign(
            &self.key,
            &[hash.unwrap_or_default().as_bytes(), b"\0", password].concat(),
        );
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    pub(super) fn is_verified(&self, user: &str, guess: Guess) -> bool {
        self.verified.lock().get(user) == Some(&guess)
    }

    /// Verifies a password. Without a hash it fails after the same time, so that timing does not reveal which
    /// users exist.
    #[inline(never)]
    pub(crate) fn verify<'a>(
        &'a self,
        user: &'a str,
        hash: Option<&'a str>,
        password: &'a [u8],
    ) -> BoxFuture<'a, Result<bool, BrokerError>> {
        Box::pin(async move {
            let guess = self.guess(hash, password);
            let turn = self.hashing.clone().lock_owned().await;
            // A client often opens many connections at once, and the first may have filled the cache.
            if self.is_verified(user, guess) {
                return Ok(true);
            }
            let (user, hash, password) = (
                user.to_owned(),
                hash.unwrap_or_default().to_owned(),
                password.to_vec(),
            );
            let verified = self.verified.clone();
            // The result is kept even if the caller has given up: its next attempt finds it.
            self.blocking(move || {
                let (_turn, argon2) = (turn, Argon2::default());
                let is_right = match PasswordHash::new(&hash) {
                    Ok(own) if hash.starts_with("$argon2") => argon2.verify_password(&password, &own).is_ok(),
                    _ => {
                        drop(std::hint::black_box(argon2.hash_password(&password)));
                        foreign_hash::matches(&hash, &password)
                    }
                };
                if is_right {
                    let mut verified = verified.lock();
                    if verified.len() >= USERS_MAX {
                        verified.clear();
                    }
                    verified.insert(user, guess);
                }
                is_right
            })
            .await
        })
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        if self.is_simulated {
            return Ok(work());
        }
        crate::net::panics::spawn_blocking(work).await
    }
}
