//! Reads a log in sled that has chunks of directory format 7, and frees them when the log is purged.
//!
//! That format stores a long chunk by reference. The chunk is either in a *slot*, which is a key in the space `slots` of the same database,
//! or in the segment files beside the database. New chunks are always under their own keys.
//!
//! ```text
//! reference   u8 format (3 a slot, 4 the files), u64 BE number
//! slots       u64 BE 4 × number -> a chunk, or empty; the next three keys -> empty
//! files       u64 BE number -> a chunk
//! ```
//!
//! A chunk is removed no earlier than its reference. The slots that no reference names go when the database is [rewritten](crate::sled_log).

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Engine, Pair, Space, SpaceIter};
use crate::error::StorageError;
use crate::meta::{LOG, SLOTS};

const KEYS_PER_SLOT: u64 = 4;
/// The space of the files that has referenced chunks.
const CHUNKS: Space = Space(0);

const FORMAT_SLOT: u8 = 3;
const FORMAT_FILE: u8 = 4;

/// See the [module](self).
pub(crate) struct Indirect {
    db: Arc<dyn Engine>,
    files: Arc<dyn Engine>,
    /// Chunks in the files that are to be removed once the removal of their references is durable.
    unreferenced: Mutex<Vec<[u8; 8]>>,
}

/// The key of a referenced chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reference {
    Slot([u8; 8]),
    File([u8; 8]),
}

impl Reference {
    /// None for a chunk.
    fn decode(value: &[u8]) -> Option<Self> {
        let (format, number) = value.split_first()?;
        let number: [u8; 8] = number.try_into().ok()?;
        let slot = u64::from_be_bytes(number).saturating_mul(KEYS_PER_SLOT);
        match *format {
            FORMAT_SLOT => Some(Self::Slot(slot.to_be_bytes())),
            FORMAT_FILE => Some(Self::File(number)),
            _ => None,
        }
    }
}

impl Indirect {
    pub(crate) fn new(db: Arc<dyn Engine>, files: Arc<dyn Engine>) -> Self {
        Self {
            db,
            files,
            unreferenced: Mutex::default(),
        }
    }

    /// The database with its references and slots.
    pub(crate) fn raw(&self) -> &dyn Engine {
        &*self.db
    }

    /// The lowest key of a slot that the chunks from `from` on refer to.
    pub(crate) fn first_slot_from(&self, from: &[u8]) -> Result<[u8; 8], StorageError> {
        Ok(match self.references(from)?.first() {
            Some(Reference::Slot(slot)) => *slot,
            _ => [0xff; 8],
        })
    }

    /// Removes the chunks that a crash has left in the files without a reference. Everything must be flushed.
    pub(crate) fn remove_orphans(&self) -> Result<(), StorageError> {
        let keys = self.files.keys(CHUNKS, &[], usize::MAX)?;
        if keys.is_empty() {
            return Ok(());
        }
        let references = self.references(&[])?;
        let is_referenced = |key: &[u8]| {
            key.try_into()
                .is_ok_and(|key| references.contains(&Reference::File(key)))
        };
        let mut orphans = keys.iter().filter(|key| !is_referenced(key));
        orphans.try_for_each(|key| self.files.remove(CHUNKS, key))
    }

    fn references(&self, from: &[u8]) -> Result<BTreeSet<Reference>, StorageError> {
        let reference = |pair: Result<Pair, _>| pair.map(|(_, value)| Reference::decode(&value)).transpose();
        self.db.ascend(LOG, from).filter_map(reference).collect()
    }

    /// The chunk that a key's value is or refers to. None if the key was removed meanwhile.
    fn resolve(&self, space: Space, key: &[u8], value: Bytes) -> Result<Option<Bytes>, StorageError> {
        let chunk = match Reference::decode(&value).filter(|_| space == LOG) {
            None => return Ok(Some(value)),
            Some(Reference::Slot(slot)) => self.db.get(SLOTS, &slot)?,
            Some(Reference::File(number)) => self.files.get(CHUNKS, &number)?,
        };
        if chunk.as_ref().is_some_and(|chunk| !chunk.is_empty()) {
            return Ok(chunk);
        }
        match self.db.get(LOG, key)? {
            Some(now) if now == value => Err(StorageError::corrupt("a referenced log chunk is missing")),
            now => Ok(now),
        }
    }

    fn resolve_all<'a>(&'a self, space: Space, walk: SpaceIter<'a>) -> SpaceIter<'a> {
        let resolve =
            move |(key, value): Pair| Ok(self.resolve(space, &key, value)?.map(|chunk| (key, chunk)));
        Box::new(walk.filter_map(move |pair| pair.and_then(resolve).transpose()))
    }
}

impl Engine for Indirect {
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.db.put(space, key, value)
    }

    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError> {
        let removed = self.db.get(space, key)?.filter(|_| space == LOG);
        self.db.remove(space, key)?;
        match removed.as_deref().and_then(Reference::decode) {
            Some(Reference::Slot(slot)) => self.db.put(SLOTS, &slot, &[])?,
            Some(Reference::File(number)) => self.unreferenced.lock().push(number),
            None => {}
        }
        Ok(())
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value = self.db.get(space, key)?;
        value.map_or(Ok(None), |value| self.resolve(space, key, value))
    }

    fn ascend(&self, space: Space, from: &[u8]) -> SpaceIter<'_> {
        self.resolve_all(space, self.db.ascend(space, from))
    }

    fn descend(&self, space: Space, to: &[u8]) -> SpaceIter<'_> {
        self.resolve_all(space, self.db.descend(space, to))
    }

    fn keys(&self, space: Space, from: &[u8], count_max: usize) -> Result<Vec<Bytes>, StorageError> {
        self.db.keys(space, from, count_max)
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.db.flush()
    }

    fn check(&self) -> Result<(), StorageError> {
        self.db.check()
    }

    fn reclaim_some(&self) -> Result<bool, StorageError> {
        let unreferenced = std::mem::take(&mut *self.unreferenced.lock());
        if !unreferenced.is_empty() {
            self.db.flush()?;
        }
        for number in unreferenced {
            self.files.remove(CHUNKS, &number)?;
        }
        Ok(false)
    }
}
