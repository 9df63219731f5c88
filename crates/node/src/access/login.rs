//! Credentials, login, and the check that a login is still valid.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use quorate_core::Broker as State;
use quorate_core::access::{GUEST, Secret, User};
use quorate_core::ids::{UserName, VhostName};
use ring::{digest, hmac};

use super::AUDIT_TARGET;
use super::throttle::Source;
use crate::broker::Broker;
use crate::error::BrokerError;

/// Lets people and secret scanners recognize an API token.
const TOKEN_PREFIX: &str = "qrt_";
/// How long a login waits to learn of a user that was just added.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);
const WRONG_PASSWORD: &str = "the user name or the password is wrong";
const WRONG_TOKEN: &str = "the API token is unknown, revoked or expired";

/// The credentials that a caller presents.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// No credentials.
    None,
    /// A user name and password. An API token of that user is also accepted as the password.
    Password(String, Secret<Vec<u8>>),
    /// An API token.
    Token(Secret<Vec<u8>>),
    /// The common name of a verified client certificate.
    Certificate(String),
    /// An `Authorization` header that is not for this broker, such as a proxy's.
    Foreign,
}

/// The protocol and address of a caller.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// As listings and logs show it, such as `amqp`.
    pub protocol: &'static str,
    /// The client's end of its connection.
    pub address: SocketAddr,
}

/// The caller that a handle acts for.
pub(crate) struct Login {
    pub(crate) origin: Origin,
    /// None = anonymous.
    pub(super) identity: Option<Identity>,
}

pub(super) struct Identity {
    pub(super) name: UserName,
    /// The user record at login time.
    user: Arc<User>,
    pub(super) key: hmac::Key,
    /// The digest of the API token, if the login used one.
    token: Option<Secret<[u8; 32]>>,
}

impl Credentials {
    /// From the value of an `Authorization` header, `Basic` or `Bearer`; without one, from the client's certificate.
    #[must_use]
    pub fn from_authorization(header: Option<&[u8]>, certificate_name: Option<&str>) -> Self {
        let Some(header) = header else {
            return certificate_name.map_or(Self::None, |name| Self::Certificate(name.to_owned()));
        };
        let parsed = || {
            let (scheme, value) = str::from_utf8(header).ok()?.trim().split_once(' ')?;
            let value = value.trim();
            if scheme.eq_ignore_ascii_case("bearer") {
                return value
                    .starts_with(TOKEN_PREFIX)
                    .then(|| Self::Token(Secret(value.into())));
            }
            let pair = STANDARD
                .decode(value)
                .ok()
                .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
            let (user, password) = pair.split_at(pair.iter().position(|byte| *byte == b':')?);
            Some(Self::Password(
                str::from_utf8(user).ok()?.to_owned(),
                Secret(password[1..].to_vec()),
            ))
        };
        parsed().unwrap_or(Self::Foreign)
    }
}

/// Generates a token for the user, and its digest for the state.
pub(crate) fn new_api_token() -> (Secret<String>, Secret<[u8; 32]>) {
    let token = format!(
        "{TOKEN_PREFIX}{}",
        URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
    );
    let digest = digest_of(token.as_bytes());
    (Secret(token), digest)
}

/// A token has 256 random bits, so a fast hash protects it.
fn digest_of(token: &[u8]) -> Secret<[u8; 32]> {
    Secret(
        digest::digest(&digest::SHA256, token)
            .as_ref()
            .try_into()
            .expect("SHA-256 has 32 bytes"),
    )
}

impl Broker {
    /// A handle that acts for a caller. It needs no leader, so an operator can log in to a cluster that has none.
    ///
    /// A wrong password or token is refused whether or not authentication is enabled. Until it is, no credentials, foreign
    /// ones, or a certificate that names no user give an anonymous handle.
    pub async fn login(&self, credentials: &Credentials, origin: Origin) -> Result<Self, BrokerError> {
        let source = || self.checks().throttle.of(origin.address.ip());
        let (claimed, found) = match credentials {
            Credentials::None | Credentials::Foreign => (None, Ok(None)),
            Credentials::Password(user, password) => (
                Some(user),
                self.with_password(user, &password.0, &source()).await.map(Some),
            ),
            Credentials::Token(token) => (
                None,
                self.find(|state| by_token(state, &token.0))
                    .await
                    .map(Some)
                    .ok_or(BrokerError::LoginRefused(WRONG_TOKEN)),
            ),
            Credentials::Certificate(name) => (Some(name), Ok(self.find(|state| by_name(state, name)).await)),
        };
        let handle = found.and_then(|identity| {
            let is_unknown_name = identity.is_none() && claimed.is_some();
            let handle = self.acting_for(Login { origin, identity });
            match handle.rights() {
                Ok(_) => Ok(handle),
                Err(_) if matches!(credentials, Credentials::Foreign) => Err(BrokerError::LoginRefused(
                    "the authorization is neither `Basic base64(user:password)` nor `Bearer qrt_…`",
                )),
                Err(_) if is_unknown_name => Err(BrokerError::LoginRefused(
                    "no user has the common name of the client certificate",
                )),
                Err(error) => Err(error),
            }
        });
        if let Err(BrokerError::LoginRefused(why)) = &handle {
            // The claimed name may be very long, or a token entered by mistake.
            let user = claimed.map(|user| {
                if user.starts_with(TOKEN_PREFIX) {
                    "(a token)".to_owned()
                } else {
                    user.chars().take(255).collect()
                }
            });
            tracing::warn!(target: AUDIT_TARGET, user, protocol = origin.protocol, from = %origin.address, reason = why, "login failed");
            source().fail().await;
        }
        handle
    }

