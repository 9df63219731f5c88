//! HTTP/1.1 on a node's listener, for the health port and for the HTTP API.

use std::io;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::serve::IncomingStream;
use quorate_node::access::{Credentials, Origin};
use quorate_node::listener::{Accepted, Listener, Opening};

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

struct Connections(Listener);

/// The other end of a connection. Handlers get it as `ConnectInfo`.
#[derive(Clone, Debug)]
pub struct Client {
    /// Its protocol and address.
    pub origin: Origin,
    /// The common name of its verified certificate.
    pub certificate_name: Option<String>,
}

impl Client {
    /// The credentials of a request: its `Authorization` header, or else the certificate.
    #[must_use]
    pub fn credentials(&self, headers: &HeaderMap) -> Credentials {
        let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        Credentials::from_authorization(authorization, self.certificate_name.as_deref())
    }
}

/// Serves a router until `shutdown` resolves and the in-flight requests finish.
///
/// # Errors
///
/// When the listener itself fails.
pub async fn serve_router(
    listener: Listener,
    router: Router,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let service = router.into_make_service_with_connect_info::<Client>();
    axum::serve(Connections(listener.with_opening(OPENING)), service)
        .with_graceful_shutdown(shutdown)
        .await
}

impl Connected<IncomingStream<'_, Connections>> for Client {
    fn connect_info(stream: IncomingStream<'_, Connections>) -> Self {
        Self {
            origin: Origin {
                protocol: "http",
                address: *stream.remote_addr(),
            },
            certificate_name: stream.io().certificate_name().map(str::to_owned),
        }
    }
}

impl axum::serve::Listener for Connections {
    type Io = Accepted;
    type Addr = std::net::SocketAddr;

    async fn accept(&mut self) -> (Accepted, Self::Addr) {
        self.0.accept().await
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.0.local_addr()
    }
}
