//! The append-only engine, which stores the volumes of contents, and either the bodies of a log in sled or the whole log.
//!
//! A Raft log is appended to, read in order and purged from the front. So this engine appends each write once to the
//! newest of a few files, the *segments*, and a flush is one write and one `fdatasync`. The index from keys to file
//! offsets is in memory only, about eighty bytes per key, and is rebuilt at open by reading the segments.
//!
//! ```text
//! <number as 016x>   a segment; they are numbered without a gap
//! spare-<number>     a retired segment, kept for reuse
//! ```
//!
//! # Frames
//!
//! The writes between two flushes form one *frame*, or several if they are large (see [`frame`]). A crash affects only
//! the newest segment. It leaves whole frames, possibly followed by a torn one that was never acknowledged; the log
//! ends before that one. Each frame records how much of its segment was durable when it was written. A later frame
//! therefore distinguishes corruption of acknowledged data from a torn write. If there is no later frame, the flush
//! marker does (see `flush_marker`).
//!
//! # Reclaiming space
//!
//! Segments are retired oldest first. When the oldest holds very little live data, that data is appended again and the
//! segment becomes a *spare*. Reusing a spare halves the sync time compared with a growing file, because its blocks are
//! already allocated and no metadata goes through the file system's journal. For the same reason, a file that receives
//! small frames is extended with zeros slightly ahead of them. That happens between two flushes, when the writer may be
//! idle.
//!
//! # Failures
//!
//! Each file is synced through one descriptor, by one thread at a time, and the first failure is permanent. At open, a
//! segment's pages are dropped from the page cache before it is read, because the cache may hold data that an earlier
//! process failed to make durable (see [`RecoveryMode`]).
//!
//! # Volumes
//!
//! A volume of contents is such a log with a single segment of unlimited size, or a hard link to a segment of the Raft
//! log or of its bodies. A linked segment is never reused as a spare.

mod frame;
mod recover;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use self::frame::Frame;
use super::{Engine, Pair, Space, SpaceIter, ValueFile, ValuePlace};
use crate::error::{OpenError, StorageError};
use crate::{files, hook};

/// A frame that reaches this many bytes is written to the file without waiting for a flush. It then has fewer pieces than one write takes.
const FRAME_BYTES: usize = 1 << 20;
/// Bytes of zeros to preallocate. The file is extended when less than half of this remains after a frame that was also
/// smaller than half of it.
const GROWTH: u64 = 128 << 10;
/// One page of zeros, in the size of the kernel's page cache.
const PAGE: &[u8] = &[0; 4096];
/// The oldest segment is compacted once at most `1 / MOVED` of the segment size is live in it.
const MOVED: u64 = 16;
/// Maximum number of retired segments kept for reuse: a few more than a snapshot frees with the default settings.
const SPARES_MAX: usize = 10;

/// A log of keys and values in the files of one directory.
pub(crate) struct Segments {
    dir: PathBuf,
    /// A new segment is started once the last one holds this many bytes.
    segment_bytes: u64,
    state: Mutex<State>,
}

struct State {
    /// Where the value of each key is, for each space.
    spaces: Vec<BTreeMap<Bytes, Place>>,
    /// The oldest first. The last one is written to.
    segments: VecDeque<Segment>,
    /// Where the next frame goes in the last segment, and how long its file is.
    end: u64,
    file_bytes: u64,
    /// Bytes of the last frame written, until `grow` has checked whether to extend the file.
    frame_bytes: Option<u64>,
    /// How much of the last segment is durable.
    durable: u64,
    /// What was written since the last frame went to the file.
    frame: Frame,
    spares: Vec<PathBuf>,
    /// A crash may have left frames after `end`. They must be removed before the next write.
    torn: bool,
    failure: Option<StorageError>,
}

struct Segment {
    number: u64,
    /// Clones are made with the lock held, by readers.
    file: Arc<File>,
    /// Bytes of live keys and values.
    live: u64,
    /// Its length in bytes, once it is finished.
    ended: Option<u64>,
}

/// Where a value is.
#[derive(Clone, Copy)]
struct Place {
    segment: u64,
    at: u64,
    len: u32,
}

/// Whether an open may read from the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryMode {
    /// Read from the disk only: an earlier process's writes may exist only in the page cache.
    Disk,
    /// The page cache may be used: the files are known to be durable.
    Cache,
}

/// Where the value of a key can be read.
enum Source {
    Memory(Bytes),
    File(Arc<File>, Place),
}

