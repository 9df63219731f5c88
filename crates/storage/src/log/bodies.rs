//! The bodies of a log in sled: the contents of its entries, in segment files beside the database.
//!
//! sled writes a value about five times, because it rewrites a leaf when that splits or has had ten updates. So the entries of a large group
//! commit are *abridged*. The database has each entry up to its contents, with all its commands, and then a reference to them. The files have
//! the contents as [runs and parts](crate::contents::run), as a volume does. So a content is read without its entry, and a file can
//! [become a volume](crate::Contents::keep).
//!
//! ```text
//! reference   u32 LE bytes of the contents, u32 LE crc32 of the formats and checksums of their values
//! ```
//!
//! # Crashes
//!
//! The files and the database are flushed at the same time, and nothing is acknowledged before both are. A crash can therefore leave either
//! without the other:
//!
//! - *An entry without its contents.* The writer puts an [`Unconfirmed`] record before the abridged entries of a group. If that group is the
//!   last, and the flush marker has not reached it, a start removes such an entry and those after it. In any other group the contents were
//!   confirmed, and the directory is damaged.
//! - *Contents without their entry.* A start removes them.
//!
//! A vote, a truncation or a purge waits for a flush of the files, so that none survives without the entries before it. Contents are removed
//! only when their entry is durably truncated or purged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::chunk::Stored;
use crate::contents::run::{self, PARTS, Packer, Value};
use crate::contents::walk::Walk;
use crate::engine::Engine;
use crate::error::StorageError;
use crate::{Content, Record, Split, meta};

/// The spaces of the files. The first has the chunks of [format 7](crate::engine::indirect).
pub(crate) const SPACES: usize = 2;
const REFERENCE_LEN: usize = 4 + 4;

/// See the [module](self).
pub(crate) struct Bodies {
    files: Arc<dyn Engine>,
    is_enabled: AtomicBool,
}

/// The last group commit that has abridged entries.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unconfirmed {
    /// The number of the group.
    pub(super) sequence: u64,
    /// The first entry whose contents were not flushed before it.
    pub(super) first: u64,
    /// The committed point that was written before that entry.
    pub(super) committed: Option<Bytes>,
}

impl Bodies {
    /// No entry is abridged until this is [enabled](Self::enable).
    pub(crate) fn new(files: Arc<dyn Engine>) -> Self {
        let is_enabled = AtomicBool::new(false);
        Self { files, is_enabled }
    }

    /// The directory must have a format that allows abridged entries.
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Release);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    pub(crate) fn files(&self) -> &dyn Engine {
        &*self.files
    }

    /// Writes the contents of an entry, and returns the abridged entry. None if the entry does not end with contents.
    pub(super) fn abridge(&self, record: &Record, split: Split) -> Result<Option<Record>, StorageError> {
        // A malformed entry is stored whole, and its reader reports it.
        let contents = split(record).unwrap_or_default();
        let Some(before) = strip(&record.bytes, &contents).filter(|before| before.len() < record.bytes.len())
        else {
            return Ok(None);
        };
        let mut packer = Packer::default();
        for (number, content) in (0..).zip(&contents) {
            packer.add((record.index, number), content)?;
        }
        let mut checksum = crc32fast::Hasher::new();
        for Value { key, head, rest } in packer.take().into_iter().flat_map(|packed| packed.values) {
            checksum.update(run::head_of(&head));
            self.files.put_with_head(PARTS, &key, &head, rest)?;
        }
        let len = (record.bytes.len() - before.len()) as u32;
        let reference = [len, checksum.finalize()].map(u32::to_le_bytes);
        let abridged = [&record.head, before, reference.as_flattened()].concat();
        Ok(Some(Record::new(record.index, abridged.into())))
    }

    /// The entry as it was appended. Fails with [`StorageError::Corrupt`] if its contents are not all there.
    pub(super) fn restore(bodies: Option<&Self>, entry: Stored) -> Result<Record, StorageError> {
        let Record { index, bytes, .. } = &entry.record;
        if !entry.is_abridged {
            return Ok(entry.record);
        }
        let missing = || {
            StorageError::corrupt(format!(
                "the contents of entry {index} are missing from data/bodies"
            ))
        };
        let (bodies, (before, reference)) = bodies
            .zip(bytes.split_last_chunk::<REFERENCE_LEN>())
            .ok_or_else(missing)?;
        let mut reference = &reference[..];
        let expected = (
            before.len() + reference.get_u32_le() as usize,
            reference.get_u32_le(),
        );

        let mut whole = BytesMut::with_capacity(expected.0);
        whole.put_slice(before);
        let mut checksum = crc32fast::Hasher::new();
        for pair in bodies.files.ascend(PARTS, &first_key(*index)) {
            let (key, value) = pair?;
            if run::decode_key(&key)?.0 != *index {
                break;
            }
            checksum.update(run::head_of(&value));
            run::append_bytes(&key, &value, &mut whole)?;
            if (whole.len(), checksum.clone().finalize()) == expected {
                return Ok(Record::new(*index, whole.freeze()));
            }
        }
        Err(missing())
    }

    /// The contents of an abridged entry, from a number on.
    pub(super) fn contents(
        &self,
        index: u64,
        from: u32,
    ) -> impl Iterator<Item = Result<Content, StorageError>> {
        let (mut walk, mut ready) = (Walk::new((index, from), usize::MAX), VecDeque::new());
        let mut next = move || {
            while ready.is_empty() && walk.step(&*self.files, &mut ready)? {}
            Ok(ready.pop_front().filter(|content| content.index == index))
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// Durably removes the contents from entry `index` on. `log` has removed these entries, and is flushed first.
    pub(super) fn remove_from(&self, index: u64, log: &dyn Engine) -> Result<(), StorageError> {
        let keys = self.files.keys(PARTS, &first_key(index), usize::MAX)?;
        if keys.is_empty() {
            return Ok(());
        }
        log.flush()?;
        keys.iter().try_for_each(|key| self.files.remove(PARTS, key))?;
        // Other entries will take these indexes.
        self.files.flush()
    }

    /// Removes at most `count_max` values of the entries up to `upto`, and returns how many it removed.
    pub(super) fn remove_to(&self, upto: u64, count_max: usize) -> Result<usize, StorageError> {
        let mut keys = self.files.keys(PARTS, &[], count_max)?;
        keys.retain(|key| key[..] < first_key(upto + 1)[..]);
        keys.iter().try_for_each(|key| self.files.remove(PARTS, key))?;
        Ok(keys.len())
    }
}

impl Unconfirmed {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut payload = [self.sequence, self.first].map(u64::to_le_bytes).concat();
        if let Some(committed) = &self.committed {
            payload.put_u8(1);
            payload.put_slice(committed);
        }
        payload
    }

    pub(super) fn decode(mut payload: Bytes) -> Result<Self, StorageError> {
        Ok(Self {
            sequence: meta::take_u64(&mut payload)?,
            first: meta::take_u64(&mut payload)?,
            committed: payload.has_remaining().then(|| payload.slice(1..)),
        })
    }
}

