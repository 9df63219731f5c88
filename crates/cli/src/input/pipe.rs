//! A pipe as the input of `publish --lines`. Its writer may have acked what is read, so the lines that are not confirmed are saved.

use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use nix::poll::{PollFd, PollFlags, poll};

use crate::exit::Failure;
use crate::timestamp::now_ms;

/// The longest that a read blocks without looking for a stop, in milliseconds.
const BLOCK_MS_MAX: u8 = 100;

/// Reading it ends at a [stop](Self::stop), and leaves the rest in the pipe.
#[derive(Clone)]
pub(crate) struct Pipe {
    file: Arc<File>,
    is_stopped: Arc<AtomicBool>,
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

    /// Writes lines to a new file that only this user can read.
    pub(crate) fn save(lines: &[Bytes]) -> io::Result<PathBuf> {
        let name = format!("quorate-unconfirmed-{}-{}.txt", now_ms(), std::process::id());
        let path = std::env::temp_dir().join(name);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        for line in lines {
            file.write_all(line)?;
            file.write_all(b"\n")?;
        }
        file.sync_all()?;
        Ok(path)
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.is_stopped() {
            let mut watched = [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)];
            match poll(&mut watched, BLOCK_MS_MAX) {
                Ok(0) | Err(nix::errno::Errno::EINTR) => {}
                _ => return (&*self.file).read(buffer),
            }
        }
        Ok(0)
    }
}
