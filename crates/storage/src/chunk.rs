//! Chunks: the encoding of log entries as values.
//!
//! A *run* holds consecutive whole entries, in at most 16 KiB. An entry that is too long for a run is split into *parts*
//! of that size. A chunk has one part; one of directory format 7 may have several that follow each other.
//! A chunk's key is the index of its first entry and its part number (0 for a run), both big endian, so that byte order
//! is log order:
//!
//! ```text
//! key    u64 BE index, u16 BE part
//! value  u8 format, u32 LE crc32 of key and rest, rest
//!   format 1, run   rest = (u32 LE length, bytes) for each entry
//!   format 2, part  rest = u32 LE length of the whole entry, bytes of its parts
//! ```
//!
//! The highest bit of an entry's length is set if the entry is [abridged](crate::log::bodies).
//!
//! The checksum covers the key, so a misplaced chunk is detected like a corrupt one. Format numbers are never reused: a
//! new layout takes the next number. Formats 3 and 4 are [references](crate::engine::indirect) to chunks.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_mutants::mutant;

use crate::Record;
use crate::engine::VALUE_LEN_MAX;
use crate::error::StorageError;

const FORMAT_RUN: u8 = 1;
const FORMAT_PART: u8 = 2;
const HEAD: usize = 1 + 4;
const LEN: usize = 4;
const ABRIDGED: u32 = 1 << 31;

/// The longest entry that fits into a run.
const RUN_ENTRY_MAX: usize = VALUE_LEN_MAX - HEAD - LEN;
/// Bytes of an entry in each part but the last.
const PART_BYTES: usize = VALUE_LEN_MAX - HEAD - LEN;
/// The longest entry that can be stored: as many parts as a key can number.
pub(crate) const ENTRY_LEN_MAX: usize = PART_BYTES * (u16::MAX as usize + 1);

/// The key of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChunkKey {
    pub(crate) index: u64,
    pub(crate) part: u16,
}

impl ChunkKey {
    pub(crate) const LEN: usize = 10;

    pub(crate) fn new(index: u64, part: u16) -> Self {
        ChunkKey { index, part }
    }

    /// The offset of this part in its entry.
    pub(crate) fn offset(self) -> usize {
        usize::from(self.part) * PART_BYTES
    }

    /// The key of the part at this offset of an entry.
    pub(crate) fn at(index: u64, offset: usize) -> Self {
        Self::new(index, u16::try_from(offset / PART_BYTES).unwrap_or(u16::MAX))
    }

    pub(crate) fn encode(self) -> [u8; Self::LEN] {
        let mut key = [0; Self::LEN];
        key[..8].copy_from_slice(&self.index.to_be_bytes());
        key[8..].copy_from_slice(&self.part.to_be_bytes());
        key
    }

    pub(crate) fn decode(key: &[u8]) -> Result<Self, StorageError> {
        let key: [u8; Self::LEN] = key
            .try_into()
            .map_err(|_| StorageError::corrupt(format!("log key of {} bytes", key.len())))?;
        let (index, part) = key.split_at(8);
        Ok(ChunkKey {
            index: u64::from_be_bytes(index.try_into().expect("eight bytes")),
            part: u16::from_be_bytes(part.try_into().expect("two bytes")),
        })
    }
}

/// An entry as the log's database has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) record: Record,
    /// Its contents are [beside the database](crate::log::bodies).
    pub(crate) is_abridged: bool,
}

/// A decoded chunk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Chunk {
    /// The entries of a run, starting at the key's index.
    Run(Vec<Stored>),
    /// Parts of the entry at the key's index, from the key's part on.
    Part {
        entry_len: usize,
        is_abridged: bool,
        bytes: Bytes,
    },
}

impl Stored {
    pub(crate) fn new(index: u64, bytes: Bytes, is_abridged: bool) -> Self {
        let record = Record::new(index, bytes);
        Self { record, is_abridged }
    }

    fn encoded_len(&self) -> u32 {
        self.record.entry_len() as u32 | if self.is_abridged { ABRIDGED } else { 0 }
    }
}

