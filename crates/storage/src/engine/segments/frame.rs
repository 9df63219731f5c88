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

use bytes::{BufMut as _, Bytes};
use crc32fast::Hasher;

use crate::engine::Space;

const MARK: &[u8; 4] = b"QLOG";
pub(super) const HEAD: usize = 4 + 4 + 4 + 8;
const RECORD_HEAD: usize = 1 + 1 + 1 + 4;

const PUT: u8 = 0;
const REMOVE: u8 = 1;
const END: u8 = 2;

/// A shorter end of a value is copied into its frame.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// A frame that is being filled.
#[derive(Default)]
pub(super) struct Frame {
    /// All but the shared bytes.
    own: Vec<u8>,
    /// The long ends of values, each with the offset in `own` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    len: usize,
    /// Of the records. Each is hashed when it is added, because its bytes are in the CPU's cache then.
    checksum: Hasher,
}

impl Frame {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a value that consists of `head` and `rest`, and returns its offset in the frame.
    pub(super) fn put(&mut self, space: Space, key: &[u8], head: &[u8], rest: Bytes) -> u64 {
        self.push(PUT, space, key, head, rest)
    }

    pub(super) fn remove(&mut self, space: Space, key: &[u8]) {
        self.push(REMOVE, space, key, &[], Bytes::new());
    }

    /// Adds the record that ends the segment.
    pub(super) fn end_segment(&mut self) {
        self.push(END, Space(0), &[], &[], Bytes::new());
    }

    fn push(&mut self, kind: u8, space: Space, key: &[u8], head: &[u8], rest: Bytes) -> u64 {
        if self.is_empty() {
            self.own.resize(HEAD, 0);
            self.len = HEAD;
        }
        let space = u8::try_from(space.0).expect("there are few spaces");
        let key_len = u8::try_from(key.len()).expect("keys are short");
        let value_len = head.len() + rest.len();
        let start = self.own.len();
        self.own.extend_from_slice(&[kind, space, key_len]);
        self.own
            .put_u32_le(u32::try_from(value_len).expect("a value is short"));
        self.own.extend_from_slice(key);
        self.own.extend_from_slice(head);
        self.checksum.update(&self.own[start..]);
        self.checksum.update(&rest);
        match rest.len() {
            SHARED_BYTES_MIN.. => self.shared.push((self.own.len(), rest)),
            _ => self.own.extend_from_slice(&rest),
        }
        let at = self.len + RECORD_HEAD + key.len();
        self.len = at + value_len;
        at as u64
    }

    /// A value that was added.
    pub(super) fn value(&self, at: u64, len: u32) -> Bytes {
        let mut skipped = usize::try_from(at).expect("a frame is in memory");
        let mut value = Vec::with_capacity(len as usize);
        for piece in self.pieces() {
            let wanted = piece.get(skipped..).unwrap_or_default();
            value.extend_from_slice(&wanted[..wanted.len().min(len as usize - value.len())]);
            skipped = skipped.saturating_sub(piece.len());
        }
        value.into()
    }

    /// Fills in the header, and returns the pieces of the frame in order.
    pub(super) fn finish(&mut self, segment: u64, at: u64, durable: u64) -> impl Iterator<Item = &[u8]> {
        let len = u32::try_from(self.len - HEAD).expect("a frame is in memory");
        self.own[..4].copy_from_slice(MARK);
        self.own[8..12].copy_from_slice(&len.to_le_bytes());
        self.own[12..HEAD].copy_from_slice(&durable.to_le_bytes());
        let mut whole = checksum(segment, at, &self.own[8..HEAD]);
        whole.combine(&self.checksum);
        self.own[4..8].copy_from_slice(&whole.finalize().to_le_bytes());
        self.pieces()
    }

    fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let last = self.shared.last().map_or(0, |(offset, _)| *offset);
        let mut start = 0;
        let pairs = self.shared.iter().flat_map(move |(offset, shared)| {
            [
                &self.own[std::mem::replace(&mut start, *offset)..*offset],
                &shared[..],
            ]
        });
        pairs.chain([&self.own[last..]])
    }

    pub(super) fn clear(&mut self) {
        self.own.clear();
        // One large entry must not keep its memory allocated permanently.
        self.own.shrink_to(2 * super::FRAME_BYTES);
        self.shared.clear();
        self.len = 0;
        self.checksum.reset();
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
    (crc == checksum(segment, at as u64, &bytes[at + 8..end]).finalize()).then(|| Found {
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

fn checksum(segment: u64, at: u64, rest: &[u8]) -> Hasher {
    let mut hasher = Hasher::new();
    hasher.update(&segment.to_le_bytes());
    hasher.update(&at.to_le_bytes());
    hasher.update(rest);
    hasher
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
        assert_eq!(frame.put(Space(1), b"key", b"val", "ue".into()), 30);
        frame.remove(Space(0), b"k");
        frame.end_segment();
        let bytes = Vec::from_iter(frame.finish(2, 3, 258)).concat();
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
    fn a_shared_end_of_a_value_reads_and_is_written_like_a_copied_one() {
        let (mut sharing, mut copying) = (Frame::default(), Frame::default());
        for (key, len) in (0_u8..).zip([SHARED_BYTES_MIN, 3, 2 * SHARED_BYTES_MIN, SHARED_BYTES_MIN]) {
            let rest = Bytes::from(vec![key; len]);
            let whole = [b"head", &rest[..]].concat();
            let at = sharing.put(Space(0), &[key], b"head", rest);
            assert_eq!(at, copying.put(Space(0), &[key], &whole, Bytes::new()));
            assert_eq!(sharing.value(at, whole.len() as u32), whole);
        }
        let [shared, copied] =
            [sharing, copying].map(|mut frame| Vec::from_iter(frame.finish(1, 0, 0)).concat());
        assert!(shared == copied && at(1, &shared, 0).is_some());
    }

    #[test]
    fn any_flipped_bit_is_noticed() {
        let mut frame = Frame::default();
        frame.put(Space(1), b"key", b"value", Bytes::new());
        let bytes = Vec::from_iter(frame.finish(1, 0, 0)).concat();
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(at(1, &damaged, 0).is_none(), "bit {bit}");
        }
        assert!(at(1, &bytes[..bytes.len() - 1], 0).is_none(), "cut short");
    }
}
