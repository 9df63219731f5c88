//! An in-memory disk, for simulating a whole cluster in one thread. Needs the feature `simulation`.
//!
//! [`Options::disk`](crate::Options::disk) opens a [`Store`](crate::Store) on a [`Disk`] instead of a directory. All
//! code above the storage engine is the same: the log with its group commits, bodies, truncation and purge; contents; images
//! and their pointer; and the flush markers that detect lost data. sled and the real files are not simulated, and the
//! journal is off.
//!
//! # Time
//!
//! Nothing blocks, and there is no thread. Log writes are queued and the disk's [waker](Disk::on_work) is called. The
//! simulator then calls [`Disk::step`], and models disk latency between a group's writes and its flush. Calls that
//! would block on a real disk do their work inline.
//!
//! # Crashes
//!
//! A [`Disk`] outlives the nodes that use it. [`Disk::crash`] invalidates the open store: every later call on its
//! handles fails and changes nothing. As the engine's contract allows, the next store finds a prefix of each database's
//! unflushed writes: none, all, or a length chosen by a seed. A power failure can lose such writes, while a killed
//! process loses nothing that it has handed to the disk. Crash first, then drop the node: a store that is dropped
//! without a crash completes its queued writes.
//!
//! # Faults
//!
//! The disk can be [full](Disk::set_capacity), fail a [write](Disk::fail_write) or a [sync](Disk::fail_sync),
//! [flip a bit](Disk::corrupt), [lose the end of the log](Disk::truncate), [roll back](Disk::put_back) to an older
//! [copy](Disk::copy), or be [wiped](Disk::wipe). See [`DiskStats`] for the counters.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::backend::{Backend, VolumeState};
use crate::contents::{self, OpenVolumes};
use crate::data_dir::Paths;
use crate::engine::memory::Memory;
use crate::engine::{Engine, Space, SpaceIter, VALUE_LEN_MAX};
use crate::error::{OpenError, StorageError};
use crate::flush_marker::FlushMarker;
use crate::log::bodies::Bodies;
use crate::log::{Databases, Pace, Recovered, Steps};
use crate::opening::{self, Opened};
use crate::{Options, Record, meta};

pub use crate::log::Step;

/// The path of the simulated disk in error messages.
const ROOT: &str = "simulated";

/// A simulated disk. Cheap to clone: all clones are the same disk.
#[derive(Clone, Default)]
pub struct Disk {
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk")
            .field("node", &self.state.lock().node)
            .finish_non_exhaustive()
    }
}

#[derive(Default)]
struct State {
    /// The generation of the current or last open store. Handles of an earlier generation are invalid.
    generation: u64,
    /// Whether that store still has handles.
    held: bool,
    /// What `IDENTITY` would say.
    node: Option<u64>,
    databases: BTreeMap<PathBuf, Arc<Memory>>,
    /// Small files, which are durable as soon as they are there.
    files: BTreeMap<PathBuf, Bytes>,
    flush_marker: BTreeMap<PathBuf, MarkerState>,
    faults: Faults,
    stats: DiskStats,
    apply_delay: Duration,
    steps: Weak<Steps>,
    waker: Option<Arc<dyn Fn() + Send + Sync>>,
}

/// The state of a flush marker: its last value and its durable value.
#[derive(Clone, Copy, Default)]
struct MarkerState {
    durable: u64,
    last: u64,
}

#[derive(Clone, Copy, Default)]
struct Faults {
    capacity: Option<u64>,
    /// How many more succeed before one fails.
    write: Option<u64>,
    sync: Option<u64>,
}

/// The fate of unflushed writes when a disk [crashes](Disk::crash).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unflushed {
    /// All survive, as when a process is killed after writing them.
    Kept,
    /// The process is killed while its engine buffers some of them: each database keeps a prefix whose length the seed
    /// chooses. The flush markers are in the page cache and survive.
    Killed {
        /// Equal seeds give equal prefixes.
        seed: u64,
    },
    /// They are all gone.
    Lost,
    /// Power is lost: each database and each flush marker keeps a prefix of its writes, whose length the seed chooses.
    Prefix {
        /// Equal seeds give equal prefixes.
        seed: u64,
    },
}

/// A kind of stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Region {
    /// Entries of the log.
    Log,
    /// Vote, pointers and the like beside the log.
    Meta,
    /// Contents of messages.
    Contents,
    /// Snapshot images.
    Images,
}

