//! Errors from opening a store, and from operations on an open store.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An operation on an open store failed.
///
/// A failed *write* is permanent: the store keeps the first such error, returns it for every later write, and notifies
/// the observers of [`Log::on_failure`](crate::Log::on_failure). Retrying a failed sync is never safe, because the
/// kernel may have dropped the pages it could not write.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// The file system refused an operation.
    #[error("{action}: {source}")]
    Io {
        /// What was being done, and to which path.
        action: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// The storage engine reported an error or panicked.
    #[error("storage engine at {}: {what}", path.display())]
    Engine {
        /// The directory of the database.
        path: PathBuf,
        /// The engine's error message.
        what: String,
    },
    /// Stored data is corrupt.
    #[error("damaged data: {what}")]
    Corrupt {
        /// A description of the corruption and its location.
        what: String,
    },
    /// An append would leave a gap in the log or overwrite part of it. This is a bug in the caller.
    #[error("cannot append at index {found}: the next index of the log is {expected}")]
    NotContiguous {
        /// The index that would have continued the log.
        expected: u64,
        /// The index that was given.
        found: u64,
    },
    /// A value exceeds the size that its format allows.
    #[error("{what} of {len} bytes exceeds the limit of {max}")]
    TooLarge {
        /// Which value.
        what: &'static str,
        /// Its length.
        len: u64,
        /// The limit.
        max: u64,
    },
    /// A newer snapshot has replaced the requested one. Request the current one.
    #[error("this snapshot was replaced by a newer one")]
    SnapshotReplaced,
    /// A different cluster id is already set.
    #[error("this node already belongs to another cluster")]
    ClusterAlreadySet,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl StorageError {
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let action = action.into();
        move |source| StorageError::Io {
            action,
            source: Arc::new(source),
        }
    }

    /// Whether the disk has refused an operation, which says nothing about the data on it.
    #[must_use]
    pub fn is_disk_failure(&self) -> bool {
        matches!(self, StorageError::Io { source, .. } if is_disk_failure(source))
    }

    pub(crate) fn corrupt(what: impl Into<String>) -> Self {
        StorageError::Corrupt { what: what.into() }
    }
}

/// The other errors mean that a file is missing, truncated or malformed.
pub(crate) fn is_disk_failure(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    !matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
}

/// The failure of the disk that a text reports. openraft's errors and sled's panics keep only the text of their cause.
#[must_use]
pub fn disk_failure_in(text: &str) -> Option<io::Error> {
    let (_, rest) = (text.split_once("(os error ")).or_else(|| text.split_once("Os { code: "))?;
    let code = rest.split([')', ',']).next()?.parse().ok()?;
    Some(io::Error::from_raw_os_error(code)).filter(is_disk_failure)
}

/// The store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process (or another `Store` of this one) has the directory open.
    #[error("{} is in use by another process; stop it first, or give this node a directory of its own", dir.display())]
    Locked {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory holds files that Quorate did not create.
    #[error("{} holds files that are not a Quorate data directory (found {found:?}); nothing was changed; choose an empty directory", dir.display())]
    Foreign {
        /// The data directory.
        dir: PathBuf,
        /// One name that does not belong.
        found: String,
    },
    /// The directory of a replica has the name of another shard.
    #[error("{} is a replica of shard {found}, but is named for shard {named}; it was not changed. Move it away, and copy a directory shards/{named}-* without renaming it", dir.display())]
    OtherShard {
        /// The replica's directory.
        dir: PathBuf,
        /// The shard whose data it holds.
        found: u16,
        /// The shard in its name.
        named: u16,
    },
    /// A later release wrote the directory.
    #[error("{} has format {found}, this program knows up to {known}; nothing was changed; run the release that wrote it, or a later one", file.display())]
    NewerFormat {
        /// The file that says so.
        file: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format this program reads.
        known: u32,
    },
    /// The directory's format is too old for this program to read.
    #[error("{} has format {found}, this program reads {known} and later; nothing was changed. To go on with this release, replace one node after the other: move its data directory away, start it with an empty one, and run `quorate cluster add` with its peer address. It then replaces the old member, and copies everything from the others", file.display())]
    OlderFormat {
        /// The file that says so.
        file: PathBuf,
        /// Its format.
        found: u32,
        /// The oldest format this program reads.
        known: u32,
    },
    /// A data file is damaged, missing, or older than the writes that this node has acknowledged.
    #[error("{} is damaged: {what}. This node must not continue with it. To restore the node, move its data directory away, start it with an empty one, and run `quorate cluster add` with its peer address. It then replaces the old member, and copies everything from the others", file.display())]
    Damaged {
        /// The file or directory that failed its check.
        file: PathBuf,
        /// What the check found.
        what: String,
    },
    /// The sync hook is not linked in, so a flush would not survive a power cut.
    #[error(
        "the sync hook is not active in this build: a write was flushed without an fdatasync, so confirmed messages could be lost in a power cut; do not run this binary"
    )]
    HookInactive,
    /// The file system or the engine refused an operation.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl OpenError {
    pub(crate) fn damaged(file: impl Into<PathBuf>, what: impl Into<String>) -> Self {
        OpenError::Damaged {
            file: file.into(),
            what: what.into(),
        }
    }

    /// A failed read of `file`, which is damage unless the disk has failed.
    pub(crate) fn unreadable(file: &Path, error: StorageError) -> Self {
        match error.is_disk_failure() {
            true => error.into(),
            false => Self::damaged(file, error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_failure_of_the_disk_is_no_damage() {
        let read = |error| OpenError::unreadable(Path::new("log"), StorageError::io("read")(error));
        for code in [libc::ENOSPC, libc::EDQUOT, libc::EIO, libc::EROFS] {
            let error = io::Error::from_raw_os_error(code);
            for text in [format!("write: {error}"), format!("called unwrap on {error:?}")] {
                assert_eq!(disk_failure_in(&text).unwrap().raw_os_error(), Some(code));
            }
            assert_matches!(read(error), OpenError::Storage(_));
        }
        assert_matches!(
            read(io::ErrorKind::UnexpectedEof.into()),
            OpenError::Damaged { .. }
        );
        let missing = io::Error::from_raw_os_error(libc::ENOENT);
        assert!(disk_failure_in(&missing.to_string()).is_none());
    }
}
