//! The key-value interface that the rest of the crate needs from a storage engine.
//!
//! An engine has a few *spaces*, each an ordered map from byte keys to byte values. The layers above rely on three
//! guarantees:
//!
//! 1. After `flush` returns, all earlier writes survive any crash, including a power cut.
//! 2. After a crash the engine holds a *prefix* of the writes since the last flush, in write order across all its
//!    spaces. No write survives without all writes before it.
//! 3. A write is visible to every reader when it returns.
//!
//! There are three engines. [`sled`] holds snapshot images and, by default, the log. [`segments`] holds the
//! volumes of contents, the bodies of a log in sled and, optionally, the whole log. `memory` is a model for tests and simulations that can crash at any
//! write. All pass the tests in `suite`. [`indirect`] is a layer over sled that reads a log of directory format 7.

use std::path::Path;

use bytes::Bytes;

use crate::error::StorageError;

pub(crate) mod indirect;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod memory;
pub(crate) mod segments;
pub(crate) mod sled;
#[cfg(test)]
mod suite;

/// Maximum length of a value, in bytes. sled moves pages larger than a quarter of a segment into separate files that it
/// never syncs. A leaf has at most 20 items, and 20 values of this size stay below a quarter of a 2 MiB segment.
pub(crate) const VALUE_LEN_MAX: usize = 16 * 1024;
/// The same for the [slots](indirect), where at most 5 of a leaf's 20 items have a value.
pub(crate) const SLOT_LEN_MAX: usize = 3 * VALUE_LEN_MAX;

/// One ordered map of an engine, identified by its index in the list of names given at open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Space(pub(crate) usize);

/// A key and its value.
pub(crate) type Pair = (Bytes, Bytes);

/// An iterator over a space, in either direction.
pub(crate) type SpaceIter<'a> = Box<dyn Iterator<Item = Result<Pair, StorageError>> + 'a>;

/// A file of an engine, and the locations of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValueFile {
    /// Its number.
    pub(crate) number: u64,
    /// Its length in bytes, once it is durable and immutable.
    pub(crate) ended: Option<u64>,
    pub(crate) values: Vec<ValuePlace>,
}

/// The location of a key's value in its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValuePlace {
    pub(crate) key: Bytes,
    pub(crate) at: u64,
    pub(crate) len: u32,
}

/// A set of ordered, crash-safe maps. The module documentation states its three guarantees.
pub(crate) trait Engine: Send + Sync + 'static {
    /// Writes one value of at most [`VALUE_LEN_MAX`] bytes.
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError>;
    /// Writes `head` and `rest` as one value. An engine may keep `rest` until the next flush, instead of copying it.
    fn put_with_head(&self, space: Space, key: &[u8], head: &[u8], rest: Bytes) -> Result<(), StorageError> {
        match rest.is_empty() {
            true => self.put(space, key, head),
            false => self.put(space, key, &[head, &rest].concat()),
        }
    }
    /// Writes values in ascending key order, more cheaply than one by one. After a crash, any new key may be present
    /// with an empty value, regardless of which other keys survived.
    fn put_all(&self, space: Space, pairs: &[Pair]) -> Result<(), StorageError> {
        pairs
            .iter()
            .try_for_each(|(key, value)| self.put(space, key, value))
    }
    /// Removes one key; a missing key is no error.
    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError>;
    /// Reads one value.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError>;
    /// Iterates upwards from `from`.
    fn ascend(&self, space: Space, from: &[u8]) -> SpaceIter<'_>;
    /// Iterates downwards from `to`, inclusive.
    fn descend(&self, space: Space, to: &[u8]) -> SpaceIter<'_>;
    /// Up to `count_max` keys, from `from` upwards.
    fn keys(&self, space: Space, from: &[u8], count_max: usize) -> Result<Vec<Bytes>, StorageError> {
        let walk = self.ascend(space, from).take(count_max);
        walk.map(|pair| pair.map(|(key, _)| key)).collect()
    }
    /// Makes everything written so far durable. Blocks on the disk.
    fn flush(&self) -> Result<(), StorageError>;
    /// Does work ahead of time, such as preallocation, that later flushes would otherwise do. Blocks on the disk.
    fn prepare(&self) -> Result<(), StorageError> {
        Ok(())
    }
    /// Fails if the engine is about to break a guarantee.
    fn check(&self) -> Result<(), StorageError> {
        Ok(())
    }
    /// The files that hold the values from key `from` on, in order. Empty if the engine's files cannot be linked.
    fn files(&self, _space: Space, _from: &[u8]) -> Vec<ValueFile> {
        Vec::new()
    }
    /// Hard-links a finished file as `name`, so that it survives when the engine retires it. Returns false if the file
    /// system cannot do that. The link is durable once its directory is synced.
    fn link_source(&self, _file: u64, _name: &Path) -> Result<bool, StorageError> {
        Ok(false)
    }
    /// Reclaims some of the disk space of removed values. Returns whether there may be more.
    fn reclaim_some(&self) -> Result<bool, StorageError> {
        Ok(false)
    }
}
