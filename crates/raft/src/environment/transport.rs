//! The transport between nodes: TCP, or a replacement in tests.
//!
//! gRPC over HTTP/2 runs on any [`Connection`], so the layers above (the peer service, forwarding, deadlines,
//! keep-alive) are the same on an in-memory network.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt as _};
use hyper_util::rt::TokioIo;
use quorate_http2::names;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::server::Connected;

use crate::election::adaptive_timeout::AdaptiveTimeout;
use crate::members::transition::Transition;
use crate::network::traffic::{Traffic, Watched};

/// The most bytes that a socket holds before it has sent them. Its writes then follow the link, which shows that a transfer moves, and
/// a small request does not wait behind megabytes.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Makes the connections between nodes.
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Connects to a `host:port`. [`ConnectionRefused`](io::ErrorKind::ConnectionRefused) must mean that the
    /// host is up and the port is closed, because a node then considers the process there dead.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>>;
    /// Waits until the name in a `host:port` has been looked up once. The timeout of a connect starts after that.
    fn resolve(&self, _address: &str) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Listens. Port 0 picks one.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Listener>>;
    /// Whether this node's certificate has expired. Open connections then go on, and new ones are refused.
    fn is_certificate_expired(&self) -> bool {
        false
    }
    /// Succeeds if the node at a `host:port` has a node certificate or the same newest secret as this node, or if this node asks for neither.
    fn prove(&self, _address: &str) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Whether this node's links still use former secrets, and the node at a `host:port` has none of those.
    fn lacks_former_secret(&self, _address: &str) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
    /// The names of this node's secrets, the newest first, if it has certificates. Nodes then compare the names, because a
    /// [proof](Self::prove) shows no secret.
    fn secret_names(&self) -> Vec<String> {
        Vec::new()
    }
    /// A transport that also dials nodes which lack this node's secret. It is only for `Hello`, and its answers prove nothing. None if
    /// this one asks for no secret.
    fn lenient(&self) -> Option<Arc<dyn Transport>> {
        None
    }
    /// Whether the [lenient](Self::lenient) transport has former secrets, which a node that has joined later lacks.
    fn has_retired_secrets(&self) -> bool {
        false
    }
    /// The address of a member of some cluster, if it has called without the secret in the last seconds.
    fn refused_member(&self) -> Option<IpAddr> {
        None
    }
    /// None if no node of this network can have an older release.
    fn transition(&self) -> Option<&Transition> {
        None
    }
}

/// The result of [`Transport::listen`]. Dropping it stops listening.
pub struct Listener {
    /// Where it is bound.
    pub address: SocketAddr,
    /// Accepted connections. An error concerns one connection, not the listener.
    pub incoming: BoxStream<'static, io::Result<Connection>>,
}

/// A reliable stream of bytes in both directions.
pub struct Connection {
    stream: Box<dyn Stream>,
    is_allowed: Option<Box<dyn Fn() -> bool + Send>>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Connection {
    /// Over any stream.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            is_allowed: None,
        }
    }

    /// Reads and writes fail once `is_allowed` returns false.
    #[must_use]
    pub fn only_while(self, is_allowed: impl Fn() -> bool + Send + 'static) -> Self {
        Self {
            is_allowed: Some(Box::new(is_allowed)),
            ..self
        }
    }

    fn allowed_stream(&mut self) -> io::Result<Pin<&mut Box<dyn Stream>>> {
        match self.is_allowed.as_ref().is_none_or(|is_allowed| is_allowed()) {
            true => Ok(Pin::new(&mut self.stream)),
            false => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.allowed_stream()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.allowed_stream()?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.allowed_stream()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

/// The transport of every real node: TCP, without Nagle's delay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Transport for Tcp {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>> {
        let address = address.to_owned();
        Box::pin(async move {
            let stream = names::connect(&address).await?;
            stream.set_nodelay(true)?;
            // Without it, timeouts only grow more often.
            #[cfg(target_os = "linux")]
            drop(socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX));
            Ok(Connection::new(stream))
        })
    }

    fn resolve(&self, address: &str) -> BoxFuture<'static, ()> {
        let address = address.to_owned();
        Box::pin(async move { names::resolve(&address).await })
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Listener>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            let address = listener.local_addr()?;
            let incoming = TcpListenerStream::new(listener).map(|accepted| {
                let stream = accepted?;
                stream.set_nodelay(true)?;
                Ok(Connection::new(stream))
            });
            Ok(Listener {
                address,
                incoming: incoming.boxed(),
            })
        })
    }
}

/// Adapts a transport to tonic's connector interface.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) transport: Arc<dyn Transport>,
    /// The `host:port`, as it was given: that of the URI may be written otherwise.
    pub(crate) address: String,
    pub(crate) timeout: AdaptiveTimeout,
    pub(crate) traffic: Traffic,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Watched>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Watched>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            this.transport.resolve(&this.address).await;
            let connect = this.transport.connect(&this.address);
            let connected = this.timeout.wait(Duration::ZERO, connect).await;
            let late = |limit| {
                io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("no connection within {limit:.1?}"),
                )
            };
            Ok(TokioIo::new(this.traffic.watch(connected.map_err(late)??)))
        })
    }
}
