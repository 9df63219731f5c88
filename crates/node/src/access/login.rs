//! Credentials, login, and the check that a login is still valid.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures_util::future::BoxFuture;
use quorate_core::Broker as State;
use quorate_core::access::{GUEST, Secret, User};
use quorate_core::ids::{SessionId, UserName, VhostName};
use ring::{digest, hmac};

use super::AUDIT_TARGET;
use super::throttle::Source;
use crate::broker::Broker;
use crate::caller::{Caller, Principal, Route};
use crate::error::BrokerError;
use crate::net::memory::Account;
use crate::net::socket::{Control, Origin, Socket};

/// Lets people and secret scanners recognize an API token.
const TOKEN_PREFIX: &str = "qrt_";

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

/// Whom a handle acts for, and on which socket.
pub(crate) struct Login {
    pub(crate) caller: Arc<Caller>,
    /// None for the node's own handle.
    socket: Option<Arc<Control>>,
    account: Arc<Account>,
    /// Signs the user's lease tokens and ids. None if anonymous or `guest`.
    pub(super) mac_key: Option<hmac::Key>,
}

impl Login {
    pub(crate) fn of_node(account: Arc<Account>) -> Self {
        Self {
            caller: Arc::default(),
            socket: None,
            account,
            mac_key: None,
        }
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        if self.caller.user.is_some() {
            self.account.logins.fetch_sub(1, Ordering::Relaxed);
        }
    }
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
    /// A handle that acts for a caller. A right login needs no leader, so an operator can log in to a cluster that has
    /// none. A refusal does: a node that cannot catch up says that it is unavailable.
    ///
    /// A wrong password or token is refused whether or not authentication is enabled. Until it is, no credentials, foreign
    /// ones, or a certificate that names no user give an anonymous handle.
    #[inline(never)]
    pub fn login<'a>(&'a self, credentials: &'a Credentials) -> BoxFuture<'a, Result<Self, BrokerError>> {
        Box::pin(self.check_credentials(credentials))
    }

