//! Standard output and standard error of `serve` and `dev`, which never wait for their reader.
//!
//! Each stream has a bounded buffer and a thread that writes it. A line that does not fit or cannot be written is dropped and
//! counted. The next write that succeeds says how many were dropped.

use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anstream::adapter::strip_str;
use nix::libc::{dev_t, ino_t};
use nix::sys::stat::fstat;
use quorate_node::monitoring::count_dropped_log_line;

use crate::exit::{Exit, Fatal};
use crate::telemetry;

/// Lines are dropped while this many bytes wait, which are several thousand lines. The thread holds at most as many again.
const BUFFER_BYTES: usize = 1 << 20;
/// A flush gives up when the reader has taken no line for this long.
const FLUSH_SILENCE_MAX: Duration = Duration::from_secs(1);
/// A flush gives up on a slow reader after this long.
const FLUSH_WITHIN: Duration = Duration::from_secs(5);
/// The retry interval for a full pipe that the parent process has made non-blocking.
const RETRY_AFTER: Duration = Duration::from_millis(10);

static STDOUT: OnceLock<Arc<Stream>> = OnceLock::new();
static STDERR: OnceLock<Arc<Stream>> = OnceLock::new();

#[derive(Default)]
struct Stream {
    buffer: Mutex<Buffer>,
    /// The thread has work.
    filled: Condvar,
    /// The thread has written a line, or has become idle.
    progressed: Condvar,
}

#[derive(Default)]
struct Buffer {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    /// The lines that were dropped after `lines`.
    dropped: u64,
    is_writing: bool,
}

/// Starts the threads.
pub(crate) fn start() -> Result<(), Fatal> {
    let failed = |error| {
        Fatal::new(
            Exit::Node,
            format!("start the thread that writes the log: {error}"),
        )
    };
    let notice = |count| format!("{count} lines of output were dropped\n").into_bytes();
    let stderr = Stream::start("stderr", io::stderr(), telemetry::dropped_lines).map_err(failed)?;
    // Lines that go to the same file or pipe keep their order.
    let stdout = if file_id(io::stdout().as_fd()) == file_id(io::stderr().as_fd()) {
        stderr.clone()
    } else {
        Stream::start("stdout", io::stdout(), notice).map_err(failed)?
    };
    let _ = (STDOUT.set(stdout), STDERR.set(stderr));
    Ok(())
}

/// Writes a line to standard output.
pub(crate) fn print(line: impl AsRef<str>) {
    let stdout = STDOUT.get().expect("the output is started");
    stdout.push(plain(line.as_ref()));
}

/// Writes a line, which has its line break, to standard error.
pub(crate) fn log(line: Vec<u8>) {
    STDERR.get().expect("the output is started").push(line);
}

/// Like [`log`], for the reason of an exit, which is accepted even if the buffer is full. Other commands write it directly.
pub(crate) fn log_last(line: Vec<u8>) {
    match STDERR.get() {
        Some(stderr) => stderr.accept(stderr.buffer(), line),
        None => drop(io::stderr().write_all(&line)),
    }
}

/// A text as a line, without terminal escapes.
pub(crate) fn plain(text: &str) -> Vec<u8> {
    format!("{}\n", strip_str(text)).into_bytes()
}

/// Waits until the buffered lines are written, unless their reader is stuck or very slow.
pub(crate) fn flush() {
    let Some((stderr, stdout)) = STDERR.get().zip(STDOUT.get()) else {
        return;
    };
    stderr.flush();
    if !Arc::ptr_eq(stderr, stdout) {
        stdout.flush();
    }
}

impl Stream {
    /// `notice` makes the line that reports a number of dropped lines.
    fn start(
        name: &str,
        sink: impl Write + Send + 'static,
        notice: fn(u64) -> Vec<u8>,
    ) -> io::Result<Arc<Self>> {
        let stream = Arc::new(Self::default());
        let own = stream.clone();
        let thread = thread::Builder::new().name(name.to_owned());
        thread.spawn(move || own.run(sink, notice))?;
        Ok(stream)
    }

