//! The small files that the program keeps in a data directory.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use quorate_node::private;

use crate::exit::{Exit, Fatal};

/// [`write()`] on a blocking thread, so that a slow disk does not delay consensus and the probes.
pub(crate) async fn store(path: PathBuf, content: String) -> Result<(), Fatal> {
    let written = tokio::task::spawn_blocking(move || write(&path, &content)).await;
    written.map_err(|error| Fatal::new(Exit::Node, error.to_string()))?
}

/// Replaces a file durably and whole, unless it has that content. Only its owner can read it.
pub(crate) fn write(path: &Path, content: &str) -> Result<(), Fatal> {
    if fs::read_to_string(path).is_ok_and(|stored| stored == content) {
        return Ok(());
    }
    let new = path.with_extension("new");
    let written = private::create_file(&new).and_then(|mut file| {
        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    });
    written.map_err(|error| Fatal::new(Exit::Storage, format!("write {}: {error}", path.display())))
}
