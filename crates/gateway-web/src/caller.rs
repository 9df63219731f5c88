//! The login and the vhost of a request, and the handle or the client that acts for them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use parking_lot::Mutex;
use quorate_client::Client;
use quorate_gateway_http::{Client as Peer, authorization};
use quorate_node::access::Credentials;
use quorate_node::connection::{Connection, LoggedIn};
use quorate_node::relay::RelayedClient;
use quorate_node::types::{ExchangeName, QueueName, VhostName};
use quorate_node::{Broker, BrokerError, Reason};
use tokio::time::Instant;

use crate::Web;
use crate::input::{bearer, vhost_of};
use crate::management::tags;
use crate::problem::{Problem, Result};

/// How long a call waits for a leader.
const CALL_WITHIN: Duration = Duration::from_secs(15);
/// Most clients that are kept for further requests, and for how long.
const CLIENTS_MAX: usize = 256;
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The node's handle for the sender of a request, in the vhost that the query names. It publishes, leases and settles.
pub(crate) struct Messenger {
    pub(crate) broker: Broker,
    pub(crate) vhost: VhostName,
}

/// A [`Messenger`] for settlements only, which also takes a token that has just expired.
pub(crate) struct Settler(pub(crate) Messenger);

/// A client that administers the vhost that the query names, for the sender of a request.
pub(crate) struct Caller(pub(crate) Client);

/// A client for the calls that concern no vhost. They do not count against connection quotas, so a quota can be lifted.
pub(crate) struct ClusterCaller(pub(crate) Client);

/// Who has connected, before a login.
pub(crate) struct Visitor {
    pub(crate) web: Arc<Web>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) vhost: String,
    authorization: Option<Vec<u8>>,
}

/// Requests of one caller share a client: each new one costs connections, and an entry in the replicated state.
#[derive(Default)]
pub(crate) struct Clients(Mutex<BTreeMap<Key, (Client, Instant)>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    ip: IpAddr,
    certificate_name: Option<String>,
    /// A user and a password, or a token alone.
    user: Option<String>,
    secret: Option<Vec<u8>>,
    vhost: String,
}

impl FromRequestParts<Arc<Web>> for Visitor {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        let Some(peer) = parts.extensions.get::<Arc<Peer>>().cloned() else {
            return Err(Problem::new(Reason::Internal, "the request has no connection"));
        };
        Ok(Self {
            web: web.clone(),
            authorization: authorization(&parts.headers).map(<[u8]>::to_vec),
            peer,
            vhost: vhost_of(&parts.uri)?.unwrap_or_else(|| "/".to_owned()),
        })
    }
}

impl FromRequestParts<Arc<Web>> for Messenger {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        Visitor::from_request_parts(parts, web).await?.enter().await
    }
}

impl FromRequestParts<Arc<Web>> for Settler {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        Visitor::from_request_parts(parts, web)
            .await?
            .enter_to_settle()
            .await
            .map(Self)
    }
}

impl FromRequestParts<Arc<Web>> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        let visitor = Visitor::from_request_parts(parts, web).await?;
        visitor.enter().await?;
        visitor.login().await.map(Self)
    }
}

impl FromRequestParts<Arc<Web>> for ClusterCaller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        Visitor::from_request_parts(parts, web)
            .await?
            .login()
            .await
            .map(Self)
    }
}

impl Messenger {
    pub(crate) fn queue(&self, name: &str) -> Result<QueueName> {
        Ok(QueueName::in_vhost(&self.vhost, name).map_err(|error| invalid("queue", &error))?)
    }

    pub(crate) fn exchange(&self, name: &str) -> Result<ExchangeName> {
        Ok(ExchangeName::in_vhost(&self.vhost, name).map_err(|error| invalid("exchange", &error))?)
    }
}

impl Visitor {
    /// Logs in with a token of the query, if there is one. A browser may add a password of its own accord, which then does not count.
    pub(crate) fn with_token(mut self, token: Option<String>) -> Self {
        if let Some(token) = token {
            self.authorization = Some(bearer(&token));
        }
        self
    }

    pub(crate) fn credentials(&self) -> Credentials {
        self.peer.logins.credentials(self.authorization.as_deref())
    }

    pub(crate) async fn logged_in(&self) -> Result<Arc<LoggedIn>> {
        let login = self.peer.logins.login(self.authorization.as_deref()).await?;
        self.check_tags(&login.broker)?;
        Ok(login)
    }

