//! Storage for message contents that outlive their log entry.
//!
//! A content is first stored in its log entry. When a snapshot covers that entry and the message is still live, the
//! content is copied here, or its file is linked (see `linked_segments`), so that the log can be purged. Its *id* is the entry's index and its number within the
//! entry.
//!
//! # Volumes
//!
//! Contents are stored in *volumes*, one directory each: `data/contents/<number as 016x>`. Writes go to the newest
//! volume; when it holds [`Options::contents_volume_bytes`], a new one is started. Contents are never removed one by
//! one. A volume is dropped whole once nothing in it is live, and a mostly dead volume is compacted by copying its live
//! contents to the newest one first ([`Contents::retain`]). Unreferenced contents, which a crash may leave, are dropped
//! with their volume.
//!
//! Within a volume, ids ascend in write order. So each volume has a lowest and a highest id, runs of contents (see
//! `run`) do not overlap, and a lookup reads one key. A write that would break the order starts a new volume: this
//! happens when contents are rewritten after a crash or copied from older volumes. A content may be in several volumes,
//! always with the same bytes.
//!
//! # Crash safety
//!
//! `data/contents/VOLUMES` lists the volumes (see `list`). The list is made durable before a volume is used or removed:
//!
//! 1. *begin*: flush the newest volume and write its `end`; create and flush the next; add it to the list; use it.
//! 2. *drop*: flush the copied contents; write the list without the volume; remove its directory after its last reader.
//!
//! Only the newest volume has unflushed data. Flushes are numbered across volumes. The newest volume stores the number
//! of the last flush, and the flush marker `progress-contents` records the number that it must have reached. Opening
//! fails if a listed volume is missing, belongs to another node, or has no `end` although it is not the newest.
//!
//! Taking a snapshot needs no transaction, because its steps have this order: `put_all`, `flush`,
//! [`SnapshotWriter::finish`](crate::SnapshotWriter::finish), then purge the log and `retain`.

mod index;
mod linked_segments;
mod list;
mod live_bytes;
mod merge;
mod progress;
pub(crate) mod run;
mod volume;
mod volume_cache;
mod volume_set;
pub(crate) mod walk;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use self::linked_segments::LogFiles;
use self::live_bytes::{LiveBytes, OwnRanges, id_of};
use self::merge::MergeIter;
pub use self::progress::TransferProgress;
use self::run::Packer;
use self::volume::Volume;
pub(crate) use self::volume::sealed_data;
use self::volume_cache::VolumeCache;
use self::volume_set::VolumeSet;
use self::walk::Found;
use crate::backend::Backend;
use crate::data_dir::DirLock;
use crate::error::{OpenError, StorageError};
use crate::failure::Failure;
use crate::flush_marker::FlushMarker;
use crate::throttle::Throttle;
use crate::{Log, Options};

/// Index of the log entry, and number within it.
pub(crate) type Id = (u64, u32);

/// The index, the number and the length of a live content.
pub type LiveContent = (u64, u32, u32);

/// Bytes that are written and flushed together, so that the final flush is short.
const FLUSH_EVERY: u64 = 1 << 20;
/// A volume is compacted if less than `1 / THIN` of its bytes are live, so the volumes take at most that multiple of the live bytes.
const THIN: u64 = 2;
/// The newest volume is compacted only from this size on, because that begins another one.
const NEWEST_COMPACTED_BYTES_MIN: u64 = 2 << 20;
/// A volume is small if it holds less than `1 / SMALL` of the volume size.
const SMALL: u64 = 4;
/// One [`Contents::retain`] copies at most this many times the volume size, because the next snapshot waits for it.
const COPIED_VOLUMES_MAX: u64 = 16;
/// Small sealed volumes are merged when there are more than this many.
const SMALL_MAX: usize = 4;

/// One content and its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    /// The index of its log entry.
    pub index: u64,
    /// Its number within the entry.
    pub number: u32,
    /// The content itself.
    pub bytes: Bytes,
}

