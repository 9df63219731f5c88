//! The login and the vhost of a request, and the client that acts for them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use parking_lot::Mutex;
use quorate_client::{Client, Reason};
use quorate_gateway_http::Client as Peer;
use quorate_node::Broker;
use quorate_node::access::Credentials;
use quorate_node::relay::RelayedClient;
use quorate_node::types::VhostName;
use serde::Deserialize;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::Web;
use crate::problem::{Problem, Result};

/// How long a call waits for a leader.
const CALL_WITHIN: Duration = Duration::from_secs(15);
/// Most clients that are kept for further requests, and for how long.
const CLIENTS_MAX: usize = 256;
const IDLE_MAX: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 64 * 1024;

/// Dropping it breaks its connections. What its consumers hold then counts as failed attempts, as for any worker that
/// crashes, so it has to be dropped before them, unless they were closed.
pub(crate) struct OwnClient {
    _alive: watch::Sender<()>,
    pub(crate) client: Client,
}

/// A client that acts for the sender of a request, in the vhost that the query names.
pub(crate) struct Caller(pub(crate) Client);

/// Who has connected, before a login.
pub(crate) struct Visitor {
    pub(crate) web: Arc<Web>,
    peer: Peer,
    pub(crate) vhost: String,
    /// What the request has shown.
    pub(crate) credentials: Credentials,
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

#[derive(Deserialize)]
struct InVhost {
    vhost: Option<String>,
}

impl FromRequestParts<Arc<Web>> for Visitor {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        let Some(ConnectInfo(peer)) = parts.extensions.get::<ConnectInfo<Peer>>().cloned() else {
            return Err(Problem::new(Reason::Internal, "the request has no connection"));
        };
        let InVhost { vhost } =
            serde_html_form::from_str(parts.uri.query().unwrap_or_default()).map_err(Problem::invalid)?;
        Ok(Self {
            web: web.clone(),
            credentials: peer.credentials(&parts.headers),
            peer,
            vhost: vhost.unwrap_or_else(|| "/".to_owned()),
        })
    }
}

impl FromRequestParts<Arc<Web>> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Self> {
        Visitor::from_request_parts(parts, web)
            .await?
            .login()
            .await
            .map(Self)
    }
}

impl Visitor {
    /// A client that is shared with the caller's other requests.
    pub(crate) async fn login(&self) -> Result<Client> {
        let key = self.check().await?;
        let mut clients = self.web.clients.0.lock();
        let client = match clients.remove(&key) {
            Some((client, _)) => client,
            None => self.new_client(&key, |relay| relay)?,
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

    /// A client for one stream or WebSocket.
    pub(crate) async fn login_alone(&self) -> Result<OwnClient> {
        let (alive, ended) = watch::channel(());
        let client = self.new_client(&self.check().await?, move |mut relay| {
            let ((near, mut far), mut ended) = (tokio::io::duplex(BUFFER_BYTES), ended.clone());
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = ended.changed() => {}
                    _ = tokio::io::copy_bidirectional(&mut far, &mut relay) => {}
                }
            });
            near
        })?;
        Ok(OwnClient {
            _alive: alive,
            client,
        })
    }

    /// This node's handle for the caller, for reads that any node serves.
    pub(crate) async fn broker(&self) -> Result<Broker> {
        Ok(Box::pin(self.web.broker.login(&self.credentials, self.peer.origin)).await?)
    }

    /// This node checks the credentials first, so that wrong ones cost no connection, and no body is read for them.
    async fn check(&self) -> Result<Key> {
        self.broker().await?;
        let (user, secret) = match &self.credentials {
            Credentials::Password(user, password) => (Some(user.clone()), Some(password.0.clone())),
            Credentials::Token(token) => (None, Some(token.0.clone())),
            Credentials::None | Credentials::Certificate(_) | Credentials::Foreign => (None, None),
        };
        Ok(Key {
            ip: self.peer.origin.address.ip(),
            certificate_name: self.peer.certificate_name.clone(),
            user,
            secret,
            vhost: self.vhost.clone(),
        })
    }

    fn new_client(
        &self,
        key: &Key,
        wrap: impl Fn(DuplexStream) -> DuplexStream + Clone + Send + Sync + 'static,
    ) -> Result<Client> {
        let broker = self.web.broker.clone();
        let client = RelayedClient {
            address: self.peer.origin.address,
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
            let (broker, client, wrap) = (broker.clone(), client.clone(), wrap.clone());
            async move { broker.open_relay(&address, client).await.map(wrap) }
        };
        Ok(builder.connector(connect).connect_lazy()?)
    }
}

/// Fails unless the vhost exists and the caller may use it.
pub(crate) async fn existing_vhost(broker: &Broker, name: &str) -> Result<VhostName> {
    let vhost = VhostName::new(name).map_err(|error| Problem::invalid(format_args!("vhost: {error}")))?;
    broker.check_vhost(&vhost).await?;
    Ok(vhost)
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
