//! One volume: contents that are written once, in ascending id order, and dropped together.
//!
//! ```text
//! 0000000000000001   a segment with two spaces                      (see `engine::segments`)
//!   space meta         node: u64 LE node id                         (values as in `meta`)
//!                      sequence: u64 LE, the number of its last flush
//!                      held: u64 LE count, u64 LE bytes, as of that flush
//!                      last: u64 LE count; written last
//!   space parts        runs and parts                               (see `run`)
//! end                u64 LE node id, u64 LE count, u64 LE bytes, u64 LE index and u32 LE number of the lowest and of the
//!                    highest id, wrapped as in `meta`; exists once the volume is sealed
//! index              where its values are; written before `end`      (see `index`)
//! ```
//!
//! A volume may also be a hard link to a segment of the log (see `linked_segments`). Its `end` then continues with an index of
//! the segment's values, each with its key, a u64 LE file offset and a u32 LE length. The values are the log's chunks (see `chunk`), or, after
//! the byte 255, the runs and parts of its bodies.
//!
//! A sealed volume is not read until it is needed.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use super::index::{self, INDEX, IndexState};
use super::linked_segments::LinkedSegment;
use super::run::{self, Kind, PARTS, Packed, Run, Value};
use super::volume_cache::{Slot, VolumeCache};
use super::walk::{Found, Walk, find_parts};
use super::{Content, Id};
use crate::backend::VolumeState;
use crate::chunk::ChunkKey;
use crate::engine::segments;
use crate::engine::{Engine, Space, ValuePlace};
use crate::error::{OpenError, StorageError};
use crate::files;
use crate::log::Entries;
use crate::meta::{self, LOG};

/// A smaller entry of a linked segment is cheap to read again, and thousands of them would make the cache slow to search.
const CACHED_ENTRY_BYTES_MIN: usize = 4 << 10;

/// How many spaces a volume has.
const SPACES: usize = 2;
const META: Space = Space(0);

const NODE: &str = "node";
const SEQUENCE: &str = "sequence";
const HELD: &str = "held";
const LAST: &str = "last";
/// The file that marks a volume as sealed.
const END: &str = "end";
/// Begins the index of linked bodies. No key of a chunk begins with it.
const BODIES: u8 = 0xff;

/// The file with the contents of the volume in `dir`, if that is a sealed volume. Reading the volume does not change that file.
pub(crate) fn sealed_data(dir: &Path) -> Option<PathBuf> {
    dir.join(END).is_file().then(|| segments::linked_path(dir))
}

/// A volume. Its directory exists at least until this is dropped.
pub(super) struct Volume {
    pub(super) number: u64,
    slot: Arc<Slot>,
    volume_cache: Arc<VolumeCache>,
    path: PathBuf,
    /// Whether this is a linked segment with the log's chunks, and not with runs and parts.
    has_entries: bool,
    remove: AtomicBool,
    summary: Mutex<VolumeSummary>,
    /// Bytes that are known to be dead.
    dead_bytes: AtomicU64,
}

/// Summary of a volume's contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct VolumeSummary {
    /// Number and bytes of the contents. They may be too low after a crash, which affects only compaction.
    pub(super) count: u64,
    pub(super) bytes: u64,
    /// Lower and upper bound of its ids. `None` if it is empty.
    pub(super) ids: Option<(Id, Id)>,
    /// A sealed volume accepts no more contents.
    pub(super) sealed: bool,
}

impl Volume {
    /// Begins an empty volume, at a flush sequence. Durable when it returns.
    pub(super) fn create(
        volume_cache: &Arc<VolumeCache>,
        path: PathBuf,
        number: u64,
        sequence: u64,
    ) -> Result<Self, StorageError> {
        volume_cache.backend.remove(&path)?;
        let engine = volume_cache.backend.begin_volume(&path, SPACES)?;
        put_number(&*engine, NODE, volume_cache.node)?;
        put_number(&*engine, SEQUENCE, sequence)?;
        engine.flush()?;
        Ok(Self::new(
            volume_cache,
            path,
            number,
            Some(engine),
            VolumeSummary::default(),
            false,
        ))
    }

