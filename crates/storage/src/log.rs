//! The Raft log: entries, vote, committed point and purge marker.

pub(crate) mod bodies;
mod entries;
mod flusher;
mod partial;
mod recover;
mod removal;
mod sizes;
mod state;
mod stats;
#[cfg(feature = "simulation")]
mod steps;
mod tail;
#[cfg(test)]
mod tests;
mod writer;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use quorate_mutants::mutant;

use self::bodies::Bodies;
pub(crate) use self::entries::{Entries, chunk_of};
use self::flusher::Flusher;
pub use self::partial::PartialEntry;
pub(crate) use self::recover::Recovered;
use self::state::{Closing, Command, Marker, State};
pub use self::stats::{FLUSH_BUCKETS, LogStats};
#[cfg(feature = "simulation")]
pub use self::steps::Step;
#[cfg(feature = "simulation")]
pub(crate) use self::steps::Steps;
use self::writer::Writer;
use crate::Options;
use crate::chunk::Packer;
use crate::data_dir::DirLock;
use crate::engine::Engine;
use crate::error::StorageError;
use crate::failure::Failure;
use crate::flush_marker::FlushMarker;
use crate::hook;
use crate::meta::MetaKey;

/// Bytes of cached entries while memory is short: enough for a follower and a consumer that keep up.
const TAIL_BYTES_WHEN_SHORT: u64 = 4 << 20;

/// One log entry. Its bytes are opaque to this crate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its log index.
    pub index: u64,
    /// The first bytes of the entry, if they are apart from the others in memory. A record that is read from disk has none.
    pub head: Bytes,
    /// The entry after its `head`. Together they have at most 1 GiB.
    pub bytes: Bytes,
}

impl Record {
    /// An entry in one piece.
    #[must_use]
    pub fn new(index: u64, bytes: Bytes) -> Self {
        let head = Bytes::new();
        Self { index, head, bytes }
    }

    /// The length of the whole entry.
    #[must_use]
    pub fn entry_len(&self) -> usize {
        self.head.len() + self.bytes.len()
    }

    /// A range of the entry, as its parts in `head` and in `bytes`.
    pub(crate) fn pieces(&self, Range { start, end }: Range<usize>) -> (&[u8], Bytes) {
        let split = self.head.len();
        (
            &self.head[start.min(split)..end.min(split)],
            self.bytes
                .slice(start.saturating_sub(split)..end.saturating_sub(split)),
        )
    }
}

/// Called once, on the writer thread, when a write is durable or has failed. Must not block.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A cheap handle on the log.
///
/// Writes (`append`, `truncate_from`, `purge_to`, `put_vote`, `put_committed`) are visible to readers at once and never
/// block on the disk. One thread executes them strictly in order, many per flush, and calls their callbacks in order
/// after that flush. If writes arrive faster than the disk takes them, they queue in memory: the caller must bound them
/// using [`LogStats::unflushed_bytes`].
///
/// Indexes are contiguous. An append must continue the log; a log that has never held an entry or been purged may start
/// at any index.
#[derive(Clone)]
pub struct Log {
    inner: Arc<Inner>,
}

struct Inner {
    driver: Driver,
    databases: Databases,
    shared: Arc<Shared>,
}

/// Where a log is stored.
#[derive(Clone)]
pub(crate) struct Databases {
    /// Has every entry, and the metadata.
    pub(crate) engine: Arc<dyn Engine>,
    /// The segments engine has none, because it writes a value only once.
    pub(crate) bodies: Option<Arc<Bodies>>,
}

/// How the log's writer is to be driven.
pub(crate) enum Pace {
    /// By its own thread, as soon as writes arrive.
    Thread,
    /// By callers of [`Steps::step`], and by calls that wait for a write.
    #[cfg(feature = "simulation")]
    Steps(Arc<Steps>),
}

/// The running driver of the writer.
enum Driver {
    Thread(Mutex<Option<JoinHandle<()>>>),
    #[cfg(feature = "simulation")]
    Steps(Arc<Steps>),
}

/// State shared by the handles and the writer.
struct Shared {
    state: Mutex<State>,
    wake: Condvar,
    failure: Arc<Failure>,
    options: Options,
    /// The limit of the cached entries: that of the options, or less while memory is short.
    tail_bytes: AtomicU64,
    /// Held as long as anything may still write.
    _dir_lock: Option<Arc<DirLock>>,
}