impl Content {
    fn id(&self) -> Id {
        (self.index, self.number)
    }
}

/// A cheap handle on the stored contents. Every call may block on the disk.
#[derive(Clone)]
pub struct Contents {
    inner: Arc<Inner>,
}

/// The open volumes, before anything uses them.
pub(crate) struct OpenVolumes {
    volumes: Vec<Arc<Volume>>,
    volume_cache: Arc<VolumeCache>,
    dir: PathBuf,
    /// The number of the last flush.
    pub(crate) sequence: u64,
}

struct Inner {
    dir: PathBuf,
    volumes: Mutex<VolumeSet>,
    volume_cache: Arc<VolumeCache>,
    /// Held while adding contents, or starting or dropping a volume. Taken before the other locks.
    writing: Mutex<OwnRanges>,
    flushes: Mutex<Flushes>,
    failure: Arc<Failure>,
    bytes_per_second: Option<u64>,
    volume_bytes: u64,
    _dir_lock: Option<Arc<DirLock>>,
}

/// The flush sequence number, which is stored in the newest volume and in the flush marker.
struct Flushes {
    sequence: u64,
    flush_marker: Box<dyn FlushMarker>,
}

impl OpenVolumes {
    /// Creates a node's first volume and the volume list in an empty directory.
    pub(crate) fn create(backend: &Arc<dyn Backend>, dir: &Path, node: u64) -> Result<(), StorageError> {
        let volume_cache = Arc::new(VolumeCache::new(backend, node, &Options::default()));
        Volume::create(&volume_cache, list::path_of(dir, 1), 1, 0)?;
        list::write(&**backend, dir, &[1])
    }

    /// Returns the directories of the listed volumes, and fails if one is missing. Changes nothing.
    pub(crate) fn look(backend: &dyn Backend, dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
        let names = backend.names(dir)?;
        let mut paths = Vec::new();
        for number in list::read(backend, dir)? {
            let path = list::path_of(dir, number);
            if !names.iter().any(|name| list::number_of(name) == Some(number)) {
                return Err(OpenError::damaged(path, "it is missing"));
            }
            paths.push(path);
        }
        Ok(paths)
    }

    /// Opens the volumes, and checks that they belong to this node and hold everything up to flush `reached`. Changes
    /// no data.
    pub(crate) fn open(
        backend: &Arc<dyn Backend>,
        dir: &Path,
        node: u64,
        reached: u64,
        options: &Options,
    ) -> Result<Self, OpenError> {
        Self::look(&**backend, dir)?;
        let numbers = list::read(&**backend, dir)?;
        let newest = numbers.last().copied();
        let volume_cache = Arc::new(VolumeCache::new(backend, node, options));
        let mut volumes = Vec::new();
        let mut sequence = 0;
        for number in numbers {
            let path = list::path_of(dir, number);
            let is_newest = Some(number) == newest;
            let volume = Volume::open(&volume_cache, &path, number)?;
            let damaged = |what: String| OpenError::damaged(&path, what);
            if is_newest {
                volume.continue_flushes();
                sequence = volume
                    .sequence()
                    .map_err(|error| OpenError::unreadable(&path, error))?;
                if sequence < reached {
                    return Err(damaged(format!(
                        "confirmed data is missing: the volume ends at flush {sequence}, but flush {reached} was confirmed"
                    )));
                }
            } else if !volume.summary().sealed {
                let what = "it is missing, and this is not the newest volume";
                return Err(OpenError::damaged(volume.end(), what));
            }
            volumes.push(Arc::new(volume));
        }
        Ok(OpenVolumes {
            volumes,
            volume_cache,
            dir: dir.to_owned(),
            sequence,
        })
    }