/// Counters of a disk since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Writes that were accepted.
    pub writes: u64,
    /// Flushes of any database.
    pub flushes: u64,
    /// Accepted writes that a crash has dropped.
    pub writes_lost: u64,
    /// Crashes.
    pub crashes: u64,
    /// Writes refused, syncs failed, bits flipped and writes cut off.
    pub faults: u64,
}

/// The log as it would be recovered if all unflushed writes were lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableLog {
    /// The vote.
    pub vote: Option<Bytes>,
    /// The committed point.
    pub committed: Option<Bytes>,
    /// Index and marker of the last purge.
    pub purged: Option<(u64, Bytes)>,
    /// The live entries, in order.
    pub entries: Vec<Record>,
}

impl Disk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    // ------------------------------------------------------------------ time

    /// Has `waker` called whenever there is a [step](Disk::step) to take. It must not call into disk or store: it may
    /// be called with their locks held.
    pub fn on_work(&self, waker: impl Fn() + Send + Sync + 'static) {
        self.state.lock().waker = Some(Arc::new(waker));
    }

    /// Takes the next step of the log's writer; its callbacks are called in here. `Idle` if no store is open.
    pub fn step(&self) -> Step {
        self.step_after(Duration::ZERO)
    }

    /// As [`step`](Self::step), after a latency that the log's statistics count as the duration of the flush.
    pub fn step_after(&self, latency: Duration) -> Step {
        let steps = self.state.lock().steps.upgrade();
        steps.map_or(Step::Idle, |steps| steps.step(latency))
    }

    // --------------------------------------------------------------- crashes

    /// Invalidates the open store, if any, and decides which unflushed writes survive.
    pub fn crash(&self, unflushed: Unflushed) {
        let mut rng = Rng(match unflushed {
            Unflushed::Killed { seed } | Unflushed::Prefix { seed } => seed,
            Unflushed::Kept | Unflushed::Lost => 0,
        });
        let mut state = self.state.lock();
        state.end_life();
        state.stats.crashes += 1;
        let mut lost = 0;
        for memory in state.databases.values_mut() {
            let (all, keepable) = (memory.unflushed(), memory.keepable());
            let kept = match unflushed {
                Unflushed::Kept => keepable,
                Unflushed::Lost => 0,
                Unflushed::Killed { .. } | Unflushed::Prefix { .. } => rng.prefix(keepable),
            };
            lost += (all - kept) as u64;
            *memory = Arc::new(memory.crash(kept));
        }
        for marker in state.flush_marker.values_mut() {
            let behind = marker.last - marker.durable;
            marker.last = match unflushed {
                Unflushed::Kept | Unflushed::Killed { .. } => marker.last,
                Unflushed::Lost => marker.durable,
                Unflushed::Prefix { .. } => marker.durable + rng.below(behind + 1),
            };
            marker.durable = marker.last;
        }
        state.stats.writes_lost += lost;
    }

    /// The disk as it would be after a crash that loses everything unflushed, as a disk of its own.
    #[must_use]
    pub fn copy(&self) -> Disk {
        let state = self.state.lock();
        let databases = state.databases.iter();
        let flush_marker = state.flush_marker.iter().map(|(path, marker)| {
            let MarkerState { durable, .. } = *marker;
            let last = durable;
            (path.clone(), MarkerState { durable, last })
        });
        Disk {
            state: Arc::new(Mutex::new(State {
                node: state.node,
                databases: databases
                    .map(|(path, memory)| (path.clone(), Arc::new(memory.crash(0))))
                    .collect(),
                files: state.files.clone(),
                flush_marker: flush_marker.collect(),
                ..State::default()
            })),
        }
    }

    /// Invalidates the open store, and replaces this disk's data with the durable data of another, such as an older
    /// [copy](Disk::copy) of itself.
    pub fn put_back(&self, copy: &Disk) {
        // A disk may be put back onto itself.
        let copy = copy.copy();
        let mut copy = copy.state.lock();
        let mut state = self.state.lock();
        state.end_life();
        state.node = copy.node;
        state.databases = std::mem::take(&mut copy.databases);
        state.files = std::mem::take(&mut copy.files);
        state.flush_marker = std::mem::take(&mut copy.flush_marker);
    }

    /// Invalidates the open store and erases the disk. The next store is a new node.
    pub fn wipe(&self) {
        self.put_back(&Disk::new());
    }

    // ---------------------------------------------------------------- faults

    /// Limits the disk to `bytes` of keys and values. Writes beyond that fail until space is freed.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().faults.capacity = bytes;
    }

    /// Makes the replica on this disk apply committed entries this much later. Its log is not delayed.
    pub fn set_apply_delay(&self, delay: Duration) {
        self.state.lock().apply_delay = delay;
    }

    /// See [`set_apply_delay`](Self::set_apply_delay).
    #[must_use]
    pub fn apply_delay(&self) -> Duration {
        self.state.lock().apply_delay
    }

    /// Bytes that its keys and values take.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.state.lock().bytes(Path::new(ROOT))
    }

    /// Fails one write, after `after` more that succeed.
    pub fn fail_write(&self, after: u64) {
        self.state.lock().faults.write = Some(after);
    }

    /// Fails one sync, after `after` more that succeed. What it should have made durable can be read until
    /// the next crash, and is lost then.
    pub fn fail_sync(&self, after: u64) {
        self.state.lock().faults.sync = Some(after);
    }

    /// Cancels pending faults and removes the capacity limit.
    pub fn heal(&self) {
        self.state.lock().faults = Faults::default();
    }

    /// Flips one bit of a durable value; the seed says which. False if there is none of that kind.
    pub fn corrupt(&self, region: Region, seed: u64) -> bool {
        let paths = paths();
        let (under, space) = match region {
            Region::Log => (&paths.log, meta::LOG),
            Region::Meta => (&paths.log, meta::META),
            Region::Contents => (&paths.contents, contents::run::PARTS),
            Region::Images => (&paths.images, Space(1)),
        };
        let mut state = self.state.lock();
        let databases: Vec<_> = state
            .databases
            .iter()
            .filter(|(path, _)| path.starts_with(under))
            .map(|(_, memory)| Arc::clone(memory))
            .collect();
        let mut rng = Rng(seed);
        let struck = databases
            .iter()
            .any(|memory| memory.flip(space, rng.next(), rng.next()));
        state.stats.faults += u64::from(struck);
        struck
    }

    /// Invalidates the open store, and removes `bytes` of the log's newest writes although they were flushed. Returns
    /// the number of writes removed.
    pub fn truncate(&self, bytes: u64) -> u64 {
        let mut state = self.state.lock();
        state.end_life();
        let log = state.databases.get(&paths().log);
        let cut = log.map_or(0, |memory| memory.cut(bytes));
        state.stats.faults += cut;
        cut
    }

    // --------------------------------------------------------------- looking

    /// The disk's counters.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        self.state.lock().stats
    }

    /// The id of the node that owns the disk, once a store has been opened on it.
    #[must_use]
    pub fn node_id(&self) -> Option<u64> {
        self.state.lock().node
    }

    /// Reads the flushed log, whether or not a store is open. Scans the whole log.
    pub fn durable_log(&self) -> Result<DurableLog, StorageError> {
        let durable = |path: &PathBuf| {
            self.state
                .lock()
                .databases
                .get(path)
                .map(|memory| memory.crash(0))
        };
        let Some(log) = durable(&paths().log) else {
            return Ok(DurableLog::default());
        };
        let bodies = durable(&paths().bodies).map(|files| Bodies::new(Arc::new(files)));
        Recovered::read(&log, bodies.as_ref(), 0, u64::MAX).map(|found| DurableLog {
            vote: found.vote().cloned(),
            committed: found.committed().cloned(),
            purged: found.purged(),
            entries: found.entries(),
        })
    }

    // --------------------------------------------------------------- opening

    /// Opens the disk, or initializes an empty one as a new node.
    pub(crate) fn open(&self, options: &Options) -> Result<Opened, OpenError> {
        let paths = paths();
        let generation = Arc::new(self.begin_life(&paths)?);
        let backend: Arc<dyn Backend> = Arc::new(Device {
            generation: Arc::clone(&generation),
        });
        let found = self.state.lock().node;
        let bodies = Bodies::new(backend.open(&paths.bodies, &[], 0)?);
        bodies.enable();
        let log = Databases {
            engine: backend.open(&paths.log, &[], 0)?,
            bodies: Some(Arc::new(bodies)),
        };
        let node = match found {
            Some(node) => node,
            None => {
                let node = opening::random_id();
                opening::create_log(&*log.engine, node)?;
                OpenVolumes::create(&backend, &paths.contents, node)?;
                self.state.lock().node = Some(node);
                node
            }
        };
        let reached = |path: &PathBuf| {
            self.state
                .lock()
                .flush_marker
                .get(path)
                .map_or(0, |marker| marker.last)
        };
        let (recovered, recovered_meta, image) =
            opening::check_log(&paths, &log, node, reached(&paths.flush_marker), options)?;
        let contents_reached = reached(&paths.contents_flush_marker);
        let contents = OpenVolumes::open(&backend, &paths.contents, node, contents_reached, options)?;
        contents.clean_up()?;
        let identity = opening::begin_run(&log, &recovered, &recovered_meta, found.is_none())?;
        let open_marker = |path: &PathBuf, sequence: u64| {
            let marker = MarkerState {
                durable: sequence,
                last: sequence,
            };
            self.state.lock().flush_marker.insert(path.clone(), marker);
            Box::new(SimulatedMarker {
                generation: Arc::clone(&generation),
                path: path.clone(),
            })
        };
        let waker = Arc::downgrade(&self.state);
        let steps = Arc::new(Steps::new(Box::new(move || wake(&waker))));
        self.state.lock().steps = Arc::downgrade(&steps);
        Ok(Opened {
            identity,
            flush_marker: open_marker(&paths.flush_marker, recovered.sequence),
            contents_flush_marker: open_marker(&paths.contents_flush_marker, contents.sequence),
            contents,
            paths,
            backend,
            // Like that engine, a simulated log gives its space back while it runs.
            log_engine: crate::LogEngine::Segments,
            log,
            recovered,
            pace: Pace::Steps(steps),
            image,
            dir_lock: None,
        })
    }

    /// Locks it. What an earlier process wrote and did not flush is flushed first, as at the opening of a real one.
    fn begin_life(&self, paths: &Paths) -> Result<Generation, OpenError> {
        let mut state = self.state.lock();
        if state.held {
            return Err(OpenError::Locked {
                dir: paths.dir.clone(),
            });
        }
        for memory in state.databases.values() {
            memory.flush()?;
        }
        state.generation += 1;
        state.held = true;
        Ok(Generation {
            state: Arc::clone(&self.state),
            number: state.generation,
        })
    }
}

