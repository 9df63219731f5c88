//! The log database in sled, with long chunks stored by reference.
//!
//! sled rewrites a leaf with all its values when it splits or merges, and after ten updates. A chunk in the `log` space
//! is therefore written about five times. This engine puts a reference under the key of a long chunk, and the chunk into
//! one of two places:
//!
//! - A *slot* is a key in the space `slots` of the same database. Slots are created empty and ahead of time, so their
//!   leaf has split before it holds a chunk. Three of four keys stay empty, so a leaf takes two chunks and empties
//!   them again in fewer than ten updates. The keys are removed much later, when the chunks in their part of the file are gone.
//! - Longer chunks, which [hold only large bodies](Engine::chunk_bytes_max), go to a second database, of segment files.
//!
//! ```text
//! reference   u8 format (3 a slot, 4 the files), u64 BE number
//! slots       u64 BE 4 × number -> a chunk, or empty; the next three keys -> empty
//! files       u64 BE number -> a chunk
//! ```
//!
//! A purge releases two thirds of the log at once. If sled had half of its file free, it would copy live chunks to shrink
//! the file, which the next appends grow again. So each write frees one released slot, and the purge frees only the excess.
//!
//! A chunk is durable no later than its reference, and is removed no earlier. For slots, sled's write order ensures
//! that. After a write to the files, all writes to sled wait in memory until the files are flushed. A crash can leave
//! chunks without a reference, which [`Indirect::release_orphans`] finds.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{Engine, Pair, SLOT_LEN_MAX, Space, SpaceIter, VALUE_LEN_MAX};
use crate::error::StorageError;
use crate::meta::{LOG, SLOTS};

/// Chunks of up to this many bytes stay under their own key.
const INLINE_BYTES_MAX: usize = 4 << 10;
const FILE_CHUNK_BYTES_MAX: usize = 512 << 10;
const KEYS_PER_SLOT: u64 = 4;
/// Empty slots after those in use: more keys than a leaf has.
const SPARE_SLOTS: u64 = 6;
/// Emptied slots whose keys stay. When keys go and half of a segment of sled's file is obsolete, sled copies the other half to the
/// end of the file. These slots cover several segments, so it copies empty leaves, and not the chunks that a purge removes next.
const EMPTIED_SLOTS: usize = 192;
/// Most released slots that keep their chunk, for each slot in use.
const RELEASED_PER_USED_SLOT: u64 = 2;
/// The only space of the files.
const FILES: Space = Space(0);

const FORMAT_SLOT: u8 = 3;
const FORMAT_FILE: u8 = 4;

/// See the [module](self).
pub(crate) struct Indirect {
    db: Arc<dyn Engine>,
    /// Until they are [set](Self::enable), no reference is written.
    files: OnceLock<Arc<dyn Engine>>,
    /// Longer chunks go to the files.
    slot_bytes_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_slot: u64,
    /// The slots below this number have been created.
    created_slots: u64,
    next_file: u64,
    /// Writes that wait for a flush of the files.
    waiting: VecDeque<(Space, Bytes, Bytes)>,
    /// Slots without a reference that may still have their chunk, oldest first.
    released: VecDeque<u64>,
    /// Slots whose keys are still to be removed, oldest first.
    emptied: VecDeque<u64>,
    /// Chunks in the files that are to be removed once the removal of their references is durable.
    unreferenced: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reference {
    Slot(u64),
    File(u64),
}

impl Reference {
    fn encode(self) -> [u8; 9] {
        let (format, number) = match self {
            Self::Slot(number) => (FORMAT_SLOT, number),
            Self::File(number) => (FORMAT_FILE, number),
        };
        let mut value = [format; 9];
        value[1..].copy_from_slice(&number.to_be_bytes());
        value
    }

    /// None for a chunk.
    fn decode(value: &[u8]) -> Option<Self> {
        let (format, number) = value.split_first()?;
        let number = u64::from_be_bytes(number.try_into().ok()?);
        match *format {
            FORMAT_SLOT => Some(Self::Slot(number)),
            FORMAT_FILE => Some(Self::File(number)),
            _ => None,
        }
    }
}

impl Indirect {
    pub(crate) fn new(db: Arc<dyn Engine>) -> Self {
        Self {
            db,
            files: OnceLock::new(),
            slot_bytes_max: SLOT_LEN_MAX,
            state: Mutex::default(),
        }
    }

    /// From now on, long chunks are stored by reference. Changes no data.
    pub(crate) fn enable(&self, files: Arc<dyn Engine>) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        state.next_slot =
            first_number(self.db.descend(SLOTS, &[0xff; 8]))?.map_or(0, |key| key / KEYS_PER_SLOT + 1);
        state.created_slots = state.next_slot;
        state.next_file = first_number(files.descend(FILES, &[0xff; 8]))?.map_or(0, |key| key + 1);
        self.files.get_or_init(|| files);
        Ok(())
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.files.get().is_some()
    }

