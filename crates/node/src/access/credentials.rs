//! Credentials, their check, and the check that a login is still valid.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use quorate_core::StateMachine;
use quorate_core::access::{GUEST, Secret, User};
use quorate_core::ids::UserName;
use quorate_proto::redact::API_TOKEN_PREFIX;
use ring::digest;
use tokio::sync::watch;

use super::jwt::{Check, Jwt};
use super::login::Login;
use super::provider_token::ProviderToken;
use super::throttle::Source;
use super::{Access, audit_refused_login};
use crate::common::caller::{Caller, Principal};
use crate::common::error::BrokerError;
use crate::common::grant::{Basis, Grant};

const WRONG_PASSWORD: &str = "the user name or the password is wrong";

const WRONG_TOKEN: &str = "the API token is unknown, revoked or expired";

/// The operator's login has the form of an API token too.
const UNKNOWN_TOKEN: &str =
    "the API token is unknown, revoked or expired, or the cluster secret is not this node's";

/// The credentials that a caller presents.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// No credentials.
    None,
    /// A user name and password. An API token of that user is also accepted as the password, and so is the token of an
    /// identity provider, with any name.
    Password(String, Secret<Vec<u8>>),
    /// An API token, or the token of an identity provider.
    Token(Secret<Vec<u8>>),
    /// The common name of a verified client certificate.
    Certificate(String),
    /// An `Authorization` header that is not for this broker, such as a proxy's.
    Foreign,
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
                return is_token(value.as_bytes()).then(|| Self::Token(Secret(value.into())));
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

    pub(super) fn as_jwt(&self) -> Option<Jwt<'_>> {
        match self {
            Self::Password(_, secret) | Self::Token(secret) => Jwt::parse(&secret.0),
            Self::None | Self::Certificate(_) | Self::Foreign => None,
        }
    }
}

/// Whether a secret has the form of an API token, or of an identity provider's token.
fn is_token(secret: &[u8]) -> bool {
    secret.starts_with(API_TOKEN_PREFIX.as_bytes()) || Jwt::parse(secret).is_some()
}