fn paths() -> Paths {
    Paths::new(Path::new(ROOT))
}

fn wake(state: &Weak<Mutex<State>>) {
    let waker = state.upgrade().and_then(|state| state.lock().waker.clone());
    if let Some(waker) = waker {
        waker();
    }
}

impl State {
    fn end_life(&mut self) {
        self.generation += 1;
        self.held = false;
        self.steps = Weak::new();
    }

    /// Of all databases in a directory.
    fn bytes(&self, dir: &Path) -> u64 {
        let there = self.databases.iter().filter(|(path, _)| path.starts_with(dir));
        there.map(|(_, memory)| memory.bytes()).sum()
    }

    fn strike(&mut self, source: std::io::Error, action: &str) -> StorageError {
        self.stats.faults += 1;
        StorageError::io(format!("{action} {ROOT}"))(source)
    }
}

/// Counts down to a fault. Returns true when it fires.
fn strikes(left: &mut Option<u64>) -> bool {
    match left {
        Some(0) => {
            *left = None;
            true
        }
        Some(count) => {
            *count -= 1;
            false
        }
        None => false,
    }
}

/// One generation of the store, from open to crash or close. Held by everything that can write.
struct Generation {
    state: Arc<Mutex<State>>,
    number: u64,
}

impl Generation {
    /// The disk's state, if this generation is still current.
    fn state(&self) -> Result<parking_lot::MutexGuard<'_, State>, StorageError> {
        let state = self.state.lock();
        if state.generation == self.number {
            Ok(state)
        } else {
            Err(StorageError::Engine {
                path: ROOT.into(),
                what: "this handle belongs to a store that has crashed".into(),
            })
        }
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state() {
            state.held = false;
        }
    }
}

