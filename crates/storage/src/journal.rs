//! The journal: a best-effort history of events, stored in chunk files.
//!
//! A chunk records which log entries it was derived from; its body is opaque to this crate. The node does not need the
//! journal to run, and can rebuild a chunk while the log still has its entries. The journal therefore differs from the
//! rest of the store:
//!
//! - It uses plain files, one per chunk, each written once and deleted whole. That needs no database cache and no
//!   rewriting and, unlike sled, frees space at once.
//! - [`Journal::append`] never waits for the disk. Chunks are flushed only by [`Journal::sync`], which the caller calls
//!   before it purges their log entries.
//! - No failure stops the node. A chunk that cannot be written or read is *missing*: [`Journal::chunks`] shows a gap,
//!   one warning is logged, and [`JournalStats`] counts it.
//! - No call but [`Journal::read`] and [`Journal::discard`] waits for a disk that hangs for more than a few seconds.
//!
//! ```text
//! journal/<first>-<last>.new    written, perhaps not durable
//! journal/<first>-<last>.chunk  durable
//! ```
//!
//! Opening removes every `.new` file; a caller that calls [`Journal::sync`] before each purge still has the entries to
//! rebuild them. So a chunk torn by a crash is never read, and a corrupt chunk means that the disk damaged it later.

mod chunk;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use self::chunk::HEADER_BYTES;
use self::writer::WriteOp;
use crate::Options;
use crate::data_dir::DirLock;
use crate::error::StorageError;
use crate::files;

/// Maximum number of chunks queued for the disk. Further chunks are lost.
const WAITING_MAX: usize = 32;
/// How long a sync or a close waits for the writer, which then goes on in the background. The installation of a snapshot, and
/// so apply, waits for two syncs.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The log entries that a chunk was derived from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coverage {
    /// Index of the first of them.
    pub first: u64,
    /// Index of the last.
    pub last: u64,
    /// Cluster time of its first event, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// Cluster time of its last event.
    pub until_ms: u64,
    /// The lowest key in the chunk, so that a reader can skip it. The caller defines the keys.
    pub lowest: u64,
}

/// Journal statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalStats {
    /// Chunks that can be read.
    pub chunks: u64,
    /// Their bytes, on disk or queued.
    pub bytes: u64,
    /// Gaps between them.
    pub gaps: u64,
    /// Chunks that could not be written since the store was opened.
    pub lost: u64,
    /// Chunks that turned out to be damaged since then.
    pub damaged: u64,
}

/// A cheap handle on the journal.
#[derive(Clone)]
pub struct Journal {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal")
            .field("stats", &self.stats())
            .finish_non_exhaustive()
    }
}

struct Inner {
    shared: Arc<Shared>,
    /// `None` if the journal is off, or closed.
    ops: Mutex<Option<SyncSender<WriteOp>>>,
    /// Disconnects when the writer thread has ended.
    writer: Mutex<Option<Receiver<()>>>,
}

/// State shared by the handles and the writer thread.
struct Shared {
    dir: PathBuf,
    node: u64,
    bytes_max: u64,
    age_max_ms: u64,
    state: Mutex<State>,
    /// Held as long as anything may still write.
    _dir_lock: Option<Arc<DirLock>>,
}

#[derive(Default)]
struct State {
    /// By the first index that they cover; none overlaps another.
    chunks: BTreeMap<u64, Chunk>,
    bytes: u64,
    lost: u64,
    damaged: u64,
    /// The value of `lost` at the last sync.
    lost_before: u64,
    /// The last write failed, so the next failure is not logged.
    failing: bool,
    /// A sync has timed out and has not ended yet. Nothing waits for the writer meanwhile.
    is_overdue: bool,
    /// The journal has stopped waiting for its writer, which must not start further work in the directory.
    is_abandoned: bool,
    /// How often the writer has turned to another file, as a measure of its progress.
    files_visited: u64,
}

#[derive(Clone)]
struct Chunk {
    coverage: Coverage,
    bytes: u64,
    place: Place,
}

/// Where the bytes of a chunk are.
#[derive(Clone)]
enum Place {
    Memory(Bytes),
    Written,
    Durable,
}

