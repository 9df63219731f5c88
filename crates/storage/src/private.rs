//! Creates files and directories that only their owner can read, from the first moment and whatever the umask.
//!
//! Every copy of messages, password hashes or keys is such a file, or lies in such a directory. A later `chmod` would not do, because
//! another user keeps a file that was opened before it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

/// The mode of a private directory.
pub const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Creates a directory, and those above it. One that exists stays as it is.
///
/// # Errors
///
/// If it cannot be created.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)
}

/// Creates a new file for reading and writing. It replaces a file of that name, whose mode and readers it does not inherit.
///
/// # Errors
///
/// If it cannot be created.
pub fn create_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(FILE_MODE);
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            options.open(path)
        }
        opened => opened,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_inherits_nothing_from_the_one_that_it_replaces() {
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let parent = tempfile::tempdir().unwrap();
        let (dir, file) = (parent.path().join("a/b"), parent.path().join("a/b/copy"));
        create_dir(&dir).unwrap();
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        let reader = File::open(&file).unwrap();
        io::Write::write_all(&mut create_file(&file).unwrap(), b"new").unwrap();
        assert_eq!([mode(&dir), mode(&file)], [DIR_MODE, FILE_MODE]);
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
    }
}
