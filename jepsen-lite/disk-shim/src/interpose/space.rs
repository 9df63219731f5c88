//! Reports the size and the free space of a [small file system](crate::Control::set_size).

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use libc::{c_char, c_int};

use super::disk::disk;
use super::sys;
use crate::control::Slot;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

pub(super) fn measure(path: *const c_char, space: *mut libc::statvfs) -> c_int {
    let fd = sys::open_raw(libc::AT_FDCWD, path, libc::O_PATH | libc::O_CLOEXEC, 0);
    if fd < 0 {
        return -1;
    }
    let disk = disk().filter(|disk| disk.node(fd).is_some());
    // SAFETY: the caller of statvfs promises room for the result.
    let result = unsafe { libc::fstatvfs(fd, space) };
    sys::close(fd);
    if result == 0
        && let Some(disk) = disk
        && let size @ 1.. = disk.numbers[Slot::SizeBytes as usize].load(Ordering::Relaxed)
    {
        let used = used_blocks(Path::new(OsStr::from_bytes(&disk.root)), &mut BTreeSet::new());
        // SAFETY: fstatvfs has filled it.
        let space = unsafe { &mut *space };
        (space.f_frsize, space.f_blocks) = (BLOCK_BYTES, size / BLOCK_BYTES);
        space.f_bfree = space.f_blocks.saturating_sub(used);
        space.f_bavail = space.f_bfree;
    }
    result
}

/// A file with several names counts once. This only reads, so it does not re-enter the shim.
fn used_blocks(folder: &Path, inodes: &mut BTreeSet<u64>) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(found) if found.is_dir() => used_blocks(&entry.path(), inodes),
            Ok(found) if inodes.insert(found.ino()) => found.blocks(),
            _ => 0,
        })
        .sum()
}