impl Chunk {
    pub(crate) fn decode(key: ChunkKey, value: &Bytes) -> Result<Chunk, StorageError> {
        let damaged =
            |what: &str| StorageError::corrupt(format!("log chunk {}/{}: {what}", key.index, key.part));
        if value.len() < HEAD {
            return Err(damaged("too short"));
        }
        let rest = value.slice(HEAD..);
        let crc = u32::from_le_bytes(value[1..HEAD].try_into().expect("four bytes"));
        if crc != checksum(&[&key.encode(), &rest]) && !mutant!("checksum-not-verified") {
            return Err(damaged("wrong checksum"));
        }
        match value[0] {
            FORMAT_RUN => {
                let mut entries = Vec::new();
                let mut rest = rest;
                while !rest.is_empty() {
                    let (len, is_abridged) = take_len(&mut rest).ok_or_else(|| damaged("cut short"))?;
                    if rest.len() < len {
                        return Err(damaged("cut short"));
                    }
                    let index = key.index + entries.len() as u64;
                    entries.push(Stored::new(index, rest.split_to(len), is_abridged));
                }
                if entries.is_empty() || key.part != 0 {
                    return Err(damaged("a run without entries or with a part number"));
                }
                Ok(Chunk::Run(entries))
            }
            FORMAT_PART => {
                let mut bytes = rest;
                let (entry_len, is_abridged) = take_len(&mut bytes).ok_or_else(|| damaged("cut short"))?;
                let end = key.offset() + bytes.len();
                if bytes.is_empty() || end > entry_len || end < entry_len && !end.is_multiple_of(PART_BYTES) {
                    return Err(damaged("a part of the wrong length"));
                }
                Ok(Chunk::Part {
                    entry_len,
                    is_abridged,
                    bytes,
                })
            }
            other => Err(damaged(&format!("unknown format {other}"))),
        }
    }
}

/// The length of an entry, and whether it is abridged.
fn take_len(bytes: &mut Bytes) -> Option<(usize, bool)> {
    let len = bytes.try_get_u32_le().ok()?;
    Some(((len & !ABRIDGED) as usize, len & ABRIDGED != 0))
}

pub(crate) fn checksum(pieces: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    pieces.iter().for_each(|piece| hasher.update(piece));
    hasher.finalize()
}

/// The sink for finished chunks. Each comes in two pieces, so that the bytes of a part are not copied.
pub(crate) type Put<'a> = &'a mut dyn FnMut(ChunkKey, &[u8], Bytes) -> Result<(), StorageError>;

/// Packs consecutive entries into chunks, and emits each chunk when it is full.
pub(crate) struct Packer {
    first: u64,
    run: BytesMut,
}

impl Packer {
    pub(crate) fn new() -> Self {
        Packer {
            first: 0,
            run: BytesMut::with_capacity(VALUE_LEN_MAX),
        }
    }

    /// Adds the next entry. Its index follows the one before, unless [`Packer::finish`] came between.
    pub(crate) fn push(&mut self, entry: &Stored, put: Put<'_>) -> Result<(), StorageError> {
        let record = &entry.record;
        let len = record.entry_len();
        if len > RUN_ENTRY_MAX {
            self.finish(put)?;
            return put_parts(entry, put);
        }
        if !self.run.is_empty() && self.run.len() + LEN + len > VALUE_LEN_MAX {
            self.finish(put)?;
        }
        if self.run.is_empty() {
            self.first = record.index;
            self.run.put_u8(FORMAT_RUN);
            self.run.put_u32_le(0);
        }
        self.run.put_u32_le(entry.encoded_len());
        self.run.put_slice(&record.head);
        self.run.put_slice(&record.bytes);
        Ok(())
    }

    /// Emits the unfinished run, if there is one.
    pub(crate) fn finish(&mut self, put: Put<'_>) -> Result<(), StorageError> {
        if !self.run.is_empty() {
            let key = ChunkKey::new(self.first, 0);
            seal(key, &mut self.run, &[]);
            put(key, &self.run, Bytes::new())?;
            self.run.clear();
        }
        Ok(())
    }
}

fn put_parts(entry: &Stored, put: Put<'_>) -> Result<(), StorageError> {
    let (record, len) = (&entry.record, entry.record.entry_len());
    let mut head = vec![FORMAT_PART; HEAD];
    head.put_u32_le(entry.encoded_len());
    for offset in (0..len).step_by(PART_BYTES) {
        let key = ChunkKey::at(record.index, offset);
        let (of_head, bytes) = record.pieces(offset..len.min(offset + PART_BYTES));
        head.truncate(HEAD + LEN);
        head.put_slice(of_head);
        seal(key, &mut head, &bytes);
        put(key, &head, bytes)?;
    }
    Ok(())
}