fn first_key(index: u64) -> [u8; run::KEY_LEN] {
    run::encode_key((index, 0), 0)
}

/// What precedes these slices of `bytes`, if they follow each other up to its end.
fn strip<'a>(bytes: &'a [u8], contents: &[Bytes]) -> Option<&'a [u8]> {
    // An empty slice has no meaningful address.
    let mut contents = contents.iter().filter(|content| !content.is_empty());
    contents.try_rfold(bytes, |bytes, content| {
        let (before, last) = bytes.split_at(bytes.len().checked_sub(content.len())?);
        std::ptr::eq(last, &content[..]).then_some(before)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::Memory;

    fn bodies() -> Bodies {
        Bodies::new(Arc::new(Memory::default()))
    }

    fn abridge(bodies: &Bodies, entry: &'static str) -> Stored {
        let split: Split = |record| {
            Ok(vec![
                record.bytes.slice(4..6),
                Bytes::new(),
                record.bytes.slice(6..),
            ])
        };
        let record = bodies
            .abridge(&Record::new(7, entry.into()), split)
            .unwrap()
            .unwrap();
        Stored {
            record,
            is_abridged: true,
        }
    }

    #[test]
    fn an_abridged_entry_looks_like_this() {
        let bodies = bodies();
        let entry = abridge(&bodies, "headab!");
        assert_eq!(entry.record.bytes[..], *b"head\x03\0\0\0\x28\x67\x19\xaa");
        assert_eq!(Bodies::restore(Some(&bodies), entry).unwrap().bytes, "headab!");
        let contents = Vec::from_iter(bodies.contents(7, 1).map(|content| content.unwrap().bytes));
        assert_eq!(contents, ["", "!"]);
    }

    #[test]
    fn the_contents_of_another_entry_with_its_index_are_not_taken() {
        let bodies = bodies();
        let replaced = abridge(&bodies, "headab!");
        abridge(&bodies, "headcd!");
        let error = Bodies::restore(Some(&bodies), replaced).unwrap_err();
        assert!(error.to_string().contains("entry 7 are missing"), "{error}");
    }

    #[test]
    fn an_entry_that_does_not_end_with_its_contents_stays_whole() {
        let splits: [Split; 4] = [
            |record| Ok(vec![record.bytes.slice(..2)]),
            |record| Ok(vec![record.bytes.slice(..1), record.bytes.slice(2..)]),
            |_| Ok(vec![Bytes::new()]),
            |_| Err("malformed".to_owned()),
        ];
        for split in splits {
            assert_eq!(
                bodies().abridge(&Record::new(1, "aaaa".into()), split).unwrap(),
                None
            );
        }
    }

    #[test]
    fn an_unconfirmed_group_looks_like_this() {
        let numbers = [2, 1, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0];
        for (committed, rest) in [(None, ""), (Some(""), "\x01"), (Some("t3"), "\x01t3")] {
            let group = Unconfirmed {
                sequence: 258,
                first: 7,
                committed: committed.map(Bytes::from),
            };
            assert_eq!(group.encode(), [&numbers[..], rest.as_bytes()].concat());
            assert_eq!(Unconfirmed::decode(group.encode().into()).unwrap(), group);
        }
    }
}
