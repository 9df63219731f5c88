//! An audit log as a file of JSON lines.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use parking_lot::Mutex;

use super::{AuditSink, Record};

/// Appends each record as one JSON line with one system call, so that a killed process loses no record of a
/// request that it has responded to. The file is never synced, so a power loss may truncate it.
#[derive(Debug)]
pub struct AuditFile(Mutex<Open>);

#[derive(Debug)]
struct Open {
    /// None after a write error, because later records would follow a gap.
    file: Option<File>,
    line: Vec<u8>,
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
        let line = Vec::new();
        Ok(Self(Mutex::new(Open {
            file: Some(file),
            line,
        })))
    }
}

impl AuditSink for AuditFile {
    fn record(&self, record: &Record) {
        let Open { file, line } = &mut *self.0.lock();
        let Some(open) = file else { return };
        line.clear();
        serde_json::to_writer(&mut *line, record).expect("a record always serializes to JSON");
        line.push(b'\n');
        if let Err(error) = open.write_all(line) {
            tracing::warn!(%error, "the audit log cannot be written and ends here");
            *file = None;
        }
    }
}