impl Journal {
    /// Opens a node's journal without a store. It must not be open elsewhere.
    ///
    /// If opening fails or hangs, the journal is off for this run, because nothing depends on it.
    pub fn open(dir: &Path, node: u64, options: &Options) -> Self {
        Self::open_behind(None, dir, node, options)
    }

    /// A journal that stores nothing and has no files.
    #[cfg(feature = "simulation")]
    pub(crate) fn off(options: &Options) -> Self {
        let options = Options {
            journal_bytes: 0,
            ..options.clone()
        };
        Journal {
            inner: Arc::new(Inner {
                shared: Arc::new(Shared::new(None, Path::new(""), 0, &options)),
                ops: Mutex::default(),
                writer: Mutex::default(),
            }),
        }
    }

    /// Opens the journal in a store's directory.
    pub(crate) fn open_behind(
        dir_lock: Option<Arc<DirLock>>,
        dir: &Path,
        node: u64,
        options: &Options,
    ) -> Self {
        let shared = Arc::new(Shared::new(dir_lock, dir, node, options));
        let (ops, writer) = writer::start(&shared)
            .unwrap_or_else(|error| {
                shared.failed("open the journal", &error);
                None
            })
            .unzip();
        Journal {
            inner: Arc::new(Inner {
                shared,
                ops: Mutex::new(ops),
                writer: Mutex::new(writer),
            }),
        }
    }

    /// Whether anything that is appended is kept.
    pub fn is_on(&self) -> bool {
        self.inner.ops.lock().is_some()
    }

    /// The chunk size in bytes that suits the journal's size limit.
    pub fn chunk_bytes(&self) -> usize {
        const CHUNK_BYTES_MAX: u64 = 256 << 10;
        usize::try_from((self.inner.shared.bytes_max / 16).min(CHUNK_BYTES_MAX)).expect("it is small")
    }

    /// Appends a chunk, which is readable at once and written in the background. Returns `false` if the chunk is lost:
    /// the disk cannot keep up or failed earlier, or the chunk does not follow all others.
    pub fn append(&self, coverage: Coverage, bytes: Bytes) -> bool {
        let shared = &self.inner.shared;
        let ops = self.inner.ops.lock();
        let Some(ops) = ops.as_ref() else {
            return false;
        };
        if coverage.last < coverage.first
            || shared
                .state
                .lock()
                .last()
                .is_some_and(|last| coverage.first <= last)
        {
            return false;
        }
        let chunk = Chunk {
            coverage,
            bytes: HEADER_BYTES as u64 + bytes.len() as u64,
            place: Place::Memory(bytes),
        };
        let mut state = shared.state.lock();
        // One more is being written. The writer looks the chunk up under this lock.
        if state.waiting() <= WAITING_MAX && ops.try_send(WriteOp::Write(coverage.first)).is_ok() {
            state.insert(chunk);
            return true;
        }
        state.lost += 1;
        drop(state);
        shared.failed("write the journal", &timed_out("write the journal"));
        false
    }

    /// Makes all appended chunks durable, as far as the disk allows. Returns `true` if none was lost since the previous
    /// sync. Blocks on the disk for at most 3 s, and not at all while an earlier sync is overdue. It then returns `false`, and
    /// the chunks become durable when the disk catches up.
    pub fn sync(&self) -> bool {
        let Some(ops) = self.inner.ops.lock().clone() else {
            return false;
        };
        let (done, synced) = mpsc::sync_channel(1);
        let shared = &self.inner.shared;
        let is_overdue = shared.state.lock().is_overdue;
        if ops.try_send(WriteOp::Sync(done)).is_err() || is_overdue {
            return false;
        }
        if let Ok(is_complete) = synced.recv_timeout(WAIT_MAX) {
            return is_complete;
        }
        // The writer responds under this lock, so it clears the flag after it is set here.
        let mut state = shared.state.lock();
        if let Ok(is_complete) = synced.try_recv() {
            return is_complete;
        }
        state.is_overdue = true;
        drop(state);
        tracing::warn!("the journal's disk is slow or stuck; a restart before it catches up leaves a gap");
        false
    }

