//! A connection with its buffers, for a gateway that parses bytes.

use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};

use super::Accepted;

/// Deliveries pause while this many bytes of output are buffered.
const DELIVERY_BUFFER_BYTES: usize = 256 * 1024;
/// Reading pauses while this many bytes of output are buffered, because the client is not reading its
/// responses. It exceeds the largest message, or a client that alternates writes and reads could deadlock.
const OUTPUT_BYTES_MAX: usize = 32 << 20;
/// Bytes of the read buffer of an idle and of a busy connection.
const READ_BYTES: (usize, usize) = (4 * 1024, 64 * 1024);
/// How long [`Buffered::close`] waits for a client to read its last responses.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// A gateway takes from `input` and appends to `output` without waiting, and [`step`](Self::step) moves the bytes.
pub struct Buffered {
    /// What was read and is not parsed yet. The parser bounds it.
    pub input: BytesMut,
    /// Only to be appended to.
    pub output: Vec<u8>,
    reader: ReadHalf<Accepted>,
    writer: WriteHalf<Accepted>,
    /// TLS may hold back what was written.
    needs_flush: bool,
    /// How much of the output is written.
    written: usize,
    is_write_closed: bool,
    read_bytes: usize,
}

/// What a [step](Buffered::step) did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// There is more input.
    Read,
    /// There is less output.
    Wrote,
    /// There will be no more input.
    Closed,
}

impl Buffered {
    /// With empty buffers.
    #[must_use]
    pub fn new(socket: Accepted) -> Self {
        let (reader, writer) = tokio::io::split(socket);
        Self {
            input: BytesMut::new(),
            output: Vec::new(),
            reader,
            writer,
            needs_flush: false,
            written: 0,
            is_write_closed: false,
            read_bytes: READ_BYTES.0,
        }
    }

    /// Whether the client keeps up with its output.
    #[must_use]
    pub fn can_deliver(&self) -> bool {
        !self.is_write_closed && self.output.len() < DELIVERY_BUFFER_BYTES
    }

    /// Whether so much output is buffered that reading is paused.
    #[must_use]
    pub fn is_output_full(&self) -> bool {
        self.output.len() >= OUTPUT_BYTES_MAX
    }

    /// Whether writing has failed. Output is then discarded, but input that the client already sent is still
    /// read.
    #[must_use]
    pub fn is_write_closed(&self) -> bool {
        self.is_write_closed
    }

    /// Writes or reads once, whichever is possible first. Cancel-safe.
    pub async fn step(&mut self, may_read: bool) -> Step {
        let may_read = may_read && !self.is_output_full();
        if may_read && self.input.capacity() - self.input.len() < READ_BYTES.0 {
            self.input.reserve(self.read_bytes);
        }
        let write = async {
            match &self.output[self.written..] {
                [] => self.writer.flush().await.map(|()| None),
                unwritten => self.writer.write(unwritten).await.map(Some),
            }
        };
        tokio::select! {
            written = write, if !self.output.is_empty() || self.needs_flush => {
                match written {
                    Ok(None) => self.needs_flush = false,
                    written => self.wrote(written.ok().flatten()),
                }
                Step::Wrote
            }
            read = self.reader.read_buf(&mut self.input), if may_read => match read {
                Ok(0) | Err(_) => Step::Closed,
                Ok(bytes) => {
                    self.read_bytes = (bytes * 2).clamp(READ_BYTES.0, READ_BYTES.1);
                    Step::Read
                }
            },
            else => std::future::pending().await,
        }
    }

    /// Awaits `work` while output continues to be written. Nothing is read meanwhile.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = self.step(false) => {}
            }
        }
    }

    /// Writes the rest of the output, and tells the client that there is no more.
    pub async fn shutdown(&mut self) {
        let _ = self.writer.write_all(&self.output[self.written..]).await;
        let _ = self.writer.shutdown().await;
    }

    /// [Shuts down](Self::shutdown), and discards input until the client closes: a socket that is closed with unread input
    /// is reset, and the client may never see its last answer.
    pub async fn close(mut self) {
        let _ = tokio::time::timeout(CLOSE_WITHIN, async {
            self.shutdown().await;
            tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await
        })
        .await;
    }

    fn wrote(&mut self, bytes: Option<usize>) {
        self.needs_flush = matches!(bytes, Some(1..));
        match bytes {
            Some(bytes @ 1..) => self.written += bytes,
            _ => (self.is_write_closed, self.written) = (true, self.output.len()),
        }
        // Moving the rest to the front costs no more than what was written.
        if self.written >= self.output.len() / 2 {
            self.output.drain(..std::mem::take(&mut self.written));
            if self.output.is_empty() && self.output.capacity() > 2 * DELIVERY_BUFFER_BYTES {
                self.output = Vec::new();
            }
        }
    }
}