    /// Removes unlisted volumes, which a crash left while they were being created or dropped.
    pub(crate) fn clean_up(&self) -> Result<(), StorageError> {
        for name in self.volume_cache.backend.names(&self.dir)? {
            let Some(number) = list::number_of(&name) else {
                continue;
            };
            if self.volumes.iter().all(|volume| volume.number != number) {
                let path = list::path_of(&self.dir, number);
                tracing::info!(volume = %path.display(), "removing an unused or dropped content volume");
                self.volume_cache.backend.remove(&path)?;
            }
        }
        self.volume_cache.backend.sync(&self.dir)
    }
}

impl Contents {
    /// A handle on the opened volumes.
    pub(crate) fn new(
        opened: OpenVolumes,
        flush_marker: Box<dyn FlushMarker>,
        failure: Arc<Failure>,
        options: &Options,
        dir_lock: Option<Arc<DirLock>>,
    ) -> Self {
        let OpenVolumes {
            volumes,
            volume_cache,
            dir,
            sequence,
        } = opened;
        Contents {
            inner: Arc::new(Inner {
                dir,
                volumes: Mutex::new(VolumeSet::new(volumes)),
                volume_cache,
                writing: Mutex::default(),
                flushes: Mutex::new(Flushes {
                    sequence,
                    flush_marker,
                }),
                failure,
                bytes_per_second: options.snapshot_bytes_per_second,
                volume_bytes: options.contents_volume_bytes.max(1),
                _dir_lock: dir_lock,
            }),
        }
    }

    // --------------------------------------------------------------- writing

    /// Writes contents, given in ascending id order, at no more than [`Options::snapshot_bytes_per_second`]. Returns
    /// their total bytes. Writing a content twice is harmless. They are not durable until [`Contents::flush`]. Waits
    /// for other writers.
    pub fn put_all(&self, items: &mut dyn Iterator<Item = (u64, u32, Bytes)>) -> Result<u64, StorageError> {
        let _writing = self.inner.writing.lock();
        self.pour(&mut items.map(|(index, number, bytes)| Ok(Content { index, number, bytes })))
    }

    /// Makes everything written so far durable.
    pub fn flush(&self) -> Result<(), StorageError> {
        let mut flushes = self.inner.flushes.lock();
        self.write(|| {
            let sequence = flushes.sequence + 1;
            self.newest().flush(sequence)?;
            flushes.sequence = sequence;
            flushes.flush_marker.note(sequence)
        })
    }

    /// Durably starts a new volume, unless the newest one is empty. Returns the number of the newest volume: later
    /// writes go to it or to a newer one. See [`Contents::drop_before`].
    pub fn begin_volume(&self) -> Result<u64, StorageError> {
        let _writing = self.inner.writing.lock();
        Ok(self.begin()?.number)
    }

    /// Hard-links finished log segments that are at least half live as volumes, instead of copying their contents.
    /// `live` has the log's live contents in ascending order, which must be durable. Returns those that the caller must still copy.
    ///
    /// Links nothing if [`Options::split`] is unset, or if the file system has no hard links.
    pub fn keep(&self, log: &Log, live: &[LiveContent]) -> Result<Vec<LiveContent>, StorageError> {
        let inner = &self.inner;
        if inner.volume_cache.split.is_none() {
            return Ok(live.into());
        }
        let _writing = inner.writing.lock();
        let files = LogFiles::of(log);
        let (linked, others) = files.divide(live)?;
        if linked.is_empty() {
            return Ok(others);
        }
        let flushes = inner.flushes.lock();
        self.write(|| {
            let mut number = self.newest().number;
            let mut kept = Vec::new();
            for linked in &linked {
                number += 1;
                let path = list::path_of(&inner.dir, number);
                let Some(volume) = Volume::keep(&inner.volume_cache, path, number, files.engine(), linked)?
                else {
                    kept.iter().for_each(Volume::remove_when_dropped);
                    return Ok(live.into());
                };
                kept.push(volume);
            }
            self.start_next_volume(kept, &flushes)?;
            Ok(others)
        })
    }

