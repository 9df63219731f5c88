//! Standard output as the destination of messages. It tells when written bytes are *taken*, so that they may be acked.
//!
//! A successful write only means that the bytes are in the kernel's buffer.
//!
//! | standard output | bytes are taken when |
//! | --- | --- |
//! | a pipe or a socket | its reader has read them. No event reports that, so the unread bytes are polled. |
//! | a file | they are synced |
//! | a terminal | it has transmitted them; a pseudo-terminal does that at once |
//! | another device | they are written |

#[cfg_attr(not(target_os = "linux"), path = "sink/socket_unsupported.rs")]
mod socket;
mod terminal;

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use tokio::task::yield_now;

use self::socket::Socket;
use self::terminal::Terminal;
use crate::exit::Failure;
use crate::output::{Output, written};

/// `PIPE_BUF`: a write of this size does not block once a pipe is reported writable.
const CHUNK_BYTES: usize = if cfg!(target_os = "linux") { 4_096 } else { 512 };
/// How long to poll without sleeping. A waiting reader takes a line sooner than a sleep would end.
const SPIN: Duration = Duration::from_micros(50);
/// The longest that the thread blocks at a time, and so the delay of an interrupt, in milliseconds.
const BLOCK_MS_MAX: u8 = 10;
/// How often an idle sink is checked for its reader.
const IDLE_CHECK: Duration = Duration::from_millis(100);

pub(crate) struct Sink {
    file: File,
    output: Output,
    kind: Kind,
    written_bytes: Cell<u64>,
}

enum Kind {
    Pipe,
    Socket(Socket),
    /// A socket whose unread bytes the kernel does not report, with the reason.
    OpaqueSocket(io::Error),
    File,
    Terminal(Terminal),
    Device,
}

impl Sink {
    pub(crate) fn open(output: Output) -> Result<Self, Failure> {
        let open = || {
            let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            let kind = match file.metadata()?.file_type() {
                kind if kind.is_fifo() => Kind::Pipe,
                kind if kind.is_socket() => Socket::of(&file).map_or_else(Kind::OpaqueSocket, Kind::Socket),
                kind if kind.is_file() || kind.is_block_device() => Kind::File,
                _ if file.is_terminal() => Kind::Terminal(Terminal::open()),
                _ => Kind::Device,
            };
            Ok(Self {
                file,
                output,
                kind,
                written_bytes: Cell::new(0),
            })
        };
        open().map_err(Failure::io("open standard output"))
    }

    /// Refuses a sink that cannot tell what is taken, and makes the name of a new file durable.
    pub(crate) fn prepare_for_acks(&self) -> Result<(), Failure> {
        match &self.kind {
            Kind::OpaqueSocket(why) => Err(Failure::Usage(format!(
                "standard output is a socket that does not tell what its reader has read ({why}), so an ack could lose a \
                 message; write to a pipe or a file"
            ))),
            Kind::File => sync_directory().map_err(Failure::io("sync the directory of standard output")),
            _ => Ok(()),
        }
    }

    /// Each [`taken`](Self::taken) of a file is a sync, which should cover many messages.
    pub(crate) fn is_file(&self) -> bool {
        matches!(self.kind, Kind::File)
    }

    /// Whether a program reads it. One such as `head` reads all that is there and discards the excess, so it must get one
    /// message at a time.
    pub(crate) fn has_reader(&self) -> bool {
        matches!(self.kind, Kind::Pipe | Kind::Socket(_) | Kind::OpaqueSocket(_))
    }

    pub(crate) fn is_terminal(&self) -> bool {
        matches!(self.kind, Kind::Terminal(_))
    }