impl Log {
    /// Starts the writer over a recovered log.
    pub(crate) fn start(
        databases: Databases,
        recovered: Recovered,
        flush_marker: Option<Box<dyn FlushMarker>>,
        failure: Arc<Failure>,
        options: Options,
        dir_lock: Option<Arc<DirLock>>,
        pace: Pace,
    ) -> Result<Log, StorageError> {
        let sequence = recovered.sequence;
        let purging = recovered.purged_index();
        let committed = recovered.committed.clone();
        let shared = Arc::new(Shared {
            state: Mutex::new(State::new(recovered)),
            wake: Condvar::new(),
            failure,
            tail_bytes: AtomicU64::new(options.tail_bytes),
            options,
            _dir_lock: dir_lock,
        });
        let Databases { engine, bodies } = databases.clone();
        let mut writer = Writer {
            engine,
            bodies,
            flusher: None,
            has_unflushed_bodies: false,
            committed,
            flush_marker,
            sequence,
            purging,
            reclaiming: false,
            packer: Packer::new(),
            shared: Arc::clone(&shared),
        };
        let driver = match pace {
            Pace::Thread => {
                writer.flusher = writer.bodies.clone().map(Flusher::start).transpose()?;
                let thread = std::thread::Builder::new()
                    .name("storage-log".into())
                    .spawn(move || writer.run())
                    .map_err(StorageError::io("start the log writer"))?;
                Driver::Thread(Mutex::new(Some(thread)))
            }
            #[cfg(feature = "simulation")]
            Pace::Steps(steps) => {
                steps.begin(writer);
                Driver::Steps(steps)
            }
        };
        Ok(Log {
            inner: Arc::new(Inner {
                driver,
                databases,
                shared,
            }),
        })
    }

    /// Appends entries. They are readable when this returns, and durable when `done` is called.
    ///
    /// An append that does not continue the log fails with [`StorageError::NotContiguous`] and changes nothing. An
    /// empty append is a barrier: `done` is called when all earlier writes are durable.
    pub fn append(&self, records: Vec<Record>, done: Done) {
        self.order(done, |state, done| state.append(records, done));
    }

    /// Removes every entry at and after `index`.
    pub fn truncate_from(&self, index: u64, done: Done) {
        self.order(done, |state, done| state.truncate_from(index, done));
    }

    /// Removes every entry at and before `index`, and stores `marker` to describe that point. `index` may lie beyond
    /// the end: the log then continues at `index + 1`.
    ///
    /// `done` means that the marker is durable. The space is reclaimed incrementally afterwards, also across a restart.
    pub fn purge_to(&self, index: u64, marker: Bytes, done: Done) {
        self.order(done, |state, done| {
            state.purge_to(Marker { index, bytes: marker }, done);
        });
    }

    /// Replaces the vote.
    pub fn put_vote(&self, vote: Bytes, done: Done) {
        self.order(done, |state, done| {
            state.vote = Some(vote.clone());
            let (key, payload) = (MetaKey::Vote, vote);
            let mut done = Some(done);
            if mutant!("vote-not-durable")
                && let Some(done) = done.take()
            {
                done(Ok(()));
            }
            state.enqueue(Command::Put { key, payload, done });
        });
    }

    /// Replaces the committed point. It triggers no flush: it becomes durable with the next one, and never before an
    /// earlier write.
    pub fn put_committed(&self, committed: Bytes) {
        let mut state = self.inner.shared.state.lock();
        if state.closing.is_none() {
            state.put_committed(committed);
        }
    }

    /// Replaces another meta value, and waits until it is durable. Blocks on the disk.
    pub(crate) fn put_meta(&self, key: MetaKey, payload: Bytes) -> Result<(), StorageError> {
        self.wait(|state, done| {
            state.enqueue(Command::Put {
                key,
                payload,
                done: Some(done),
            });
        })
    }

    /// Waits until all earlier writes are durable. Blocks on the disk.
    pub fn flush(&self) -> Result<(), StorageError> {
        self.wait(|state, done| state.append(Vec::new(), done))
    }

