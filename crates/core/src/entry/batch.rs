//! The payload of one log entry: the requests of many clients and the contents of the messages they publish.
//!
//! The leader encodes a batch once. The same bytes are replicated and written to every disk, and a message's content is
//! a slice of them, never a copy.
//!
//! All numbers are little-endian:
//!
//! ```text
//! u8   the machine version that the requests are encoded in
//! u64  the leader's timestamp, ms since the Unix epoch
//! u32  number of contents
//! u32  number of requests
//! u32  bytes of the requests
//!      for each content: u32 offset from the start of the batch, u32 length
//!      the requests, one after the other, in postcard
//!      the contents, back to back up to the end
//! ```
//!
//! One row of the table therefore locates a content, without decoding the requests. A content is a `u32` with the length of its
//! properties, the properties, and the body.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::command::Request;
use crate::ids::Timestamp;
use crate::legacy::v1;
use crate::limits::REQUESTS_PER_ENTRY_MAX;
use crate::machine::hash::{self, encode_into};
use crate::machine::state_machine::Meta;
use crate::outcome::Outcome;
use crate::version::{MachineVersion, UnsupportedVersion};

/// The first byte of encoded outcomes.
const OUTCOMES_FORMAT: u8 = 1;
const HEAD_BYTES: usize = 1 + 8 + 4 + 4 + 4;
const PLACE_BYTES: usize = 4 + 4;

/// A decoded batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The leader's timestamp.
    pub at: Timestamp,
    /// In the order in which they are applied.
    pub requests: Vec<Request>,
    /// By number; slices of the batch.
    pub contents: Vec<Bytes>,
    /// Hash of all bytes of the batch, for the state hash.
    pub digest: u64,
}

