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
//! There are three engines. [`disk`] is sled; it holds snapshot images and, by default, the log. [`segments`] holds the
//! volumes of contents and, optionally, the log. `memory` is a model for tests and simulations that can crash at any
//! write. All pass the tests in `suite`.

use std::path::Path;

use bytes::Bytes;

use crate::error::StorageError;

pub(crate) mod disk;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod memory;
pub(crate) mod segments;
#[cfg(test)]
mod suite;

/// The longest value an engine is given. sled moves pages above a quarter of a segment into separate files
/// that it never syncs; a leaf has at most 20 items, and 20 of this size stay below that in a segment of
/// 2 MiB.
pub(crate) const VALUE_LEN_MAX: usize = 16 * 1024;

/// One ordered map of an engine: its place in the list of names given at open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Space(pub(crate) usize);

/// A key and its value.
pub(crate) type Pair = (Bytes, Bytes);

/// A walk over a space, in either direction.
pub(crate) type Walk<'a> = Box<dyn Iterator<Item = Result<Pair, StorageError>> + 'a>;

/// A file of an engine, and values that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValueFile {
    /// Its number.
    pub(crate) number: u64,
    /// How much was written to it, once it is durable and does not change any more.
    pub(crate) ended: Option<u64>,
    pub(crate) values: Vec<ValuePlace>,
}

/// Where the value of a key is in its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValuePlace {
    pub(crate) key: Bytes,
    pub(crate) at: u64,
    pub(crate) len: u32,
}

/// An ordered, crash-safe map of maps. See the module for the three promises.
pub(crate) trait Engine: Send + Sync + 'static {
    /// Writes one value of at most [`VALUE_LEN_MAX`] bytes.
    fn put(&self, space: Space, key: &[u8], value: &[u8]) -> Result<(), StorageError>;
    /// Writes values, in ascending order of their keys, at less cost than one by one. After a crash, any of the keys
    /// that are new may be there with an empty value, whatever is there of the others.
    fn put_all(&self, space: Space, pairs: &[Pair]) -> Result<(), StorageError> {
        pairs
            .iter()
            .try_for_each(|(key, value)| self.put(space, key, value))
    }
    /// Removes one key; a missing key is no error.
    fn remove(&self, space: Space, key: &[u8]) -> Result<(), StorageError>;
    /// Reads one value.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError>;
    /// Walks keys from `from` upwards.
    fn ascend(&self, space: Space, from: &[u8]) -> Walk<'_>;
    /// Walks keys from `to`, inclusive, downwards.
    fn descend(&self, space: Space, to: &[u8]) -> Walk<'_>;
    /// The first keys from `from` upwards, no more than so many.
    fn keys(&self, space: Space, from: &[u8], count_max: usize) -> Result<Vec<Bytes>, StorageError> {
        let walk = self.ascend(space, from).take(count_max);
        walk.map(|pair| pair.map(|(key, _)| key)).collect()
    }
    /// Makes everything written so far durable. Blocks on the disk.
    fn flush(&self) -> Result<(), StorageError>;
    /// Does now what the next flushes would have to do besides. Blocks on the disk.
    fn prepare(&self) -> Result<(), StorageError> {
        Ok(())
    }
    /// Looks for signs that a promise is about to be broken.
    fn check(&self) -> Result<(), StorageError> {
        Ok(())
    }
    /// The files in which the values from a key on are, in order. None if nobody else may have them.
    fn files(&self, _space: Space, _from: &[u8]) -> Vec<ValueFile> {
        Vec::new()
    }
    /// Gives a file that has ended a second name, under which it stays when the engine is done with it. False if the file
    /// system cannot do that. The name is durable when its directory is synced.
    fn lend(&self, _file: u64, _name: &Path) -> Result<bool, StorageError> {
        Ok(false)
    }
    /// Gives some of the disk space back that removed values took, if there is any. Says whether there may be more.
    fn reclaim_some(&self) -> Result<bool, StorageError> {
        Ok(false)
    }
}