    /// Adds contents to the newest volume, or to new ones. The caller holds `writing`.
    fn pour(
        &self,
        items: &mut dyn Iterator<Item = Result<Content, StorageError>>,
    ) -> Result<u64, StorageError> {
        let mut throttle = Throttle::new(self.inner.bytes_per_second);
        let mut packer = Packer::default();
        let mut volume = self.newest();
        let mut total = 0;
        for item in items {
            let content = item?;
            let summary = volume.summary();
            let last = packer.last().or(summary.ids.map(|(_, highest)| highest));
            let full = summary.bytes + packer.bytes() >= self.inner.volume_bytes;
            if summary.sealed || full || last.is_some_and(|last| content.id() <= last) {
                self.put(&volume, &mut packer)?;
                volume = self.begin()?;
            }
            // The packer keeps a long content, and a slice would keep its whole entry in memory.
            packer.add(content.id(), &Bytes::copy_from_slice(&content.bytes))?;
            total += content.bytes.len() as u64;
            if packer.bytes() >= FLUSH_EVERY {
                self.put(&volume, &mut packer)?;
                self.flush()?;
            }
            throttle.spend(content.bytes.len());
        }
        self.put(&volume, &mut packer)?;
        Ok(total)
    }

    fn put(&self, volume: &Volume, packer: &mut Packer) -> Result<(), StorageError> {
        match packer.take() {
            Some(packed) => self.write(|| volume.put(&packed)),
            None => self.inner.failure.check(),
        }
    }

    /// Begins a new volume if the newest is not empty. The caller holds `writing`.
    fn begin(&self) -> Result<Arc<Volume>, StorageError> {
        // Held so that no flush goes to a sealed volume.
        let flushes = self.inner.flushes.lock();
        let newest = self.newest();
        if newest.summary().ids.is_none() && !newest.summary().sealed {
            return Ok(newest);
        }
        self.write(|| self.start_next_volume(Vec::new(), &flushes))
    }

    /// Seals the newest volume, and durably appends `kept` and a new, empty volume to the list. Returns the new volume.
    /// The caller holds `writing`.
    fn start_next_volume(&self, kept: Vec<Volume>, flushes: &Flushes) -> Result<Arc<Volume>, StorageError> {
        let previous = self.newest();
        let number = kept.last().map_or(previous.number, |volume| volume.number) + 1;
        let mut volumes = self.volumes();
        // An empty volume is dropped, and needs no end.
        let empty = volumes.pop_if(|previous| previous.summary().ids.is_none());
        if empty.is_none() {
            previous.seal()?;
        }
        let path = list::path_of(&self.inner.dir, number);
        let newest = Arc::new(Volume::create(
            &self.inner.volume_cache,
            path,
            number,
            flushes.sequence,
        )?);
        volumes.extend(kept.into_iter().map(Arc::new));
        volumes.push(Arc::clone(&newest));
        self.list(volumes)?;
        if let Some(empty) = empty {
            empty.remove_when_dropped();
        }
        Ok(newest)
    }

    /// Durably replaces the list of volumes.
    fn list(&self, volumes: Vec<Arc<Volume>>) -> Result<(), StorageError> {
        let numbers: Vec<u64> = volumes.iter().map(|volume| volume.number).collect();
        list::write(&*self.inner.volume_cache.backend, &self.inner.dir, &numbers)?;
        let volumes = VolumeSet::new(volumes);
        *self.inner.volumes.lock() = volumes;
        Ok(())
    }

    fn volumes(&self) -> Vec<Arc<Volume>> {
        self.inner.volumes.lock().all.clone()
    }

    fn newest(&self) -> Arc<Volume> {
        Arc::clone(self.inner.volumes.lock().newest())
    }

    fn write<T>(&self, step: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        self.inner.failure.check()?;
        self.inner.failure.note(step())
    }

