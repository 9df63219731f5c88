//! The flush markers `progress` and `progress-contents`. They record the last flush of the log and of the contents,
//! outside the data that they describe. The log has one with either engine.
//!
//! A database that lost its newest writes to corruption looks exactly like one that stopped earlier: sled takes the
//! first unreadable record for the end of its log, and the segments engine takes a corrupt last frame for a torn write.
//! So each flush has a sequence number, which is stored in the database and, after the flush, written to the marker.
//! The marker may reach the disk late or never, but it is never ahead of the database's durable state. A database that
//! ends *before* its marker has lost acknowledged data and must not be used.
//!
//! The file has two slots of 24 bytes, 512 bytes apart. They are written alternately, so one is always intact:
//!
//! ```text
//! slot   8 bytes "QRPROG1\n", u64 LE sequence, u32 LE crc32 of both, 4 bytes 0
//! ```
//!
//! The marker is not synced after each write. The page cache preserves it across a process crash, so the check is exact
//! then. After a power cut it may lag a little, which only makes the check more lenient.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, StorageError};
use crate::files;

const MAGIC: &[u8; 8] = b"QRPROG1\n";
const SLOT_BYTES: usize = 24;
const SLOT_STRIDE: u64 = 512;

/// A flush marker: records how far a database is durable, so that a later open can detect lost data.
pub(crate) trait FlushMarker: Send + 'static {
    /// Notes that the database is durable up to `sequence`. Does not wait for the disk.
    fn note(&self, sequence: u64) -> Result<(), StorageError>;
}

/// The open file.
pub(crate) struct MarkerFile {
    file: File,
    path: PathBuf,
}

impl MarkerFile {
    /// Writes the file of a new directory.
    pub(crate) fn create(path: &Path) -> Result<(), OpenError> {
        let mut bytes = vec![0; SLOT_STRIDE as usize + SLOT_BYTES];
        bytes[..SLOT_BYTES].copy_from_slice(&encode(0));
        bytes[SLOT_STRIDE as usize..].copy_from_slice(&encode(0));
        Ok(files::replace(path, &bytes)?)
    }

    /// Reads the number that the database must have reached. Changes nothing.
    pub(crate) fn read(path: &Path) -> Result<u64, OpenError> {
        let bytes = std::fs::read(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => OpenError::damaged(path, "it is missing"),
            _ => StorageError::io(format!("read {}", path.display()))(error).into(),
        })?;
        let slots = [0, SLOT_STRIDE as usize].map(|at| bytes.get(at..at + SLOT_BYTES).and_then(decode));
        slots
            .into_iter()
            .flatten()
            .max()
            .ok_or_else(|| OpenError::damaged(path, "neither of its two records is intact"))
    }

    /// Opens the file for writing, and durably records `sequence` in it.
    pub(crate) fn open(path: &Path, sequence: u64) -> Result<Self, OpenError> {
        let file = OpenOptions::new()
            .write(true)
            .open(path)
            .map_err(StorageError::io(format!("open {}", path.display())))?;
        let flush_marker = MarkerFile {
            file,
            path: path.to_owned(),
        };
        flush_marker.note(sequence)?;
        flush_marker
            .file
            .sync_data()
            .map_err(StorageError::io(format!("sync {}", path.display())))?;
        Ok(flush_marker)
    }
}

impl FlushMarker for MarkerFile {
    fn note(&self, sequence: u64) -> Result<(), StorageError> {
        let at = (sequence % 2) * SLOT_STRIDE;
        self.file
            .write_all_at(&encode(sequence), at)
            .map_err(|error| StorageError::io(format!("write {}", self.path.display()))(error))
    }
}

fn encode(sequence: u64) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    slot[..8].copy_from_slice(MAGIC);
    slot[8..16].copy_from_slice(&sequence.to_le_bytes());
    let crc = crc32fast::hash(&slot[..16]);
    slot[16..20].copy_from_slice(&crc.to_le_bytes());
    slot
}

fn decode(slot: &[u8]) -> Option<u64> {
    let sequence = u64::from_le_bytes(slot[8..16].try_into().ok()?);
    (slot == encode(sequence)).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_newest_intact_slot_counts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("progress");
        MarkerFile::create(&path).unwrap();
        assert_eq!(MarkerFile::read(&path).unwrap(), 0);
        let flush_marker = MarkerFile::open(&path, 7).unwrap();
        flush_marker.note(8).unwrap();
        assert_eq!(MarkerFile::read(&path).unwrap(), 8);
        flush_marker.file.write_all_at(b"torn", 10).unwrap();
        assert_eq!(MarkerFile::read(&path).unwrap(), 7);
        flush_marker.file.write_all_at(b"torn", SLOT_STRIDE + 10).unwrap();
        assert_matches!(MarkerFile::read(&path), Err(OpenError::Damaged { .. }));
    }

    #[test]
    fn a_slot_looks_like_this() {
        let slot = encode(5);
        assert_eq!(&slot[..16], b"QRPROG1\n\x05\0\0\0\0\0\0\0");
        assert_eq!(slot[16..], [0xb5, 0x47, 0x33, 0x05, 0, 0, 0, 0]);
    }
}
