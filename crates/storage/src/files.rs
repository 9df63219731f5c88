//! Small file-system helpers whose errors name the path.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

#[cfg(target_os = "linux")]
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::error::StorageError;
use crate::private;

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// What an unprivileged process can still write.
    pub free_bytes: u64,
    /// The total size.
    pub total_bytes: u64,
}

/// Makes a file, or the list of names in a directory, durable.
pub(crate) fn sync(path: &Path) -> Result<(), StorageError> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(StorageError::io(format!("sync {}", path.display())))
}

/// Drops a file's pages from the page cache. After an earlier process's failed sync, the cache may hold data that is
/// not on disk, and the next sync would find nothing to write and report it as durable.
pub(crate) fn drop_cache(path: &Path) -> Result<(), StorageError> {
    #[cfg(target_os = "linux")]
    File::open(path)
        .and_then(|file| {
            Ok(posix_fadvise(
                &file,
                0,
                0,
                PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            )?)
        })
        .map_err(StorageError::io(format!(
            "drop the cached pages of {}",
            path.display()
        )))?;
    Ok(())
}

/// Reads a whole file into the page cache, to find out whether the disk can read it.
pub(crate) fn read_through(path: &Path) -> Result<(), StorageError> {
    let read = || {
        let (file, mut buffer, mut at) = (File::open(path)?, vec![0; 1 << 20], 0);
        while let count @ 1.. = file.read_at(&mut buffer, at)? {
            at += count as u64;
        }
        Ok(())
    };
    read().map_err(StorageError::io(format!("read {}", path.display())))
}

/// Unlike [`Path::exists`], it does not take a failure of the disk for a missing file.
pub(crate) fn exists(path: &Path) -> Result<bool, StorageError> {
    Ok(metadata(path)?.is_some())
}

/// None if nothing has this path.
pub(crate) fn metadata(path: &Path) -> Result<Option<fs::Metadata>, StorageError> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(Some(metadata)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(StorageError::io(format!("look up {}", path.display()))(error)),
    }
}

/// As [`exists`], for a directory.
pub(crate) fn is_dir(path: &Path) -> Result<bool, StorageError> {
    Ok(metadata(path)?.is_some_and(|metadata| metadata.is_dir()))
}

/// Makes the name of `path` durable in the directory that holds it.
pub(crate) fn sync_parent(path: &Path) -> Result<(), StorageError> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => sync(Path::new(".")),
        Some(parent) => sync(parent),
        None => Ok(()),
    }
}

/// The names in a directory, sorted.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>, StorageError> {
    let read = || -> std::io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    };
    read().map_err(StorageError::io(format!("list {}", dir.display())))
}

/// Creates a [private] directory, and those above it, and makes their names durable. An existing one is fine.
pub(crate) fn create_dir(dir: &Path) -> Result<(), StorageError> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_dir(parent)?;
    }
    match private::create_dir(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(StorageError::io(format!("create {}", dir.display()))(error))
        }
        _ => sync_parent(dir),
    }
}

/// Takes all access to a directory from its group and from others, if this process owns it. A failure is only logged,
/// because not every file system has modes.
pub(crate) fn make_private(dir: &Path) {
    let Ok(metadata) = fs::metadata(dir) else { return };
    if metadata.uid() == nix::unistd::geteuid().as_raw()
        && metadata.mode() & 0o077 != 0
        && let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(metadata.mode() & 0o7700))
    {
        tracing::warn!(dir = %dir.display(), %error, "other users may be able to read this directory");
    }
}

/// Removes a file; a missing one is fine.
pub(crate) fn remove_file(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(StorageError::io(format!("remove {}", path.display()))(error))
        }
        _ => Ok(()),
    }
}

/// Removes a directory with all it holds; a missing one is fine.
pub(crate) fn remove_dir(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(StorageError::io(format!("remove {}", path.display()))(error))
        }
        _ => Ok(()),
    }
}

/// Renames and makes both names durable. Both paths lie in the same directory.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::rename(from, to).map_err(StorageError::io(format!(
        "rename {} to {}",
        from.display(),
        to.display()
    )))?;
    sync_parent(to)
}

/// Atomically and durably replaces the file at `path` with `bytes`.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let draft = path.with_extension("new");
    let write = || -> std::io::Result<()> {
        let mut file = private::create_file(&draft)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(StorageError::io(format!("write {}", draft.display())))?;
    rename(&draft, path)
}

/// Whether a link failed because hard links are not possible here.
pub(crate) fn cannot_link(error: &std::io::Error) -> bool {
    use ErrorKind::{CrossesDevices, PermissionDenied, TooManyLinks, Unsupported};
    matches!(
        error.kind(),
        CrossesDevices | PermissionDenied | TooManyLinks | Unsupported
    )
}

/// Whether a file has no other hard link.
pub(crate) fn has_one_name(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.nlink() == 1)
}

/// The size of the file system that holds `dir`.
#[allow(clippy::useless_conversion)] // the counts have 32 bits on macOS
pub(crate) fn disk_space(dir: &Path) -> Result<DiskSpace, StorageError> {
    let disk = nix::sys::statvfs::statvfs(dir).map_err(|errno| {
        StorageError::io(format!("read the free disk space of {}", dir.display()))(errno.into())
    })?;
    let bytes = |blocks| u64::from(blocks).saturating_mul(disk.fragment_size().into());
    Ok(DiskSpace {
        free_bytes: bytes(disk.blocks_available()),
        total_bytes: bytes(disk.blocks()),
    })
}

/// Bytes that the files under `path` occupy on disk. A hard-linked file's size is divided among its links.
pub(crate) fn disk_bytes(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return 0;
    };
    let below = match fs::read_dir(path) {
        Ok(entries) if metadata.is_dir() => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        _ => 0,
    };
    let names = if metadata.is_dir() {
        1
    } else {
        metadata.nlink().max(1)
    };
    metadata.blocks() * 512 / names + below
}
