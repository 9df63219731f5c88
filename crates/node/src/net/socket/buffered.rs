//! A socket with its buffers, for a gateway that parses bytes. It keeps the socket's memory account up to date.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};

use super::spill::Spill;
use super::unsent::Written;
use super::{Control, Socket};
use crate::net::memory::{ALLOWANCE_BYTES, Account, Charge, Decoding, Use};

/// Deliveries pause while this many bytes of output are buffered.
const DELIVERY_BUFFER_BYTES: usize = 256 * 1024;
/// Output up to this many bytes is always allowed, which leaves space for one more response within the allowance.
const OUTPUT_BYTES_FREE: usize = ALLOWANCE_BYTES / 2;
/// Reading pauses while this many bytes of output are buffered, because the client is not reading its
/// responses. It exceeds the largest message, or a client that alternates writes and reads could deadlock.
const OUTPUT_BYTES_MAX: usize = 32 << 20;
/// Bytes of the read buffer of an idle and of a busy connection.
const READ_BYTES: (usize, usize) = (4 * 1024, 64 * 1024);
/// How long a close waits for a client to read its last responses.
pub const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// A gateway takes from `input` and appends to `output` without waiting, and [`step`](Self::step) moves the bytes.
pub struct Buffered {
    /// What was read and is not parsed yet. The parser bounds it.
    pub input: BytesMut,
    /// Only to be appended to. It is empty only when all output is written.
    pub output: Vec<u8>,
    /// Bytes that the gateway has taken from `input` and keeps for requests that the client has not finished.
    pub retained: usize,
    control: Arc<Control>,
    unwritten: Charge,
    /// The output before `output`.
    spill: Option<Box<Spill>>,
    /// Requests that were read and wait for the node.
    work: Charge,
    reader: ReadHalf<Socket>,
    writer: WriteHalf<Socket>,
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
    /// There is less output, or space for more.
    Wrote,
    /// There will be no more input.
    Closed,
}