    /// Hard-links a log segment as a volume. Durable when it returns. `None` if the file system has no hard links.
    pub(super) fn keep(
        volume_cache: &Arc<VolumeCache>,
        path: PathBuf,
        number: u64,
        log: &dyn Engine,
        linked: &LinkedSegment,
    ) -> Result<Option<Self>, StorageError> {
        volume_cache.backend.remove(&path)?;
        files::create_dir(&path)?;
        if !log.link_source(linked.file, &segments::linked_path(&path))? {
            volume_cache.backend.remove(&path)?;
            return Ok(None);
        }
        let end = encode_end(volume_cache.node, &linked.summary, &linked.values);
        volume_cache.backend.replace(&path.join(END), &end)?;
        Ok(Some(Self::new(
            volume_cache,
            path,
            number,
            None,
            linked.summary,
            are_chunks(&linked.values),
        )))
    }

    /// Opens and checks a volume, without reading the data of a sealed one. Changes no data.
    pub(super) fn open(volume_cache: &Arc<VolumeCache>, path: &Path, number: u64) -> Result<Self, OpenError> {
        let (engine, summary, has_entries) = match read_end(volume_cache, path)? {
            Some((summary, values)) => (None, summary, are_chunks(&values)),
            None => {
                let engine = volume_cache
                    .backend
                    .open_volume(path, SPACES, VolumeState::Open)?;
                check_owner(&*engine, path, volume_cache.node)?;
                let summary = read_held(&*engine).map_err(|error| OpenError::unreadable(path, error))?;
                (Some(engine), summary, false)
            }
        };
        Ok(Self::new(
            volume_cache,
            path.to_owned(),
            number,
            engine,
            summary,
            has_entries,
        ))
    }

    fn new(
        volume_cache: &Arc<VolumeCache>,
        path: PathBuf,
        number: u64,
        engine: Option<Arc<dyn Engine>>,
        summary: VolumeSummary,
        has_entries: bool,
    ) -> Self {
        Volume {
            number,
            slot: Slot::new(path.clone(), engine),
            volume_cache: Arc::clone(volume_cache),
            path,
            has_entries,
            remove: AtomicBool::new(false),
            summary: Mutex::new(summary),
            dead_bytes: AtomicU64::new(0),
        }
    }

    /// Prepares the newest volume for flushes. A crash may have left it sealed.
    pub(super) fn continue_flushes(&self) {
        *self.slot.index.lock() = IndexState::Ignored;
    }