    /// The coverage of all chunks, in order. A gap between two means that chunks are missing.
    pub fn chunks(&self) -> Vec<Coverage> {
        let state = self.inner.shared.state.lock();
        state.chunks.values().map(|chunk| chunk.coverage).collect()
    }

    /// The last log index that the journal covers.
    pub fn last(&self) -> Option<u64> {
        self.inner.shared.state.lock().last()
    }

    /// The bytes of the chunk whose first index this is. `None`: it is gone, or damaged, and is not listed any
    /// more. Blocks on the disk.
    pub fn read(&self, first: u64) -> Option<Bytes> {
        self.inner.shared.read(first)
    }

    /// Removes a chunk that the caller could not decode.
    pub fn discard(&self, first: u64) {
        self.inner
            .shared
            .damaged(first, &StorageError::corrupt("the chunk cannot be decoded"));
    }

    /// Current statistics.
    pub fn stats(&self) -> JournalStats {
        let state = self.inner.shared.state.lock();
        let covers = state.chunks.values().map(|chunk| chunk.coverage);
        let gaps = covers
            .clone()
            .zip(covers.skip(1))
            .filter(|(before, after)| before.last + 1 < after.first)
            .count();
        JournalStats {
            chunks: state.chunks.len() as u64,
            bytes: state.bytes,
            gaps: gaps as u64,
            lost: state.lost,
            damaged: state.damaged,
        }
    }

    /// Writes the queued chunks, unless the disk is too slow, and stops. Later appends are lost.
    pub(crate) fn close(&self) {
        self.inner.stop();
    }
}

impl Inner {
    fn stop(&self) {
        drop(self.ops.lock().take());
        let mut writer = self.writer.lock();
        let Some(ended) = writer.take() else { return };
        let is_overdue = self.shared.state.lock().is_overdue;
        let patience = if is_overdue { Duration::ZERO } else { WAIT_MAX };
        if ended.recv_timeout(patience) == Err(RecvTimeoutError::Timeout) {
            self.shared.state.lock().is_abandoned = true;
            tracing::warn!(
                "the journal's disk is slow or stuck; the journal is closed without its last writes"
            );
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
    }
}

impl State {
    fn last(&self) -> Option<u64> {
        self.chunks.last_key_value().map(|(_, chunk)| chunk.coverage.last)
    }

    /// How many chunks are not written yet. They are the newest.
    fn waiting(&self) -> usize {
        let chunks = self.chunks.values().rev();
        chunks
            .take_while(|chunk| matches!(chunk.place, Place::Memory(_)))
            .count()
    }

    fn insert(&mut self, chunk: Chunk) {
        self.bytes += chunk.bytes;
        self.chunks.insert(chunk.coverage.first, chunk);
    }

    fn remove(&mut self, first: u64) -> Option<Chunk> {
        let chunk = self.chunks.remove(&first)?;
        self.bytes -= chunk.bytes;
        Some(chunk)
    }
}

impl Shared {
    fn new(dir_lock: Option<Arc<DirLock>>, dir: &Path, node: u64, options: &Options) -> Self {
        Shared {
            dir: dir.to_owned(),
            node,
            bytes_max: options.journal_bytes,
            age_max_ms: u64::try_from(options.journal_age.as_millis()).unwrap_or(u64::MAX),
            state: Mutex::default(),
            _dir_lock: dir_lock,
        }
    }

    /// Indexes the directory, and removes unsynced and invalid chunks.
    fn load(&self) -> Result<(), StorageError> {
        files::create_dir(&self.dir)?;
        files::make_private(&self.dir);
        for name in files::names(&self.dir)? {
            if !self.visit_file() {
                return Ok(());
            }
            let path = self.dir.join(&name);
            if !name.ends_with(".chunk") {
                files::remove_file(&path)?;
                continue;
            }
            match chunk::inspect(&path, self.node) {
                Ok((coverage, bytes))
                    if self.state.lock().last().is_none_or(|last| last < coverage.first) =>
                {
                    self.state.lock().insert(Chunk {
                        coverage,
                        bytes,
                        place: Place::Durable,
                    });
                }
                unsound => {
                    let what = unsound
                        .err()
                        .map_or("it overlaps another chunk".to_owned(), |e| e.to_string());
                    tracing::warn!(chunk = %path.display(), what, "removing an invalid journal chunk");
                    self.state.lock().damaged += 1;
                    files::remove_file(&path)?;
                }
            }
        }
        self.prune();
        // A killed process may have renamed a chunk without syncing the directory. Indexed chunks must survive a power
        // cut.
        files::sync(&self.dir)
    }

