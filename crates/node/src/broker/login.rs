//! Logins, and what a gateway needs to know of a handle's caller.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate_core::access::{Role, Secret};
use quorate_core::ids::{ExchangeName, QueueName, Token, UserName, VhostName};

use super::Broker;
use crate::access::{Action, Credentials, Login, has_password};
use crate::common::caller::{Caller, Principal, Route};
use crate::common::error::BrokerError;
use crate::net::memory::Account;
use crate::net::panics;
use crate::net::socket::Socket;
use crate::services::admin::{Admitted, Rpc};

impl Broker {
    /// A handle that acts for a caller. A right login needs no leader, so an operator can log in to a cluster that has
    /// none. A refusal does: a node that cannot catch up says that it is unavailable.
    ///
    /// A wrong password or token is refused whether or not authentication is enabled. Where no login is needed, no credentials, foreign
    /// ones, or a certificate that names no user give an anonymous handle.
    #[inline(never)]
    pub fn login<'a>(&'a self, credentials: &'a Credentials) -> BoxFuture<'a, Result<Self, BrokerError>> {
        if let Credentials::Password(user, _) = credentials {
            panics::inject("login", user.as_bytes());
        }
        Box::pin(async { Ok(self.with_login(self.requester.login().authenticate(credentials).await?)) })
    }

    /// [`login`](Self::login) for a protocol without a vhost field: the user may be given as `vhost:user`.
    /// Without a user and a password, the client certificate is used, unless the client has given a password before.
    pub async fn login_to_vhost(
        &self,
        password: Option<(&[u8], &[u8])>,
    ) -> Result<(Self, VhostName), BrokerError> {
        let Some((user, password)) = password else {
            let credentials = Credentials::from_authorization(None, self.certificate_name());
            return Ok((self.login(&credentials).await?, VhostName::default()));
        };
        if let Some(socket) = self.socket() {
            socket.note_password();
        }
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
        self.requester.login().user()
    }

    /// The common name of the verified certificate of this handle's client.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        self.requester.login().certificate_name()
    }

    /// Whether the user that the client's certificate names has a password. None if it names no user.
    pub async fn certificate_user_has_password(&self) -> Option<bool> {
        // Discarded: no user has an invalid name.
        let name = UserName::new(self.certificate_name()?).ok()?;
        self.root().refresh().await;
        (self.root().consensus).with_state(|state| state.users().get(&name).map(|user| has_password(user)))
    }

    /// The memory account of this handle's socket.
    #[must_use]
    pub fn account(&self) -> &Arc<Account> {
        self.requester.login().account()
    }

    /// A handle with all rights, which is no user's.
    #[must_use]
    pub fn for_operator(&self) -> Self {
        let (user, session) = (Some(Principal::operator()), None);
        self.with_login(self.requester.login().for_caller(Caller { user, session }))
    }

    /// An API token that logs in as the [operator](Self::for_operator), on this node and until it stops.
    #[must_use]
    pub fn operator_token(&self) -> Secret<String> {
        self.groups().access().operator_token()
    }

    /// Whether this handle's caller has the role.
    #[must_use]
    pub fn has_role(&self, role: Role) -> bool {
        self.rights().is_ok_and(|rights| rights.has_role(role))
    }

    /// Ok if this handle's caller has the role. Gateways ask before they show the status or the metrics.
    ///
    /// # Errors
    ///
    /// If it has not, or its login does not hold.
    pub fn require_role(&self, role: Role) -> Result<(), BrokerError> {
        self.requester.login().require_role(role)
    }

    /// Logs a refusal that a gateway has decided, as a refused permission. `lack` names what the caller lacks.
    pub fn log_refusal(&self, lack: &str) {
        if let Ok(rights) = self.rights() {
            rights.log_refusal(lack);
        }
    }

    /// Whether the caller may see this exchange. A no is not logged.
    #[must_use]
    pub fn may_inspect_exchange(&self, name: &ExchangeName) -> bool {
        (self.rights()).is_ok_and(|rights| rights.quietly().check(Action::Inspect, name).is_ok())
    }

    /// Resolves with the reason when the caller may not use a vhost any more, or not read a queue of it.
    pub async fn revoked(&self, vhost: &VhostName, queue: Option<&QueueName>) -> BrokerError {
        self.requester.login().revoked(vhost, queue).await
    }

    /// Whether a new login with the same credentials would have the same rights.
    pub(crate) fn is_login_current(&self) -> bool {
        self.requester.login().is_current()
    }

    /// Whether its user or token has been revoked.
    pub(crate) fn is_revoked(&self) -> bool {
        self.requester.login().caller.user.is_some() && self.rights().is_err()
    }

    /// Whether the credentials are an identity provider's token that has expired.
    pub(crate) fn is_expired_token(&self, credentials: &Credentials) -> bool {
        self.requester.login().is_expired_token(credentials)
    }

    /// A handle for settlements only. They are accepted for five minutes after the token of an identity provider has expired.
    #[must_use]
    pub fn for_settling(&self) -> Self {
        self.with_login(self.requester.login().for_settling())
    }

    /// The text of a lease token, for this handle's caller.
    #[must_use]
    pub fn token_text(&self, token: Token) -> String {
        self.requester.login().token_text(token)
    }

    /// Parses the output of [`token_text`](Self::token_text).
    ///
    /// # Errors
    ///
    /// If the text is malformed or, while authentication is enabled, was issued to another user.
    pub fn parse_token(&self, text: &str) -> Result<Token, BrokerError> {
        self.requester.login().parse_token(text)
    }

    /// Checks the caller's role. `what` names the request in an audit line.
    ///
    /// # Errors
    ///
    /// If the caller lacks the role, or this node cannot catch up to confirm that.
    #[inline(never)]
    pub fn admit_request<'a>(
        &'a self,
        rpc: &'static Rpc,
        what: &'a str,
    ) -> BoxFuture<'a, Result<Admitted<'a>, BrokerError>> {
        Box::pin(Admitted::new(
            self.requester.login(),
            &self.services.turns,
            rpc,
            what,
        ))
    }

    /// The anonymous handle of a socket's client, from which it [logs in](Self::login).
    #[must_use]
    pub fn for_socket(&self, socket: &Socket) -> Self {
        let login = Arc::new(self.requester.login().for_socket(socket));
        self.with_requester(self.requester.acting_for(login, Route::Redirect))
    }

    /// The handle for a request that an HTTP proxy has passed on. The proxy makes a node on loopback reachable from a network.
    #[must_use]
    pub fn for_proxied_client(&self) -> Self {
        self.with_login(self.requester.login().for_proxied_client())
    }

    /// A handle for an open stream, which a change of the user's password does not end.
    pub(crate) fn ignoring_password(&self) -> Self {
        self.with_login(self.requester.login().ignoring_password())
    }

    fn with_login(&self, login: impl Into<Arc<Login>>) -> Self {
        self.with_requester(self.requester.acting_for(login.into(), self.requester.route()))
    }

    /// Logs the outcome of an administrative call, unless it is a retryable refusal such as a redirect.
    pub async fn audited<T>(
        &self,
        change: &str,
        call: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        self.requester.login().audited(change, call).await
    }
}