/// One database, valid for one generation of the store.
struct Database {
    generation: Arc<Generation>,
    memory: Arc<Memory>,
}

impl Database {
    fn write(
        &self,
        len: usize,
        write: impl FnOnce(&Memory) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = self.generation.state()?;
        let full = |capacity| len > 0 && state.bytes(Path::new(ROOT)) + len as u64 > capacity;
        if state.faults.capacity.is_some_and(full) {
            return Err(state.strike(std::io::ErrorKind::StorageFull.into(), "write to"));
        }
        if strikes(&mut state.faults.write) {
            return Err(state.strike(std::io::Error::other("input/output error"), "write to"));
        }
        state.stats.writes += 1;
        write(&self.memory)
    }
}

impl Engine for Database {
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        assert!(value.len() <= VALUE_LEN_MAX);
        self.write(key.len() + value.len(), |memory| memory.put(space, key, value))
    }

    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError> {
        self.write(0, |memory| memory.remove(space, key))
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        drop(self.generation.state()?);
        self.memory.get(space, key)
    }

    fn ascend(&self, space: Space, from: &[u8]) -> SpaceIter<'_> {
        match self.generation.state().map(drop) {
            Ok(()) => self.memory.ascend(space, from),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn descend(&self, space: Space, to: &[u8]) -> SpaceIter<'_> {
        match self.generation.state().map(drop) {
            Ok(()) => self.memory.descend(space, to),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn flush(&self) -> Result<(), StorageError> {
        let mut state = self.generation.state()?;
        if strikes(&mut state.faults.sync) {
            self.memory.give_up();
            return Err(state.strike(std::io::Error::other("input/output error"), "sync"));
        }
        state.stats.flushes += 1;
        self.memory.flush()
    }
}

/// The disk as a backend, valid for one generation of the store.
struct Device {
    generation: Arc<Generation>,
}

impl Device {
    fn database(&self, path: &Path) -> Result<Arc<dyn Engine>, StorageError> {
        let mut state = self.generation.state()?;
        let memory = Arc::clone(state.databases.entry(path.to_owned()).or_default());
        Ok(Arc::new(Database {
            generation: Arc::clone(&self.generation),
            memory,
        }))
    }
}

impl Backend for Device {
    fn open(&self, path: &Path, _: &[&str], _: u64) -> Result<Arc<dyn Engine>, OpenError> {
        Ok(self.database(path)?)
    }

    fn begin_volume(&self, path: &Path, _: usize) -> Result<Arc<dyn Engine>, StorageError> {
        self.database(path)
    }

    fn open_volume(&self, path: &Path, _: usize, _: VolumeState) -> Result<Arc<dyn Engine>, OpenError> {
        Ok(self.database(path)?)
    }

    fn names(&self, dir: &Path) -> Result<Vec<String>, StorageError> {
        let state = self.generation.state()?;
        let below = state
            .databases
            .keys()
            .filter_map(|path| path.strip_prefix(dir).ok());
        Ok(below.map(|name| name.display().to_string()).collect())
    }

    fn remove(&self, path: &Path) -> Result<(), StorageError> {
        let mut state = self.generation.state()?;
        state.databases.remove(path);
        state.files.retain(|file, _| !file.starts_with(path));
        Ok(())
    }

    fn read(&self, path: &Path) -> Result<Option<Bytes>, StorageError> {
        Ok(self.generation.state()?.files.get(path).cloned())
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
        let mut state = self.generation.state()?;
        if strikes(&mut state.faults.write) {
            return Err(state.strike(std::io::Error::other("input/output error"), "write to"));
        }
        if strikes(&mut state.faults.sync) {
            return Err(state.strike(std::io::Error::other("input/output error"), "sync"));
        }
        state.stats.writes += 1;
        state.stats.flushes += 1;
        state.files.insert(path.to_owned(), Bytes::copy_from_slice(bytes));
        Ok(())
    }

    fn sync(&self, _: &Path) -> Result<(), StorageError> {
        self.generation.state().map(drop)
    }

    fn bytes(&self, dir: &Path) -> u64 {
        self.generation.state().map_or(0, |state| state.bytes(dir))
    }
}

struct SimulatedMarker {
    generation: Arc<Generation>,
    path: PathBuf,
}

impl FlushMarker for SimulatedMarker {
    fn note(&self, sequence: u64) -> Result<(), StorageError> {
        let mut state = self.generation.state()?;
        state.flush_marker.entry(self.path.clone()).or_default().last = sequence;
        Ok(())
    }
}

/// A small random number generator (SplitMix64), which saves a dependency.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// How many of `count` writes survive; often none or all.
    fn prefix(&mut self, count: usize) -> usize {
        match self.below(4) {
            0 => 0,
            1 => count,
            _ => usize::try_from(self.below(count as u64 + 1)).expect("it is at most the count"),
        }
    }
}

#[cfg(test)]
mod tests;