/// Generates a token for the user, and its digest for the state.
pub(crate) fn new_api_token() -> (Secret<String>, Secret<[u8; 32]>) {
    let token = format!(
        "{API_TOKEN_PREFIX}{}",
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

impl Login {
    /// The login that these credentials give on this socket.
    pub(crate) async fn authenticate(&self, mut credentials: &Credentials) -> Result<Self, BrokerError> {
        let origin = self.origin().ok_or_else(|| refused("a login needs a socket"))?;
        if let Some(token) = credentials.as_jwt() {
            let is_password = matches!(credentials, Credentials::Password(..));
            let login = Box::pin(self.authenticate_token(&token, is_password)).await;
            if let Err(BrokerError::LoginRefused(why)) = &login {
                audit_refused_login(origin, None, why);
            }
            match login? {
                Some(login) => return Ok(login),
                None if is_password => {}
                None => credentials = &Credentials::Foreign,
            }
        }
        if !matches!(credentials, Credentials::None | Credentials::Foreign) {
            self.root().refresh().await;
        }
        let source = || self.access.throttle.of(origin.address.ip());
        let (claimed, found) = match credentials {
            Credentials::None | Credentials::Foreign => (None, Ok(None)),
            Credentials::Password(user, password) => (
                Some(user),
                self.access
                    .with_password_line(user, &password.0, &source())
                    .await
                    .map(Some),
            ),
            Credentials::Token(token) if self.access.is_operator_token(digest_of(&token.0)) => {
                let token = Some(digest_of(&token.0));
                (
                    None,
                    Ok(Some(Principal {
                        token,
                        ..Principal::operator()
                    })),
                )
            }
            Credentials::Token(token) => (
                None,
                self.access
                    .find(|state| by_token(state, &token.0))
                    .await
                    .and_then(|found| found.map(Some).ok_or(refused(UNKNOWN_TOKEN))),
            ),
            Credentials::Certificate(name) => (
                Some(name),
                match self.access.find(|state| by_name(state, name)).await {
                    // Without authentication, a certificate need not name a user.
                    Err(_) if self.rights().is_ok() => Ok(None),
                    found => found,
                },
            ),
        };
        let handle = found.and_then(|identity| {
            let excludes = |state: &StateMachine| {
                state
                    .issuers()
                    .values()
                    .any(|it| it.settings.excludes_stored_logins)
            };
            if identity.as_ref().is_some_and(|it| !it.is_operator())
                && self.root().consensus.with_state(excludes)
            {
                return Err(refused(
                    "auth_backends lacks internal, so only the identity provider's tokens log in",
                ));
            }
            let is_unknown_name = identity.is_none() && claimed.is_some();
            let handle = self.for_caller(Caller {
                user: identity,
                session: None,
            });
            match handle.rights() {
                Ok(_) => Ok(handle),
                Err(_) if matches!(credentials, Credentials::Foreign) => Err(refused(
                    "the authorization is neither `Basic base64(user:password)` nor `Bearer` with a token",
                )),
                Err(_) if is_unknown_name => {
                    Err(refused("no user has the common name of the client certificate"))
                }
                Err(error) => Err(error),
            }
        });
        if let Err(BrokerError::LoginRefused(why)) = &handle {
            // The claimed name may be very long, or a token entered by mistake.
            let user = claimed.map(|user| match is_token(user.as_bytes()) {
                true => "(a token)".to_owned(),
                false => user.chars().take(255).collect(),
            });
            audit_refused_login(origin, user.as_deref(), why);
            source().fail().await;
        }
        handle
    }

    /// The login that the token of an identity provider gives. It cannot be guessed, so a refusal is not throttled.
    /// None if the token is treated as other credentials: as a password without issuers, or as a proxy's on an open cluster.
    async fn authenticate_token(
        &self,
        token: &Jwt<'_>,
        is_password: bool,
    ) -> Result<Option<Self>, BrokerError> {
        let look = |look: &dyn Fn(&StateMachine) -> bool| self.root().consensus.with_state(look);
        let lacks_issuers = || look(&|state| state.issuers().is_empty());
        let may_be_foreign = !is_password && look(&|state| !self.access.enforces_access(state));
        if may_be_foreign && lacks_issuers() {
            return Ok(None);
        }
        self.root().refresh().await;
        let kept = ProviderToken::new(&self.access, token);
        let accepted = match self.access.verify(token, self.expiry.grace).await {
            Ok(Ok(accepted)) => accepted,
            _ if is_password && lacks_issuers() => return Ok(None),
            Ok(Err(refusal)) if may_be_foreign && refusal.check <= Check::Audience => return Ok(None),
            Ok(Err(refusal)) => return Err(BrokerError::LoginRefused(refusal.why.into())),
            Err(error) => return Err(error),
        };
        let mut login = self.for_caller(Caller {
            user: Some(accepted.principal),
            session: None,
        });
        if !accepted.is_checked_at_login_only {
            login.expiry.at = Some(Arc::new(watch::Sender::new(accepted.expires_at)));
        }
        login.provider_token = Some(Arc::new(kept.of(&login).into()));
        login.rights()?;
        Ok(Some(login))
    }
}

impl Access {
    /// The caller's current user record, or None if it is anonymous, the operator or a subject that is not stored. Fails if its login is not valid any more.
    pub(super) fn user_in<'a>(
        &self,
        state: &'a StateMachine,
        caller: &Caller,
    ) -> Result<Option<&'a Arc<User>>, BrokerError> {
        let Some(principal) = &caller.user else {
            return self.admit_anonymous(state).map(|()| None);
        };
        if principal.is_operator() {
            return Ok(None);
        }
        if let Some(grant) = &principal.grant {
            check_grant(state, grant, &principal.name)?;
            if principal.scopes().is_some() {
                return Ok(None);
            }
        }
        let user = state
            .users()
            .get(&principal.name)
            .filter(|user| user.key == principal.key);
        let user = user.ok_or_else(|| refused("the user was deleted"))?;
        if principal.name.as_str() == GUEST {
            self.admit_guest(state)?;
        }
        if principal.password.is_some() && principal.password != password_digest(user) {
            return Err(refused(WRONG_PASSWORD));
        }
        match principal.token.map(|digest| state.api_tokens().get(&digest)) {
            Some(None) => Err(refused(WRONG_TOKEN)),
            Some(Some(token))
                if token
                    .expires_at
                    .is_some_and(|at| at <= self.root.running_time(state)) =>
            {
                Err(refused(WRONG_TOKEN))
            }
            _ => Ok(Some(user)),
        }
    }

    /// A secret that was made from a file usually ends with a line break, which `--initial-admin` leaves out of the password.
    async fn with_password_line(
        &self,
        name: &str,
        line: &[u8],
        source: &Source,
    ) -> Result<Principal, BrokerError> {
        let length = line.iter().rposition(|byte| !b"\r\n".contains(byte));
        let password = &line[..length.map_or(0, |last| last + 1)];
        match self.with_password(name, password, source).await {
            Err(_) if password.len() < line.len() => self.with_password(name, line, source).await,
            found => found,
        }
    }

    async fn with_password(
        &self,
        name: &str,
        password: &[u8],
        source: &Source,
    ) -> Result<Principal, BrokerError> {
        if password.starts_with(API_TOKEN_PREFIX.as_bytes())
            && let Some(identity) = self.find(|state| by_token(state, password)).await?
            && (name.is_empty() || name == identity.name.as_str())
        {
            return Ok(identity);
        }
        let wrong = refused(WRONG_PASSWORD);
        // In RabbitMQ, the hash of an empty password marks a user who cannot log in with one.
        if UserName::new(name).is_err() || password.is_empty() {
            return Err(wrong);
        }
        let passwords = &self.passwords;
        let stored = || {
            self.root.consensus.with_state(|state| {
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
        let confirmed = self.root.confirm_refusal().await;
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
    pub(crate) async fn find(
        &self,
        look: impl Fn(&StateMachine) -> Option<Principal>,
    ) -> Result<Option<Principal>, BrokerError> {
        if let Some(found) = self.root.consensus.with_state(&look) {
            return Ok(Some(found));
        }
        self.root.confirm_refusal().await?;
        Ok(self.root.consensus.with_state(look))
    }
}

pub(super) fn refused(why: &'static str) -> BrokerError {
    BrokerError::LoginRefused(why.into())
}

/// Fails if the issuer or the mapping of a login was removed.
fn check_grant(state: &StateMachine, grant: &Grant, user: &UserName) -> Result<(), BrokerError> {
    let issuer = state
        .issuers()
        .get(&grant.issuer)
        .filter(|it| it.id == grant.issuer_id);
    let issuer = issuer.ok_or_else(|| refused("the token's issuer was removed"))?;
    match &grant.basis {
        Basis::Mapping(claim) if issuer.mappings.get(claim) != Some(user) => {
            Err(refused("the token's mapping was removed"))
        }
        _ => Ok(()),
    }
}

fn password_digest(user: &User) -> Option<Secret<[u8; 32]>> {
    user.password_hash
        .as_ref()
        .map(|hash| digest_of(hash.0.as_bytes()))
}

pub(super) fn by_name(state: &StateMachine, name: &str) -> Option<Principal> {
    let (name, user) = state.users().get_key_value(&UserName::new(name).ok()?)?;
    Some(Principal::new(name.clone(), user.key))
}

fn by_token(state: &StateMachine, token: &[u8]) -> Option<Principal> {
    let digest = digest_of(token);
    let principal = by_name(state, state.api_tokens().get(&digest)?.user.as_str())?;
    Some(Principal {
        token: Some(digest),
        ..principal
    })
}
