//! The volume cache: an LRU list of open volumes, and the settings that all volumes share.
//!
//! An open volume holds a file descriptor, an in-memory index of its runs, and its most recently read runs. Volumes
//! other than the newest are therefore opened on demand, and stay open while the cache is within its memory limit.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::Id;
use super::index::IndexState;
use super::run::Run;
use super::volume;
use crate::Options;
use crate::backend::Backend;
use crate::engine::Engine;
use crate::error::{OpenError, StorageError};
use crate::options::Split;

/// Volumes that stay open regardless of the memory limit: a sequential reader needs the end of one and the start of the
/// next.
const OPEN_MIN: usize = 2;
/// Bytes of runs cached per volume. The `OPEN_MIN` volumes that were used last keep `RUNS_MIN` runs regardless.
const RUNS_BYTES: usize = 1 << 20;
const RUNS_MIN: usize = 2;
/// An open volume's index is estimated at `1 / INDEX_SHARE` of the volume's bytes.
const INDEX_SHARE: u64 = 128;

/// The cache of a node's open volumes.
pub(super) struct VolumeCache {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) node: u64,
    pub(super) split: Option<Split>,
    /// The open volumes that may be closed, each with its memory in bytes; the most recently used is at the back.
    open: Mutex<VecDeque<(Arc<Slot>, u64)>>,
    /// Memory limit in bytes. The least recently used volumes are closed first.
    bytes_max: u64,
}

/// The files of one volume, open or not.
pub(super) struct Slot {
    path: PathBuf,
    engine: Mutex<Open>,
    pub(super) index: Mutex<IndexState>,
    /// Recently read runs, the newest at the back, so that concurrent sequential readers each read a run only once.
    runs: Mutex<VecDeque<Arc<Run>>>,
}

#[derive(Default)]
struct Open {
    /// Keeps it open.
    kept: Option<Arc<dyn Engine>>,
    /// Finds the engine while a reader still holds it.
    used: Option<Weak<dyn Engine>>,
}

impl Open {
    fn new(engine: Arc<dyn Engine>) -> Self {
        Open {
            used: Some(Arc::downgrade(&engine)),
            kept: Some(engine),
        }
    }
}

impl Slot {
    /// `engine` is the open engine of a volume that is not sealed.
    pub(super) fn new(path: PathBuf, engine: Option<Arc<dyn Engine>>) -> Arc<Slot> {
        Arc::new(Slot {
            path,
            engine: Mutex::new(engine.map_or_default(Open::new)),
            index: Mutex::default(),
            runs: Mutex::default(),
        })
    }

    /// The volume's engine, reopened if it was closed.
    pub(super) fn engine(&self, volume_cache: &VolumeCache) -> Result<Arc<dyn Engine>, StorageError> {
        let mut open = self.engine.lock();
        if let Some(engine) = &open.kept {
            return Ok(Arc::clone(engine));
        }
        let engine = match open.used.as_ref().and_then(Weak::upgrade) {
            Some(engine) => engine,
            None => {
                volume::reopen(volume_cache, &self.path, &mut self.index.lock()).map_err(
                    |error| match error {
                        OpenError::Storage(error) => error,
                        other => StorageError::corrupt(other.to_string()),
                    },
                )?
            }
        };
        *open = Open::new(Arc::clone(&engine));
        Ok(engine)
    }

    /// Closes the engine once its last user drops it.
    pub(super) fn close(&self) {
        let engine = self.engine.lock().kept.take();
        drop(engine);
        self.runs.lock().clear();
    }

    /// Caches a run.
    pub(super) fn keep(&self, run: Arc<Run>) {
        self.runs.lock().push_back(run);
        self.trim(RUNS_MIN);
    }

    /// Drops the oldest runs beyond `RUNS_BYTES`, but keeps `count_min`.
    fn trim(&self, count_min: usize) {
        let mut runs = self.runs.lock();
        let mut bytes: usize = runs.iter().map(|run| run.bytes()).sum();
        while bytes > RUNS_BYTES
            && runs.len() > count_min
            && let Some(oldest) = runs.pop_front()
        {
            bytes -= oldest.bytes();
        }
    }

    /// The cached run that spans an id, if any.
    pub(super) fn kept(&self, id: Id) -> Option<Arc<Run>> {
        let runs = self.runs.lock();
        let mut newest_first = runs.iter().rev();
        newest_first.find(|run| run.spans(id)).cloned()
    }
}

impl VolumeCache {
    pub(super) fn new(backend: &Arc<dyn Backend>, node: u64, options: &Options) -> Self {
        VolumeCache {
            backend: Arc::clone(backend),
            node,
            split: options.split,
            open: Mutex::default(),
            bytes_max: options.contents_cache_bytes,
        }
    }

    /// Marks a volume that holds `bytes` as most recently used, and closes volumes beyond the memory limit.
    pub(super) fn used(&self, slot: &Arc<Slot>, bytes: u64) {
        let mut closed = Vec::new();
        {
            let mut open = self.open.lock();
            if open.back().is_some_and(|(last, _)| Arc::ptr_eq(last, slot)) {
                return;
            }
            let takes = RUNS_BYTES as u64 + bytes / INDEX_SHARE;
            open.retain(|(other, _)| !Arc::ptr_eq(other, slot));
            open.push_back((Arc::clone(slot), takes));
            if let Some((older, _)) = open.iter().nth_back(OPEN_MIN) {
                older.trim(0);
            }
            let mut total: u64 = open.iter().map(|(_, takes)| takes).sum();
            while total > self.bytes_max
                && open.len() > OPEN_MIN
                && let Some((slot, takes)) = open.pop_front()
            {
                total -= takes;
                closed.push(slot);
            }
        }
        for slot in closed {
            slot.close();
        }
    }

    /// Forgets and closes a volume.
    pub(super) fn forget(&self, slot: &Arc<Slot>) {
        self.open.lock().retain(|(other, _)| !Arc::ptr_eq(other, slot));
        slot.close();
    }
}
