//! Coalesces small writes into one.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Maximum bytes that are held back.
const HELD_BYTES_MAX: usize = 32 << 10;

/// A connection that buffers small writes until the other ready tasks have run, like `TCP_CORK` without its
/// timer.
///
/// HTTP/2 flushes after nearly every frame. Without corking, the confirms and deliveries of one log entry
/// would arrive one by one. So would the publishes and acks that follow them, which would then take several
/// consensus rounds instead of one.
///
/// A flush returns at once and is performed later. The task is woken for it and must then read or flush, as
/// an HTTP/2 driver does on every wake-up. That call returns any write error. A shutdown writes everything
/// first.
#[derive(Debug)]
pub struct Cork<IO> {
    io: BufWriter<IO>,
    /// A flush has returned but is not performed yet.
    owed: bool,
    turn: Arc<Turn>,
}

/// A waker that fires after the other ready tasks have run.
#[derive(Debug, Default)]
struct Turn {
    has_come: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<IO: AsyncWrite + Unpin> Cork<IO> {
    /// Over a connection that one task both reads and writes.
    pub fn new(io: IO) -> Self {
        Self {
            io: BufWriter::with_capacity(HELD_BYTES_MAX, io),
            owed: false,
            turn: Arc::default(),
        }
    }

    /// Performs a deferred flush once the other tasks have run.
    fn poll_owed(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.owed {
            self.turn.task.register(cx.waker());
            if self.turn.has_come.load(Ordering::Acquire) {
                ready!(Pin::new(&mut self.io).poll_flush(cx))?;
                self.owed = false;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for Cork<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Received data is read even if the peer accepts no writes or is gone.
        match Pin::new(&mut self.io).poll_read(cx, buffer) {
            Poll::Pending => {
                ready!(self.poll_owed(cx))?;
                Poll::Pending
            }
            read => read,
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Cork<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.io.buffer().is_empty() {
            return Pin::new(&mut self.io).poll_flush(cx);
        }
        if !self.owed {
            self.owed = true;
            self.turn.has_come.store(false, Ordering::Release);
            // `yield_now` fires its waker after the ready tasks have run. Give it the `Turn` waker instead of
            // this task's.
            let turn = Waker::from(Arc::clone(&self.turn));
            if pin!(tokio::task::yield_now())
                .poll(&mut Context::from_waker(&turn))
                .is_ready()
            {
                turn.wake();
            }
        }
        self.poll_owed(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    async fn send(cork: &mut Cork<DuplexStream>, bytes: &[u8]) {
        cork.write_all(bytes).await.unwrap();
        cork.flush().await.unwrap();
    }

    #[tokio::test]
    async fn what_is_flushed_in_one_turn_leaves_together_while_the_answer_is_awaited() {
        let (near, mut far) = duplex(64);
        let mut cork = Cork::new(near);
        let mut read = [0; 8];
        for _ in 0..2 {
            send(&mut cork, b"ab").await;
            send(&mut cork, b"cd").await;
            assert!(far.read(&mut read).now_or_never().is_none());
            let answer = async {
                assert_eq!(far.read(&mut read).await.unwrap(), 4);
                far.write_u8(7).await.unwrap();
            };
            assert_eq!(tokio::join!(cork.read_u8(), answer).0.unwrap(), 7);
        }
    }

    #[tokio::test]
    async fn small_and_large_writes_arrive_in_order_at_a_slow_reader_before_the_end() {
        let (near, mut far) = duplex(100);
        let sizes = [
            1,
            HELD_BYTES_MAX,
            300,
            HELD_BYTES_MAX - 1,
            2,
            3 * HELD_BYTES_MAX,
            5,
        ];
        let parts: Vec<_> = (0..).zip(sizes).map(|(byte, size)| vec![byte; size]).collect();
        let write = async {
            let mut cork = Cork::new(near);
            for part in &parts {
                send(&mut cork, part).await;
            }
            cork.shutdown().await.unwrap();
        };
        let mut read = Vec::new();
        tokio::join!(write, far.read_to_end(&mut read)).1.unwrap();
        assert_eq!(read, parts.concat());
    }

    #[tokio::test]
    async fn last_words_are_read_and_a_failed_write_is_told() {
        let (near, mut far) = duplex(64);
        let mut cork = Cork::new(near);
        far.write_u8(7).await.unwrap();
        drop(far);
        send(&mut cork, b"ab").await;
        tokio::task::yield_now().await;
        assert_eq!(cork.read_u8().await.unwrap(), 7);
        assert_eq!(cork.flush().await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