impl Buffered {
    /// With empty buffers.
    #[must_use]
    pub fn new(socket: Socket) -> Self {
        let control = socket.control().clone();
        control.can_spill.store(true, Relaxed);
        let (reader, writer) = tokio::io::split(socket);
        Self {
            retained: 0,
            unwritten: control.account.charge(Use::Output, 0),
            spill: None,
            work: control.account.charge(Use::Work, 0),
            control,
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

    /// The socket's shared state.
    #[must_use]
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Whether the client keeps up with its output.
    #[must_use]
    pub fn can_deliver(&self) -> bool {
        let bytes_max = if self.control.account.is_budget_tight() {
            OUTPUT_BYTES_FREE
        } else {
            DELIVERY_BUFFER_BYTES
        };
        !self.is_write_closed && self.output_bytes() < bytes_max
    }

    /// Whether so much output is buffered that no further request may be read or served.
    #[must_use]
    pub fn is_output_full(&self) -> bool {
        self.output_bytes() >= OUTPUT_BYTES_MAX
            || (self.output.len() >= OUTPUT_BYTES_FREE
                && !self.control.account.has_space(Use::Output, self.output_wanted()))
    }

    fn output_bytes(&self) -> usize {
        self.output.len() + self.spill.as_ref().map_or(0, |spill| spill.unsent_bytes())
    }

    fn output_wanted(&self) -> usize {
        self.output.len().saturating_sub(self.unwritten.bytes()) + OUTPUT_BYTES_FREE
    }

    /// The number of bytes that the socket will have written at the end of the current output.
    pub(super) fn output_end(&self) -> usize {
        self.written().bytes() + self.output_bytes() - self.written
    }

    pub(super) fn written(&self) -> Written<'_> {
        Written {
            control: &self.control,
            needs_flush: self.needs_flush,
        }
    }

    /// Whether the client has closed or reset its socket.
    #[must_use]
    pub fn has_client_hung_up(&self) -> bool {
        self.control.has_hung_up()
    }

    /// Whether writing has failed. Output is then discarded, but input that the client already sent is still
    /// read.
    #[must_use]
    pub fn is_write_closed(&self) -> bool {
        self.is_write_closed
    }

    /// Writes or reads once, whichever is possible first. Cancel-safe.
    pub async fn step(&mut self, may_read: bool) -> Step {
        // A closed socket fails without touching the runtime, so a loop over its steps would never yield.
        tokio::task::coop::consume_budget().await;
        self.update_account(may_read);
        let is_output_full = self.is_output_full();
        let lacks_memory = is_output_full && self.output_bytes() < OUTPUT_BYTES_MAX;
        let may_spill = self.spill.is_none() && self.output.len() > ALLOWANCE_BYTES;
        let (may_read, wanted) = (may_read && !is_output_full, self.output_wanted());
        if may_read && self.input.capacity() - self.input.len() < READ_BYTES.0 {
            self.input.reserve(self.read_bytes);
        }
        let write = async {
            if let Some(spill) = &mut self.spill {
                return self.writer.write(spill.piece().await?).await.map(Some);
            }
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
            () = self.control.account.wait_for_space(Use::Output, wanted), if lacks_memory => Step::Wrote,
            () = self.control.spill_wanted.notified(), if may_spill => {
                self.start_spill();
                Step::Wrote
            }
            else => std::future::pending().await,
        }
    }

    /// The last byte stays, so that `output` is not empty.
    fn start_spill(&mut self) {
        let Some(dir) = self.control.spill_dir.get().cloned() else {
            return;
        };
        let last = self.output.split_off(self.output.len() - 1);
        let output = Bytes::from(std::mem::replace(&mut self.output, last));
        let output = output.slice(std::mem::take(&mut self.written)..);
        let charge = std::mem::replace(&mut self.unwritten, self.control.account.charge(Use::Output, 0));
        self.spill = Some(Box::new(Spill::start(dir, output, charge)));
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

    /// The account on which to reserve a decoding. Until the next read, the input counts as waiting for the node.
    pub fn account_for_decoding(&mut self) -> Arc<Account> {
        self.update_account(false);
        self.control.account.clone()
    }

    /// Waits for the memory to copy a message of this many bytes, which was just taken from the input. None if it is
    /// small.
    pub async fn reserve_copy(&mut self, bytes: usize) -> Option<Charge> {
        let decoding = Decoding::bytes(bytes);
        if decoding.is_small() {
            return None;
        }
        let account = self.account_for_decoding();
        let reserved = Box::pin(self.during(account.reserve_decoded(decoding))).await;
        Some(reserved.expect("a copy has no fields"))
    }

    /// Takes bytes off the input for a request that may be kept. A slice of few bytes would keep the whole read buffer
    /// alive, and a copy of many would double memory that is not reserved yet.
    pub fn take_owned(input: &mut BytesMut, bytes: usize) -> Bytes {
        if bytes > (4 * READ_BYTES.1).max(input.len() / 2) {
            let rest = BytesMut::from(&input[bytes..]);
            return std::mem::replace(input, rest).split_to(bytes).freeze();
        }
        let taken = Bytes::copy_from_slice(&input[..bytes]);
        input.advance(bytes);
        taken
    }

    /// Writes the rest of the output, and tells the client that there is no more.
    pub async fn shutdown(&mut self) {
        while self.spill.is_some() {
            self.step(false).await;
        }
        #[expect(clippy::let_underscore_must_use, reason = "the client has gone")]
        let _ = self.writer.write_all(&self.output[self.written..]).await;
        #[expect(clippy::let_underscore_must_use, reason = "the client has gone")]
        let _ = self.writer.shutdown().await;
        (self.output, self.written, self.needs_flush) = (Vec::new(), 0, false);
    }

    /// Writes the output, and discards input until the client closes: a socket that is closed with unread input is reset,
    /// and the client may never see its last answer.
    pub async fn wait_for_close(&mut self) {
        (self.input, self.retained) = (BytesMut::new(), 0);
        while self.step(true).await != Step::Closed {
            self.input.clear();
        }
    }

    /// [Shuts down](Self::shutdown) and [waits for the client to close](Self::wait_for_close), within [`CLOSE_WITHIN`].
    pub async fn close(mut self) {
        crate::common::wait::at_most(CLOSE_WITHIN, async {
            self.shutdown().await;
            self.wait_for_close().await;
        })
        .await;
    }

    /// While the gateway does not read, the input that it has taken is still in use, and waits for the node.
    fn update_account(&mut self, may_read: bool) {
        self.unwritten.set(self.output.len());
        let mut input = self.control.input.lock();
        let (held, unfinished) = (
            input.bytes() + self.work.bytes(),
            self.input.len() + self.retained,
        );
        if !may_read {
            self.work.set(held);
            return input.set(0);
        }
        input.set(unfinished);
        self.work.set(0);
        // The rest of the input would keep the allocation of a large request alive.
        if held > unfinished + 4 * READ_BYTES.1 {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    fn wrote(&mut self, bytes: Option<usize>) {
        self.needs_flush = matches!(bytes, Some(1..));
        match (bytes, &mut self.spill) {
            (Some(bytes @ 1..), Some(spill)) => spill.advance(bytes),
            (Some(bytes @ 1..), None) => self.written += bytes,
            _ => (self.is_write_closed, self.written) = (true, self.output.len()),
        }
        let is_closed = self.is_write_closed;
        self.spill.take_if(|spill| is_closed || spill.unsent_bytes() == 0);
        // Moving the rest to the front costs no more than what was written.
        if self.written >= self.output.len() / 2 {
            self.output.drain(..std::mem::take(&mut self.written));
            if self.output.is_empty() && self.output.capacity() > 2 * DELIVERY_BUFFER_BYTES {
                self.output = Vec::new();
            }
        }
    }
}
