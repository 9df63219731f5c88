//! Unread output that waits in a file, so that a client that is busy holds no memory that others need.
//!
//! The file has no name, and ends with the connection. It is a copy because a stored message can be removed while half of it is
//! sent, and a response is not stored at all.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::net::memory::{ALLOWANCE_BYTES, Charge};

/// The output is read back in pieces that fit into the socket's allowance.
const PIECE_BYTES: usize = ALLOWANCE_BYTES / 2;

/// Returns the file and the next piece.
type Job = JoinHandle<io::Result<(Option<File>, Bytes)>>;

/// The beginning of a socket's output.
pub(super) struct Spill {
    /// The bytes that the socket has not taken, including `piece`.
    unsent_bytes: usize,
    /// The next bytes for the socket.
    piece: Bytes,
    /// None while a job has it, or if it could not be written.
    file: Option<File>,
    /// Writes the file, or reads the next piece. It survives a cancelled wait.
    job: Option<Job>,
    total_bytes: usize,
}

impl Spill {
    /// Begins to write `output` to a file in `dir`. The charge lasts until that has succeeded. If it fails, the output stays in memory.
    pub(super) fn start(dir: Arc<Path>, output: Bytes, charge: Charge) -> Self {
        let total_bytes = output.len();
        let job = spawn_blocking(move || match write_unnamed(&dir, &output) {
            Ok(file) => Ok((Some(file), Bytes::new())),
            Err(error) => {
                tracing::warn!(%error, dir = %dir.display(), "write a client's unread output to a file");
                Ok((None, charge.attached_to(output)))
            }
        });
        Self {
            unsent_bytes: total_bytes,
            piece: Bytes::new(),
            file: None,
            job: Some(job),
            total_bytes,
        }
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    /// The next bytes for the socket, while there are unsent ones. Cancel-safe.
    pub(super) async fn piece(&mut self) -> io::Result<&[u8]> {
        while self.piece.is_empty() {
            let (offset, bytes) = (
                self.total_bytes - self.unsent_bytes,
                self.unsent_bytes.min(PIECE_BYTES),
            );
            let file = self.file.take();
            let job = self.job.get_or_insert_with(|| {
                spawn_blocking(move || {
                    let (file, mut piece) = (file.ok_or(io::ErrorKind::NotFound)?, vec![0; bytes]);
                    file.read_exact_at(&mut piece, offset as u64)?;
                    Ok((Some(file), piece.into()))
                })
            });
            let done = job.await;
            self.job = None;
            (self.file, self.piece) = done??;
        }
        Ok(&self.piece)
    }

    /// The socket has taken this many bytes of the piece.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.piece.advance(bytes);
        self.unsent_bytes -= bytes;
    }
}

fn write_unnamed(dir: &Path, bytes: &[u8]) -> io::Result<File> {
    let path = dir.join(format!("output-{:016x}", rand::random::<u64>()));
    let file = quorate_raft::private::create_file(&path)?;
    fs::remove_file(path)?;
    file.write_all_at(bytes, 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::net::memory::{Budget, Use};

    /// Spills a megabyte. Returns whether it held memory at its first piece.
    async fn round_trip(dir: &Path) -> bool {
        let output = Bytes::from_iter((0..1 << 20).map(|number| (number % 251) as u8));
        let account = Budget::new(1 << 20).open_account();
        let charge = account.charge(Use::Output, output.len());
        let (mut spill, mut sent) = (Spill::start(dir.into(), output.clone(), charge), Vec::new());
        spill.piece().await.unwrap();
        let held_memory = account.holding().is_some();
        while spill.unsent_bytes() > 0 {
            drop(spill.piece().now_or_never());
            let piece = spill.piece().await.unwrap();
            let taken = piece.len().min(10_000);
            sent.extend_from_slice(&piece[..taken]);
            spill.advance(taken);
        }
        assert!(sent == output);
        held_memory
    }

    #[tokio::test]
    async fn output_comes_back_whole_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!round_trip(dir.path()).await);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    #[tokio::test]
    async fn output_that_cannot_be_written_stays_in_memory_and_counts() {
        let dir = tempfile::tempdir().unwrap();
        assert!(round_trip(&dir.path().join("missing")).await);
    }
}
