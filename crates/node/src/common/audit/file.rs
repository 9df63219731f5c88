//! An audit log as a file of JSON lines.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Audit, AuditSink};

/// Appends each record as one JSON line with one system call, so that a killed process loses no record of a
/// request that it has responded to. The file is never synced, so a power loss may truncate it.
#[derive(Debug)]
pub struct AuditFile {
    path: PathBuf,
    /// None after a write error, because later records would follow a gap.
    file: Mutex<Option<File>>,
}

impl AuditFile {
    /// Opens or creates a file for appending. A torn last line is terminated, so that it stays a single bad
    /// line that readers skip.
    ///
    /// # Errors
    ///
    /// If the file cannot be opened or written.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut file = OpenOptions::new().append(true).create(true).open(path)?;
        if file.metadata()?.len() > 0 {
            file.write_all(b"\n")?;
        }
        Ok(Self {
            path: path.to_owned(),
            file: Mutex::new(Some(file)),
        })
    }
}

impl AuditSink for AuditFile {
    fn record(&self, line: &str) {
        let mut file = self.file.lock();
        let Some(open) = &mut *file else { return };
        if let Err(error) = open.write_all([line, "\n"].concat().as_bytes()) {
            tracing::warn!(%error, "the audit log cannot be written and ends here");
            *file = None;
        }
    }

    /// Beside `node.jsonl`, shard 3 has `node-s3.jsonl`.
    fn of_shard(&self, shard: u16) -> Audit {
        let mut name = self.path.file_stem().unwrap_or_default().to_owned();
        name.push(format!("-s{shard}"));
        if let Some(extension) = self.path.extension() {
            name.push(".");
            name.push(extension);
        }
        Self::open(&self.path.with_file_name(name))
            .inspect_err(|error| tracing::warn!(%error, shard, "the audit log of a shard cannot be opened"))
            .map_or_default(|file| Audit::to(Arc::new(file)))
    }
}