    /// Approximate bytes of live contents: those live at the last [`Contents::retain`], plus all written since.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.volumes().iter().map(|volume| volume.live_bytes()).sum()
    }

    /// Bytes of all contents in the volumes, live or dead.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.volumes().iter().map(|volume| volume.summary().bytes).sum()
    }

    // -------------------------------------------------------------- dropping

    /// Reclaims the space of contents that are not in `live`. Drops volumes with no live contents, and compacts mostly
    /// dead ones, up to 16 times [`Options::contents_volume_bytes`] of live contents per call. Durable when it returns. Returns
    /// the number of volumes dropped.
    ///
    /// `live` has all live contents of entries up to `index_max`, in ascending order. Volumes with contents
    /// of later entries are skipped, so pass the index at which `live` was taken. Call this only once the image at that
    /// index is durable and current: a restart from an older image needs the dropped contents.
    pub fn retain(&self, live: &[LiveContent], index_max: u64) -> Result<usize, StorageError> {
        let mut own_ranges = self.inner.writing.lock();
        let before = self.volumes();
        let live_bytes: u64 = live.iter().map(|(_, _, len)| u64::from(*len)).sum();
        if self.stored_bytes() > THIN * live_bytes {
            own_ranges.read_overlapping(&before, live, index_max)?;
        }
        let is_spent = |newest: LiveBytes| {
            newest.count == 0 || newest.is_thin() && newest.summary.bytes >= NEWEST_COMPACTED_BYTES_MIN
        };
        if let Some(newest) = before.last()
            && own_ranges
                .live_bytes(newest, live, index_max)
                .is_some_and(is_spent)
        {
            self.begin()?;
        }
        let newest = self.newest().number;
        let mut dead = BTreeSet::new();
        let (mut thin, mut small) = (Vec::new(), Vec::new());
        for volume in before {
            let Some(live_bytes) = own_ranges.live_bytes(&volume, live, index_max) else {
                continue;
            };
            volume.note_live(live_bytes.bytes);
            if volume.number == newest {
                continue;
            }
            if live_bytes.count == 0 {
                dead.insert(volume.number);
            } else if live_bytes.is_thin() {
                thin.push((live_bytes.bytes, volume));
            } else if live_bytes.summary.bytes * SMALL < self.inner.volume_bytes {
                small.push((live_bytes.bytes, volume));
            }
        }
        if small.len() > SMALL_MAX {
            thin.append(&mut small);
            thin.sort_by_key(|(_, volume)| volume.number);
        }
        // Each step drops what it has copied, so it needs the space of only one volume.
        let mut dropped = self.drop_volumes(|number| dead.contains(&number))?;
        let mut thin = thin.into_iter().peekable();
        for _ in 0..COPIED_VOLUMES_MAX {
            let (mut copied, mut rewritten) = (0, Vec::new());
            while let Some((bytes, volume)) =
                thin.next_if(|(bytes, _)| rewritten.is_empty() || copied + bytes <= self.inner.volume_bytes)
            {
                copied += bytes;
                rewritten.push(volume);
            }
            self.rewrite(&rewritten, live)?;
            let numbers = Vec::from_iter(rewritten.into_iter().map(|volume| volume.number));
            dropped += self.drop_volumes(|number| numbers.contains(&number))?;
        }
        Ok(dropped)
    }

    /// Durably drops all volumes older than `number`, and returns how many. Every live content must be in that volume
    /// or a newer one.
    pub fn drop_before(&self, number: u64) -> Result<usize, StorageError> {
        let _writing = self.inner.writing.lock();
        self.drop_volumes(|other| other < number)
    }

    /// Durably copies the live contents of `volumes` to the newest volume, except those that a newer volume already
    /// has.
    fn rewrite(&self, volumes: &[Arc<Volume>], live: &[LiveContent]) -> Result<(), StorageError> {
        if volumes.is_empty() {
            return Ok(());
        }
        let others: Vec<_> = self
            .volumes()
            .into_iter()
            .filter(|other| volumes.iter().all(|volume| volume.number != other.number))
            .collect();
        let elsewhere = |id: Id, than: u64| {
            for other in others
                .iter()
                .filter(|other| other.number > than && other.spans(id))
            {
                if matches!(other.find(id)?, Found::Whole(_)) {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        let mut merge_iter = MergeIter::new(volumes.to_vec(), (0, 0), usize::MAX);
        let mut wanted = std::iter::from_fn(|| {
            loop {
                match merge_iter.step().transpose()? {
                    Ok((number, content)) => {
                        if live.binary_search_by_key(&content.id(), id_of).is_err() {
                            continue;
                        }
                        match elsewhere(content.id(), number) {
                            Ok(true) => {}
                            Ok(false) => return Some(Ok(content)),
                            Err(error) => return Some(Err(error)),
                        }
                    }
                    Err(error) => return Some(Err(error)),
                }
            }
        });
        let bytes = self.pour(&mut wanted)?;
        tracing::debug!(volumes = volumes.len(), bytes, "compacted content volumes");
        self.flush()
    }

    /// Drops volumes. Never the newest. The caller holds `writing`.
    fn drop_volumes(&self, gone: impl Fn(u64) -> bool) -> Result<usize, StorageError> {
        let mut volumes = self.volumes();
        let newest = self.newest().number;
        let dropped: Vec<_> = volumes
            .extract_if(.., |volume| volume.number != newest && gone(volume.number))
            .collect();
        if dropped.is_empty() {
            return Ok(0);
        }
        self.write(|| self.list(volumes))?;
        for volume in &dropped {
            tracing::debug!(volume = %volume.path().display(), held = ?volume.summary(), "dropping a content volume");
            // The last reader removes it.
            volume.remove_when_dropped();
        }
        Ok(dropped.len())
    }

    // --------------------------------------------------------------- reading

    /// Reads a content of `len` bytes; `None` if it is not here.
    pub fn get(&self, index: u64, number: u32, len: usize) -> Result<Option<Bytes>, StorageError> {
        let id = (index, number);
        let mut spanning = Vec::from_iter(self.inner.volumes.lock().spanning(id).cloned());
        // Try narrow ranges first: a volume that spans many entries holds few contents of each, and may have to be
        // opened.
        spanning.sort_by_key(|volume| volume.width());
        let mut partly = None;
        for volume in spanning {
            match volume.find(id)? {
                Found::Whole(bytes) if bytes.len() == len => return Ok(Some(bytes)),
                Found::Whole(bytes) => {
                    return Err(StorageError::corrupt(format!(
                        "content {index}/{number} has {} bytes, expected {len}",
                        bytes.len()
                    )));
                }
                Found::Partly(error) => partly = partly.or(Some(error)),
                Found::Nothing => {}
            }
        }
        partly.map_or(Ok(None), Err)
    }

    /// Iterates over the contents in id order, starting at `from`. Skips a content whose write a crash interrupted. A
    /// dropped volume stays on disk until the iterator is done with it.
    pub fn range(&self, from: (u64, u32)) -> impl Iterator<Item = Result<Content, StorageError>> + '_ {
        MergeIter::new(self.volumes(), from, usize::MAX).contents()
    }

    /// The start of a [`range`](Self::range), at a cost that does not grow with the number of volumes. It ends after a few of them, and
    /// before a content of more than `bytes_max` that would need further reads.
    pub fn read_ahead(
        &self,
        from: (u64, u32),
        bytes_max: usize,
    ) -> impl Iterator<Item = Result<Content, StorageError>> + '_ {
        let (volumes, end) = self.inner.volumes.lock().ahead(from);
        let is_past = move |content: &Content| end.is_some_and(|end| content.id() >= end);
        let contents = MergeIter::new(volumes, from, bytes_max).contents();
        contents.take_while(move |content| !content.as_ref().is_ok_and(is_past))
    }
}