impl Segments {
    /// Creates an empty log with `spaces` spaces in a new directory. The directory and its files are durable on return,
    /// and their data from the first flush on.
    pub(crate) fn create(dir: &Path, spaces: usize, segment_bytes: u64) -> Result<Self, StorageError> {
        files::create_dir(dir)?;
        let mut state = State::new(spaces);
        state.begin_segment(dir, 1)?;
        Ok(Segments {
            dir: dir.to_owned(),
            segment_bytes,
            state: Mutex::new(state),
        })
    }

    /// Opens a log and reads all of it. Changes nothing before the first write.
    pub(crate) fn open(
        dir: &Path,
        spaces: usize,
        segment_bytes: u64,
        recovery_mode: RecoveryMode,
    ) -> Result<Self, OpenError> {
        Ok(Segments {
            dir: dir.to_owned(),
            segment_bytes,
            state: Mutex::new(recover::read(dir, spaces, recovery_mode)?),
        })
    }

    /// Opens a log with one segment and the given values for reading, and reads none of it.
    pub(crate) fn open_indexed(
        dir: &Path,
        spaces: usize,
        values: Vec<(Space, ValuePlace)>,
    ) -> Result<Self, OpenError> {
        let number = 1;
        let (file, file_bytes) = open_sealed(&path_of(dir, number))?;
        let (mut places, mut live) = (vec![Vec::new(); spaces], 0);
        for (space, ValuePlace { key, at, len }) in values {
            if at.saturating_add(len.into()) > file_bytes {
                return Err(OpenError::damaged(path_of(dir, number), "it is truncated"));
            }
            live += key.len() as u64 + u64::from(len);
            let segment = number;
            places[space.0].push((key, Place { segment, at, len }));
        }
        let mut state = State::new(spaces);
        // Building a map from sorted keys is several times as fast as inserting them.
        state.spaces = places.into_iter().map(BTreeMap::from_iter).collect();
        state.segments.push_back(Segment {
            number,
            file: Arc::new(file),
            live,
            ended: Some(file_bytes),
        });
        (state.end, state.file_bytes) = (file_bytes, file_bytes);
        Ok(Segments {
            dir: dir.to_owned(),
            segment_bytes: u64::MAX,
            state: Mutex::new(state),
        })
    }

    /// `add` adds one record to the frame.
    fn write(&self, add: impl FnOnce(&mut State)) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        state.guarded(|state| {
            state.make_room(&self.dir, self.segment_bytes)?;
            add(state);
            if state.frame.len() >= FRAME_BYTES {
                state.write_frame()?;
            }
            Ok(())
        })
    }

    /// The nearest pair on one side of a key, or at it.
    fn find(
        &self,
        space: Space,
        bound: Bound<&[u8]>,
        nearest: impl Fn(&BTreeMap<Bytes, Place>, Bound<&[u8]>) -> Option<(Bytes, Place)>,
    ) -> Result<Option<Pair>, StorageError> {
        let (key, source) = {
            let state = self.state.lock();
            let Some((key, place)) = nearest(&state.spaces[space.0], bound) else {
                return Ok(None);
            };
            (key, state.source(place))
        };
        Ok(Some((key, self.read(source)?)))
    }

    fn read(&self, source: Source) -> Result<Bytes, StorageError> {
        match source {
            Source::Memory(value) => Ok(value),
            Source::File(file, place) => read(&file, &self.dir, place),
        }
    }

    fn walk<'a>(
        &'a self,
        space: Space,
        start: &[u8],
        nearest: impl Fn(&BTreeMap<Bytes, Place>, Bound<&[u8]>) -> Option<(Bytes, Place)> + 'a,
    ) -> SpaceIter<'a> {
        let mut last = Some(Bound::Included(Bytes::copy_from_slice(start)));
        Box::new(std::iter::from_fn(move || {
            let from = last.take()?;
            let pair = self.find(space, from.as_ref().map(|key| &key[..]), &nearest);
            if let Ok(Some((key, _))) = &pair {
                last = Some(Bound::Excluded(key.clone()));
            }
            pair.transpose()
        }))
    }
}

