//! A copy of a data directory that may be opened while the original stays untouched, for one on a read-only or full disk.
//!
//! Opening a store writes to it. So the log and the snapshot are copied. The sealed volumes, which hold a deep backlog, are only read,
//! and the copy links to their data.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::contents::sealed_data;
use crate::data_dir::Paths;
use crate::error::{OpenError, StorageError};
use crate::private;

/// Keeps a node from starting in the original directory until it is dropped.
pub struct WorkingCopy {
    _lock: Option<Flock<File>>,
}

impl WorkingCopy {
    /// Copies the store in `dir`, without its journal and its shards, to the new, [private] directory `to`. Writes nothing in `dir`.
    ///
    /// # Errors
    ///
    /// [`OpenError::Locked`] if a node runs in `dir`.
    pub fn create(dir: &Path, to: &Path) -> Result<Self, OpenError> {
        let (original, copy) = (Paths::new(dir), Paths::new(to));
        let lock = lock_shared(&original)?;
        let copy_all = || {
            private::create_dir(&copy.journal)?;
            // Without it, opening the copy could create an empty store.
            copy_tree(&original.identity, &copy.identity)?;
            for (from, to) in [
                (&original.flush_marker, &copy.flush_marker),
                (&original.contents_flush_marker, &copy.contents_flush_marker),
                (&original.data, &copy.data),
            ] {
                // Opening the copy reports what is missing.
                if from.try_exists()? {
                    copy_tree(&from.canonicalize()?, to)?;
                }
            }
            Ok(())
        };
        copy_all().map_err(StorageError::io(format!(
            "copy its IDENTITY file, its log and its snapshot to {}",
            to.display()
        )))?;
        Ok(Self { _lock: lock })
    }
}

fn lock_shared(paths: &Paths) -> Result<Option<Flock<File>>, OpenError> {
    let failed = StorageError::io(format!("lock {}", paths.lock.display()));
    let file = match File::open(&paths.lock) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error).into()),
    };
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, Errno::EWOULDBLOCK)) => Err(OpenError::Locked {
            dir: paths.dir.clone(),
        }),
        Err((_, errno)) => Err(failed(errno.into()).into()),
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        // `fs::copy` would keep the mode of a read-only file.
        return io::copy(&mut File::open(from)?, &mut private::create_file(to)?).map(drop);
    }
    private::create_dir(to)?;
    let linked = sealed_data(from);
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        match linked.as_ref() == Some(&from) {
            true => std::os::unix::fs::symlink(from, to)?,
            false => copy_tree(&from, &to)?,
        }
    }
    Ok(())
}
