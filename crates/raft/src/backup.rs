//! The backup file: a snapshot with its contents, in the same frames that are sent to a follower.
//!
//! ```text
//! "QUORATE BACKUP 1\n"
//! for each frame:  u32 LE length | u64 LE XXH3 of the frame | SnapshotFrame (protobuf)
//! ```
//!
//! The first frame is `Begin`. The last is `End`, with the lengths and hashes of the image and of all contents.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use quorate_proto::internal as wire;
use quorate_proto::internal::snapshot_frame::Frame;
use xxhash_rust::xxh3::xxh3_64;

use crate::codec;
use crate::config::MESSAGE_BYTES_MAX;
use crate::snapshot;
use crate::state_machine::Shared;

const MAGIC: &[u8] = b"QUORATE BACKUP 1\n";
const FRAME_HEADER_BYTES: usize = 4 + 8;

/// A backup that is being read from this node's disk.
pub struct Backup {
    /// The last entry that it contains.
    pub index: u64,
    /// Estimated size of the file in bytes.
    pub estimated_bytes: u64,
    /// The file in parts. It is complete if the stream ends without an error.
    pub parts: BoxStream<'static, io::Result<Bytes>>,
}

/// Streams the snapshot on disk as a backup.
pub(crate) fn of(shared: &Shared) -> io::Result<Backup> {
    let current = snapshot::current(shared)?.ok_or_else(|| io::Error::other("there is no snapshot"))?;
    let begin = wire::SnapshotBegin {
        meta: codec::encode_snapshot_meta(&current.meta).into(),
        ..wire::SnapshotBegin::default()
    };
    let (frames, _) = snapshot::send(begin, current.snapshot);
    let frames = stream::unfold(Some(frames), |frames| async {
        let mut frames = frames?;
        let Some(frame) = frames.next().await else {
            return Some((
                Err(io::Error::other("the snapshot could not be read to its end")),
                None,
            ));
        };
        let is_last = matches!(frame.frame, Some(Frame::End(_)));
        Some((Ok(encode(&frame)), (!is_last).then_some(frames)))
    });
    let image_bytes = shared.store.snapshots.current().map_or(0, |image| image.bytes);
    Ok(Backup {
        index: current.meta.last_log_id.map_or(0, |id| id.index),
        estimated_bytes: image_bytes + shared.store.contents.live_bytes(),
        parts: stream::iter([Ok(Bytes::from_static(MAGIC))])
            .chain(frames)
            .boxed(),
    })
}

fn encode(frame: &wire::SnapshotFrame) -> Bytes {
    let frame = frame.encode_to_vec();
    let mut bytes = BytesMut::with_capacity(FRAME_HEADER_BYTES + frame.len());
    bytes.put_u32_le(u32::try_from(frame.len()).expect("a frame is far below 4 GiB"));
    bytes.put_u64_le(xxh3_64(&frame));
    bytes.put_slice(&frame);
    bytes.freeze()
}

/// Reads a backup file. Blocks on the disk. Errors are human-readable texts.
pub(crate) struct Reader {
    file: BufReader<File>,
    offset: usize,
}

impl Reader {
    /// Returns the first frame too.
    pub(crate) fn open(path: &Path) -> Result<(Self, wire::SnapshotBegin), String> {
        let file = BufReader::new(File::open(path).map_err(|error| error.to_string())?);
        let mut reader = Self { file, offset: 0 };
        if reader.take(MAGIC.len()).ok().as_deref() != Some(MAGIC) {
            return Err("it is not a file of `quorate cluster backup`, or is of a newer release".to_owned());
        }
        match reader.frame()? {
            Frame::Begin(begin) => Ok((reader, begin)),
            _ => Err(reader.damaged()),
        }
    }

    /// Reads a whole file, and checks the checksum of each frame.
    pub(crate) fn verify(path: &Path) -> Result<(), String> {
        let (mut reader, _) = Self::open(path)?;
        while !matches!(reader.frame()?, Frame::End(_)) {}
        match reader.take(1) {
            Ok(_) => Err(reader.damaged()),
            Err(_) => Ok(()),
        }
    }

    pub(crate) fn frame(&mut self) -> Result<Frame, String> {
        let mut header = self.take(FRAME_HEADER_BYTES)?;
        let (length, checksum) = (header.get_u32_le() as usize, header.get_u64_le());
        if length > MESSAGE_BYTES_MAX {
            return Err(self.damaged());
        }
        let bytes = self.take(length)?;
        let frame = (xxh3_64(&bytes) == checksum).then(|| wire::SnapshotFrame::decode(bytes).ok()?.frame);
        frame.flatten().ok_or_else(|| self.damaged())
    }

    fn take(&mut self, count: usize) -> Result<Bytes, String> {
        let mut bytes = vec![0; count];
        self.file
            .read_exact(&mut bytes)
            .map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof => {
                    "the file is truncated; copy it again, or use another backup".to_owned()
                }
                _ => error.to_string(),
            })?;
        self.offset += count;
        Ok(bytes.into())
    }

    fn damaged(&self) -> String {
        format!(
            "the file is damaged before byte {}; copy it again, or use another backup",
            self.offset
        )
    }
}
