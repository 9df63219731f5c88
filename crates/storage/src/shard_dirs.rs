//! The directories of a node's replicas of shards. Each is `shards/<name>` in the data directory, and is a whole store.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, StorageError};
use crate::files;

/// A directory gets this suffix before it is deleted, so that a crash leaves no store that is only partly there.
const DELETED: &str = ".deleted";
/// The file that holds a replica's shard id. Release 0.3.0 neither writes nor reads it.
const LABEL: &str = "SHARD";

/// Lists, labels and deletes the directories, which blocks on the disk.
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

    /// Records the shard of a store that exists, unless it has a label.
    pub fn label(&self, name: &str, shard: u32) -> Result<(), StorageError> {
        let file = self.path(name).join(LABEL);
        match file.exists() {
            true => Ok(()),
            false => files::replace(&file, format!("{shard}\n").as_bytes()),
        }
    }

    /// Refuses a directory that is [labelled](Self::label) with another shard than the one that it is named for.
    pub fn check_label(&self, name: &str, named: u32) -> Result<(), OpenError> {
        let dir = self.path(name);
        let file = dir.join(LABEL);
        if !file.exists() {
            return Ok(());
        }
        let label = fs::read(&file).map_err(StorageError::io(format!("read {}", file.display())))?;
        match String::from_utf8_lossy(&label).trim().parse::<u32>() {
            Ok(found) if found == named => Ok(()),
            Ok(found) => Err(OpenError::OtherShard { dir, found, named }),
            Err(_) => Err(OpenError::damaged(file, "it holds no shard id")),
        }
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
