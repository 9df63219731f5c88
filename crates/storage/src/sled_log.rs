//! The log database in sled: opening it, raising its format, and rewriting it to free disk space.
//!
//! sled reuses the space of purged entries but rarely shrinks its file, so the file stays at the log's peak size. If
//! most of it is unused at startup, it is replaced by a copy of the live data:
//!
//! | step | a crash leaves | the next start |
//! |---|---|---|
//! | 1. copy into `data/log.new` and flush it | `log`, and some of `log.new` | removes `log.new` |
//! | 2. rename `log` to `log.old` | `log.old` and `log.new` | renames `log.old` back, removes `log.new` |
//! | 3. rename `log.new` to `log` | `log` and `log.old` | removes `log.old` |
//! | 4. open `log`, remove `log.old` | `log`, and some of `log.old` | removes `log.old` |
//!
//! Each step is durable before the next begins, and the log accepts no writes meanwhile, so both databases hold the
//! same data.

use std::path::Path;
use std::sync::Arc;

use crate::data_dir::{self, Paths};
use crate::engine::indirect::Indirect;
use crate::engine::segments::{RecoveryMode, Segments};
use crate::engine::sled::{self, SledEngine};
use crate::engine::{Engine, Pair, Space};
use crate::error::{OpenError, StorageError};
use crate::log::bodies::{self, Bodies};
use crate::log::{Databases, Recovered, chunk_of};
use crate::meta::{self, LOG, META, SLOTS};
use crate::{LogEngine, Options, files};

/// sled's page cache. Recent entries are read from the log's own tail, so it is small.
const CACHE_BYTES: u64 = 4 << 20;
/// A file of up to this many times its live bytes is not worth rewriting: appends alone make it 1.8 times as large.
const OVERHEAD: u64 = 2;
/// Free space that a rewrite needs beyond [`OVERHEAD`] times the live bytes: sled allocates whole segments.
const HEADROOM_BYTES: u64 = 16 << 20;
/// Values that are copied together: at most 4 MiB.
const COPY_BATCH: usize = 256;

/// An open log in sled.
pub(crate) struct SledLog {
    db: Arc<Indirect>,
    files: Arc<Segments>,
    bodies: Arc<Bodies>,
}

/// Creates an empty log database.
pub(crate) fn create(paths: &Paths, options: &Options) -> Result<SledEngine, OpenError> {
    create_bodies(paths, options)?;
    open_database(&paths.log)
}

fn open_database(path: &Path) -> Result<SledEngine, OpenError> {
    SledEngine::open(path, &meta::SPACE_NAMES, CACHE_BYTES)
}

fn create_bodies(paths: &Paths, options: &Options) -> Result<Segments, StorageError> {
    files::remove_dir(&paths.bodies)?;
    Segments::create(&paths.bodies, bodies::SPACES, options.log_segment_bytes)
}

/// Opens the log database of an existing directory. What can be checked without sled is checked before anything
/// changes.
pub(crate) fn open(paths: &Paths, format: u32, options: &Options) -> Result<SledLog, OpenError> {
    let interrupted = !files::exists(&paths.log)? && files::exists(&paths.log_old)?;
    sled::inspect(if interrupted { &paths.log_old } else { &paths.log })?;
    let files = Arc::new(match format {
        data_dir::FORMAT_SLED => create_bodies(paths, options)?,
        _ if !files::is_dir(&paths.bodies)? => {
            return Err(OpenError::damaged(&paths.bodies, "it is missing"));
        }
        _ => Segments::open(
            &paths.bodies,
            bodies::SPACES,
            options.log_segment_bytes,
            RecoveryMode::Disk,
        )?,
    });
    if interrupted {
        files::rename(&paths.log_old, &paths.log)?;
    }
    let bodies = Arc::new(Bodies::new(files.clone()));
    if format == data_dir::FORMAT {
        bodies.enable();
    }
    SledLog::open(paths, files, bodies)
}

/// Raises a directory to the newest format while it is in use.
pub(crate) fn raise_format(bodies: &Bodies, paths: &Paths, node: u64) -> Result<(), StorageError> {
    if !bodies.is_enabled() {
        data_dir::write_identity(&paths.identity, node, LogEngine::Sled, data_dir::FORMAT)?;
        tracing::info!(
            format = data_dir::FORMAT,
            "raised the format of the data directory"
        );
        bodies.enable();
    }
    Ok(())
}

/// Removes what a rewrite left beside the log. Must precede the first write to the log.
pub(crate) fn clean_up(paths: &Paths) -> Result<(), StorageError> {
    // A process that was killed after a rename has not made it durable.
    files::sync(&paths.data)?;
    files::remove_dir(&paths.log_new)?;
    files::remove_dir(&paths.log_old)?;
    files::sync(&paths.data)
}

impl SledLog {
    fn open(paths: &Paths, files: Arc<Segments>, bodies: Arc<Bodies>) -> Result<Self, OpenError> {
        let db = Arc::new(Indirect::new(Arc::new(open_database(&paths.log)?), files.clone()));
        Ok(Self { db, files, bodies })
    }