    /// The database with its references and slots.
    pub(crate) fn raw(&self) -> &dyn Engine {
        &*self.db
    }

    /// The lowest key of a slot that the chunks from `from` on refer to.
    pub(crate) fn first_slot_from(&self, from: &[u8]) -> Result<[u8; 8], StorageError> {
        Ok(match self.references(from)?.first() {
            Some(Reference::Slot(slot)) => slot_key(*slot),
            _ => [0xff; 8],
        })
    }

    fn references(&self, from: &[u8]) -> Result<BTreeSet<Reference>, StorageError> {
        let reference = |pair: Result<Pair, _>| pair.map(|(_, value)| Reference::decode(&value)).transpose();
        self.db.ascend(LOG, from).filter_map(reference).collect()
    }

    /// Releases the slots that no key refers to, and removes such chunks from the files. Everything must be flushed.
    ///
    /// Later writes free those slots. To free them all here would grow sled's file, and a node must start on a nearly full disk.
    pub(crate) fn release_orphans(&self) -> Result<(), StorageError> {
        let Some(files) = self.files.get() else {
            return Ok(());
        };
        let mut state = self.state.lock();
        let referenced = self.references(&[])?;
        state.emptied.clear();
        state.unreferenced.clear();
        let first_slot =
            first_number(self.db.ascend(SLOTS, &[]))?.map_or(state.next_slot, |key| key / KEYS_PER_SLOT);
        state.released = (first_slot..state.next_slot)
            .filter(|slot| !referenced.contains(&Reference::Slot(*slot)))
            .collect();
        for key in files.keys(FILES, &[], usize::MAX)? {
            if !referenced.contains(&Reference::File(number(&key)?)) {
                files.remove(FILES, &key)?;
            }
        }
        Ok(())
    }

    /// Flushes the files if writes wait for that, passes those writes to sled, and returns the locked state.
    fn write_waiting(&self) -> Result<MutexGuard<'_, State>, StorageError> {
        let mut state = self.state.lock();
        if let Some(files) = self.files.get().filter(|_| !state.waiting.is_empty()) {
            files.flush()?;
            // A write that fails for a reader must remain for the writer's flush.
            while let Some((space, key, value)) = state.waiting.front().cloned() {
                self.write(&mut state, space, &key, &value)?;
                state.waiting.pop_front();
            }
        }
        Ok(state)
    }

    fn write(&self, state: &mut State, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        if space != LOG || !self.is_enabled() {
            return self.db.put(space, key, value);
        }
        self.free_slot(state)?;
        let replaced = self.db.get(LOG, key)?;
        if value.len() <= INLINE_BYTES_MAX {
            self.db.put(LOG, key, value)?;
        } else {
            let slot = state.next_slot;
            state.next_slot += 1;
            for key in KEYS_PER_SLOT * state.created_slots..KEYS_PER_SLOT * (state.next_slot + SPARE_SLOTS) {
                self.db.put(SLOTS, &key.to_be_bytes(), &[])?;
            }
            state.created_slots = state.next_slot + SPARE_SLOTS;
            self.db.put(SLOTS, &slot_key(slot), value)?;
            self.db.put(LOG, key, &Reference::Slot(slot).encode())?;
        }
        self.release(state, replaced)
    }

    /// Releases the chunk that a removed value referred to, if any.
    fn release(&self, state: &mut State, removed: Option<Bytes>) -> Result<(), StorageError> {
        match removed.as_deref().and_then(Reference::decode) {
            Some(Reference::Slot(slot)) => {
                state.released.push_back(slot);
                let later_slots = state.next_slot.saturating_sub(slot + 1);
                let excess =
                    (state.released.len() as u64).saturating_sub(RELEASED_PER_USED_SLOT * later_slots);
                // That keeps up with a purge. A truncation leaves no later slots, and must not wait for all the released ones.
                for _ in 0..excess.min(RELEASED_PER_USED_SLOT + 1) {
                    self.free_slot(state)?;
                }
            }
            Some(Reference::File(number)) => state.unreferenced.push(number),
            None => {}
        }
        Ok(())
    }

    /// Empties the oldest released slot, if there is one.
    fn free_slot(&self, state: &mut State) -> Result<(), StorageError> {
        let Some(slot) = state.released.pop_front() else {
            return Ok(());
        };
        self.db.put(SLOTS, &slot_key(slot), &[])?;
        state.emptied.push_back(slot);
        if state.emptied.len() > EMPTIED_SLOTS
            && let Some(oldest) = state.emptied.pop_front()
        {
            self.remove_slot(oldest)?;
        }
        Ok(())
    }

    fn remove_slot(&self, slot: u64) -> Result<(), StorageError> {
        let mut keys = KEYS_PER_SLOT * slot..KEYS_PER_SLOT * (slot + 1);
        keys.try_for_each(|key| self.db.remove(SLOTS, &key.to_be_bytes()))
    }

    /// The chunk that a key's value is or refers to. None if the key was removed meanwhile.
    fn resolve(&self, space: Space, key: &[u8], value: Bytes) -> Result<Option<Bytes>, StorageError> {
        let chunk = match Reference::decode(&value)
            .filter(|_| space == LOG)
            .zip(self.files.get())
        {
            None => return Ok(Some(value)),
            Some((Reference::Slot(slot), _)) => self.db.get(SLOTS, &slot_key(slot))?,
            Some((Reference::File(number), files)) => files.get(FILES, &number.to_be_bytes())?,
        };
        if chunk.as_ref().is_some_and(|chunk| !chunk.is_empty()) {
            return Ok(chunk);
        }
        match self.db.get(LOG, key)? {
            Some(now) if now == value => Err(StorageError::corrupt("a referenced log chunk is missing")),
            Some(now) => self.resolve(space, key, now),
            None => Ok(None),
        }
    }

    fn walk<'a>(&'a self, space: Space, start: impl FnOnce() -> SpaceIter<'a>) -> SpaceIter<'a> {
        if let Err(error) = self.write_waiting() {
            return Box::new(std::iter::once(Err(error)));
        }
        Box::new(start().filter_map(move |pair| {
            let resolve =
                |(key, value): Pair| Ok(self.resolve(space, &key, value)?.map(|chunk| (key, chunk)));
            pair.and_then(resolve).transpose()
        }))
    }
}