    /// Refuses a user whom RabbitMQ would not admit to this port, if the node stands in for it.
    pub(crate) fn check_tags(&self, broker: &Broker) -> Result<()> {
        match self.web.checks_tags {
            true => tags::check_login(broker),
            false => Ok(()),
        }
    }

    /// This node's handle for the caller, for reads that any node serves.
    pub(crate) async fn broker(&self) -> Result<Broker> {
        Ok(self.logged_in().await?.broker.clone())
    }

    /// Logs in, and counts the socket against the quotas of the vhost and the user.
    pub(crate) async fn enter(&self) -> Result<Messenger> {
        self.enter_as(&*self.logged_in().await?).await
    }

    /// [`enter`](Self::enter) for a request that only settles.
    pub(crate) async fn enter_to_settle(&self) -> Result<Messenger> {
        let login = self
            .peer
            .logins
            .login_to_settle(self.authorization.as_deref())
            .await?;
        self.check_tags(&login.broker)?;
        self.enter_as(&login).await
    }

    async fn enter_as(&self, login: &LoggedIn) -> Result<Messenger> {
        let vhost = vhost_name(&self.vhost)?;
        login.enter(&vhost).await?;
        Ok(Messenger {
            broker: login.on_any_node(),
            vhost,
        })
    }

    /// A connection for one event stream or WebSocket.
    pub(crate) async fn connect(&self, login: &LoggedIn) -> Result<Connection, BrokerError> {
        self.peer.logins.leave_vhosts();
        Connection::open(&login.broker, vhost_name(&self.vhost)?, String::new()).await
    }

    /// A client that is shared with the caller's other requests.
    pub(crate) async fn login(&self) -> Result<Client> {
        let key = self.check().await?;
        let mut clients = self.web.clients.0.lock();
        let client = match clients.remove(&key) {
            Some((client, _)) => client,
            None => self.new_client(&key)?,
        };
        if clients.len() >= CLIENTS_MAX
            && let Some(oldest) = clients
                .iter()
                .min_by_key(|(_, (_, used_at))| *used_at)
                .map(|(key, _)| key.clone())
        {
            clients.remove(&oldest);
        }
        clients.insert(key, (client.clone(), Instant::now()));
        Ok(client)
    }

    /// This node checks the credentials first, so that wrong ones cost no connection, and no body is read for them.
    async fn check(&self) -> Result<Key> {
        self.logged_in().await?;
        let (user, secret) = match self.credentials() {
            Credentials::Password(user, password) => (Some(user), Some(password.0)),
            Credentials::Token(token) => (None, Some(token.0)),
            Credentials::None | Credentials::Certificate(_) | Credentials::Foreign => (None, None),
        };
        Ok(Key {
            ip: self.peer.socket.origin().address.ip(),
            certificate_name: self.peer.socket.certificate_name().map(str::to_owned),
            user,
            secret,
            vhost: self.vhost.clone(),
        })
    }

    fn new_client(&self, key: &Key) -> Result<Client> {
        let broker = self.web.broker.clone();
        let client = RelayedClient {
            address: self.peer.socket.origin().address,
            certificate_name: key.certificate_name.clone(),
        };
        let builder = Client::builder()
            .endpoint(broker.relay_address())
            .vhost(&key.vhost)
            .timeout(CALL_WITHIN);
        let builder = match (&key.user, &key.secret) {
            (Some(user), Some(password)) => builder.password(user, password),
            (None, Some(token)) => builder.api_token(&String::from_utf8_lossy(token)),
            (_, None) => builder,
        };
        let connect = move |address: String| {
            let (broker, client) = (broker.clone(), client.clone());
            async move { broker.open_relay(&address, client).await }
        };
        Ok(builder.connector(connect).connect_lazy()?)
    }
}

/// Fails unless the vhost exists and the caller may use it.
pub(crate) async fn existing_vhost(broker: &Broker, name: &str) -> Result<VhostName> {
    let vhost = vhost_name(name)?;
    broker.check_vhost(&vhost).await?;
    Ok(vhost)
}

fn vhost_name(name: &str) -> Result<VhostName, BrokerError> {
    VhostName::new(name).map_err(|error| invalid("vhost", &error))
}

fn invalid(field: &'static str, problem: &dyn ToString) -> BrokerError {
    BrokerError::Invalid {
        field,
        problem: problem.to_string(),
    }
}

impl Clients {
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Never returns.
    pub(crate) async fn expire(&self) {
        loop {
            tokio::time::sleep(IDLE_MAX / 4).await;
            self.0
                .lock()
                .retain(|_, (_, used_at)| used_at.elapsed() < IDLE_MAX);
        }
    }
}