    async fn check_credentials(&self, credentials: &Credentials) -> Result<Self, BrokerError> {
        let origin = self.origin().ok_or_else(|| refused("a login needs a socket"))?;
        if !matches!(credentials, Credentials::None | Credentials::Foreign) {
            self.refresh().await;
        }
        let source = || self.checks().throttle.of(origin.address.ip());
        let (claimed, found) = match credentials {
            Credentials::None | Credentials::Foreign => (None, Ok(None)),
            Credentials::Password(user, password) => (
                Some(user),
                self.with_password(user, &password.0, &source()).await.map(Some),
            ),
            Credentials::Token(token) if self.is_operator_token(digest_of(&token.0)) => {
                (None, Ok(Some(Principal::operator())))
            }
            Credentials::Token(token) => (
                None,
                self.find(|state| by_token(state, &token.0))
                    .await
                    .and_then(|found| found.map(Some).ok_or(refused(WRONG_TOKEN))),
            ),
            Credentials::Certificate(name) => (
                Some(name),
                match self.find(|state| by_name(state, name)).await {
                    // Without authentication, a certificate need not name a user.
                    Err(_) if self.rights().is_ok() => Ok(None),
                    found => found,
                },
            ),
        };
        let handle = found.and_then(|identity| {
            let is_unknown_name = identity.is_none() && claimed.is_some();
            let handle = self.for_caller(
                Caller {
                    user: identity,
                    session: None,
                },
                self.route(),
            );
            match handle.rights() {
                Ok(_) => Ok(handle),
                Err(_) if matches!(credentials, Credentials::Foreign) => Err(refused(
                    "the authorization is neither `Basic base64(user:password)` nor `Bearer qrt_…`",
                )),
                Err(_) if is_unknown_name => {
                    Err(refused("no user has the common name of the client certificate"))
                }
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
            tracing::warn!(target: AUDIT_TARGET, user, protocol = origin.protocol, from = %origin.address, reason = &**why, "login failed");
            source().fail().await;
        }
        handle
    }

    /// [`login`](Self::login) for a protocol without a vhost field: the user may be given as `vhost:user`.
    /// Without a user and a password, the client certificate is used.
    pub async fn login_to_vhost(
        &self,
        password: Option<(&[u8], &[u8])>,
    ) -> Result<(Self, VhostName), BrokerError> {
        let Some((user, password)) = password else {
            let credentials = Credentials::from_authorization(None, self.certificate_name());
            return Ok((self.login(&credentials).await?, VhostName::default()));
        };
        let user = String::from_utf8_lossy(user);
        let (vhost, user) = user.rsplit_once(':').unwrap_or(("/", &user));
        let vhost = VhostName::new(vhost).map_err(|error| BrokerError::Invalid {
            field: "vhost",
            problem: error.to_string(),
        })?;
        let credentials = Credentials::Password(user.to_owned(), Secret(password.to_vec()));
        Ok((self.login(&credentials).await?, vhost))
    }

    /// The user that this handle acts for.
    #[must_use]
    pub fn user(&self) -> Option<&UserName> {
        let user = self.caller().user.as_ref().filter(|user| !user.is_operator());
        user.map(|user| &user.name)
    }

    /// The common name of the verified certificate of this handle's client.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        self.socket()?.certificate_name()
    }

    /// The memory account of this handle's socket.
    #[must_use]
    pub fn account(&self) -> &Arc<Account> {
        &self.login_state().account
    }

    /// A handle for an open stream, which a change of the user's password does not end.
    pub(crate) fn ignoring_password(&self) -> Self {
        match &self.caller().user {
            Some(Principal {
                password: Some(_), ..
            }) => self.for_stream(self.caller().session, self.route()),
            _ => self.clone(),
        }
    }

    pub(crate) fn for_stream(&self, session: Option<SessionId>, route: Route) -> Self {
        let user = self.caller().user.clone().map(|user| Principal {
            password: None,
            ..user
        });
        self.for_caller(Caller { user, session }, route)
    }

    /// A handle for a caller that another node vouches for, with a memory account of its own.
    pub(crate) fn for_peer(&self, caller: Caller) -> Self {
        self.of_node().for_caller(caller, Route::Redirect)
    }

    /// The anonymous handle of a socket's client, from which it [logs in](Self::login).
    #[must_use]
    pub fn for_socket(&self, socket: &Socket) -> Self {
        let socket = socket.control().clone();
        let login = Login {
            caller: Arc::default(),
            account: socket.account.clone(),
            socket: Some(socket),
            mac_key: None,
        };
        self.acting_for(login, Route::Redirect)
    }

    pub(crate) fn socket(&self) -> Option<&Arc<Control>> {
        self.login_state().socket.as_ref()
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        self.socket().map(|socket| socket.origin)
    }

    pub(super) fn for_caller(&self, caller: Caller, route: Route) -> Self {
        if caller.user.is_some() {
            self.account().add_login();
        }
        let signer = caller.user.as_ref().filter(|user| user.name.as_str() != GUEST);
        let login = Login {
            mac_key: signer.map(|user| hmac::Key::new(hmac::HMAC_SHA256, &user.key.0)),
            caller: Arc::new(caller),
            socket: self.socket().cloned(),
            account: self.account().clone(),
        };
        self.acting_for(login, route)
    }

    /// The caller's current user record, or None if anonymous or the operator. Fails if its login is not valid any more.
    pub(super) fn user_in<'a>(
        &self,
        state: &'a State,
        caller: &Caller,
    ) -> Result<Option<&'a Arc<User>>, BrokerError> {
        let Some(principal) = &caller.user else {
            return match self.enforces_access(state) {
                true => Err(refused(
                    "authentication is enabled; log in with a password, an API token or a certificate",
                )),
                false => Ok(None),
            };
        };
        if principal.is_operator() {
            return Ok(None);
        }
        let user = state
            .users()
            .get(&principal.name)
            .filter(|user| user.key == principal.key);
        let user = user.ok_or_else(|| refused("the user was deleted"))?;
        if state.is_auth_enabled() && principal.name.as_str() == GUEST {
            return Err(refused("guest cannot log in while authentication is enabled"));
        }
        if principal.password.is_some() && principal.password != password_digest(user) {
            return Err(refused(WRONG_PASSWORD));
        }
        match principal.token.map(|digest| state.api_tokens().get(&digest)) {
            Some(None) => Err(refused(WRONG_TOKEN)),
            Some(Some(token)) if token.expires_at.is_some_and(|at| at <= self.running_time(state)) => {
                Err(refused(WRONG_TOKEN))
            }
            _ => Ok(Some(user)),
        }
    }

    async fn with_password(
        &self,
        name: &str,
        password: &[u8],
        source: &Source,
    ) -> Result<Principal, BrokerError> {
        if password.starts_with(TOKEN_PREFIX.as_bytes())
            && let Some(identity) = self.find(|state| by_token(state, password)).await?
            && (name.is_empty() || name == identity.name.as_str())
        {
            return Ok(identity);
        }
        let wrong = refused(WRONG_PASSWORD);
        if UserName::new(name).is_err() {
            return Err(wrong);
        }
        let passwords = &self.checks().passwords;
        let stored = || {
            self.consensus().with_state(|state| {
                let user = UserName::new(name).ok().and_then(|name| state.users().get(&name));
                let hash = user
                    .and_then(|user| user.password_hash.clone())
                    .map(|hash| hash.0);
                let identity = by_name(state, name).map(|principal| Principal {
                    password: user.and_then(|user| password_digest(user)),
                    ..principal
                });
                (passwords.guess(hash.as_deref(), password), hash, identity)
            })
        };
        let (guess, _, identity) = stored();
        if identity.is_some() {
            source.count_apart(name);
        }
        if !source
            .wait_for_turn(name, guess, passwords.is_verified(name, guess))
            .await
        {
            return Err(BrokerError::Busy(
                "too many wrong passwords came from this address; try again in a few seconds",
            ));
        }
        if let Some(identity) = identity.filter(|_| passwords.is_verified(name, guess)) {
            return Ok(identity);
        }
        source.count(name, guess);
        let confirmed = self.confirm_refusal().await;
        let _turn = source.hashing.lock().await;
        let (guess, hash, identity) = stored();
        if source.is_known_wrong(name, guess) || !passwords.verify(name, hash.as_deref(), password).await? {
            source.set_wrong(name, guess);
            confirmed?;
            return Err(wrong);
        }
        identity.ok_or(wrong)
    }

    /// Looks up a user. On a miss, catches up with the leader and retries.
    async fn find(
        &self,
        look: impl Fn(&State) -> Option<Principal>,
    ) -> Result<Option<Principal>, BrokerError> {
        if let Some(found) = self.consensus().with_state(&look) {
            return Ok(Some(found));
        }
        self.confirm_refusal().await?;
        Ok(self.consensus().with_state(look))
    }
}

fn refused(why: &'static str) -> BrokerError {
    BrokerError::LoginRefused(why.into())
}

fn password_digest(user: &User) -> Option<Secret<[u8; 32]>> {
    user.password_hash
        .as_ref()
        .map(|hash| digest_of(hash.0.as_bytes()))
}

fn by_name(state: &State, name: &str) -> Option<Principal> {
    let (name, user) = state.users().get_key_value(&UserName::new(name).ok()?)?;
    Some(Principal {
        name: name.clone(),
        key: user.key,
        token: None,
        password: None,
    })
}

fn by_token(state: &State, token: &[u8]) -> Option<Principal> {
    let digest = digest_of(token);
    let principal = by_name(state, state.api_tokens().get(&digest)?.user.as_str())?;
    Some(Principal {
        token: Some(digest),
        ..principal
    })
}