impl Engine for Indirect {
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.put_with_head(space, key, value, &[])
    }

    fn put_with_head(&self, space: Space, key: &[u8], head: &[u8], rest: &[u8]) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        let value: Cow<'_, [u8]> = match self.files.get() {
            Some(files) if head.len() + rest.len() > self.slot_bytes_max => {
                let number = state.next_file;
                state.next_file += 1;
                files.put_with_head(FILES, &number.to_be_bytes(), head, rest)?;
                let reference = Bytes::copy_from_slice(&Reference::File(number).encode());
                state
                    .waiting
                    .push_back((space, Bytes::copy_from_slice(key), reference));
                return Ok(());
            }
            _ if rest.is_empty() => head.into(),
            _ => [head, rest].concat().into(),
        };
        if state.waiting.is_empty() {
            return self.write(&mut state, space, key, &value);
        }
        state
            .waiting
            .push_back((space, Bytes::copy_from_slice(key), value.into_owned().into()));
        Ok(())
    }

    fn chunk_bytes_max(&self, is_large_bodies: bool) -> usize {
        match (self.is_enabled(), is_large_bodies) {
            (false, _) => VALUE_LEN_MAX,
            (true, false) => self.slot_bytes_max,
            (true, true) => FILE_CHUNK_BYTES_MAX,
        }
    }

    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError> {
        let mut state = self.write_waiting()?;
        let removed = self.db.get(space, key)?.filter(|_| space == LOG);
        self.db.remove(space, key)?;
        self.release(&mut state, removed)
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        drop(self.write_waiting()?);
        let value = self.db.get(space, key)?;
        value.map_or(Ok(None), |value| self.resolve(space, key, value))
    }

    fn ascend(&self, space: Space, from: &[u8]) -> SpaceIter<'_> {
        self.walk(space, || self.db.ascend(space, from))
    }

    fn descend(&self, space: Space, to: &[u8]) -> SpaceIter<'_> {
        self.walk(space, || self.db.descend(space, to))
    }

    fn keys(&self, space: Space, from: &[u8], count_max: usize) -> Result<Vec<Bytes>, StorageError> {
        drop(self.write_waiting()?);
        self.db.keys(space, from, count_max)
    }

    fn flush(&self) -> Result<(), StorageError> {
        let unreferenced = std::mem::take(&mut self.write_waiting()?.unreferenced);
        self.db.flush()?;
        let Some(files) = self.files.get() else {
            return Ok(());
        };
        unreferenced
            .into_iter()
            .try_for_each(|number| files.remove(FILES, &number.to_be_bytes()))
    }

    fn check(&self) -> Result<(), StorageError> {
        self.db.check()
    }

    fn reclaim_some(&self) -> Result<bool, StorageError> {
        if !self.state.lock().unreferenced.is_empty() {
            self.flush()?;
        }
        self.files.get().map_or(Ok(false), |files| files.reclaim_some())
    }
}

fn slot_key(slot: u64) -> [u8; 8] {
    slot.saturating_mul(KEYS_PER_SLOT).to_be_bytes()
}

fn first_number(mut walk: SpaceIter<'_>) -> Result<Option<u64>, StorageError> {
    walk.next().map(|pair| number(&pair?.0)).transpose()
}

fn number(key: &[u8]) -> Result<u64, StorageError> {
    let key = key.try_into().map(u64::from_be_bytes);
    key.map_err(|_| StorageError::corrupt("the key of a referenced log chunk is not a number"))
}
