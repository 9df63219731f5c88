//! A pipe as the input of `publish`. Its writer may have acked what is read, so input that is not confirmed is saved.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use nix::poll::{PollFd, PollFlags, poll};

use crate::exit::Failure;
use crate::timestamp::now_ms;

/// The longest that a read blocks without looking for a stop, in milliseconds.
const BLOCK_MS_MAX: u8 = 100;

/// After a [stop](Self::stop), reading ends with the current line, and leaves the rest in the pipe.
#[derive(Clone)]
pub(crate) struct Pipe {
    file: Arc<File>,
    is_stopped: Arc<AtomicBool>,
    progress: Arc<Mutex<Progress>>,
}

/// How far the reader has come.
#[derive(Default)]
struct Progress {
    /// The lines that it has parsed.
    lines: u64,
    /// The bytes that were read after those.
    unparsed: VecDeque<u8>,
    /// How many of them the last read has added.
    last_read_bytes: usize,
    /// After a stop: the number of lines at which the input ends.
    lines_max: Option<u64>,
}

impl Pipe {
    /// Opens a path, or standard input for `-`, if that is a pipe or a socket.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, Failure> {
        let open = || {
            let file = match path == "-" {
                true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
                false if fs::metadata(path)?.file_type().is_fifo() => File::open(path)?,
                false => return Ok(None),
            };
            let kind = file.metadata()?.file_type();
            Ok((kind.is_fifo() || kind.is_socket()).then(|| Self {
                file: file.into(),
                is_stopped: Arc::default(),
                progress: Arc::default(),
            }))
        };
        open().map_err(super::failed(path))
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed)
    }

    /// The reader has parsed one more line.
    pub(crate) fn note_line(&self) {
        let Progress { lines, unparsed, .. } = &mut *self.progress();
        *lines += 1;
        let len = match unparsed.iter().position(is_line_end) {
            Some(end) if unparsed[end] == b'\r' && unparsed.get(end + 1) == Some(&b'\n') => end + 2,
            Some(end) => end + 1,
            None => unparsed.len(),
        };
        unparsed.drain(..len);
    }

    /// The input from a line on that the reader has refused.
    pub(crate) fn take_unparsed(&self) -> Vec<u8> {
        std::mem::take(&mut self.progress().unparsed).into()
    }

    /// Writes input to a new file that only this user can read.
    pub(crate) fn save(input: &[u8]) -> io::Result<PathBuf> {
        let name = format!("quorate-unconfirmed-{}-{}.txt", now_ms(), std::process::id());
        let path = std::env::temp_dir().join(name);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(input)?;
        file.sync_all()?;
        Ok(path)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("no holder panics")
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut progress = self.progress();
        if progress.lines_max.is_none() {
            progress.forget_complete_lines();
        }
        loop {
            let is_stopped = self.is_stopped();
            if is_stopped && progress.has_reached_stop() {
                return Ok(0);
            }
            let mut watched = [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)];
            match poll(&mut watched, BLOCK_MS_MAX) {
                Ok(0) if is_stopped => return Ok(0),
                Ok(0) | Err(nix::errno::Errno::EINTR) => {}
                _ => {
                    let len_max = if is_stopped { 1 } else { buffer.len() };
                    let len = (&*self.file).read(&mut buffer[..len_max])?;
                    progress.unparsed.extend(&buffer[..len]);
                    progress.last_read_bytes = len;
                    return Ok(len);
                }
            }
        }
    }
}

impl Progress {
    /// The reader has parsed them before it reads again. Some remain here in UTF-16, whose line ends are not single bytes.
    fn forget_complete_lines(&mut self) {
        let mut last_read = self.unparsed.iter().rev().take(self.last_read_bytes);
        if let Some(after_end) = last_read.position(is_line_end) {
            self.unparsed.drain(..self.unparsed.len() - after_end);
        }
    }

    /// The first call allows one more line if one has begun.
    fn has_reached_stop(&mut self) -> bool {
        let has_begun = || self.unparsed.iter().any(|byte| *byte != 0);
        self.lines >= *(self.lines_max).get_or_insert_with(|| self.lines + u64::from(has_begun()))
    }
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}