    /// The sequence number of its last flush.
    pub(super) fn sequence(&self) -> Result<u64, StorageError> {
        Ok(read_number(&*self.engine()?, SEQUENCE)?.unwrap_or(0))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn summary(&self) -> VolumeSummary {
        *self.summary.lock()
    }

    /// Records how many of its current bytes are live.
    pub(super) fn note_live(&self, bytes: u64) {
        let dead = self.summary().bytes.saturating_sub(bytes);
        self.dead_bytes.store(dead, Ordering::Relaxed);
    }

    /// Bytes that may be alive.
    pub(super) fn live_bytes(&self) -> u64 {
        let dead = self.dead_bytes.load(Ordering::Relaxed);
        self.summary().bytes.saturating_sub(dead)
    }

    /// Whether its range includes an id.
    pub(super) fn spans(&self, id: Id) -> bool {
        let ids = self.summary.lock().ids;
        ids.is_some_and(|(lowest, highest)| lowest <= id && id <= highest)
    }

    /// How many entries its range includes.
    pub(super) fn width(&self) -> u64 {
        let ids = self.summary.lock().ids;
        ids.map_or(0, |(lowest, highest)| highest.0 - lowest.0)
    }

    /// Removes the directory when the last reference is dropped.
    pub(super) fn remove_when_dropped(&self) {
        self.remove.store(true, Ordering::SeqCst);
    }

    /// The volume's engine, which stays open while the result is held. The newest volume is always open.
    fn engine(&self) -> Result<Arc<dyn Engine>, StorageError> {
        let engine = self.slot.engine(&self.volume_cache)?;
        let summary = self.summary();
        if summary.sealed {
            self.volume_cache.used(&self.slot, summary.bytes);
        }
        Ok(engine)
    }

    /// The path of its `end` file.
    pub(super) fn end(&self) -> PathBuf {
        self.path.join(END)
    }

    /// Closes it until it is read again.
    pub(super) fn close(&self) {
        self.volume_cache.forget(&self.slot);
    }

    /// Adds contents, all of them above the highest id so far.
    pub(super) fn put(&self, packed: &Packed) -> Result<(), StorageError> {
        let (lowest, highest) = packed.ids;
        {
            // Update the range first, so that a visible content can always be looked up.
            let mut summary = self.summary.lock();
            debug_assert!(summary.ids.is_none_or(|(_, before)| before < lowest) && !summary.sealed);
            summary.ids = Some((summary.ids.map_or(lowest, |(before, _)| before), highest));
            summary.count += packed.count;
            summary.bytes += packed.bytes;
        }
        let engine = self.engine()?;
        let put = |Value { key, head, rest }: &Value| engine.put_with_head(PARTS, key, head, rest.clone());
        packed.values.iter().try_for_each(put)
    }

    /// Makes everything written so far durable, as flush `sequence`.
    pub(super) fn flush(&self, sequence: u64) -> Result<(), StorageError> {
        let summary = self.summary();
        let engine = self.engine()?;
        put_number(&*engine, SEQUENCE, sequence)?;
        if !summary.sealed {
            let mut payload = BytesMut::new();
            payload.put_u64_le(summary.count);
            payload.put_u64_le(summary.bytes);
            engine.put(META, HELD.as_bytes(), &meta::encode(HELD, &payload))?;
        }
        engine.flush()
    }

    /// Durably seals the volume, which must not be empty. A sealed volume is sealed again, because an earlier process
    /// may have failed before the seal was durable.
    pub(super) fn seal(&self) -> Result<(), StorageError> {
        let summary = self.summary();
        if !summary.sealed {
            let engine = self.engine()?;
            put_number(&*engine, LAST, summary.count)?;
            engine.flush()?;
            if let Some(index) = index::encode(&*engine, SPACES) {
                self.volume_cache
                    .backend
                    .replace(&self.path.join(INDEX), &index)?;
                *self.slot.index.lock() = IndexState::Current;
            }
        }
        let end = encode_end(self.volume_cache.node, &summary, &[]);
        self.volume_cache.backend.replace(&self.end(), &end)?;
        self.summary.lock().sealed = true;
        // It is unlikely to be read soon.
        self.slot.close();
        Ok(())
    }

    /// Looks for a content.
    pub(super) fn find(&self, id: Id) -> Result<Found, StorageError> {
        let run = match self.has_entries {
            true => self.entry(id.0)?,
            false => self.slot.kept(id),
        };
        if self.has_entries || run.is_some() {
            return Ok(run
                .and_then(|run| run.find(id))
                .map_or(Found::Nothing, Found::Whole));
        }
        // Runs do not overlap: it is under the next lower key, or nowhere.
        let wanted = run::encode_key(id, 0);
        let engine = self.engine()?;
        let Some((key, value)) = engine.descend(PARTS, &wanted).next().transpose()? else {
            return Ok(Found::Nothing);
        };
        if value.is_empty() {
            return Ok(Found::Nothing);
        }
        match run::kind_of(&key, &value)? {
            Kind::Part if key[..] == wanted => find_parts(&*engine, id, &key, &value),
            Kind::Part => Ok(Found::Nothing),
            Kind::Run => {
                let run = Arc::new(Run::decode(&key, &value)?);
                let found = run.find(id).map_or(Found::Nothing, Found::Whole);
                self.slot.keep(run);
                Ok(found)
            }
        }
    }

    /// The contents of an entry, if this is a segment of the log that has it. They are cached, because small windows read it in steps.
    fn entry(&self, index: u64) -> Result<Option<Arc<Run>>, StorageError> {
        if let Some(run) = self.slot.kept((index, 0)) {
            return Ok(Some(run));
        }
        let split = self
            .volume_cache
            .split
            .ok_or_else(|| StorageError::corrupt("reading a linked log segment needs the `split` option"))?;
        let engine = self.engine()?;
        let entry = Entries::from(&*engine, index)?.next().transpose()?;
        let Some(record) = entry
            .map(|entry| entry.record)
            .filter(|record| record.index == index)
        else {
            return Ok(None);
        };
        let contents = split(&record)
            .map_err(|problem| StorageError::corrupt(format!("the contents of entry {index}: {problem}")))?;
        let run = Arc::new(Run::of_entry(index, contents));
        if run.bytes() >= CACHED_ENTRY_BYTES_MIN {
            self.slot.keep(Arc::clone(&run));
        }
        Ok(Some(run))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Closed first.
        self.close();
        if self.remove.load(Ordering::SeqCst)
            && let Err(error) = self.volume_cache.backend.remove(&self.path)
        {
            // The next open removes it; until then it only takes space.
            tracing::warn!(%error, "could not remove an old content volume; the next start tries again");
        }
    }
}

/// Iterates over one volume in order. Contents added meanwhile may or may not appear.
pub(super) struct Cursor {
    volume: Arc<Volume>,
    from: Id,
    next: Next,
    ready: VecDeque<Content>,
}

/// Where the cursor continues.
enum Next {
    Walk(Walk),
    /// At an entry of the log.
    Entry(u64),
    /// At a content that is too large to be read.
    Stop(Id),
    End,
}

impl Cursor {
    /// Begins at an id. See [`Walk::new`] for `bytes_max`.
    pub(super) fn new(volume: Arc<Volume>, from: Id, bytes_max: usize) -> Self {
        let from = volume.summary().ids.map_or(from, |(lowest, _)| from.max(lowest));
        let next = match volume.has_entries {
            true => Next::Entry(from.0),
            false => Next::Walk(Walk::new(from, bytes_max)),
        };
        Cursor {
            volume,
            from,
            next,
            ready: VecDeque::new(),
        }
    }

