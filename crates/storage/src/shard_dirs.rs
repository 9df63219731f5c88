//! The directories of a node's replicas of shards. Each is `shards/<name>` in the data directory, and is a whole store.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::StorageError;
use crate::files;

/// A directory gets this suffix before it is deleted, so that a crash leaves no store that is only partly there.
const DELETED: &str = ".deleted";

/// Lists and deletes the directories, which blocks on the disk.
#[derive(Clone, Debug)]
pub struct ShardDirs(PathBuf);

impl ShardDirs {
    /// Those in this data directory.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("shards"))
    }

    /// The names of all. Completes interrupted deletions.
    pub fn names(&self) -> Result<Vec<String>, StorageError> {
        if !self.0.exists() {
            return Ok(Vec::new());
        }
        let (deleted, names): (Vec<_>, _) = files::names(&self.0)?
            .into_iter()
            .partition(|name| name.ends_with(DELETED));
        deleted
            .iter()
            .try_for_each(|name| files::remove_dir(&self.0.join(name)))?;
        Ok(names)
    }

    /// The path at which to open a store, which creates it.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Deletes the directory of a store that is closed, if it exists.
    pub fn delete(&self, name: &str) -> Result<(), StorageError> {
        let (path, deleted) = (self.0.join(name), self.0.join(format!("{name}{DELETED}")));
        if !path.exists() {
            return Ok(());
        }
        fs::rename(&path, &deleted).map_err(StorageError::io(format!("rename {}", path.display())))?;
        files::sync_parent(&deleted)?;
        files::remove_dir(&deleted)
    }
}