    pub(crate) fn databases(&self) -> Databases {
        Databases {
            engine: self.db.clone(),
            bodies: Some(self.bodies.clone()),
        }
    }

    /// Frees what the log no longer needs, and returns the log to go on with. It must be flushed, and this must be its only handle.
    pub(crate) fn shrink(
        self,
        paths: &Paths,
        recovered: &Recovered,
        options: &Options,
    ) -> Result<Self, OpenError> {
        let log = self.rewrite(paths, recovered, options)?;
        // A rewrite drops the references of purged entries.
        log.db.remove_orphans()?;
        Ok(log)
    }

    /// Rewrites the database if most of its file is unused. The old one stays if the copy cannot be made.
    fn rewrite(self, paths: &Paths, recovered: &Recovered, options: &Options) -> Result<Self, OpenError> {
        let (file_bytes, live_bytes) = (files::disk_bytes(&paths.log), recovered.stored_bytes);
        if file_bytes <= (OVERHEAD * live_bytes).saturating_add(options.log_unused_bytes_max) {
            return Ok(self);
        }
        let copied = require_space(&paths.data, OVERHEAD * live_bytes + HEADROOM_BYTES)
            .map_err(OpenError::from)
            .and_then(|()| copy(&self.db, &paths.log_new, recovered));
        if let Err(error) = copied {
            tracing::warn!(
                file_bytes,
                live_bytes,
                "could not rewrite the log to free disk space; keeping the current file until the next start tries again: {error}"
            );
            files::remove_dir(&paths.log_new)?;
            return Ok(self);
        }
        drop(self.db);
        files::rename(&paths.log, &paths.log_old)?;
        files::rename(&paths.log_new, &paths.log)?;
        let log = Self::open(paths, self.files, self.bodies)?;
        clean_up(paths)?;
        tracing::info!(
            bytes_before = file_bytes,
            bytes_after = files::disk_bytes(&paths.log),
            "rewrote the log to free disk space"
        );
        Ok(log)
    }
}

/// Fails early where the copy would fill the disk, which would also stop other programs that write to it.
fn require_space(dir: &Path, needed: u64) -> Result<(), StorageError> {
    let free = files::disk_space(dir)?.free_bytes;
    if free < needed {
        let action = format!(
            "need {needed} bytes in {}, but only {free} are free",
            dir.display()
        );
        return Err(StorageError::io(action)(std::io::ErrorKind::StorageFull.into()));
    }
    Ok(())
}

/// Copies the metadata and the entries that are not purged into a new database, durably.
fn copy(log: &Indirect, path: &Path, recovered: &Recovered) -> Result<(), OpenError> {
    let new = open_database(path)?;
    let first = chunk_of(log, recovered.purged_index().map_or(0, |index| index + 1))?;
    copy_space(log.raw(), &new, META, &[])?;
    copy_space(log.raw(), &new, LOG, &first.encode())?;
    copy_space(log.raw(), &new, SLOTS, &log.first_slot_from(&first.encode())?)?;
    new.flush()?;
    Ok(new.check()?)
}

fn copy_space(from: &dyn Engine, to: &dyn Engine, space: Space, first: &[u8]) -> Result<(), StorageError> {
    let mut walk = from.ascend(space, first);
    loop {
        let batch: Vec<Pair> = walk.by_ref().take(COPY_BATCH).collect::<Result<_, _>>()?;
        if batch.is_empty() {
            return Ok(());
        }
        to.put_all(space, &batch)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::ChunkKey;
    use crate::{Record, Store};

    #[test]
    fn a_rewrite_frees_the_chunks_of_format_7_that_an_interrupted_purge_has_left() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            log_engine: Some(LogEngine::Sled),
            log_unused_bytes_max: 0,
            ..Options::default()
        };
        let store = Store::open(dir.path(), options.clone()).unwrap();
        for index in 1..=2 {
            let entry = Record::new(index, "entry".into());
            store.log.append(vec![entry], Box::new(drop));
            store.log.flush().unwrap();
        }
        store.log.purge_to(1, "marker".into(), Box::new(drop));
        store.close().unwrap();

        let paths = Paths::new(dir.path());
        let log = open(&paths, data_dir::FORMAT, &options).unwrap();
        let recovered = Recovered::read(&*log.db, Some(&log.bodies), 0, 0).unwrap();
        let (key, reference) = (ChunkKey::at(1, 0).encode(), b"\x04\0\0\0\0\0\0\0\x01");
        log.files.put(Space(0), &reference[1..], b"chunk").unwrap();
        log.db.put(LOG, &key, reference).unwrap();
        log.db.flush().unwrap();

        let log = log.shrink(&paths, &recovered, &options).unwrap();
        assert_eq!(log.db.raw().get(LOG, &key).unwrap(), None);
        assert_eq!(log.files.get(Space(0), &reference[1..]).unwrap(), None);
    }

    #[test]
    fn a_copy_that_would_not_fit_is_not_begun() {
        let dir = tempfile::tempdir().unwrap();
        require_space(dir.path(), 1).unwrap();
        let error = require_space(dir.path(), u64::MAX).unwrap_err();
        assert!(error.to_string().contains("are free"), "{error}");
    }
}
