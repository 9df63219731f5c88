//! Reads configuration files. Every error names the path.

use std::fs::File;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::io::Read as _;
use std::path::{Path, PathBuf};

/// The size of the largest definitions file that one import takes.
const BYTES_MAX: u64 = 16 << 20;

/// The text as UTF-8, with LF as its line end.
pub(crate) fn read(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    let decoded = File::open(path).map(quorate_values::text::decode);
    match decoded.and_then(|file| file.take(BYTES_MAX + 1).read_to_string(&mut text)) {
        Ok(count) if count as u64 <= BYTES_MAX => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
        Ok(_) => Err(format!(
            "{}: it is larger than {} MiB",
            path.display(),
            BYTES_MAX >> 20
        )),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// Unlike [`Path::is_file`], it fails for a broken link, and below a directory that cannot be entered.
pub(crate) fn is_file(path: &Path) -> Result<bool, String> {
    match path.metadata() {
        Ok(metadata) => Ok(metadata.is_file()),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) && !path.is_symlink() => Ok(false),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// The files of a directory, or those that match a name with at most one `*`, in the order of their names.
pub(crate) fn matching(pattern: &Path) -> Result<Vec<PathBuf>, String> {
    let pattern = if pattern.is_dir() {
        &pattern.join("*")
    } else {
        pattern
    };
    let name = pattern.file_name().unwrap_or_default().to_string_lossy();
    let Some(((start, end), dir)) = name
        .split_once('*')
        .zip(pattern.parent().filter(|dir| dir.exists()))
    else {
        return Ok(Vec::from_iter(is_file(pattern)?.then(|| pattern.to_owned())));
    };
    let entries = dir
        .read_dir()
        .and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
    let mut paths: Vec<PathBuf> = entries.map_err(|error| format!("{}: {error}", dir.display()))?;
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)) && !path.is_dir()
    });
    paths.sort();
    Ok(paths)
}