    /// [`login`](Self::login) for a protocol without a vhost field: the user may be given as `vhost:user`.
    /// Without a user and a password, the client certificate is used.
    pub async fn login_to_vhost(
        &self,
        password: Option<(&[u8], &[u8])>,
        certificate_name: Option<&str>,
        origin: Origin,
    ) -> Result<(Self, VhostName), BrokerError> {
        let Some((user, password)) = password else {
            let credentials = Credentials::from_authorization(None, certificate_name);
            return Ok((self.login(&credentials, origin).await?, VhostName::default()));
        };
        let user = String::from_utf8_lossy(user);
        let (vhost, user) = user.rsplit_once(':').unwrap_or(("/", &user));
        let vhost = VhostName::new(vhost).map_err(|error| BrokerError::Invalid {
            field: "vhost",
            problem: error.to_string(),
        })?;
        let credentials = Credentials::Password(user.to_owned(), Secret(password.to_vec()));
        Ok((self.login(&credentials, origin).await?, vhost))
    }

    /// The user that this handle acts for.
    #[must_use]
    pub fn user(&self) -> Option<&UserName> {
        self.identity().map(|identity| &identity.name)
    }

    /// Whether the same credentials would give this handle again, so that a gateway may keep it for a connection.
    #[must_use]
    pub fn is_login_current(&self) -> bool {
        self.consensus()
            .with_state(|state| match (self.user_in(state), self.identity()) {
                (Ok(Some(now)), Some(identity)) => now.password_hash == identity.user.password_hash,
                (found, _) => found.is_ok(),
            })
    }

    /// The current user record, or None if anonymous. Fails if the login is not valid any more.
    pub(super) fn user_in<'a>(&self, state: &'a State) -> Result<Option<&'a Arc<User>>, BrokerError> {
        let refused = |why| Err(BrokerError::LoginRefused(why));
        let Some(identity) = self.identity() else {
            return if state.is_auth_enabled() {
                refused("authentication is enabled; log in with a password, an API token or a certificate")
            } else {
                Ok(None)
            };
        };
        let Some(user) = state
            .users()
            .get(&identity.name)
            .filter(|user| user.key == identity.user.key)
        else {
            return refused("the user was deleted");
        };
        if state.is_auth_enabled() && identity.name.as_str() == GUEST {
            return refused("guest cannot log in while authentication is enabled");
        }
        // Cluster time does not advance while nothing is written.
        let now = || state.now().0.max(self.consensus().clock().wall_ms());
        match identity.token.map(|digest| state.api_tokens().get(&digest)) {
            Some(None) => refused(WRONG_TOKEN),
            Some(Some(token)) if token.expires_at.is_some_and(|at| at.0 <= now()) => refused(WRONG_TOKEN),
            _ => Ok(Some(user)),
        }
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.caller()?.identity.as_ref()
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        self.caller().map(|login| login.origin)
    }

    async fn with_password(
        &self,
        name: &str,
        password: &[u8],
        source: &Source,
    ) -> Result<Identity, BrokerError> {
        if password.starts_with(TOKEN_PREFIX.as_bytes())
            && let Some(identity) = self.find(|state| by_token(state, password)).await
            && (name.is_empty() || name == identity.name.as_str())
        {
            return Ok(identity);
        }
        let wrong = BrokerError::LoginRefused(WRONG_PASSWORD);
        if UserName::new(name).is_err() {
            return Err(wrong);
        }
        let passwords = &self.checks().passwords;
        let stored = || {
            let identity = self.consensus().with_state(|state| by_name(state, name));
            let hash = identity
                .as_ref()
                .and_then(|identity| identity.user.password_hash.clone())
                .map(|hash| hash.0);
            (passwords.guess(hash.as_deref(), password), hash, identity)
        };
        let (guess, _, identity) = stored();
        if identity.is_some() {
            source.count_apart(name);
        }
        if !source.wait_for_turn(name, guess).await {
            return Err(BrokerError::LoginRefused(
                "too many wrong passwords came from this address; wait a minute",
            ));
        }
        if let Some(identity) = identity.filter(|_| passwords.is_verified(name, guess)) {
            return Ok(identity);
        }
        source.count(name, guess);
        self.catch_up_if_possible().await;
        let _turn = source.hashing.lock().await;
        let (guess, hash, identity) = stored();
        if source.is_known_wrong(name, guess) || !passwords.verify(name, hash.as_deref(), password).await? {
            source.set_wrong(name, guess);
            return Err(wrong);
        }
        identity.ok_or(wrong)
    }

    /// Looks up an identity. On a miss, catches up with the leader and retries.
    async fn find(&self, look: impl Fn(&State) -> Option<Identity>) -> Option<Identity> {
        if let Some(found) = self.consensus().with_state(&look) {
            return Some(found);
        }
        self.catch_up_if_possible().await;
        self.consensus().with_state(look)
    }

    pub(crate) async fn catch_up_if_possible(&self) {
        if self.consensus().hears_leader() {
            // If catching up fails, the local state decides.
            let _ = tokio::time::timeout(CATCH_UP_WITHIN, Box::pin(self.catch_up())).await;
        }
    }
}

fn by_name(state: &State, name: &str) -> Option<Identity> {
    let (name, user) = state.users().get_key_value(&UserName::new(name).ok()?)?;
    Some(Identity {
        name: name.clone(),
        key: hmac::Key::new(hmac::HMAC_SHA256, &user.key.0),
        user: user.clone(),
        token: None,
    })
}

fn by_token(state: &State, token: &[u8]) -> Option<Identity> {
    let digest = digest_of(token);
    let identity = by_name(state, state.api_tokens().get(&digest)?.user.as_str())?;
    Some(Identity {
        token: Some(digest),
        ..identity
    })
}