    /// Notes progress. Returns `false` if the writer is abandoned.
    fn visit_file(&self) -> bool {
        let mut state = self.state.lock();
        state.files_visited += 1;
        !state.is_abandoned
    }

    fn path(&self, chunk: &Chunk) -> PathBuf {
        let suffix = match chunk.place {
            Place::Durable => "chunk",
            Place::Memory(_) | Place::Written => "new",
        };
        let Coverage { first, last, .. } = chunk.coverage;
        self.dir.join(format!("{first:016x}-{last:016x}.{suffix}"))
    }

    fn read(&self, first: u64) -> Option<Bytes> {
        // The file may be renamed or pruned between the lookup and the read.
        for _ in 0..3 {
            let chunk = self.state.lock().chunks.get(&first)?.clone();
            if let Place::Memory(bytes) = chunk.place {
                return Some(bytes);
            }
            match chunk::read(&self.path(&chunk), self.node, &chunk.coverage) {
                Ok(bytes) => return Some(bytes),
                Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    self.damaged(first, &error);
                    return None;
                }
            }
        }
        self.damaged(first, &StorageError::corrupt("its file is missing"));
        None
    }

    /// Deletes the oldest chunks until the journal is within its size and age limits. The newest is always kept.
    fn prune(&self) {
        while self.visit_file() {
            let mut state = self.state.lock();
            let Some((_, newest)) = state.chunks.last_key_value() else {
                return;
            };
            let age_from = newest.coverage.until_ms.saturating_sub(self.age_max_ms);
            let Some((first, oldest)) = state.chunks.first_key_value() else {
                return;
            };
            let within = state.bytes <= self.bytes_max && oldest.coverage.until_ms >= age_from;
            // An unwritten chunk belongs to the writer thread.
            if within || state.chunks.len() == 1 || matches!(oldest.place, Place::Memory(_)) {
                return;
            }
            let first = *first;
            let removed = state.remove(first);
            drop(state);
            if let Some(chunk) = removed
                && let Err(error) = files::remove_file(&self.path(&chunk))
            {
                self.failed("prune the journal", &error);
            }
        }
    }

    /// Drops a chunk that could not be written.
    fn lose(&self, first: u64, error: &StorageError) {
        let removed = {
            let mut state = self.state.lock();
            state.lost += 1;
            state.remove(first)
        };
        if let Some(chunk) = removed {
            // What is left of it goes at the next open, if not now.
            let _ = fs::remove_file(self.path(&chunk));
        }
        self.failed("write the journal", error);
    }

    /// Drops a corrupt chunk.
    fn damaged(&self, first: u64, error: &StorageError) {
        let mut state = self.state.lock();
        let Some(chunk) = state.remove(first) else {
            return;
        };
        state.damaged += 1;
        drop(state);
        let path = self.path(&chunk);
        let Coverage { first, last, .. } = chunk.coverage;
        tracing::warn!(chunk = %path.display(), first, last, %error, "discarding a damaged journal chunk; the journal has a gap");
        let _ = fs::remove_file(path);
    }

    /// Logs a failure, unless the previous attempt failed too.
    fn failed(&self, action: &str, error: &StorageError) {
        let before = std::mem::replace(&mut self.state.lock().failing, true);
        if !before {
            tracing::warn!(%error, "{action} failed; the node keeps running, but the journal has a gap");
        }
    }

    fn succeeded(&self) {
        let before = std::mem::replace(&mut self.state.lock().failing, false);
        if before {
            tracing::info!("journal writes have resumed");
        }
    }
}

fn timed_out(action: &str) -> StorageError {
    StorageError::io(action)(io::ErrorKind::TimedOut.into())
}
