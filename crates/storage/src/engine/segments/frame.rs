//! Frames: the encoding of the writes between two flushes.
//!
//! ```text
//! frame   4 bytes "QLOG"
//!         u32 LE crc32 of the segment's number and the frame's offset, u64 LE each, and of the rest of the frame
//!         u32 LE length of the records
//!         u64 LE how many bytes of the segment were durable when this was written
//!         records
//! record  u8 kind: 0 a value, 1 a removal, 2 the end of the segment
//!         u8 space, u8 length of the key, u32 LE length of the value, key, value
//! ```
//!
//! Files are reused, so the checksum rejects a frame that was written to another segment or at another offset.

use bytes::Bytes;

use crate::engine::Space;

const MARK: &[u8; 4] = b"QLOG";
pub(super) const HEAD: usize = 4 + 4 + 4 + 8;
const RECORD_HEAD: usize = 1 + 1 + 1 + 4;

const PUT: u8 = 0;
const REMOVE: u8 = 1;
const END: u8 = 2;

/// A frame that is being filled.
#[derive(Default)]
pub(super) struct Frame {
    bytes: Vec<u8>,
}

impl Frame {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a record, and returns the offset of its value in the frame.
    pub(super) fn add(&mut self, space: Space, key: &[u8], value: Option<&[u8]>) -> u64 {
        let kind = if value.is_some() { PUT } else { REMOVE };
        let space = u8::try_from(space.0).expect("there are few spaces");
        self.push(kind, space, key, value.unwrap_or_default())
    }

    /// Adds the last record, without the last `rest_len` bytes of its value. The caller passes those to [`finish`](Self::finish).
    pub(super) fn add_last(&mut self, space: Space, key: &[u8], head: &[u8], rest_len: usize) -> u64 {
        let at = self.add(space, key, Some(head));
        let len = u32::try_from(head.len() + rest_len).expect("a value is short");
        let key_at = self.bytes.len() - head.len() - key.len();
        self.bytes[key_at - 4..key_at].copy_from_slice(&len.to_le_bytes());
        at
    }

    /// Adds the record that ends the segment.
    pub(super) fn end_segment(&mut self) {
        self.push(END, 0, &[], &[]);
    }

    fn push(&mut self, kind: u8, space: u8, key: &[u8], value: &[u8]) -> u64 {
        if self.bytes.is_empty() {
            self.bytes.resize(HEAD, 0);
        }
        let key_len = u8::try_from(key.len()).expect("keys are short");
        let value_len = u32::try_from(value.len()).expect("a value is short");
        self.bytes.extend_from_slice(&[kind, space, key_len]);
        self.bytes.extend_from_slice(&value_len.to_le_bytes());
        self.bytes.extend_from_slice(key);
        let at = self.bytes.len() as u64;
        self.bytes.extend_from_slice(value);
        at
    }

    /// A value that was added.
    pub(super) fn value(&self, at: u64, len: u32) -> Bytes {
        let at = usize::try_from(at).expect("a frame is in memory");
        Bytes::copy_from_slice(&self.bytes[at..at + len as usize])
    }

    /// Fills in the header, and returns the frame up to `rest`, which ends it.
    pub(super) fn finish(&mut self, segment: u64, at: u64, durable: u64, rest: &[u8]) -> &[u8] {
        let len = u32::try_from(self.bytes.len() - HEAD + rest.len()).expect("a frame is in memory");
        self.bytes[..4].copy_from_slice(MARK);
        self.bytes[8..12].copy_from_slice(&len.to_le_bytes());
        self.bytes[12..HEAD].copy_from_slice(&durable.to_le_bytes());
        let crc = checksum(segment, at, [&self.bytes[8..], rest]);
        self.bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        &self.bytes
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        // One large entry must not keep its memory allocated permanently.
        self.bytes.shrink_to(2 * super::FRAME_BYTES);
    }
}

/// A frame that was read.
pub(super) struct Found<'a> {
    /// How much of the segment was durable when it was written.
    pub(super) durable: u64,
    pub(super) records: &'a [u8],
}

