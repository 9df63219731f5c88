//! The directories of a node's replicas of shards. Each is `shards/<name>` in the data directory, and is a whole store.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, StorageError};
use crate::files;

/// A directory gets this suffix before it is deleted, so that a crash leaves no store that is only partly there.
const DELETED: &str = ".deleted";
/// The file that holds the ids of a replica's shard and of its node, as two decimal numbers. A directory of release 0.3.0 lacks it.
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
        if !files::exists(&self.0)? {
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

    /// Records the shard of a store that exists, and the node that runs it.
    pub fn label(&self, name: &str, shard: u16, node: u64) -> Result<(), OpenError> {
        if self.owner(name, shard)? != Some(node) {
            files::replace(
                &self.path(name).join(LABEL),
                format!("{shard} {node}\n").as_bytes(),
            )?;
        }
        Ok(())
    }

    /// The node in a directory's [label](Self::label), if it has one. Refuses a directory of another shard than `named`.
    pub fn owner(&self, name: &str, named: u16) -> Result<Option<u64>, OpenError> {
        let dir = self.path(name);
        let file = dir.join(LABEL);
        if !files::exists(&file)? {
            return Ok(None);
        }
        let label = fs::read(&file).map_err(StorageError::io(format!("read {}", file.display())))?;
        let label = String::from_utf8_lossy(&label);
        let ids = label.trim().split_once(' ');
        match ids.map(|(shard, node)| (shard.parse::<u16>(), node.parse::<u64>())) {
            Some((Ok(found), Ok(node))) if found == named => Ok(Some(node)),
            Some((Ok(found), Ok(_))) => Err(OpenError::OtherShard { dir, found, named }),
            _ => Err(OpenError::damaged(file, "it does not hold two ids")),
        }
    }

    /// Renames the directory of a store that is closed, if it exists.
    pub fn rename(&self, name: &str, to: &str) -> Result<(), StorageError> {
        match files::exists(&self.path(name))? {
            true => files::rename(&self.path(name), &self.path(to)),
            false => Ok(()),
        }
    }

    /// Deletes the directory of a store that is closed, if it exists.
    pub fn delete(&self, name: &str) -> Result<(), StorageError> {
        let (path, deleted) = (self.0.join(name), self.0.join(format!("{name}{DELETED}")));
        if !files::exists(&path)? {
            return Ok(());
        }
        files::rename(&path, &deleted)?;
        files::remove_dir(&deleted)
    }
}
