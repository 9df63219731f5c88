//! Recovers the log's in-memory state at open. Reads every live entry and changes nothing.

use bytes::Bytes;

use super::bodies::{Bodies, Unconfirmed};
use super::entries::Entries;
use super::removal::remove_from;
use super::sizes::Sizes;
use super::state::{Marker, Position};
use super::tail::Tail;
use crate::chunk::{Chunk, ChunkKey};
use crate::engine::Engine;
use crate::error::StorageError;
use crate::meta::{self, LOG, META, MetaKey};

/// The state recovered from a log database.
pub(crate) struct Recovered {
    pub(super) position: Position,
    pub(super) tail: Tail,
    pub(super) sizes: Sizes,
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    /// An entry that a crash has left without its last parts or its contents. Neither it nor a later one was acknowledged.
    torn: Option<u64>,
    /// Bytes of the live entries in the database.
    pub(crate) stored_bytes: u64,
    /// The number of the last group commit.
    pub(crate) sequence: u64,
}

impl Recovered {
    /// Reads and checks every live entry. A hole or a wrong checksum anywhere is an error. `reached` is the group commit that the
    /// flush marker has.
    pub(crate) fn read(
        engine: &dyn Engine,
        bodies: Option<&Bodies>,
        reached: u64,
        tail_bytes: u64,
    ) -> Result<Recovered, StorageError> {
        let purged = meta::get(engine, MetaKey::Purged)?
            .map(|payload| Marker::decode(&payload))
            .transpose()?;
        let sequence = match meta::get(engine, MetaKey::Sequence)? {
            Some(mut payload) => meta::take_u64(&mut payload)?,
            None => 0,
        };
        let unconfirmed = meta::get(engine, MetaKey::Unconfirmed)?
            .map(Unconfirmed::decode)
            .transpose()?;
        let unconfirmed = unconfirmed.filter(|group| group.sequence > reached && group.sequence >= sequence);
        let first = match &purged {
            Some(marker) => Some(marker.index + 1),
            None => first_key(engine)?,
        };
        let mut recovered = Recovered {
            tail: Tail::starting_at(first.unwrap_or(0)),
            position: Position { begin: first, purged },
            sizes: Sizes::default(),
            vote: meta::get(engine, MetaKey::Vote)?,
            committed: meta::get(engine, MetaKey::Committed)?,
            torn: torn_entry(engine)?,
            stored_bytes: 0,
            sequence,
        };
        let Some(first) = first else { return Ok(recovered) };
        for entry in Entries::from(engine, first)? {
            let index = recovered.tail.end();
            let entry = match entry {
                Err(_) if recovered.torn == Some(index) => break,
                entry => entry?,
            };
            recovered.stored_bytes += entry.record.entry_len() as u64;
            let record = match (Bodies::restore(bodies, entry), &unconfirmed) {
                (Err(StorageError::Corrupt { .. }), Some(group)) if index >= group.first => {
                    recovered.torn = Some(index);
                    recovered.committed.clone_from(&group.committed);
                    break;
                }
                (record, _) => record?,
            };
            recovered.sizes.add(index, record.entry_len());
            recovered.tail.push(record);
            recovered.tail.evict(tail_bytes, u64::MAX);
        }
        if recovered.torn == Some(first) && recovered.position.purged.is_none() {
            (recovered.position.begin, recovered.tail) = (None, Tail::starting_at(0));
        }
        Ok(recovered)
    }

    /// The vote.
    #[cfg(feature = "simulation")]
    pub(crate) fn vote(&self) -> Option<&Bytes> {
        self.vote.as_ref()
    }

    /// The committed point.
    #[cfg(feature = "simulation")]
    pub(crate) fn committed(&self) -> Option<&Bytes> {
        self.committed.as_ref()
    }

    /// Index and marker of the last purge.
    #[cfg(feature = "simulation")]
    pub(crate) fn purged(&self) -> Option<(u64, Bytes)> {
        let marker = self.position.purged.as_ref()?;
        Some((marker.index, marker.bytes.clone()))
    }

    /// The live entries that were to be kept in memory.
    #[cfg(feature = "simulation")]
    pub(crate) fn entries(&self) -> Vec<crate::Record> {
        let (from, to) = (self.tail.first(), self.tail.end());
        let mut records = Vec::new();
        self.tail.read(from, to, &mut { usize::MAX }, &mut records);
        records
    }

    /// The last entry that is purged.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.position.purged.as_ref().map(|marker| marker.index)
    }

    /// Removes the entries from the torn one on, if there is one, and the bodies that have no entry.
    pub(crate) fn repair(&self, engine: &dyn Engine, bodies: Option<&Bodies>) -> Result<(), StorageError> {
        if let Some(index) = self.torn {
            tracing::warn!(
                index,
                "removing the end of the log: its write was interrupted, and never confirmed"
            );
            // The database may have a later point, which names one of those entries.
            match &self.committed {
                Some(committed) => meta::put(engine, MetaKey::Committed, committed)?,
                None => engine.remove(META, MetaKey::Committed.name().as_bytes())?,
            }
        }
        remove_from(engine, bodies, self.torn.unwrap_or(self.tail.end()))
    }
}

fn first_key(engine: &dyn Engine) -> Result<Option<u64>, StorageError> {
    let first = engine.ascend(LOG, &[]).next().transpose()?;
    first
        .map(|(key, _)| ChunkKey::decode(&key).map(|key| key.index))
        .transpose()
}

/// The last entry of the log, if some of its parts are missing at the end. A crash can leave that, because
/// parts are written in ascending and removed in descending order.
fn torn_entry(engine: &dyn Engine) -> Result<Option<u64>, StorageError> {
    let Some((key, value)) = engine.descend(LOG, &[0xff; ChunkKey::LEN]).next().transpose()? else {
        return Ok(None);
    };
    let key = ChunkKey::decode(&key)?;
    Ok(match Chunk::decode(key, &value)? {
        Chunk::Part { entry_len, bytes, .. } if key.offset() + bytes.len() < entry_len => Some(key.index),
        _ => None,
    })
}
