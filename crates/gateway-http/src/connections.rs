//! HTTP on a node's listener, for the health port and for the HTTP API.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request, header};
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use quorate_node::access::Credentials;
use quorate_node::connection::{LoggedIn, Logins};
use quorate_node::listener::{Listener, Opening, Task};
use quorate_node::memory::{ALLOWANCE_BYTES, Charge, Use};
use quorate_node::panics::Scope;
use quorate_node::socket::{Buffered, ChargedBody, Control, LOGIN_WITHIN, Receipt, ReceiptBody, Socket};
use quorate_node::{Broker, BrokerError};
use tower::ServiceExt as _;

use crate::browsers::{Guard, UnknownHost};

/// How long a client may take for the head of a request, including the idle time before it.
const HEAD_WITHIN: Duration = Duration::from_secs(30);
/// Maximum bytes of a request's head without authentication: a URL has up to 64 KiB.
const HEAD_BYTES_MAX: usize = 2 * ALLOWANCE_BYTES;
/// A socket without a login takes no further request this long before the node closes it, so that none is cut off.
const LAST_REQUEST_BEFORE: Duration = Duration::from_secs(3);
/// Concurrent requests of an HTTP/2 connection.
const STREAMS_MAX: u32 = 100;
/// Interval and timeout of HTTP/2 pings.
const PING_EVERY: Duration = Duration::from_secs(10);

/// The head of the first request.
const OPENING: Opening = Opening {
    is_complete: Some(|bytes| {
        bytes.len() >= 4096
            || !bytes[0].is_ascii_uppercase()
            || bytes.ends_with(b"\n\n")
            || bytes.windows(3).any(|end| end == b"\n\r\n")
    }),
    needs_tls: b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nthis port needs TLS; use https://\n",
};

/// The sender of a request. Handlers get it as an extension of the request.
pub struct Client {
    /// The logins that count for its request.
    pub logins: Arc<Logins>,
    /// Its socket.
    pub socket: Arc<Control>,
    unknown_host: UnknownHost,
}

/// What the requests of a socket share.
struct Served {
    logins: Arc<Logins>,
    socket: Arc<Control>,
    router: Router,
    guard: Arc<Guard>,
}

/// The memory of a request, as its extension. It counts until the handler has responded.
#[derive(Clone, Default)]
pub struct RequestMemory(Arc<Mutex<Vec<Charge>>>);

/// Spawns the requests of an HTTP/2 connection, in its scope.
#[derive(Clone)]
struct Executor(Scope);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        tokio::spawn(self.0.clone().around(Box::pin(request)));
    }
}

impl RequestMemory {
    /// Adds a charge.
    pub fn hold(&self, charge: Charge) {
        self.0.lock().push(charge);
    }
}

impl Client {
    /// The login of a request: by its `Authorization` header, or else by the certificate.
    ///
    /// # Errors
    ///
    /// If the login is refused, or this node cannot check it.
    pub async fn login(&self, headers: &HeaderMap) -> Result<Arc<LoggedIn>, BrokerError> {
        self.logins.login(authorization(headers)).await
    }

    /// A login with credentials that come after the head of the request, as in a WebSocket's message.
    ///
    /// # Errors
    ///
    /// As [`login`](Self::login).
    pub async fn login_later(&self, credentials: &Credentials) -> Result<Broker, BrokerError> {
        self.unknown_host
            .check(credentials)
            .map_err(BrokerError::AccessRefused)?;
        self.logins.anonymous().login(credentials).await
    }
}

/// The value of the `Authorization` header.
#[must_use]
pub fn authorization(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes)
}

/// Serves a router until `shutdown` resolves and the in-flight requests finish.
#[inline(never)]
pub fn serve_router(
    listener: Listener,
    broker: Broker,
    router: Router,
    guard: Guard,
    shutdown: Task,
) -> Task {
    let guard = Arc::new(guard);
    let shutdown = shutdown.shared();
    let stop = Box::pin(shutdown.clone());
    let serve = move |broker, socket| -> Task {
        Box::pin(serve_socket(
            broker,
            socket,
            router.clone(),
            guard.clone(),
            Box::pin(shutdown.clone()),
        ))
    };
    broker.serve(listener.with_opening(OPENING), "http", stop, Box::new(serve))
}

/// The socket of a request that switches the protocol, once the response is written. None if the client has gone.
pub async fn upgraded(upgrade: OnUpgrade) -> Option<Buffered> {
    // Discarded: the client has gone.
    let parts = auto::upgrade::downcast::<TokioIo<Socket>>(upgrade.await.ok()?).ok()?;
    let mut socket = Buffered::new(parts.io.into_inner());
    socket.control().set_multiplexed(false);
    socket.input.extend_from_slice(&parts.read_buf);
    Some(socket)
}

async fn serve_socket(broker: Broker, socket: Socket, router: Router, guard: Arc<Guard>, shutdown: Task) {
    let control = socket.control().clone();
    control.set_multiplexed(true);
    let logins = Arc::new(Logins::new(broker));
    let served = Arc::new(Served {
        logins: logins.clone(),
        socket: control.clone(),
        router,
        guard,
    });
    let service = hyper::service::service_fn(move |request| respond(served.clone(), request));
    // A socket without a login is not read beyond its allowance, so a longer head would get no response.
    let head_bytes_max = match control.account().needs_login() {
        true => ALLOWANCE_BYTES,
        false => HEAD_BYTES_MAX,
    };
    let mut builder = auto::Builder::new(Executor(Scope::of(&control)));
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_WITHIN)
        .max_buf_size(head_bytes_max);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_EVERY);
    let mut connection =
        std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(socket), service));
    let without_login = async {
        tokio::time::sleep(LOGIN_WITHIN - LAST_REQUEST_BEFORE).await;
        while !control.account().needs_login() && logins.remove_revoked().is_empty() {
            tokio::time::sleep(LAST_REQUEST_BEFORE).await;
        }
    };
    tokio::select! {
        _ = &mut connection => return,
        () = shutdown => {}
        () = without_login => {}
    }
    connection.as_mut().graceful_shutdown();
    #[expect(clippy::let_underscore_must_use, reason = "an error is the client's")]
    let _ = connection.await;
}

async fn respond(
    served: Arc<Served>,
    mut request: Request<Incoming>,
) -> Result<axum::response::Response<ReceiptBody<ChargedBody<Body>>>, Infallible> {
    // The head is parsed, and whoever reads the body charges it.
    served.socket.note_request();
    served.socket.consume_input();
    let account = served.socket.account().clone();
    account.wait_for_space(Use::Output, ALLOWANCE_BYTES / 2).await;
    let logins = served.logins.of_request(request.headers()).clone();
    let mut response = match served.guard.admit(&request, &logins) {
        Ok((unknown_host, headers)) => {
            let memory = RequestMemory::default();
            request.extensions_mut().insert(Arc::new(Client {
                logins,
                socket: served.socket.clone(),
                unknown_host,
            }));
            request.extensions_mut().insert(memory.clone());
            headers.add_to(served.router.clone().oneshot(request).await?)
        }
        Err(response) => *response,
    };
    let receipt = response.extensions_mut().remove::<Receipt>();
    Ok(response.map(|body| ReceiptBody::new(ChargedBody::new(body, account, None), receipt)))
}