    /// The last vote given to [`Log::put_vote`], in this run or an earlier one.
    pub fn vote(&self) -> Option<Bytes> {
        self.inner.shared.state.lock().vote.clone()
    }

    /// The last point given to [`Log::put_committed`]; after a restart, the last that became durable.
    pub fn committed(&self) -> Option<Bytes> {
        self.inner.shared.state.lock().committed.clone()
    }

    /// Index and marker of the last purge.
    pub fn purged(&self) -> Option<(u64, Bytes)> {
        let state = self.inner.shared.state.lock();
        state
            .position
            .purged
            .as_ref()
            .map(|marker| (marker.index, marker.bytes.clone()))
    }

    /// The first entry's index; `None` if there is no entry.
    pub fn first_index(&self) -> Option<u64> {
        let live = self.inner.shared.state.lock().live();
        (!live.is_empty()).then_some(live.start)
    }

    /// The last entry's index; `None` if there is no entry, also when all were purged.
    pub fn last_index(&self) -> Option<u64> {
        let live = self.inner.shared.state.lock().live();
        (!live.is_empty()).then(|| live.end - 1)
    }

    /// Reads consecutive entries of `[from, to)`, starting at `from` or, if that is purged, at the first live entry.
    /// Stops at `bytes_max`, but returns at least one entry if the range has any. Blocks on the disk for entries that
    /// are not cached.
    pub fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Record>, StorageError> {
        loop {
            if let Some(records) = self.try_read(from, to, bytes_max)? {
                return Ok(records);
            }
        }
    }

    /// One attempt to read. `None` if entries were purged or truncated meanwhile, so that the result could mix the old
    /// and the new state.
    fn try_read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Option<Vec<Record>>, StorageError> {
        let mut records = Vec::new();
        let mut bytes_left = bytes_max;
        let mut state = self.inner.shared.state.lock();
        let epoch = state.epoch;
        let live = state.live();
        let (mut next, to) = (from.max(live.start), to.min(live.end));
        // The tail may have moved on while the disk was read: then the disk has the next entries, too.
        while next < to && next < state.tail.first() {
            let disk_to = to.min(state.tail.first());
            drop(state);
            let outcome = self.read_disk(next, disk_to, &mut bytes_left, &mut records);
            state = self.inner.shared.state.lock();
            if state.epoch != epoch {
                return Ok(None);
            }
            outcome?;
            next = records.last().map_or(next, |record| record.index + 1);
            if next < disk_to {
                return Ok(Some(records));
            }
        }
        if next < to {
            state.tail.read(next, to, &mut bytes_left, &mut records);
        }
        Ok(Some(records))
    }

    /// Reads `[from, to)`, which must be on disk, until the byte budget `bytes_left` is used up.
    fn read_disk(
        &self,
        from: u64,
        to: u64,
        bytes_left: &mut usize,
        records: &mut Vec<Record>,
    ) -> Result<(), StorageError> {
        let mut entries = Entries::from(self.engine(), from)?;
        for index in from..to {
            let entry = entries.next().transpose()?.ok_or_else(|| {
                StorageError::corrupt(format!("the log ends before entry {index}, which it should hold"))
            })?;
            let record = Bodies::restore(self.bodies(), entry)?;
            if !tail::take(bytes_left, record.entry_len(), records.is_empty()) {
                break;
            }
            records.push(record);
        }
        Ok(())
    }

    /// Like [`Log::read`], from memory only: never blocks. `None` if the first entry of the range is not in
    /// memory, or not in the log.
    pub fn read_cached(&self, from: u64, to: u64, bytes_max: usize) -> Option<Vec<Record>> {
        let state = self.inner.shared.state.lock();
        let live = state.live();
        if from < live.start.max(state.tail.first()) || from >= live.end.min(to) {
            return None;
        }
        let mut records = Vec::new();
        state
            .tail
            .read(from, to.min(live.end), &mut { bytes_max }, &mut records);
        Some(records)
    }

    /// Bytes of the entries in memory.
    pub fn cached_bytes(&self) -> u64 {
        self.inner.shared.state.lock().tail.bytes()
    }

    /// The most bytes of flushed entries that are cached now.
    pub fn cached_bytes_max(&self) -> u64 {
        self.inner.shared.tail_bytes.load(Ordering::Relaxed)
    }

