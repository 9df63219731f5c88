//! A socket with its buffers and heartbeats, for both versions of the protocol.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::BytesMut;
use quorate_tls::Connector;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The least space in the input buffer before a read.
const READ_BYTES: usize = 128 << 10;

/// A socket, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// Connects to `host:port`.
pub async fn dial(address: &str, tls: Option<&Connector>) -> io::Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(match tls {
        Some(tls) => Box::new(Box::pin(tls.connect(address, socket)).await?),
        None => Box::new(socket),
    })
}

pub(crate) struct Socket {
    stream: Box<dyn Stream>,
    pub(crate) input: BytesMut,
    /// Whole frames.
    pub(crate) output: Vec<u8>,
    /// Bytes of `output` that were written.
    written: usize,
    /// The times of heartbeats, and their frame.
    heartbeats: Option<(Interval, &'static [u8])>,
}

impl Socket {
    pub(crate) fn new(stream: Box<dyn Stream>) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: Vec::new(),
            written: 0,
            heartbeats: None,
        }
    }

    /// Sends `frame` four times in each `silence_max`, unless that is zero.
    pub(crate) fn start_heartbeats(&mut self, silence_max: Duration, frame: &'static [u8]) {
        self.heartbeats = (!silence_max.is_zero()).then(|| {
            let period = silence_max / 4;
            let mut ticks = interval_at(Instant::now() + period, period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            (ticks, frame)
        });
    }

    /// Writes output until some input has been read. Cancel safe.
    pub(crate) async fn exchange(&mut self) -> Result<()> {
        self.input.reserve(READ_BYTES);
        let read = poll_fn(|context| {
            let _ = self.poll_flush(context)?;
            pin!(self.stream.read_buf(&mut self.input)).poll(context)
        });
        ensure!(read.await? > 0, "the broker closed the connection");
        Ok(())
    }

    /// Writes all output. Cancel safe.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        Ok(poll_fn(|context| self.poll_flush(context)).await?)
    }

    pub(crate) async fn keep_alive(&mut self) -> Infallible {
        poll_fn(|context| {
            let _ = self.poll_flush(context);
            Poll::Pending
        })
        .await
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some((ticks, frame)) = &mut self.heartbeats
            && ticks.poll_tick(context).is_ready()
        {
            self.output.extend_from_slice(frame);
        }
        while self.written < self.output.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.written += bytes,
            }
        }
        self.output.clear();
        self.written = 0;
        Pin::new(&mut self.stream).poll_flush(context)
    }
}
