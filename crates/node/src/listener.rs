//! A TCP listener that limits its open connections, so that clients cannot use up the node's file descriptors.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Least time between two warnings of one listener.
const WARN_EVERY: Duration = Duration::from_secs(10);
/// The pause after `accept` failed, which it may go on doing.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Accepts connections up to a limit, and closes further ones at once.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    connections_max: usize,
    free: Arc<Semaphore>,
    warned_at: Option<Instant>,
}

/// A connection that counts against its listener's limit until it is dropped.
#[derive(Debug)]
pub struct Accepted {
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
}

impl Listener {
    /// Keeps at most `connections_max` connections of `tcp` open.
    #[must_use]
    pub fn new(tcp: TcpListener, connections_max: usize) -> Self {
        Self {
            tcp,
            connections_max,
            free: Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS))),
            warned_at: None,
        }
    }

    /// A listener on another port whose connections count against the same limit.
    #[must_use]
    pub fn sharing_limit(&self, tcp: TcpListener) -> Self {
        Self {
            tcp,
            connections_max: self.connections_max,
            free: Arc::clone(&self.free),
            warned_at: None,
        }
    }

    /// Where it is bound.
    ///
    /// # Errors
    ///
    /// If the system cannot tell.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// How many connections count against its limit.
    #[must_use]
    pub fn open(&self) -> usize {
        self.connections_max.min(Semaphore::MAX_PERMITS) - self.free.available_permits()
    }

    /// The next connection within the limit, and where it comes from. Cancel-safe.
    pub async fn accept(&mut self) -> (Accepted, SocketAddr) {
        loop {
            let (stream, from) = match self.tcp.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.warn(format_args!("cannot accept a connection: {error}"));
                    tokio::time::sleep(RETRY_AFTER).await;
                    continue;
                }
            };
            if let Ok(_permit) = Arc::clone(&self.free).try_acquire_owned() {
                // It fails only on a connection that has ended, which the first read shows.
                let _ = stream.set_nodelay(true);
                return (Accepted { stream, _permit }, from);
            }
            let max = self.connections_max;
            self.warn(format_args!(
                "closing new connections: {max} are open, which is the limit; raise the limit of open files (ulimit -n)"
            ));
        }
    }

    fn warn(&mut self, what: std::fmt::Arguments<'_>) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                port = self.local_addr().ok().map(|address| address.port()),
                "{what}"
            );
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