    /// Lowers the limit of the cache while memory is short, or restores it.
    pub fn shrink_cache(&self, is_short: bool) {
        let shared = &self.inner.shared;
        let bytes = shared
            .options
            .tail_bytes
            .min(if is_short { TAIL_BYTES_WHEN_SHORT } else { u64::MAX });
        if shared.tail_bytes.swap(bytes, Ordering::Relaxed) > bytes {
            shared.state.lock().flushed(0, bytes);
        }
    }

    /// Bytes of the live entries from `index` on: an estimate, up to one entry and 64 KiB too high.
    pub fn log_bytes(&self, index: u64) -> u64 {
        let state = self.inner.shared.state.lock();
        state.sizes.since(index.max(state.live().start))
    }

    /// The writer's statistics.
    pub fn stats(&self) -> LogStats {
        let state = self.inner.shared.state.lock();
        LogStats {
            syncs: hook::calls(),
            unflushed_bytes: state.unflushed.iter().map(|(_, bytes)| *bytes as u64).sum(),
            cached_bytes: state.tail.bytes(),
            ..state.stats.clone()
        }
    }

    /// The error that ended this store, if one has. Nothing is written after it, and the node must stop.
    pub fn failed(&self) -> Option<StorageError> {
        self.inner.shared.failure.get()
    }

    /// Calls `observer` when the store fails, on the thread that finds out; at once if it already has.
    pub fn on_failure(&self, observer: impl FnOnce(&StorageError) + Send + 'static) {
        self.inner.shared.failure.observe(Box::new(observer));
    }

    /// Whether the calls documented as blocking can block on a disk. False only for a simulated store, whose callers
    /// must run those calls inline instead of on a blocking thread.
    pub fn blocks(&self) -> bool {
        matches!(self.inner.driver, Driver::Thread(_))
    }

    /// The log's storage engine.
    pub(crate) fn engine(&self) -> &dyn Engine {
        &*self.inner.databases.engine
    }

    pub(crate) fn bodies(&self) -> Option<&Bodies> {
        self.inner.databases.bodies.as_deref()
    }

    /// The options that the store was opened with.
    pub(crate) fn options(&self) -> &Options {
        &self.inner.shared.options
    }

    /// Executes and flushes the queued writes, and stops the writer. Later writes are refused.
    pub(crate) fn close(&self) -> Result<(), StorageError> {
        self.inner.stop(Closing::Flush);
        self.inner.shared.failure.check()
    }

    /// Submits a write, unless the log is closed.
    fn order(&self, done: Done, order: impl FnOnce(&mut State, Done)) {
        let mut state = self.inner.shared.state.lock();
        if state.closing.is_some() {
            drop(state);
            return done(Err(StorageError::Closed));
        }
        order(&mut state, done);
        drop(state);
        self.inner.wake();
    }

    fn wait(&self, order: impl FnOnce(&mut State, Done)) -> Result<(), StorageError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.order(Box::new(move |result| drop(sender.send(result))), order);
        #[cfg(feature = "simulation")]
        if let Driver::Steps(steps) = &self.inner.driver {
            steps.hurry();
        }
        receiver.recv().unwrap_or(Err(StorageError::Closed))
    }
}

impl Inner {
    /// Wakes the writer. Call it without the lock held: otherwise the lock is handed to the writer while it still
    /// sleeps, and all the node's tasks wait until it is scheduled.
    fn wake(&self) {
        match &self.driver {
            Driver::Thread(_) => {
                self.shared.wake.notify_one();
            }
            #[cfg(feature = "simulation")]
            Driver::Steps(steps) => steps.wake(),
        }
    }

    fn stop(&self, closing: Closing) {
        self.shared.state.lock().closing.get_or_insert(closing);
        self.wake();
        let writer = match &self.driver {
            Driver::Thread(writer) => writer.lock().take(),
            #[cfg(feature = "simulation")]
            Driver::Steps(steps) => return steps.end(),
        };
        let Some(writer) = writer else { return };
        // The last handle may be dropped by a callback, on the writer thread itself: it ends after that.
        if writer.thread().id() != std::thread::current().id() && writer.join().is_err() {
            let what = "the log writer panicked".to_owned();
            self.shared.failure.set(&StorageError::Engine {
                path: "log".into(),
                what,
            });
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop(Closing::Drop);
    }
}