/// Why bytes are not a batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// It ends too early.
    #[error("the batch ends within its {0}")]
    Truncated(&'static str),
    /// It was written by a version that this one does not know.
    #[error(transparent)]
    Version(#[from] UnsupportedVersion),
    /// It contradicts itself.
    #[error("the batch is malformed: {0}")]
    Malformed(String),
    /// It has no content of that number.
    #[error("the batch has {count} contents, none of number {number}")]
    NoSuchContent {
        /// The requested number.
        number: u32,
        /// The number of contents in the batch.
        count: u32,
    },
}

/// Encodes a batch under the version in force, or under a newer one if a command needs it, and never below
/// [the floor](MachineVersion::FLOOR). So a node that is too old for a command sees that in the first byte.
///
/// # Panics
///
/// If it comes to 4 GiB or more.
#[must_use]
pub fn encode(in_force: MachineVersion, at: Timestamp, requests: &[Request], contents: &[Bytes]) -> Bytes {
    let needed = requests.iter().map(|request| request.command.machine_version());
    let version = needed.fold(in_force.max(MachineVersion::FLOOR), Ord::max);
    let mut encoded = Vec::new();
    for request in requests {
        encode_into(request, &mut encoded);
    }
    let head = HEAD_BYTES + contents.len() * PLACE_BYTES + encoded.len();
    let whole = head + contents.iter().map(Bytes::len).sum::<usize>();
    let small = |number: usize| u32::try_from(number).expect("a batch has less than 4 GiB");

    let mut bytes = BytesMut::with_capacity(whole);
    bytes.put_u8(version.0);
    bytes.put_u64_le(at.0);
    bytes.put_u32_le(small(contents.len()));
    bytes.put_u32_le(small(requests.len()));
    bytes.put_u32_le(small(encoded.len()));
    let mut offset = small(head);
    for content in contents {
        bytes.put_u32_le(offset);
        bytes.put_u32_le(small(content.len()));
        offset = small(offset as usize + content.len());
    }
    bytes.put_slice(&encoded);
    for content in contents {
        bytes.put_slice(content);
    }
    bytes.freeze()
}

/// The bytes that these add to a batch.
#[must_use]
pub fn encoded_len(requests: &[Request], contents: &[Bytes]) -> usize {
    let contents = contents.iter().map(|content| PLACE_BYTES + content.len());
    requests.iter().map(hash::encoded_len).chain(contents).sum()
}

/// The content of that number, as a slice of the batch. Looks at nothing else.
///
/// # Errors
///
/// If there is none, or the bytes are not a batch.
pub fn content(batch: &Bytes, number: u32) -> Result<Bytes, BatchError> {
    let head = Head::read(batch)?;
    if number >= head.contents {
        return Err(BatchError::NoSuchContent {
            number,
            count: head.contents,
        });
    }
    head.content(batch, number)
}

/// All contents by number, as slices of the batch. Looks at nothing else.
///
/// # Errors
///
/// If the bytes are not a batch.
pub fn contents(batch: &Bytes) -> Result<Vec<Bytes>, BatchError> {
    Head::read(batch)?.all_contents(batch)
}

/// Where the table locates the contents with these numbers, as far as the batch has them. `start` is any beginning of the batch that
/// includes its head.
///
/// # Errors
///
/// If the bytes are not the beginning of a batch.
pub fn table_rows(start: &[u8], numbers: Range<u32>) -> Result<Range<usize>, BatchError> {
    let count = Head::read_alone(start)?.contents;
    let row = |number: u32| HEAD_BYTES + number.min(count) as usize * PLACE_BYTES;
    Ok(row(numbers.start)..row(numbers.end))
}

/// Where in its batch the content of each of these [rows](table_rows) is.
pub fn places(rows: &[u8]) -> impl Iterator<Item = Range<usize>> {
    rows.as_chunks().0.iter().map(place)
}

fn place(row: &[u8; PLACE_BYTES]) -> Range<usize> {
    let mut row = &row[..];
    let offset = row.get_u32_le() as usize;
    offset..offset.saturating_add(row.get_u32_le() as usize)
}

/// Encodes outcomes, for the node that forwarded their requests.
#[must_use]
pub fn encode_outcomes(outcomes: &[Outcome]) -> Bytes {
    let mut bytes = vec![OUTCOMES_FORMAT];
    encode_into(&outcomes, &mut bytes);
    bytes.into()
}

/// Decodes what [`encode_outcomes`] gave.
///
/// # Errors
///
/// If the bytes are something else.
pub fn decode_outcomes(bytes: &[u8]) -> Result<Vec<Outcome>, BatchError> {
    match bytes.split_first() {
        Some((&OUTCOMES_FORMAT, encoded)) => match postcard::take_from_bytes(encoded) {
            Ok((outcomes, [])) => Ok(outcomes),
            Ok((_, rest)) => Err(BatchError::Malformed(format!(
                "{} bytes after the outcomes",
                rest.len()
            ))),
            Err(error) => Err(BatchError::Malformed(format!("outcomes: {error:?}"))),
        },
        Some((other, _)) => Err(BatchError::Malformed(format!("outcomes of format {other}"))),
        None => Err(BatchError::Truncated("outcomes")),
    }
}

impl Batch {
    /// Decodes and checks a batch. Its contents are slices of the given bytes.
    ///
    /// # Errors
    ///
    /// If the bytes are not what [`encode`] gave.
    #[allow(clippy::needless_pass_by_value)] // the contents keep them alive
    pub fn decode(bytes: Bytes) -> Result<Self, BatchError> {
        let head = Head::read(&bytes)?;
        let contents = head.all_contents(&bytes)?;
        head.check_contents(&bytes, &contents)?;

        let mut encoded = &bytes[head.requests_at()..head.contents_at()];
        // The count is not trusted yet.
        let mut requests: Vec<Request> =
            Vec::with_capacity((head.requests as usize).min(REQUESTS_PER_ENTRY_MAX));
        let mut command_before: &[u8] = &[];
        for number in 0..head.requests {
            let malformed = |error| BatchError::Malformed(format!("request {number}: {error:?}"));
            let (id, rest) = postcard::take_from_bytes(encoded).map_err(malformed)?;
            // The publishes of a stream mostly differ in nothing but id and content.
            let (command, after) = match (requests.last(), rest.strip_prefix(command_before)) {
                (Some(before), Some(after)) => (before.command.clone(), after),
                _ if head.version == MachineVersion::V1 => v1::take_command(rest).map_err(malformed)?,
                _ => postcard::take_from_bytes(rest).map_err(malformed)?,
            };
            if command.machine_version() > head.version.max(MachineVersion::FLOOR) {
                return Err(BatchError::Malformed(format!(
                    "request {number} is newer than its batch"
                )));
            }
            requests.push(Request { id, command });
            (command_before, encoded) = (&rest[..rest.len() - after.len()], after);
        }
        if !encoded.is_empty() {
            return Err(BatchError::Malformed(format!(
                "{} bytes after the requests",
                encoded.len()
            )));
        }
        let messages: usize = requests.iter().map(|request| request.command.contents()).sum();
        if messages != contents.len() {
            let problem = format!("{messages} messages with {} contents", contents.len());
            return Err(BatchError::Malformed(problem));
        }
        Ok(Self {
            at: head.at,
            requests,
            contents,
            digest: xxh3_64(&bytes),
        })
    }

    /// The entry's metadata for [`apply`](crate::StateMachine::apply).
    #[must_use]
    pub fn meta(&self, index: u64) -> Meta {
        Meta {
            index,
            at: self.at,
            digest: self.digest,
        }
    }

    /// Lengths of the contents, as [`apply`](crate::StateMachine::apply) takes them.
    #[must_use]
    pub fn content_lengths(&self) -> Vec<u32> {
        let length = |content: &Bytes| u32::try_from(content.len()).expect("its place in the table says so");
        self.contents.iter().map(length).collect()
    }

    /// For each content, the bytes before its body. 0 for a content of another layout.
    pub(crate) fn properties_lengths(&self) -> impl Iterator<Item = u32> {
        let length = |content: &Bytes| {
            let (length, rest) = content.split_first_chunk::<4>()?;
            let length = u32::from_le_bytes(*length);
            (length as usize <= rest.len()).then(|| 4 + length)
        };
        self.contents
            .iter()
            .map(move |content| length(content).unwrap_or(0))
    }
}

struct Head {
    version: MachineVersion,
    at: Timestamp,
    contents: u32,
    requests: u32,
    requests_bytes: u32,
}

impl Head {
    /// Reads the head, and checks that the table and the requests are all there.
    fn read(batch: &Bytes) -> Result<Self, BatchError> {
        let head = Self::read_alone(batch)?;
        if batch.len() < head.contents_at() {
            return Err(BatchError::Truncated("requests"));
        }
        Ok(head)
    }

    fn read_alone(mut bytes: &[u8]) -> Result<Self, BatchError> {
        let version = MachineVersion(*bytes.first().ok_or(BatchError::Truncated("head"))?).supported()?;
        if bytes.len() < HEAD_BYTES {
            return Err(BatchError::Truncated("head"));
        }
        bytes.advance(1);
        let at = Timestamp(bytes.get_u64_le());
        let contents = bytes.get_u32_le();
        let requests = bytes.get_u32_le();
        let requests_bytes = bytes.get_u32_le();
        Ok(Self {
            version,
            at,
            contents,
            requests,
            requests_bytes,
        })
    }

    fn requests_at(&self) -> usize {
        HEAD_BYTES.saturating_add((self.contents as usize).saturating_mul(PLACE_BYTES))
    }

    fn contents_at(&self) -> usize {
        self.requests_at().saturating_add(self.requests_bytes as usize)
    }

    fn content(&self, batch: &Bytes, number: u32) -> Result<Bytes, BatchError> {
        let Range { start: offset, end } = place(&batch[HEAD_BYTES..].as_chunks().0[number as usize]);
        if offset < self.contents_at() || end > batch.len() {
            return Err(BatchError::Malformed(format!(
                "content {number} is at {offset}..{end}"
            )));
        }
        Ok(batch.slice(offset..end))
    }

    fn all_contents(&self, batch: &Bytes) -> Result<Vec<Bytes>, BatchError> {
        (0..self.contents)
            .map(|number| self.content(batch, number))
            .collect()
    }

    /// Checks that the contents are contiguous and end with the batch.
    fn check_contents(&self, batch: &Bytes, contents: &[Bytes]) -> Result<(), BatchError> {
        let mut expected = self.contents_at();
        for (number, content) in contents.iter().enumerate() {
            let start = content.as_ptr() as usize - batch.as_ptr() as usize;
            // An empty slice has no meaningful address.
            if start != expected && !content.is_empty() {
                return Err(BatchError::Malformed(format!(
                    "content {number} does not follow the one before"
                )));
            }
            expected += content.len();
        }
        if expected != batch.len() {
            return Err(BatchError::Malformed(
                "its length is not that of its parts".to_owned(),
            ));
        }
        Ok(())
    }
}