/// The frame at offset `at` of a segment, if a complete and valid one is there.
pub(super) fn at(segment: u64, bytes: &[u8], at: usize) -> Option<Found<'_>> {
    let head = bytes.get(at..at + HEAD)?;
    let len = u32::from_le_bytes(head[8..12].try_into().ok()?) as usize;
    let end = (at + HEAD).checked_add(len)?;
    if len == 0 || head[..4] != MARK[..] || end > bytes.len() {
        return None;
    }
    let crc = u32::from_le_bytes(head[4..8].try_into().ok()?);
    (crc == checksum(segment, at as u64, [&bytes[at + 8..end], &[]])).then(|| Found {
        durable: u64::from_le_bytes(head[12..].try_into().expect("eight bytes")),
        records: &bytes[at + HEAD..end],
    })
}

/// The offset of the next frame marker at or after `from`.
pub(super) fn next_mark(bytes: &[u8], from: usize) -> Option<usize> {
    let rest = bytes.get(from..)?;
    rest.windows(MARK.len())
        .position(|window| window == MARK)
        .map(|offset| from + offset)
}

fn checksum(segment: u64, at: u64, rest: [&[u8]; 2]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&segment.to_le_bytes());
    hasher.update(&at.to_le_bytes());
    rest.iter().for_each(|piece| hasher.update(piece));
    hasher.finalize()
}

/// One record of a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record<'a> {
    /// A value, and where among the records it is.
    Put {
        space: Space,
        key: &'a [u8],
        at: usize,
        len: u32,
    },
    Remove {
        space: Space,
        key: &'a [u8],
    },
    End,
}

/// Iterates over the records of a frame; yields `None` for a malformed one.
pub(super) fn records(records: &[u8]) -> impl Iterator<Item = Option<Record<'_>>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        (at < records.len()).then(|| {
            let record = read_record(records, at);
            at = record.as_ref().map_or(records.len(), |(_, next)| *next);
            record.map(|(record, _)| record)
        })
    })
}

fn read_record(records: &[u8], at: usize) -> Option<(Record<'_>, usize)> {
    let head = records.get(at..at + RECORD_HEAD)?;
    let (space, key_len) = (Space(head[1].into()), usize::from(head[2]));
    let len = u32::from_le_bytes(head[3..].try_into().ok()?);
    let key_at = at + RECORD_HEAD;
    let value_at = key_at + key_len;
    let end = value_at + len as usize;
    let key = records.get(key_at..value_at).filter(|_| end <= records.len())?;
    let record = match head[0] {
        PUT => Record::Put {
            space,
            key,
            at: value_at,
            len,
        },
        REMOVE => Record::Remove { space, key },
        END => Record::End,
        _ => return None,
    };
    Some((record, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_looks_like_this() {
        let mut frame = Frame::default();
        assert_eq!(frame.add(Space(1), b"key", Some(b"value")), 30);
        frame.add(Space(0), b"k", None);
        frame.end_segment();
        let bytes = frame.finish(2, 3, 258, &[]).to_vec();
        let sample = [
            &b"QLOG\x84\x37\x2e\x0b\x1e\0\0\0\x02\x01\0\0\0\0\0\0"[..],
            b"\0\x01\x03\x05\0\0\0keyvalue",
            b"\x01\0\x01\0\0\0\0k",
            b"\x02\0\0\0\0\0\0",
        ]
        .concat();
        assert_eq!(bytes, sample);

        let behind = [&[0; 3][..], &bytes].concat();
        let found = at(2, &behind, 3).unwrap();
        assert_eq!(found.durable, 258);
        let read: Vec<_> = records(found.records).map(Option::unwrap).collect();
        let (space, key) = (Space(1), &b"key"[..]);
        let put = Record::Put {
            space,
            key,
            at: 10,
            len: 5,
        };
        let (space, key) = (Space(0), &b"k"[..]);
        assert_eq!(read, [put, Record::Remove { space, key }, Record::End]);
        assert!(at(1, &behind, 3).is_none(), "of another segment");
        assert!(at(2, &bytes, 0).is_none(), "elsewhere");
        assert_eq!(next_mark(&behind, 0), Some(3));
        assert_eq!(next_mark(&behind, 4), None);
    }

    #[test]
    fn any_flipped_bit_is_noticed() {
        let mut frame = Frame::default();
        frame.add(Space(1), b"key", Some(b"value"));
        let bytes = frame.finish(1, 0, 0, &[]).to_vec();
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(at(1, &damaged, 0).is_none(), "bit {bit}");
        }
        assert!(at(1, &bytes[..bytes.len() - 1], 0).is_none(), "cut short");
    }
}
