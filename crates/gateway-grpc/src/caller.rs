//! Authenticates a call and determines its vhost.
//!
//! A call is authenticated before any of its body is read. The connection caches the login, so a password is
//! checked only once.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, Fuse, FusedFuture as _, FutureExt as _};
use percent_encoding::percent_decode;
use quorate_http2::Cork;
use quorate_node::access::{Credentials, Origin};
use quorate_node::connection::Registration;
use quorate_node::environment::Connection;
use quorate_node::types::{Role, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1::VHOST_METADATA_KEY;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderValue, header};
use tonic::transport::server::Connected;
use tonic::{Request, Status};
use tower::Service;

use crate::addresses::Addresses;
use crate::error::{self, invalid};

/// Maximum cached logins per connection, and vhosts per login. A proxy may carry more, which are then checked
/// again.
const REMEMBERED_MAX: usize = 16;
/// How often a connection checks that its logins are still valid.
const RECHECK_EVERY: Duration = Duration::from_millis(200);
/// After a login is revoked, the connection's streams have this long to report the reason before it closes.
const CLOSE_AFTER: Duration = Duration::from_millis(400);

/// A connection and its client's logins. It is closed when one of them is revoked.
pub(crate) struct Socket {
    io: Cork<Connection>,
    client: Arc<Client>,
    revoked: Fuse<BoxFuture<'static, ()>>,
}

/// The other end of a connection.
pub(crate) struct Client {
    origin: Origin,
    certificate_name: Option<String>,
    /// By the `authorization` metadata.
    callers: Mutex<BTreeMap<Option<HeaderValue>, Arc<Caller>>>,
    has_logged_in: Notify,
}

/// One login on one connection. As an extension of a request, it is that request's.
pub(crate) struct Caller {
    pub(crate) broker: Broker,
    registrations: Mutex<BTreeMap<VhostName, Registration>>,
}

impl Socket {
    pub(crate) fn new(
        io: Connection,
        protocol: &'static str,
        address: SocketAddr,
        certificate_name: Option<String>,
    ) -> Self {
        let client = Arc::new(Client {
            origin: Origin { protocol, address },
            certificate_name,
            callers: Mutex::default(),
            has_logged_in: Notify::new(),
        });
        Self {
            io: Cork::new(io),
            revoked: client.clone().revoked().boxed().fuse(),
            client,
        }
    }
}

impl Client {
    async fn revoked(self: Arc<Self>) {
        self.has_logged_in.notified().await;
        let has_ended = |caller: &Arc<Caller>| {
            caller.broker.user().is_some() && caller.broker.require_role(Role::User).is_err()
        };
        while !lock(&self.callers).values().any(has_ended) {
            tokio::time::sleep(RECHECK_EVERY).await;
        }
        tokio::time::sleep(CLOSE_AFTER).await;
    }

    fn remembered(&self, authorization: &Option<HeaderValue>) -> Option<Arc<Caller>> {
        let caller = lock(&self.callers).get(authorization).cloned();
        caller.filter(|caller| caller.broker.is_login_current())
    }

    async fn login(
        &self,
        broker: &Broker,
        authorization: Option<HeaderValue>,
    ) -> Result<Arc<Caller>, BrokerError> {
        let credentials = Credentials::from_authorization(
            authorization.as_ref().map(HeaderValue::as_bytes),
            self.certificate_name.as_deref(),
        );
        let broker = broker.login(&credentials, self.origin).await?;
        if let Some(caller) = self.remembered(&authorization) {
            return Ok(caller);
        }
        if broker.user().is_some() {
            self.has_logged_in.notify_one();
        }
        let caller = Arc::new(Caller {
            broker,
            registrations: Mutex::default(),
        });
        insert_bounded(&mut lock(&self.callers), authorization, caller.clone());
        Ok(caller)
    }
}

impl Caller {
    pub(crate) fn of(extensions: &http::Extensions) -> Result<Arc<Self>, Status> {
        extensions
            .get()
            .cloned()
            .ok_or_else(|| Status::internal("the call was not logged in"))
    }

    /// The caller's handle.
    pub(crate) fn broker<T>(request: &Request<T>) -> Result<Broker, Status> {
        Ok(Self::of(request.extensions())?.broker.clone())
    }

    /// The caller's handle, and the vhost that the call names: `/` if it names none.
    pub(crate) fn in_vhost<T>(
        request: &Request<T>,
    ) -> impl Future<Output = Result<(Broker, VhostName), Status>> + use<T> {
        let (caller, addresses) = (Self::of(request.extensions()), Addresses::of(request));
        let vhost = request.metadata().get(VHOST_METADATA_KEY).map_or_else(
            || Ok(VhostName::default()),
            |name| decode(name.as_encoded_bytes()),
        );
        async move {
            let caller = caller?;
            let vhost = async { caller.enter(vhost?).await }.await;
            Ok((
                caller.broker.clone(),
                vhost.map_err(|error| error::status(&error, &addresses))?,
            ))
        }
    }

    /// A user's connection counts against the quotas from its first call in a vhost.
    async fn enter(&self, vhost: VhostName) -> Result<VhostName, BrokerError> {
        self.broker.check_vhost(&vhost).await?;
        let mut registrations = lock(&self.registrations);
        if !registrations.contains_key(&vhost) {
            insert_bounded(
                &mut registrations,
                vhost.clone(),
                self.broker.register(vhost.clone(), String::new())?,
            );
        }
        Ok(vhost)
    }
}

fn decode(vhost: &[u8]) -> Result<VhostName, BrokerError> {
    let name = percent_decode(vhost)
        .decode_utf8()
        .map_err(|_| invalid("vhost", "must be percent-encoded UTF-8"))?;
    VhostName::new(&name).map_err(|error| invalid("vhost", error.to_string()))
}

fn insert_bounded<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: V) {
    if map.len() >= REMEMBERED_MAX {
        map.pop_last();
    }
    map.insert(key, value);
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A service in front of all others. Health and reflection need no login.
#[derive(Clone)]
pub(crate) struct LogIn<S> {
    pub(crate) broker: Broker,
    pub(crate) inner: S,
}

impl<S> Service<http::Request<Body>> for LogIn<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let client = request.extensions().get::<Arc<Client>>().cloned();
        let Some(client) = client.filter(|_| !request.uri().path().starts_with("/grpc.")) else {
            return Either::Left(self.inner.call(request));
        };
        let authorization = request.headers_mut().remove(header::AUTHORIZATION);
        if let Some(caller) = client.remembered(&authorization) {
            request.extensions_mut().insert(caller);
            return Either::Left(self.inner.call(request));
        }
        let fresh = self.clone();
        let mut ready = std::mem::replace(self, fresh);
        Either::Right(Box::pin(async move {
            match client.login(&ready.broker, authorization).await {
                Ok(caller) => {
                    request.extensions_mut().insert(caller);
                    ready.inner.call(request).await
                }
                Err(error) => Ok(error::status(&error, &Addresses::default()).into_http()),
            }
        }))
    }
}

impl Connected for Socket {
    type ConnectInfo = Arc<Client>;

    fn connect_info(&self) -> Arc<Client> {
        self.client.clone()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.revoked.is_terminated() || self.revoked.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