    fn push(&self, line: Vec<u8>) {
        let mut buffer = self.buffer();
        if buffer.bytes < BUFFER_BYTES {
            self.accept(buffer, line);
        } else {
            buffer.dropped += 1;
            count_dropped_log_line();
        }
    }

    fn accept(&self, mut buffer: MutexGuard<'_, Buffer>, line: Vec<u8>) {
        buffer.bytes += line.len();
        buffer.lines.push(line);
        drop(buffer);
        self.filled.notify_one();
    }

    fn flush(&self) {
        let (mut buffer, until) = (self.buffer(), Instant::now() + FLUSH_WITHIN);
        while (buffer.is_writing || !buffer.lines.is_empty()) && Instant::now() < until {
            let waited = self.progressed.wait_timeout(buffer, FLUSH_SILENCE_MAX);
            match waited.unwrap_or_else(PoisonError::into_inner) {
                (_, silence) if silence.timed_out() => return,
                (relocked, _) => buffer = relocked,
            }
        }
    }

    fn run(&self, mut sink: impl Write, notice: fn(u64) -> Vec<u8>) {
        let mut unreported = 0;
        loop {
            let Buffer { lines, dropped, .. } = self.take();
            for line in lines {
                if write_line(&mut sink, &line).is_err() {
                    unreported += 1;
                    count_dropped_log_line();
                }
                self.progressed.notify_all();
            }
            unreported += dropped;
            if unreported > 0 && write_line(&mut sink, &notice(unreported)).is_ok() {
                unreported = 0;
            }
        }
    }

    /// Waits for lines, and leaves an empty buffer.
    fn take(&self) -> Buffer {
        let mut buffer = self.buffer();
        buffer.is_writing = false;
        self.progressed.notify_all();
        let filled = self.filled.wait_while(buffer, |buffer| buffer.lines.is_empty());
        let mut buffer = filled.unwrap_or_else(PoisonError::into_inner);
        let taken = std::mem::take(&mut *buffer);
        buffer.is_writing = true;
        taken
    }

    fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn file_id(file: BorrowedFd<'_>) -> Option<(dev_t, ino_t)> {
    let status = fstat(file).ok()?;
    Some((status.st_dev, status.st_ino))
}

/// One write for each line, so that the lines of processes that share a pipe do not mix.
fn write_line(sink: &mut impl Write, mut line: &[u8]) -> io::Result<()> {
    while !line.is_empty() {
        match sink.write(line) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => line = &line[count..],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                thread::sleep(RETRY_AFTER);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    use super::*;

    /// Each write waits for the test to receive it. Writes of `fail` fail.
    struct Reader(SyncSender<String>);

    impl Write for Reader {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            if line == b"fail" {
                return Err(ErrorKind::StorageFull.into());
            }
            let _ = self.0.send(String::from_utf8_lossy(line).into_owned());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn stream() -> (Arc<Stream>, Receiver<String>) {
        let (sender, lines) = sync_channel(0);
        let notice = |count| format!("{count} dropped").into_bytes();
        (Stream::start("test", Reader(sender), notice).unwrap(), lines)
    }

    #[test]
    fn lines_that_do_not_fit_are_counted_but_the_reason_of_an_exit_is_kept() {
        let (stream, lines) = stream();
        stream.push("first".into());
        while !stream.buffer().is_writing {
            thread::yield_now();
        }
        let half = "x".repeat(BUFFER_BYTES / 2);
        (0..5).for_each(|_| stream.push(half.clone().into()));
        stream.accept(stream.buffer(), "fatal".into());
        stream.flush();
        assert!(
            lines
                .iter()
                .take(5)
                .eq(["first", &half, &half, "fatal", "3 dropped"])
        );
        stream.push("later".into());
        assert_eq!(lines.recv().unwrap(), "later");
    }

    #[test]
    fn a_line_that_cannot_be_written_is_reported() {
        let (stream, lines) = stream();
        stream.push("fail".into());
        assert_eq!(lines.recv().unwrap(), "1 dropped");
    }
}
