//! Writes a line to standard output when that is a pipe, and waits until the reader has read it.
//!
//! A successful write only means that the bytes are in the kernel's buffer, and a reader such as `head` reads the whole
//! buffer and discards the excess. So the pipe holds one line at a time. No event reports an empty pipe, so the number
//! of unread bytes is polled with `FIONREAD`.
//!
//! A reader may also wait for this process to exit before it reads. So if a line stays unread for [`READ_WITHIN`],
//! writes stop waiting for the reader until it has emptied the pipe.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use tokio::task::yield_now;

use crate::exit::Failure;
use crate::output::{Output, written};

/// `PIPE_BUF`: a write of this size does not block once the pipe is reported writable.
const CHUNK_BYTES: usize = if cfg!(target_os = "linux") { 4_096 } else { 512 };
/// How long to poll without sleeping. A waiting reader takes a line sooner than a sleep would end.
const SPIN: Duration = Duration::from_micros(50);
/// The longest that the thread blocks at a time, and so the delay of an interrupt, in milliseconds.
const BLOCK_MS_MAX: u8 = 10;
const READ_WITHIN: Duration = Duration::from_secs(2);
/// How often an idle pipe is checked for its reader.
const IDLE_CHECK: Duration = Duration::from_millis(100);

pub(crate) struct Pipe {
    file: File,
    output: Output,
    /// The reader has left a line unread for [`READ_WITHIN`], and has not emptied the pipe since.
    is_reader_behind: AtomicBool,
}

impl Pipe {
    /// Returns `None` if standard output is not a pipe.
    pub(crate) fn of(output: Output) -> Option<Self> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
        let is_pipe = file.metadata().ok()?.file_type().is_fifo();
        is_pipe.then_some(Self {
            file,
            output,
            is_reader_behind: AtomicBool::new(false),
        })
    }

    /// Returns once the reader has read all of `line`, or has fallen behind. If the future is dropped, part of the line
    /// may have been written.
    pub(crate) async fn send(&self, line: &[u8]) -> Result<(), Failure> {
        if self.is_reader_behind.load(Ordering::Relaxed) && self.is_empty() {
            self.is_reader_behind.store(false, Ordering::Relaxed);
        }
        for chunk in line.chunks(CHUNK_BYTES) {
            while !self.wait_writable() {
                yield_now().await;
            }
            written((&self.file).write_all(chunk))?;
        }
        self.drained().await
    }

    /// Resolves when the reader closes the pipe.
    pub(crate) async fn closed(&self) {
        loop {
            tokio::time::sleep(IDLE_CHECK).await;
            if self.output.is_closed() {
                return;
            }
        }
    }

    /// Whether a write would return at once, with success or an error.
    fn wait_writable(&self) -> bool {
        let mut watched = [PollFd::new(self.file.as_fd(), PollFlags::POLLOUT)];
        match poll(&mut watched, BLOCK_MS_MAX) {
            Ok(ready) => ready > 0,
            Err(error) => error != nix::errno::Errno::EINTR,
        }
    }

    /// If `FIONREAD` fails, the pipe counts as empty, so a successful write is enough.
    fn is_empty(&self) -> bool {
        rustix::io::ioctl_fionread(&self.file).unwrap_or(0) == 0
    }

    async fn drained(&self) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            // In this order: a reader may take the line and then go.
            let closed = self.output.is_closed();
            if self.is_empty() {
                return Ok(());
            }
            if closed {
                return Err(Failure::OutputClosed);
            }
            let waited = start.elapsed();
            if waited > READ_WITHIN || self.is_reader_behind.load(Ordering::Relaxed) {
                self.is_reader_behind.store(true, Ordering::Relaxed);
                return Ok(());
            }
            if waited > SPIN {
                // Tokio's timers take a millisecond at least, which would allow 1,000 lines a second.
                std::thread::sleep((waited / 4).min(Duration::from_millis(BLOCK_MS_MAX.into())));
                yield_now().await;
            }
        }
    }
}