impl Engine for Segments {
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.put_with_head(space, key, value, Bytes::new())
    }

    fn put_with_head(&self, space: Space, key: &[u8], head: &[u8], rest: Bytes) -> Result<(), StorageError> {
        self.write(|state| state.put(space, key, head, rest))
    }

    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError> {
        if !self.state.lock().spaces[space.0].contains_key(key) {
            return Ok(());
        }
        self.write(|state| {
            state.frame.remove(space, key);
            state.index(space, Bytes::copy_from_slice(key), None);
        })
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let source = {
            let state = self.state.lock();
            let place = state.spaces[space.0].get(key).copied();
            place.map(|place| state.source(place))
        };
        source.map(|source| self.read(source)).transpose()
    }

    fn ascend(&self, space: Space, from: &[u8]) -> SpaceIter<'_> {
        self.walk(space, from, |places, from| {
            let next = places.range::<[u8], _>((from, Bound::Unbounded)).next();
            next.map(|(key, place)| (key.clone(), *place))
        })
    }

    fn descend(&self, space: Space, to: &[u8]) -> SpaceIter<'_> {
        self.walk(space, to, |places, to| {
            let next = places.range::<[u8], _>((Bound::Unbounded, to)).next_back();
            next.map(|(key, place)| (key.clone(), *place))
        })
    }

    fn keys(&self, space: Space, from: &[u8], count_max: usize) -> Result<Vec<Bytes>, StorageError> {
        let state = self.state.lock();
        let places = state.spaces[space.0].range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        Ok(places.take(count_max).map(|(key, _)| key.clone()).collect())
    }

    fn flush(&self) -> Result<(), StorageError> {
        let (file, number, end) = {
            let mut state = self.state.lock();
            state.guarded(State::write_frame)?;
            let last = state.last();
            (Arc::clone(&last.file), last.number, state.end)
        };
        // The lock is released, so reads continue during the sync.
        let synced = sync(&file, &self.dir, number);
        let mut state = self.state.lock();
        state.guarded(|state| {
            synced?;
            if state.last().number == number {
                state.durable = end;
            }
            Ok(())
        })
    }

    fn prepare(&self) -> Result<(), StorageError> {
        let (file, number) = {
            let mut state = self.state.lock();
            if !state.guarded(|state| state.grow(self.segment_bytes))? {
                return Ok(());
            }
            (Arc::clone(&state.last().file), state.last().number)
        };
        let synced = sync(&file, &self.dir, number);
        self.state.lock().guarded(|_| synced)
    }

    fn files(&self, space: Space, from: &[u8]) -> Vec<ValueFile> {
        let state = self.state.lock();
        let mut files: Vec<ValueFile> = Vec::new();
        for (key, place) in state.spaces[space.0].range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
        {
            if files.last().is_none_or(|last| last.number != place.segment) {
                files.push(ValueFile {
                    number: place.segment,
                    ended: state.segment(place.segment).ended,
                    values: Vec::new(),
                });
            }
            if let Some(file) = files.last_mut() {
                file.values.push(ValuePlace {
                    key: key.clone(),
                    at: place.at,
                    len: place.len,
                });
            }
        }
        files
    }

    fn link_source(&self, file: u64, name: &Path) -> Result<bool, StorageError> {
        // Held so that the segment is not retired meanwhile.
        let state = self.state.lock();
        let mut segments = state.segments.iter();
        if !segments.any(|segment| segment.number == file && segment.ended.is_some()) {
            return Ok(false);
        }
        match fs::hard_link(path_of(&self.dir, file), name) {
            Ok(()) => Ok(true),
            Err(error) if files::cannot_link(&error) => Ok(false),
            Err(error) => Err(StorageError::io(format!("link {}", name.display()))(error)),
        }
    }

    fn reclaim_some(&self) -> Result<bool, StorageError> {
        let moved = {
            let mut state = self.state.lock();
            state.guarded(|state| state.move_oldest(&self.dir, self.segment_bytes))?
        };
        if moved {
            // The moved data must be durable before the old segment is retired.
            self.flush()?;
            let mut state = self.state.lock();
            state.guarded(|state| state.give_up_oldest(&self.dir))?;
        }
        Ok(moved)
    }
}

impl State {
    fn new(spaces: usize) -> Self {
        State {
            spaces: vec![BTreeMap::new(); spaces],
            segments: VecDeque::new(),
            end: 0,
            file_bytes: 0,
            frame_bytes: None,
            durable: 0,
            frame: Frame::default(),
            spares: Vec::new(),
            torn: false,
            failure: None,
        }
    }

