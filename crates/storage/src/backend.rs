//! The storage backend: the file-system operations that a store needs.
//!
//! [`Files`] is a real directory, with sled databases and plain files. The other backend is the simulated disk of
//! [`simulation`](crate::simulation), which needs the feature of that name. All code above this trait and [`Engine`] is
//! the same for both.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::segments::{RecoveryMode, Segments};
use crate::engine::sled::SledEngine;
use crate::engine::{Engine, Space, ValuePlace};
use crate::error::{OpenError, StorageError};
use crate::files;

/// Stores databases and small files by path. A database exists durably once it is opened or created; its data is
/// durable from the first flush on.
pub(crate) trait Backend: Send + Sync + 'static {
    /// Opens a database, or creates it, with a space for each name.
    fn open(&self, path: &Path, spaces: &[&str], cache_bytes: u64) -> Result<Arc<dyn Engine>, OpenError>;
    /// Creates an append-only database with `spaces` spaces.
    fn begin_volume(&self, path: &Path, spaces: usize) -> Result<Arc<dyn Engine>, StorageError>;
    /// Opens an existing append-only database.
    fn open_volume(
        &self,
        path: &Path,
        spaces: usize,
        volume_state: VolumeState,
    ) -> Result<Arc<dyn Engine>, OpenError>;
    /// The names in a directory, sorted.
    fn names(&self, dir: &Path) -> Result<Vec<String>, StorageError>;
    /// Removes a database that is not open; a missing one is not an error.
    fn remove(&self, path: &Path) -> Result<(), StorageError>;
    /// Reads a small file; `None` if there is none.
    fn read(&self, path: &Path) -> Result<Option<Bytes>, StorageError>;
    /// Atomically and durably replaces the small file at `path` with `bytes`.
    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), StorageError>;
    /// Makes a file, or the names in a directory, durable.
    fn sync(&self, path: &Path) -> Result<(), StorageError>;
    /// Bytes that everything under `dir` occupies.
    fn bytes(&self, dir: &Path) -> u64;
}

/// The state of a volume that is being opened.
pub(crate) enum VolumeState {
    /// More may be written to it.
    Open,
    /// Sealed: fully durable and read-only.
    Ended,
    /// Sealed, and the locations of its values are known. It may be a [hard link](Engine::link_source) to a log segment.
    Indexed(Vec<(Space, ValuePlace)>),
}

/// Directories of the file system.
pub(crate) struct Files;

impl Backend for Files {
    fn open(&self, path: &Path, spaces: &[&str], cache_bytes: u64) -> Result<Arc<dyn Engine>, OpenError> {
        Ok(Arc::new(SledEngine::open(path, spaces, cache_bytes)?))
    }

    fn begin_volume(&self, path: &Path, spaces: usize) -> Result<Arc<dyn Engine>, StorageError> {
        Ok(Arc::new(Segments::create(path, spaces, u64::MAX)?))
    }

    fn open_volume(
        &self,
        path: &Path,
        spaces: usize,
        volume_state: VolumeState,
    ) -> Result<Arc<dyn Engine>, OpenError> {
        let open = |recovery_mode| Segments::open(path, spaces, u64::MAX, recovery_mode);
        Ok(Arc::new(match volume_state {
            VolumeState::Open => open(RecoveryMode::Disk)?,
            VolumeState::Ended => open(RecoveryMode::Cache)?,
            VolumeState::Indexed(values) => Segments::open_indexed(path, spaces, values)?,
        }))
    }

    fn names(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        files::names(dir)
    }

    fn remove(&self, path: &Path) -> Result<(), StorageError> {
        files::remove_dir(path)
    }

    fn read(&self, path: &Path) -> Result<Option<Bytes>, StorageError> {
        match std::fs::read(path) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::io(format!("read {}", path.display()))(error)),
        }
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
        files::replace(path, bytes)
    }

    fn sync(&self, path: &Path) -> Result<(), StorageError> {
        files::sync(path)
    }

    fn bytes(&self, dir: &Path) -> u64 {
        files::disk_bytes(dir)
    }
}
