//! The logins of a socket on which each request carries its own credentials, as with gRPC and HTTP.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use hyper::HeaderMap;
use parking_lot::Mutex;
use quorate_core::ids::{UserName, VhostName};

use crate::access::{Credentials, LOGIN_BYTES_MAX, audit_oversized_login};
use crate::broker::Broker;
use crate::common::error::BrokerError;
use crate::services::registry::Registration;

/// Maximum cached logins per socket. A proxy may carry more, which are then checked again.
const REMEMBERED_MAX: usize = 16;

/// The fewest bytes that HTTP/2 needs for headers above [`LOGIN_BYTES_MAX`]: its shortest Huffman code has five bits.
const OVERSIZED_BYTES_MIN: usize = LOGIN_BYTES_MAX * 5 / 8;

/// A request with one of these has come through a proxy.
const PROXY_HEADERS: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

/// How one socket counts against the quotas: once for each user and vhost, whichever of its logins are still cached.
type Registrations = Arc<Mutex<BTreeMap<(Option<UserName>, VhostName), Registration>>>;

/// Caches the logins of one socket by their `Authorization` header, so that a password is checked only once.
pub struct Logins {
    anonymous: Broker,
    /// No header is the empty key.
    known: Mutex<BTreeMap<Vec<u8>, Arc<LoggedIn>>>,
    registrations: Registrations,
    /// The logins of the requests that a proxy has passed on.
    proxied: OnceLock<Arc<Self>>,
}

/// One login on one socket.
pub struct LoggedIn {
    /// The handle that acts for it. A change of the password does not end the calls and streams that it has begun.
    pub broker: Broker,
    /// The same, for as long as its password is the user's.
    with_password: Broker,
    registrations: Registrations,
}

impl Logins {
    /// For the handle of a [socket](Broker::for_socket).
    #[must_use]
    pub fn new(anonymous: Broker) -> Self {
        Self {
            anonymous,
            known: Mutex::default(),
            registrations: Registrations::default(),
            proxied: OnceLock::new(),
        }
    }

    /// The logins that count for a request with these headers. Those of a [proxy's client](Broker::for_proxied_client) are
    /// cached apart, so that it never gets one that was checked for a local client.
    #[must_use]
    pub fn of_request(self: &Arc<Self>, headers: &HeaderMap) -> &Arc<Self> {
        if !headers.keys().any(|name| PROXY_HEADERS.contains(&name.as_str())) {
            return self;
        }
        self.proxied.get_or_init(|| {
            let mut proxied = Self::new(self.anonymous.for_proxied_client());
            proxied.registrations = self.registrations.clone();
            Arc::new(proxied)
        })
    }

    /// The socket's handle before any login.
    #[must_use]
    pub fn anonymous(&self) -> &Broker {
        &self.anonymous
    }

    /// The login for this header, if it is cached and a new one would have the same rights.
    #[must_use]
    pub fn cached(&self, authorization: Option<&[u8]>) -> Option<Arc<LoggedIn>> {
        let login = self.known.lock().get(authorization.unwrap_or_default()).cloned();
        login.filter(|login| login.with_password.is_login_current())
    }

    /// The login for this header, or without one for the client's certificate.
    pub async fn login(&self, authorization: Option<&[u8]>) -> Result<Arc<LoggedIn>, BrokerError> {
        if let Some(login) = self.cached(authorization) {
            return Ok(login);
        }
        let broker = self.anonymous.login(&self.credentials(authorization)).await?;
        Ok(self.cached(authorization).unwrap_or_else(|| {
            let login = Arc::new(LoggedIn {
                registrations: self.registrations.clone(),
                ..broker.into()
            });
            let mut known = self.known.lock();
            if known.len() >= REMEMBERED_MAX {
                known.pop_last();
            }
            known.insert(authorization.unwrap_or_default().to_vec(), login.clone());
            login
        }))
    }

    /// [`login`](Self::login) for a request that only settles. That also takes a token that has [just expired](Broker::for_settling).
    pub async fn login_to_settle(&self, authorization: Option<&[u8]>) -> Result<Arc<LoggedIn>, BrokerError> {
        if let Some(login) = self.cached(authorization) {
            return Ok(login);
        }
        let credentials = self.credentials(authorization);
        if !self.anonymous.is_expired_token(&credentials) {
            return self.login(authorization).await;
        }
        // It is not cached, so no other request can use it.
        let broker = self.anonymous.for_settling().login(&credentials).await?;
        Ok(Arc::new(LoggedIn {
            registrations: self.registrations.clone(),
            ..broker.into()
        }))
    }

    /// The credentials of a request with this header.
    #[must_use]
    pub fn credentials(&self, authorization: Option<&[u8]>) -> Credentials {
        Credentials::from_authorization(authorization, self.anonymous.certificate_name())
    }

    /// Removes the logins whose user or token has been revoked, and returns them. Each lives on while a call holds it.
    #[must_use]
    pub fn remove_revoked(&self) -> Vec<Weak<LoggedIn>> {
        let mut known = self.known.lock();
        let revoked = known.extract_if(.., |_, login| login.broker.is_revoked());
        let of_proxied = self
            .proxied
            .get()
            .map_or_default(|proxied| proxied.remove_revoked());
        revoked
            .map(|(_, login)| Arc::downgrade(&login))
            .chain(of_proxied)
            .collect()
    }

    /// Whether one of the logins is a user's.
    #[must_use]
    pub fn has_user(&self) -> bool {
        let known = self.known.lock();
        known.values().any(|login| login.broker.user().is_some())
            || self.proxied.get().is_some_and(|proxied| proxied.has_user())
    }

    /// Stops counting the socket against the quotas, before it opens a [connection](super::Connection::open) that counts instead.
    pub fn leave_vhosts(&self) {
        self.registrations.lock().clear();
    }
}

/// The HTTP layer refuses oversized headers without telling the gateway, so their audit line is written when the socket closes.
impl Drop for Logins {
    fn drop(&mut self) {
        if let Some(socket) = self.anonymous.socket()
            && socket.bytes_before_first_request() >= OVERSIZED_BYTES_MIN
        {
            audit_oversized_login(socket.origin());
        }
    }
}

impl LoggedIn {
    /// The handle for a call [on any node](Broker::on_any_node). The leader checks the password too.
    #[must_use]
    pub fn on_any_node(&self) -> Broker {
        self.with_password.on_any_node()
    }

    /// Checks that the user may use the vhost. The socket counts against the quotas from then on.
    pub async fn enter(&self, vhost: &VhostName) -> Result<(), BrokerError> {
        self.broker.check_vhost(vhost).await?;
        let key = (self.broker.user().cloned(), vhost.clone());
        let mut registrations = self.registrations.lock();
        if registrations.get(&key).is_none_or(Registration::is_closed) && !self.broker.is_relayed() {
            let registration = self.broker.register(vhost.clone())?;
            // The users and vhosts that exist bound the rest.
            registrations.retain(|_, other| !other.is_closed());
            registrations.insert(key, registration);
        }
        Ok(())
    }
}

impl From<Broker> for LoggedIn {
    fn from(broker: Broker) -> Self {
        Self {
            broker: broker.ignoring_password(),
            with_password: broker,
            registrations: Registrations::default(),
        }
    }
}