    /// Runs a write step, unless an earlier one has failed.
    fn guarded<T>(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None => step(self).inspect_err(|error| self.failure = Some(error.clone())),
        }
    }

    fn last(&self) -> &Segment {
        self.segments.back().expect("there is always a segment")
    }

    fn segment(&self, number: u64) -> &Segment {
        &self.segments[self.place_of(number)]
    }

    fn segment_mut(&mut self, number: u64) -> &mut Segment {
        let at = self.place_of(number);
        &mut self.segments[at]
    }

    fn place_of(&self, number: u64) -> usize {
        usize::try_from(number - self.segments[0].number).expect("there are few segments")
    }

    fn source(&self, place: Place) -> Source {
        if place.segment == self.last().number && place.at >= self.end {
            return Source::Memory(self.frame.value(place.at - self.end, place.len));
        }
        Source::File(Arc::clone(&self.segment(place.segment).file), place)
    }

    /// Updates the index with a key's new location, or removes the key.
    fn index(&mut self, space: Space, key: Bytes, place: Option<Place>) {
        let key_len = key.len() as u64;
        let before = match place {
            Some(place) => {
                self.segment_mut(place.segment).live += key_len + u64::from(place.len);
                self.spaces[space.0].insert(key, place)
            }
            None => self.spaces[space.0].remove(&key),
        };
        if let Some(before) = before {
            self.segment_mut(before.segment).live -= key_len + u64::from(before.len);
        }
    }

    /// Adds a value to the frame.
    fn put(&mut self, space: Space, key: &[u8], head: &[u8], rest: Bytes) {
        let place = Place {
            segment: self.last().number,
            len: u32::try_from(head.len() + rest.len()).expect("a value is short"),
            at: self.end + self.frame.put(space, key, head, rest),
        };
        self.index(space, Bytes::copy_from_slice(key), Some(place));
    }

    /// Prepares the last segment for a new frame, starting a new segment if it is full.
    fn make_room(&mut self, dir: &Path, segment_bytes: u64) -> Result<(), StorageError> {
        if !self.frame.is_empty() {
            return Ok(());
        }
        if self.torn {
            self.cut(dir)?;
        }
        if self.end >= segment_bytes && self.last().ended.is_none() {
            // Only the last segment may have an end that a crash tore.
            self.frame.end_segment();
            self.write_frame()?;
            let last = self.last();
            sync(&last.file, dir, last.number)?;
            self.segments.back_mut().expect("there is always a segment").ended = Some(self.end);
        }
        if self.last().ended.is_some() {
            self.begin_segment(dir, self.last().number + 1)?;
        }
        Ok(())
    }

    /// Truncates the torn data after the end, so that it can never be mistaken for later frames.
    fn cut(&mut self, dir: &Path) -> Result<(), StorageError> {
        let last = self.last();
        let path = path_of(dir, last.number);
        last.file
            .set_len(self.end)
            .and_then(|()| last.file.sync_all())
            .map_err(StorageError::io(format!("truncate {}", path.display())))?;
        (self.file_bytes, self.torn) = (self.end, false);
        Ok(())
    }

    /// Begins a segment, in a spare file if there is one. Its name is durable when this returns.
    fn begin_segment(&mut self, dir: &Path, number: u64) -> Result<(), StorageError> {
        let path = path_of(dir, number);
        if let Some(spare) = self.spares.pop() {
            fs::rename(&spare, &path).map_err(StorageError::io(format!("rename {}", spare.display())))?;
        }
        let (file, file_bytes) = open_file(&path, true)?;
        files::sync(dir)?;
        self.segments.push_back(Segment {
            number,
            file: Arc::new(file),
            live: 0,
            ended: None,
        });
        (self.end, self.durable, self.file_bytes) = (0, 0, file_bytes);
        Ok(())
    }

    /// Writes the pending frame to the file.
    fn write_frame(&mut self) -> Result<(), StorageError> {
        if self.frame.is_empty() {
            return Ok(());
        }
        let (number, len) = (self.last().number, self.frame.len());
        let end = self.end + len as u64;
        // Write whole pages, so that the kernel need not read any first.
        let page_end = end.next_multiple_of(PAGE.len() as u64);
        let pieces = self.frame.finish(number, self.end, self.durable);
        let pieces = pieces
            .chain([&PAGE[..(page_end - end) as usize]])
            .map(IoSlice::new);
        let file = &self.segments.back().expect("there is always a segment").file;
        write_pieces_at(file, &mut Vec::from_iter(pieces), self.end).map_err(cannot_write(number))?;
        self.file_bytes = self.file_bytes.max(page_end);
        (self.end, self.frame_bytes) = (end, Some(len as u64));
        self.frame.clear();
        Ok(())
    }

    /// Extends the last segment with zeros if small frames are about to reach the end of its file. Returns whether it
    /// did.
    fn grow(&mut self, segment_bytes: u64) -> Result<bool, StorageError> {
        let is_small = self.frame_bytes.take().is_some_and(|bytes| bytes < GROWTH / 2);
        if !is_small || self.file_bytes >= segment_bytes.min(self.end + GROWTH / 2) {
            return Ok(false);
        }
        let last = self.last();
        // One page per write: the kernel may cache a larger write as one unit, and write all of it back whenever a part
        // changes.
        for at in (self.file_bytes..self.file_bytes + GROWTH).step_by(PAGE.len()) {
            last.file
                .write_all_at(PAGE, at)
                .map_err(cannot_write(last.number))?;
        }
        self.file_bytes += GROWTH;
        Ok(true)
    }

    /// Appends the oldest segment's live data again, if there is little. Returns false if no segment can be retired.
    fn move_oldest(&mut self, dir: &Path, segment_bytes: u64) -> Result<bool, StorageError> {
        let oldest = &self.segments[0];
        let number = oldest.number;
        if self.segments.len() < 2 || oldest.live > segment_bytes / MOVED {
            return Ok(false);
        }
        let file = Arc::clone(&oldest.file);
        for space in 0..self.spaces.len() {
            let alive: Vec<_> = self.spaces[space]
                .iter()
                .filter(|(_, place)| place.segment == number)
                .map(|(key, place)| (key.clone(), *place))
                .collect();
            for (key, place) in alive {
                let value = read(&file, dir, place)?;
                self.make_room(dir, segment_bytes)?;
                self.put(Space(space), &key, &value, Bytes::new());
            }
        }
        Ok(true)
    }

    /// Deletes the oldest segment, which has no live data, or turns it into a spare.
    fn give_up_oldest(&mut self, dir: &Path) -> Result<(), StorageError> {
        let Some(oldest) = self.segments.pop_front() else {
            return Ok(());
        };
        debug_assert_eq!(oldest.live, 0);
        let path = path_of(dir, oldest.number);
        // A file that is still being read, or is hard-linked as a volume, must not be reused.
        let is_ours = Arc::strong_count(&oldest.file) == 1 && files::has_one_name(&oldest.file);
        if is_ours && self.spares.len() < SPARES_MAX {
            let spare = dir.join(format!("{SPARE}{:016x}", oldest.number));
            files::rename(&path, &spare)?;
            self.spares.push(spare);
        } else {
            files::remove_file(&path)?;
            files::sync(dir)?;
        }
        Ok(())
    }
}