    /// The number of the volume.
    pub(super) fn volume(&self) -> u64 {
        self.volume.number
    }

    /// The id of the next content; `None` at the end.
    pub(super) fn peek(&mut self) -> Result<Option<Id>, StorageError> {
        while self.ready.is_empty() {
            match &mut self.next {
                Next::Walk(walk) => {
                    if !walk.step(&*self.volume.engine()?, &mut self.ready)? {
                        self.next = walk.too_large().map_or(Next::End, Next::Stop);
                    }
                }
                &mut Next::Entry(index) => self.read_entry(index)?,
                &mut Next::Stop(id) => return Ok(Some(id).filter(|id| self.volume.spans(*id))),
                Next::End => break,
            }
        }
        // A linked segment also has later contents, whose entries may have been replaced.
        Ok(self
            .ready
            .front()
            .map(Content::id)
            .filter(|id| self.volume.spans(*id)))
    }

    /// The content that was peeked at, unless it is too large.
    pub(super) fn take(&mut self) -> Option<Content> {
        self.ready.pop_front()
    }

    fn read_entry(&mut self, index: u64) -> Result<(), StorageError> {
        if let Some(run) = self.volume.entry(index)? {
            self.ready.extend(run.contents_from(self.from));
        }
        self.next = match self.volume.summary().ids {
            Some((_, highest)) if index < highest.0 => Next::Entry(index + 1),
            _ => Next::End,
        };
        Ok(())
    }
}

/// Whether the values of a linked segment are the log's chunks.
fn are_chunks(values: &[ValuePlace]) -> bool {
    values
        .first()
        .is_some_and(|value| value.key.len() == ChunkKey::LEN)
}

fn put_number(engine: &dyn Engine, name: &str, number: u64) -> Result<(), StorageError> {
    engine.put(META, name.as_bytes(), &meta::encode(name, &number.to_le_bytes()))
}

fn read(engine: &dyn Engine, name: &str) -> Result<Option<Bytes>, StorageError> {
    let value = engine.get(META, name.as_bytes())?;
    value.map(|value| meta::decode(name, &value)).transpose()
}

fn read_number(engine: &dyn Engine, name: &str) -> Result<Option<u64>, StorageError> {
    read(engine, name)?
        .map(|mut payload| meta::take_u64(&mut payload))
        .transpose()
}

/// Reads a volume's `end` file: its summary and, for a linked log segment, its values. `None` if the volume is not
/// sealed.
fn read_end(
    volume_cache: &VolumeCache,
    path: &Path,
) -> Result<Option<(VolumeSummary, Vec<ValuePlace>)>, OpenError> {
    let end = path.join(END);
    let Some(bytes) = volume_cache.backend.read(&end)? else {
        return Ok(None);
    };
    let (owner, summary, values) =
        decode_end(&bytes).map_err(|error| OpenError::damaged(&end, error.to_string()))?;
    refuse_stranger(path, owner, volume_cache.node)?;
    Ok(Some((summary, values)))
}

/// Opens the files of a sealed volume, and checks that they are complete and belong to this node. A current index makes
/// the checks unnecessary, which saves three reads from the disk.
pub(super) fn reopen(
    volume_cache: &VolumeCache,
    path: &Path,
    index_state: &mut IndexState,
) -> Result<Arc<dyn Engine>, OpenError> {
    let backend = &volume_cache.backend;
    let open_by_index = || {
        let values = index::decode(&backend.read(&path.join(INDEX)).ok()??, SPACES)?;
        backend
            .open_volume(path, SPACES, VolumeState::Indexed(values))
            .ok()
    };
    if *index_state == IndexState::Current
        && let Some(engine) = open_by_index()
    {
        return Ok(engine);
    }
    let (summary, values) =
        read_end(volume_cache, path)?.ok_or_else(|| OpenError::damaged(path.join(END), "it is missing"))?;
    if !values.is_empty() {
        let space = if are_chunks(&values) { LOG } else { PARTS };
        let values = values.into_iter().map(|value| (space, value)).collect();
        return backend.open_volume(path, SPACES, VolumeState::Indexed(values));
    }
    let checked = |engine: Arc<dyn Engine>| {
        check_owner(&*engine, path, volume_cache.node)?;
        if read_number(&*engine, LAST)? != Some(summary.count) {
            return Err(OpenError::damaged(
                path,
                "the volume's final record is missing or does not match its `end` file",
            ));
        }
        Ok(engine)
    };
    // An outdated index fails the check of the final record.
    if *index_state == IndexState::Unchecked
        && let Some(Ok(engine)) = open_by_index().map(checked)
    {
        *index_state = IndexState::Current;
        return Ok(engine);
    }
    checked(backend.open_volume(path, SPACES, VolumeState::Ended)?)
}

/// Refuses a volume of another node.
fn check_owner(engine: &dyn Engine, path: &Path, node: u64) -> Result<(), OpenError> {
    let owner = read_number(engine, NODE).map_err(|error| OpenError::unreadable(path, error))?;
    let owner = owner.ok_or_else(|| OpenError::damaged(path, "it has no node id"))?;
    refuse_stranger(path, owner, node)
}

fn refuse_stranger(path: &Path, owner: u64, node: u64) -> Result<(), OpenError> {
    if owner == node {
        return Ok(());
    }
    let what =
        format!("it belongs to node {owner:016x}, but this data directory belongs to node {node:016x}");
    Err(OpenError::damaged(path, what))
}

/// The summary of a volume that is not sealed.
fn read_held(engine: &dyn Engine) -> Result<VolumeSummary, StorageError> {
    let (count, bytes) = match read(engine, HELD)? {
        Some(mut payload) => (meta::take_u64(&mut payload)?, meta::take_u64(&mut payload)?),
        None => (0, 0),
    };
    Ok(VolumeSummary {
        count,
        bytes,
        ids: read_ids(engine)?,
        sealed: false,
    })
}

/// The lowest and highest id of a volume, from its keys. Keys with empty values count, because later writes must sort
/// after them.
fn read_ids(engine: &dyn Engine) -> Result<Option<(Id, Id)>, StorageError> {
    let first = engine.ascend(PARTS, &[]).next().transpose()?;
    let last = engine.descend(PARTS, &[0xff; 16]).next().transpose()?;
    let (Some((lowest, _)), Some((key, value))) = (first, last) else {
        return Ok(None);
    };
    let lowest = run::decode_key(&lowest)?;
    let highest = run::decode_key(&key)?;
    let mut highest = (highest.0, highest.1);
    if !value.is_empty()
        && run::kind_of(&key, &value)? == Kind::Run
        && let Some(last) = Run::decode(&key, &value)?.last()
    {
        highest = last;
    }
    Ok(Some(((lowest.0, lowest.1), highest)))
}

fn encode_end(node: u64, summary: &VolumeSummary, values: &[ValuePlace]) -> Bytes {
    let (lowest, highest) = summary.ids.unwrap_or_default();
    let mut payload = BytesMut::new();
    for number in [node, summary.count, summary.bytes] {
        payload.put_u64_le(number);
    }
    for (index, number) in [lowest, highest] {
        payload.put_u64_le(index);
        payload.put_u32_le(number);
    }
    if !values.is_empty() && !are_chunks(values) {
        payload.put_u8(BODIES);
    }
    for ValuePlace { key, at, len } in values {
        payload.put_slice(key);
        payload.put_u64_le(*at);
        payload.put_u32_le(*len);
    }
    meta::encode(END, &payload)
}

/// Returns the node id, the summary and the values of a linked segment.
fn decode_end(bytes: &Bytes) -> Result<(u64, VolumeSummary, Vec<ValuePlace>), StorageError> {
    let mut payload = meta::decode(END, bytes)?;
    let mut read = || {
        let node = payload.try_get_u64_le()?;
        let (count, bytes) = (payload.try_get_u64_le()?, payload.try_get_u64_le()?);
        let mut id = || Ok((payload.try_get_u64_le()?, payload.try_get_u32_le()?));
        let summary = VolumeSummary {
            count,
            bytes,
            ids: Some((id()?, id()?)),
            sealed: true,
        };
        let mut key_len = ChunkKey::LEN;
        if payload.first() == Some(&BODIES) {
            payload.advance(1);
            key_len = run::KEY_LEN;
        }
        let mut values = Vec::new();
        while payload.has_remaining() {
            let mut key = vec![0; key_len];
            payload.try_copy_to_slice(&mut key)?;
            values.push(ValuePlace {
                key: key.into(),
                at: payload.try_get_u64_le()?,
                len: payload.try_get_u32_le()?,
            });
        }
        Ok::<_, bytes::TryGetError>((node, summary, values))
    };
    read().map_err(|_| StorageError::corrupt("it is truncated"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_volume_looks_like_this() {
        let summary = VolumeSummary {
            count: 258,
            bytes: 3,
            ids: Some(((4, 5), (6, 7))),
            sealed: true,
        };
        let end = encode_end(9, &summary, &[]);
        let head = [1, 6, 79, 9, 109];
        let numbers = [
            9, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0,
        ];
        let lowest = [4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0];
        let highest = [6, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0];
        assert_eq!(
            end[..],
            [&head[..], &numbers[..], &lowest[..], &highest[..]].concat()
        );
        assert_eq!(decode_end(&end).unwrap(), (9, summary, vec![]));
        assert!(decode_end(&end.slice(..end.len() - 1)).is_err());

        let chunk = ValuePlace {
            key: Bytes::copy_from_slice(&ChunkKey::new(4, 1).encode()),
            at: 258,
            len: 3,
        };
        let linked = encode_end(9, &summary, std::slice::from_ref(&chunk));
        let places = [0, 0, 0, 0, 0, 0, 0, 4, 0, 1, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0];
        assert_eq!(linked[5..], [&end[5..], &places[..]].concat());
        assert_eq!(decode_end(&linked).unwrap(), (9, summary, vec![chunk.clone()]));

        let key = run::encode_key((4, 5), 1).to_vec().into();
        let part = ValuePlace { key, ..chunk };
        let linked = encode_end(9, &summary, std::slice::from_ref(&part));
        let key = [255, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 5, 0, 1];
        assert_eq!(linked[5..], [&end[5..], &key[..], &places[10..]].concat());
        assert_eq!(decode_end(&linked).unwrap(), (9, summary, vec![part]));
    }
}
