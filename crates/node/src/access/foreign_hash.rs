//! Password hashes in RabbitMQ's definitions files.
//!
//! RabbitMQ's hash is `base64(salt + digest(salt + password))` with a salt of 4 bytes, or with PBKDF2 and a salt of 16. The state stores it as
//! `$ALGORITHM$HASH` until the user's password is set again.

use std::num::NonZeroU32;

use argon2::password_hash::phc::PasswordHash;
use argon2::{Algorithm, Params};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_core::access::{Secret, User};
use ring::{digest, pbkdf2};

const SALT_BYTES: usize = 4;

const PBKDF2_SALT_BYTES: usize = 16;
const PBKDF2_ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

#[derive(Clone, Copy)]
enum Scheme {
    Digest(&'static digest::Algorithm),
    Pbkdf2,
}

static RABBITMQ: [(&str, Scheme); 3] = [
    ("rabbit_password_hashing_sha256", Scheme::Digest(&digest::SHA256)),
    ("rabbit_password_hashing_sha512", Scheme::Digest(&digest::SHA512)),
    ("rabbit_password_hashing_pbkdf2_sha256", Scheme::Pbkdf2),
];

/// The `hashing_algorithm` of this broker's own hashes. The `password_hash` is the PHC string in base64.
const OWN: &str = "quorate_argon2id";

/// The stored form of a user's `hashing_algorithm` and `password_hash`. None if logins could not verify it.
#[must_use]
pub fn imported_password_hash(algorithm: &str, hash: &str) -> Option<Secret<String>> {
    if algorithm != OWN {
        let stored = format!("${algorithm}${hash}");
        return parse(&stored).is_some().then_some(Secret(stored));
    }
    let stored = String::from_utf8(STANDARD.decode(hash).ok()?).ok()?;
    let parsed = PasswordHash::new(&stored).ok()?;
    // Other costs could make one login take all memory.
    let costs = |params: Params| (params.m_cost(), params.t_cost(), params.p_cost());
    let is_own = parsed.algorithm.as_str() == Algorithm::Argon2id.as_str()
        && costs(Params::try_from(&parsed).ok()?) == costs(Params::DEFAULT);
    is_own.then_some(Secret(stored))
}

/// The `hashing_algorithm` and `password_hash` of a stored hash.
#[must_use]
pub fn exported_password_hash(Secret(stored): &Secret<String>) -> (&'static str, String) {
    match parse(stored) {
        Some((name, _, hash)) => (name, STANDARD.encode(hash)),
        None => (OWN, STANDARD.encode(stored)),
    }
}

/// A new RabbitMQ hash of a password, with its default algorithm SHA-256.
#[must_use]
pub fn rabbitmq_password_hash(password: &[u8]) -> String {
    let salt: [u8; SALT_BYTES] = rand::random();
    let digest = digest::digest(&digest::SHA256, &[&salt, password].concat());
    STANDARD.encode([&salt, digest.as_ref()].concat())
}

/// RabbitMQ stores the hash of the empty password for a user that was added without one. PBKDF2 takes too long to ask here, so
/// such a hash counts as a password.
pub(crate) fn has_password(user: &User) -> bool {
    let is_empty = |stored| matches!(parse(stored), Some((_, Scheme::Digest(_), _))) && matches(stored, b"");
    (user.password_hash.as_ref()).is_some_and(|hash| !is_empty(&hash.0))
}

/// Whether `stored` is a RabbitMQ hash of this password.
pub(super) fn matches(stored: &str, password: &[u8]) -> bool {
    parse(stored).is_some_and(|(_, scheme, hash)| match scheme {
        Scheme::Digest(algorithm) => {
            let (salt, expected) = hash.split_at(SALT_BYTES);
            digest::digest(algorithm, &[salt, password].concat()).as_ref() == expected
        }
        // See `has_password`.
        Scheme::Pbkdf2 if password.is_empty() => false,
        Scheme::Pbkdf2 => {
            let (salt, expected) = hash.split_at(PBKDF2_SALT_BYTES);
            pbkdf2::verify(
                pbkdf2::PBKDF2_HMAC_SHA256,
                PBKDF2_ROUNDS,
                salt,
                password,
                expected,
            )
            .is_ok()
        }
    })
}

fn parse(stored: &str) -> Option<(&'static str, Scheme, Vec<u8>)> {
    let (name, hash) = stored.strip_prefix('$')?.split_once('$')?;
    let &(name, scheme) = RABBITMQ.iter().find(|(known, _)| *known == name)?;
    let hash = STANDARD.decode(hash).ok()?;
    let bytes = match scheme {
        Scheme::Digest(algorithm) => SALT_BYTES + algorithm.output_len(),
        Scheme::Pbkdf2 => PBKDF2_SALT_BYTES + digest::SHA256_OUTPUT_LEN,
    };
    (hash.len() == bytes).then_some((name, scheme, hash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rabbitmq_hash_matches_only_its_password_and_is_exported_as_it_came() {
        let (algorithm, hash) = (RABBITMQ[0].0, "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR");
        let stored = imported_password_hash(algorithm, hash).unwrap();
        assert!(matches(&stored.0, b"test12"));
        assert!(!matches(&stored.0, b"test13"));
        assert_eq!(exported_password_hash(&stored), (algorithm, hash.to_owned()));
        for (algorithm, hash) in [
            ("rabbit_password_hashing_md5", hash),
            (RABBITMQ[1].0, hash),
            (algorithm, "AAAA"),
            (OWN, hash),
        ] {
            assert!(
                imported_password_hash(algorithm, hash).is_none(),
                "{algorithm} {hash}"
            );
        }
    }

    #[test]
    fn a_pbkdf2_hash_matches_its_password_unless_that_is_empty() {
        let stored = |hash| imported_password_hash(RABBITMQ[2].0, hash).unwrap().0;
        let of_test12 = stored("AAECAwQFBgcICQoLDA0ODxTE56M7zvew00TL+bw4s8IOKMvxCdIIyAfZyi6eagjm");
        assert!(matches(&of_test12, b"test12") && !matches(&of_test12, b"test13"));
        assert!(!matches(
            &stored("AAECAwQFBgcICQoLDA0OD/+oHErN9LE5Q4QAXwqvCD3Ux7rpfY3EZlgez3W7AF65"),
            b""
        ));
    }

    #[test]
    fn an_own_hash_is_imported_only_with_the_own_costs() {
        let import = |memory: u32| {
            let stored = format!(
                "$argon2id$v=19$m={memory},t=2,p=1$Yrs3shOq/03UaeduuiLcIQ$OB5caiUWUgww16dRXRo4vV3CQ+TL2OBYgG5u2p7EwIE"
            );
            imported_password_hash(OWN, &STANDARD.encode(&stored))
                .is_some_and(|imported| imported.0 == stored)
        };
        assert!(import(19_456));
        assert!(!import(4_000_000));
    }
}
