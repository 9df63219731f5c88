//! Watches the bytes of a connection between nodes, so that a timeout measures silence and not the length of a transfer.
//!
//! HTTP/2's keep-alive cannot do that: its ping waits behind the data that was sent before, and then times out on a slow link.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::Connected;

use crate::config::KEEPALIVE;
use crate::election::adaptive_timeout::AdaptiveTimeout;
use crate::environment::transport::Connection;

/// A transfer has moved when the connection has taken this many bytes more. The socket's buffer takes smaller writes for long,
/// also if the peer is gone.
const STEP_BYTES: usize = 16 << 10;
/// The longest silence of an open connection. A proxy may need that long to pass on what it has buffered.
const SILENCE_MAX: Duration = Duration::from_secs(24);
/// A connection is suspect after this silence, because a ping is then unanswered.
const SUSPECT_AFTER: Duration = KEEPALIVE.saturating_add(crate::health::SUSPECT_AFTER);
/// A timer that fires this late shows that this process did not run, so the silence may be its own.
const TIMER_LATE: Duration = Duration::from_secs(1);

/// What the connections of one purpose to one address have in common. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Traffic {
    moved_at: Arc<Mutex<Option<Instant>>>,
    is_suspect: Arc<AtomicBool>,
    /// After this time without a byte from the peer and without a step of a transfer, a connection is closed.
    silence: AdaptiveTimeout,
}

/// A connection that fails when it is silent.
pub(crate) struct Watched {
    connection: Connection,
    traffic: Traffic,
    active_at: Instant,
    /// Since the last read.
    written_bytes: usize,
    /// Since the last step.
    step_bytes: usize,
    timer: Pin<Box<Sleep>>,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            moved_at: Arc::default(),
            is_suspect: Arc::default(),
            silence: AdaptiveTimeout::new(2 * KEEPALIVE, SILENCE_MAX),
        }
    }
}

impl Traffic {
    /// When a transfer to the peer last moved.
    pub(crate) fn moved_at(&self) -> Option<Instant> {
        *self.moved_at.lock()
    }

    /// Whether a connection has left a ping unanswered since the last call.
    pub(crate) fn take_suspicion(&self) -> bool {
        self.is_suspect.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn watch(&self, connection: Connection) -> Watched {
        Watched {
            connection,
            traffic: self.clone(),
            active_at: Instant::now(),
            written_bytes: 0,
            step_bytes: 0,
            timer: Box::pin(sleep(SUSPECT_AFTER)),
        }
    }
}

impl Watched {
    fn poll_silence<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            let (now, limit) = (Instant::now(), self.traffic.silence.get());
            if now > self.timer.deadline() + TIMER_LATE {
                self.active_at = now;
            }
            if now >= self.active_at + limit {
                if std::mem::take(&mut self.written_bytes) >= STEP_BYTES {
                    self.traffic.silence.grow();
                }
                let problem = format!("the other node has been silent for {limit:.0?}");
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, problem)));
            }
            let is_suspect = now >= self.active_at + SUSPECT_AFTER;
            self.traffic.is_suspect.fetch_or(is_suspect, Ordering::Relaxed);
            let next = if is_suspect { limit } else { SUSPECT_AFTER };
            self.timer.as_mut().reset(self.active_at + next);
        }
    }

    fn count_write(
        &mut self,
        context: &mut Context<'_>,
        write: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let Poll::Ready(Ok(bytes)) = write else {
            return if write.is_ready() {
                write
            } else {
                self.poll_silence(context)
            };
        };
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        self.step_bytes += bytes;
        if self.step_bytes >= STEP_BYTES {
            (self.step_bytes, self.active_at) = (0, Instant::now());
            *self.traffic.moved_at.lock() = Some(self.active_at);
        }
        write
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.connection).poll_read(context, buffer);
        if read.is_pending() {
            return self.poll_silence(context);
        }
        (self.active_at, self.written_bytes) = (Instant::now(), 0);
        read
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write = Pin::new(&mut self.connection).poll_write(context, bytes);
        self.count_write(context, write)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write = Pin::new(&mut self.connection).poll_write_vectored(context, slices);
        self.count_write(context, write)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.connection).poll_flush(context) {
            Poll::Pending => self.poll_silence(context),
            flushed => flushed,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.connection).poll_shutdown(context) {
            Poll::Pending => self.poll_silence(context),
            closed => closed,
        }
    }
}

impl Connected for Watched {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_transfer_goes_on_and_a_stuck_one_fails() {
        let ((near, mut far), traffic) = (duplex(STEP_BYTES), Traffic::default());
        let reader = tokio::spawn(async move {
            for _ in 0..20 {
                sleep(KEEPALIVE).await;
                far.read_exact(&mut vec![0; STEP_BYTES]).await.unwrap();
            }
            far
        });
        let (mut near, began) = (traffic.watch(Connection::new(near)), Instant::now());
        let error = near.write_all(&vec![0; 30 * STEP_BYTES]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(traffic.moved_at(), Some(began + 20 * KEEPALIVE));
        assert_eq!(began.elapsed(), 22 * KEEPALIVE);
        assert_eq!(traffic.silence.get(), 4 * KEEPALIVE);
        drop(reader);
    }

    #[tokio::test(start_paused = true)]
    async fn small_writes_do_not_keep_a_silent_connection_open() {
        let (near, _far) = duplex(1 << 20);
        let traffic = Traffic::default();
        let (mut input, mut output) = tokio::io::split(traffic.watch(Connection::new(near)));
        tokio::spawn(async move {
            while output.write_all(b"ping").await.is_ok() {
                sleep(KEEPALIVE / 10).await;
            }
        });
        let began = Instant::now();
        input.read_u8().await.unwrap_err();
        assert_eq!(began.elapsed(), 2 * KEEPALIVE);
        assert!(traffic.take_suspicion() && !traffic.take_suspicion());
    }
}
