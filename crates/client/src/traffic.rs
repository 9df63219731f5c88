//! Records when the bytes of a connection move, so that a slow transfer is not taken for silence.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// Bytes count as a transfer in steps of this many. A socket takes smaller writes for long, also if the node is gone.
const STEP_BYTES: u64 = 16 << 10;
/// The longest time for which a transfer explains silence. Written bytes wait in buffers, and the node responds only when it has
/// received half a flow-control window.
const BUFFERED_MAX: Duration = Duration::from_secs(12);
const TRANSFER_MAX: Duration = Duration::from_secs(600);

/// The time allowed for this many bytes: at 1 Mbit/s they reach the leader, and from there three other nodes.
pub(crate) fn transfer_time(bytes: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(32)).min(TRANSFER_MAX)
}

/// The traffic of one connection.
#[derive(Debug)]
pub(crate) struct Traffic {
    times: Mutex<Times>,
    /// Of all connections of the client.
    transferred_bytes: Arc<AtomicU64>,
}

#[derive(Debug)]
struct Times {
    read_at: Instant,
    busy_until: Instant,
    /// Since the last step.
    step_bytes: u64,
}

/// A connection that records its traffic.
pub(crate) struct Recorded<IO>(pub(crate) IO, pub(crate) Arc<Traffic>);

impl Traffic {
    pub(crate) fn new(transferred_bytes: Arc<AtomicU64>) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            times: Mutex::new(Times {
                read_at: now,
                busy_until: now,
                step_bytes: 0,
            }),
            transferred_bytes,
        })
    }

    /// When the last byte arrived.
    pub(crate) fn read_at(&self) -> Instant {
        self.lock().read_at
    }

    /// Until when a slow link may be busy with the recent transfers.
    pub(crate) fn busy_until(&self) -> Instant {
        self.lock().busy_until
    }

    fn record(&self, bytes: usize, is_read: bool) -> usize {
        let (mut times, now) = (self.lock(), Instant::now());
        if is_read {
            times.read_at = now;
        }
        times.step_bytes += bytes as u64;
        if times.step_bytes >= STEP_BYTES {
            let step = std::mem::take(&mut times.step_bytes);
            times.busy_until = (times.busy_until.max(now) + transfer_time(step)).min(now + BUFFERED_MAX);
            self.transferred_bytes.fetch_add(step, Relaxed);
        }
        bytes
    }

    fn lock(&self) -> MutexGuard<'_, Times> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Recorded<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(cx, buffer))?;
        self.1.record(buffer.filled().len() - before, true);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Recorded<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(cx, bytes);
        written.map_ok(|bytes| self.1.record(bytes, false))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write_vectored(cx, slices);
        written.map_ok(|bytes| self.1.record(bytes, false))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