/// Fills in the checksum field.
fn seal(key: ChunkKey, head: &mut [u8], rest: &[u8]) {
    let crc = checksum(&[&key.encode(), &head[HEAD..], rest]);
    head[1..HEAD].copy_from_slice(&crc.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn whole(index: u64, bytes: impl Into<Bytes>) -> Stored {
        Stored::new(index, bytes.into(), false)
    }

    fn pack(entries: &[Stored]) -> Vec<(ChunkKey, Bytes)> {
        let mut chunks = Vec::new();
        let mut put = |key, head: &[u8], rest: Bytes| {
            chunks.push((key, [head, &rest].concat().into()));
            Ok(())
        };
        let mut packer = Packer::new();
        for entry in entries {
            packer.push(entry, &mut put).unwrap();
        }
        packer.finish(&mut put).unwrap();
        chunks
    }

    fn unpack(chunks: &[(ChunkKey, Bytes)]) -> Vec<Stored> {
        let mut entries: Vec<Stored> = Vec::new();
        for (key, value) in chunks {
            match Chunk::decode(*key, value).unwrap() {
                Chunk::Run(run) => entries.extend(run),
                Chunk::Part {
                    bytes, is_abridged, ..
                } if key.part == 0 => {
                    entries.push(Stored::new(key.index, bytes, is_abridged));
                }
                Chunk::Part { bytes, .. } => {
                    let last = &mut entries.last_mut().unwrap().record;
                    last.bytes = [&last.bytes[..], &bytes].concat().into();
                }
            }
        }
        entries
    }

    #[test]
    fn a_run_looks_like_this() {
        let records = [(7, &b"ab"[..]), (8, b""), (9, b"c")].map(|(index, bytes)| whole(index, bytes));
        let chunks = pack(&records);
        assert_eq!(chunks.len(), 1);
        assert_eq!(chunks[0].0.encode(), [0, 0, 0, 0, 0, 0, 0, 7, 0, 0]);
        let sample = [
            1, 0x9d, 0x31, 0xf4, 0x0d, // format, checksum
            2, 0, 0, 0, b'a', b'b', 0, 0, 0, 0, 1, 0, 0, 0, b'c',
        ];
        assert_eq!(chunks[0].1, &sample[..]);

        let abridged = pack(&[Stored::new(7, "a".into(), true)]);
        assert_eq!(abridged[0].1[HEAD..], [1, 0, 0, 0x80, b'a']);
    }

    #[test]
    fn a_part_looks_like_this() {
        let chunks = pack(&[whole(1, vec![5; RUN_ENTRY_MAX + 1])]);
        assert_eq!(chunks.len(), 2);
        assert_eq!(chunks[1].0.encode(), [0, 0, 0, 0, 0, 0, 0, 1, 0, 1]);
        assert_eq!(chunks[0].1.len(), VALUE_LEN_MAX);
        assert_eq!(chunks[1].1[5..], [0xf8, 0x3f, 0, 0, 5]);
    }

    #[test]
    fn any_flipped_bit_is_noticed() {
        let (key, value) = pack(&[whole(3, "payload")]).remove(0);
        for bit in 0..value.len() * 8 {
            let mut damaged = value.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Chunk::decode(key, &damaged.into()).is_err(), "bit {bit}");
        }
        assert!(
            Chunk::decode(ChunkKey::new(4, 0), &value).is_err(),
            "a chunk in the wrong place"
        );
    }

    proptest! {
        #[test]
        fn what_is_packed_comes_out(
            first in 0_u64..1 << 40,
            head_len in prop_oneof![0_usize..100, 0_usize..40_000],
            lens in prop::collection::vec(
                prop_oneof![0_usize..100, 0_usize..20_000, RUN_ENTRY_MAX - 2..RUN_ENTRY_MAX + 3, 40_000_usize..70_000],
                0..40,
            ),
        ) {
            let records: Vec<Stored> = (first..)
                .zip(&lens)
                .map(|(index, len)| Stored::new(index, vec![index as u8; *len].into(), len % 2 == 0))
                .collect();
            let chunks = pack(&records);
            prop_assert!(chunks.iter().all(|(_, value)| value.len() <= VALUE_LEN_MAX));
            prop_assert!(chunks.windows(2).all(|pair| pair[0].0 < pair[1].0));
            prop_assert_eq!(&unpack(&chunks), &records);

            let mut with_heads = records;
            for Stored { record, .. } in &mut with_heads {
                record.head = record.bytes.split_to(head_len.min(record.bytes.len()));
            }
            prop_assert_eq!(pack(&with_heads), chunks);
        }
    }
}
