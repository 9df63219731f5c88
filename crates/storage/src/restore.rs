//! Makes the restore of a backup whole or repeatable, although it creates several stores.
//!
//! The file `RESTORING` is in the data directory from before the first restored byte until the root and all shards are durable.

use std::path::Path;

use crate::data_dir::{DirLock, HARMLESS, Paths};
use crate::error::{OpenError, StorageError};
use crate::files;
use crate::shard_dirs::ShardDirs;

const MARKER_FILE: &str = "RESTORING";

/// Marks a data directory as incomplete. Like the other functions, it blocks on the disk.
pub fn begin(dir: &Path) -> Result<(), StorageError> {
    files::replace(&dir.join(MARKER_FILE), b"")
}

/// Creates and marks a directory that has no data yet, before the backup is read. Returns whether it did.
pub fn begin_if_empty(dir: &Path) -> Result<bool, StorageError> {
    if !dir.exists() {
        files::create_dir(dir)?;
    }
    let lock = Paths::new(dir).lock;
    let is_empty =
        (files::names(dir)?.iter()).all(|name| HARMLESS.contains(&name.as_str()) || dir.join(name) == lock);
    is_empty
        .then(|| begin(dir))
        .transpose()
        .map(|marked| marked.is_some())
}

/// Marks it as complete.
pub fn finish(dir: &Path) -> Result<(), StorageError> {
    let marker = dir.join(MARKER_FILE);
    files::remove_file(&marker)?;
    files::sync_parent(&marker)
}

/// Whether a restore has begun in it, and has not finished.
#[must_use]
pub fn is_incomplete(dir: &Path) -> bool {
    dir.join(MARKER_FILE).exists()
}

/// Deletes the stores of an incomplete restore, which have never served. The directory stays marked.
pub fn discard(dir: &Path) -> Result<(), OpenError> {
    let paths = Paths::new(dir);
    let _lock = DirLock::take(&paths)?;
    // The process that had the lock may have finished.
    if !is_incomplete(dir) {
        return Ok(());
    }
    for part in [&ShardDirs::new(dir).path(""), &paths.data, &paths.journal] {
        files::remove_dir(part)?;
    }
    for file in [&paths.flush_marker, &paths.contents_flush_marker, &paths.identity] {
        files::remove_file(file)?;
    }
    Ok(files::sync(dir)?)
}
