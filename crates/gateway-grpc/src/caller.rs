//! Authenticates a call and determines its vhost.
//!
//! A call is authenticated before any of its body is read. The connection caches the login, so a password is
//! checked only once.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, FusedFuture as _, FutureExt as _};
use http_body_util::BodyExt as _;
use percent_encoding::percent_decode;
use quorate_http2::Cork;
use quorate_node::access::LOGIN_BYTES_MAX;
use quorate_node::connection::{LoggedIn, Logins};
use quorate_node::memory::Use;
use quorate_node::panics::{Adopted, Scope, Scoped};
use quorate_node::socket::{ChargedBody, Control, Socket};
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
use crate::silence;

/// How often a connection checks that its logins are still valid.
const RECHECK_EVERY: Duration = Duration::from_millis(200);
/// After a login is revoked, the connection's streams have this long to report the reason before it closes.
const CLOSE_AFTER: Duration = Duration::from_millis(400);

/// A socket and its client's logins. It is closed when the client is silent, its last login is revoked, or a call
/// outlasts the revocation of its login.
pub(crate) struct Connection {
    io: Cork<Socket>,
    client: Arc<Client>,
    ended: Fuse<BoxFuture<'static, ()>>,
    /// tonic spawns the task of a connection, which begins with a read or a write.
    task: Option<Adopted>,
}

/// The other end of a connection.
pub(crate) struct Client {
    logins: Arc<Logins>,
    socket: Arc<Control>,
    has_logged_in: Notify,
}

/// The login of a call, as an extension of its request.
#[derive(Clone)]
pub(crate) struct Caller(pub(crate) Arc<LoggedIn>);

impl Connection {
    pub(crate) fn new(broker: &Broker, socket: Socket) -> Self {
        socket.control().set_multiplexed(true);
        let client = Arc::new(Client {
            logins: Arc::new(Logins::new(broker.for_socket(&socket))),
            socket: socket.control().clone(),
            has_logged_in: Notify::new(),
        });
        let watched = client.clone();
        let ended = async move {
            tokio::select! {
                biased;
                () = watched.revoked() => {}
                () = silence::of_client(&watched.socket) => {}
            }
        };
        Self {
            io: Cork::new(socket),
            ended: ended.boxed().fuse(),
            client,
            task: None,
        }
    }

    fn io(&mut self) -> Pin<&mut Cork<Socket>> {
        self.task
            .get_or_insert_with(|| Scope::of(&self.client.socket).adopt_task());
        Pin::new(&mut self.io)
    }
}

impl Client {
    async fn revoked(&self) {
        self.has_logged_in.notified().await;
        loop {
            tokio::time::sleep(RECHECK_EVERY).await;
            let revoked = self.logins.remove_revoked();
            if revoked.is_empty() {
                continue;
            }
            tokio::time::sleep(CLOSE_AFTER).await;
            if !self.logins.has_user() || revoked.iter().any(|login| login.strong_count() > 0) {
                return;
            }
        }
    }

    async fn login(
        &self,
        logins: &Logins,
        path: &str,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, BrokerError> {
        // The set-up may add users or require logins. It needs a leader, so the cluster can be repaired meanwhile, by callers
        // whom it admits already.
        if logins.anonymous().is_starting() && !path.starts_with("/quorate.v1.Cluster/") {
            return Err(BrokerError::Starting);
        }
        let login = match path {
            "/quorate.v1.Broker/Settle" => logins.login_to_settle(authorization).await,
            _ => logins.login(authorization).await,
        };
        let login = match login {
            // The status of a node that waits to be added is open to all, and shows an operator why it cannot check a login.
            Err(error @ BrokerError::NotCurrent) if path == "/quorate.v1.Cluster/Status" => {
                let anonymous = logins.anonymous();
                anonymous.require_role(Role::User).map_err(|_| error)?;
                Arc::new(anonymous.clone().into())
            }
            login => login?,
        };
        if login.broker.user().is_some() {
            self.has_logged_in.notify_one();
        }
        Ok(Caller(login))
    }
}

impl Caller {
    pub(crate) fn of(extensions: &http::Extensions) -> Result<Self, Status> {
        extensions
            .get()
            .cloned()
            .ok_or_else(|| Status::internal("the call was not logged in"))
    }

    /// The caller's handle.
    pub(crate) fn broker<T>(request: &Request<T>) -> Result<Broker, Status> {
        Ok(Self::of(request.extensions())?.0.broker.clone())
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
            let Caller(caller) = caller?;
            let vhost = async {
                let vhost = vhost?;
                caller.enter(&vhost).await.map(|()| vhost)
            }
            .await;
            Ok((
                caller.broker.clone(),
                vhost.map_err(|error| error::status(&error, &addresses))?,
            ))
        }
    }
}

fn decode(vhost: &[u8]) -> Result<VhostName, BrokerError> {
    let name = percent_decode(vhost)
        .decode_utf8()
        .map_err(|_| invalid("vhost", "must be percent-encoded UTF-8"))?;
    VhostName::new(&name).map_err(|error| invalid("vhost", error.to_string()))
}

/// A service in front of all others: logs a call in, and counts its response against the connection's memory. Health and
/// reflection need no login, so each of their calls reserves memory instead.
#[derive(Clone)]
pub(crate) struct LogIn<S>(pub(crate) S);

impl<S> Service<http::Request<Body>> for LogIn<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Scoped<BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let fresh = self.clone();
        let mut ready = std::mem::replace(self, fresh);
        let client = request
            .extensions()
            .get::<Arc<Client>>()
            .cloned()
            .expect("every connection has its client");
        let scope = Scope::of(&client.socket);
        scope.around(Box::pin(async move {
            client.socket.note_request();
            // Over TLS a browser speaks HTTP/2, and adds its certificate for any page. A page cannot set this type.
            let content_type = request.headers().get(header::CONTENT_TYPE);
            if !content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
                let mut response =
                    Status::invalid_argument("content-type must be application/grpc").into_http();
                *response.status_mut() = http::StatusCode::UNSUPPORTED_MEDIA_TYPE;
                return Ok(response);
            }
            let account = client.socket.account().clone();
            let authorization = request.headers_mut().remove(header::AUTHORIZATION);
            let admitted = if request.uri().path().starts_with("/grpc.") {
                account.try_reserve(Use::Work, LOGIN_BYTES_MAX).map(Some)
            } else {
                let uri = request.uri().clone();
                let logins = client.logins.of_request(request.headers());
                let caller = client
                    .login(
                        logins,
                        uri.path(),
                        authorization.as_ref().map(HeaderValue::as_bytes),
                    )
                    .await;
                caller
                    .map(|caller| request.extensions_mut().insert(caller))
                    .map(|_| None)
            };
            let caller = request.extensions().get::<Caller>().cloned();
            Ok(match admitted {
                Ok(held) => ready.0.call(request).await?.map(|body| {
                    // The call holds its login until its response ends.
                    let body = Scope::current().around(body);
                    Body::new(ChargedBody::new(body, account, held).map_err(move |status| {
                        let _ = &caller;
                        status
                    }))
                }),
                Err(error) => error::status(&error, &Addresses::default()).into_http(),
            })
        }))
    }
}

impl Connected for Connection {
    type ConnectInfo = Arc<Client>;

    fn connect_info(&self) -> Arc<Client> {
        self.client.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ended.is_terminated() || self.ended.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        self.io().poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write_vectored(context, slices)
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