/// The path to [link](Engine::link_source) a segment to, so that [`Segments::open_indexed`] finds it in `dir`.
pub(crate) fn linked_path(dir: &Path) -> PathBuf {
    path_of(dir, 1)
}

/// Checks that a closed volume has its segment file, without changing it.
pub(crate) fn inspect(dir: &Path) -> Result<(), OpenError> {
    let first = path_of(dir, 1);
    match files::metadata(&first)?.is_some_and(|metadata| metadata.is_file()) {
        true => Ok(()),
        false => Err(OpenError::damaged(first, "it is missing")),
    }
}

const SPARE: &str = "spare-";

fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}"))
}

/// Opens a segment file and returns it with its length.
fn open_file(path: &Path, create: bool) -> Result<(File, u64), StorageError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(create).truncate(false);
    let open = || {
        let file = options.open(path)?;
        let len = file.metadata()?.len();
        Ok((file, len))
    };
    open().map_err(StorageError::io(format!("open {}", path.display())))
}

/// As [`open_file`], but only for reading if the file is [on a read-only disk](crate::WorkingCopy).
fn open_sealed(path: &Path) -> Result<(File, u64), StorageError> {
    open_file(path, false).or_else(|error| {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        opened.map(|(len, file)| (file, len)).map_err(|_| error)
    })
}

fn read(file: &File, dir: &Path, place: Place) -> Result<Bytes, StorageError> {
    let mut value = vec![0; place.len as usize];
    file.read_exact_at(&mut value, place.at).map_err(|error| {
        StorageError::io(format!("read {}", path_of(dir, place.segment).display()))(error)
    })?;
    Ok(value.into())
}

fn write_pieces_at(file: &File, mut pieces: &mut [IoSlice<'_>], mut at: u64) -> io::Result<()> {
    while !pieces.is_empty() {
        match nix::sys::uio::pwritev(file, pieces, at.cast_signed()) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(bytes) => {
                IoSlice::advance_slices(&mut pieces, bytes);
                at += bytes as u64;
            }
            Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn cannot_write(number: u64) -> impl FnOnce(io::Error) -> StorageError {
    move |error| StorageError::io(format!("write segment {number:016x}"))(error)
}

fn sync(file: &File, dir: &Path, number: u64) -> Result<(), StorageError> {
    hook::sync(file)
        .map_err(|error| StorageError::io(format!("sync {}", path_of(dir, number).display()))(error))
}