    /// If the future is dropped, a part of the bytes may have been written.
    pub(crate) async fn write(&self, mut bytes: &[u8]) -> Result<(), Failure> {
        let has_buffer = self.has_reader() || self.is_terminal();
        let chunk_bytes = if has_buffer { CHUNK_BYTES } else { usize::MAX };
        while !bytes.is_empty() {
            while has_buffer && self.poll(PollFlags::POLLOUT, BLOCK_MS_MAX).is_empty() {
                yield_now().await;
            }
            match (&self.file).write(&bytes[..bytes.len().min(chunk_bytes)]) {
                Ok(0) => return written(Err(ErrorKind::WriteZero.into())),
                Ok(count) => {
                    self.written_bytes.update(|total| total + count as u64);
                    bytes = &bytes[count..];
                }
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return written(Err(error)),
            }
        }
        Ok(())
    }

    /// Waits until all that was written is taken, however long that takes. Do not call it again after an error: a second
    /// sync can succeed although the data is lost.
    pub(crate) async fn taken(&self) -> Result<(), Failure> {
        match &self.kind {
            Kind::Pipe | Kind::Socket(_) => self.drained().await,
            Kind::File => if_supported(self.file.sync_data()).map_err(Failure::io("sync standard output")),
            Kind::Terminal(terminal) => written(terminal.drain()),
            Kind::OpaqueSocket(_) | Kind::Device => Ok(()),
        }
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.get()
    }

    /// The written bytes that are certainly not waiting for a reader.
    pub(crate) fn read_bytes(&self) -> u64 {
        (self.unread_bytes()).map_or(0, |unread| self.written_bytes().saturating_sub(unread))
    }

    /// Resolves when the reader has gone.
    pub(crate) async fn closed(&self) {
        loop {
            tokio::time::sleep(IDLE_CHECK).await;
            if self.output.is_closed() {
                return;
            }
        }
    }

    /// Errors and hang-ups are reported without being asked for.
    fn poll(&self, events: PollFlags, timeout_ms: u8) -> PollFlags {
        let mut watched = [PollFd::new(self.file.as_fd(), events)];
        match poll(&mut watched, timeout_ms) {
            Ok(_) => watched[0].revents().unwrap_or(PollFlags::POLLERR),
            Err(Errno::EINTR) => PollFlags::empty(),
            Err(_) => PollFlags::POLLERR,
        }
    }

    /// For a socket, this is an upper bound that is exact at zero.
    fn unread_bytes(&self) -> io::Result<u64> {
        match &self.kind {
            Kind::Pipe => Ok(rustix::io::ioctl_fionread(&self.file)?),
            Kind::Socket(socket) => {
                let unread = socket.unread_bytes()?;
                // A reader that closes a socket discards the unread bytes, after it has set this error.
                match self.poll(PollFlags::empty(), 0).contains(PollFlags::POLLERR) {
                    true => Err(ErrorKind::ConnectionReset.into()),
                    false => Ok(unread),
                }
            }
            _ => Ok(0),
        }
    }

    async fn drained(&self) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            // In this order: a reader may take the line and then go.
            let is_closed = self.output.is_closed();
            match self.unread_bytes() {
                Ok(0) => return Ok(()),
                Ok(_) if is_closed => return Err(Failure::OutputClosed),
                Ok(_) => {}
                Err(error) => return written(Err(error)),
            }
            let waited = start.elapsed();
            if waited > SPIN {
                // Tokio's timers take a millisecond at least, which would allow 1,000 lines a second.
                std::thread::sleep((waited / 4).min(Duration::from_millis(BLOCK_MS_MAX.into())));
                yield_now().await;
            }
        }
    }
}

/// Does nothing if the directory cannot be found or opened. The common file systems sync a new file's name with the file.
fn sync_directory() -> io::Result<()> {
    let path = fs::read_link("/proc/self/fd/1").unwrap_or_default();
    match path.parent().map(File::open) {
        Some(Ok(directory)) => if_supported(directory.sync_all()),
        _ => Ok(()),
    }
}

/// A file system without syncs has nothing to wait for.
fn if_supported(synced: io::Result<()>) -> io::Result<()> {
    synced.or_else(|error| match error.kind() {
        ErrorKind::InvalidInput | ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}
