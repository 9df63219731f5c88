//! The backup file: a snapshot with its contents, in the same frames that are sent to a follower.
//!
//! ```text
//! "QUORATE BACKUP 1\n"
//! for each frame:  u32 LE length | u64 LE XXH3 of the frame | SnapshotFrame (protobuf)
//! ```
//!
//! The first frame is `Begin`. The last is `End`, with the lengths and hashes of the image and of all contents.
//!
//! The file of a cluster with placements begins with `QUORATE BACKUP 2`, and has such a section of frames for each
//! shard, and then the root's. The envelope in `Begin` names the shard.

use std::collections::BTreeMap;
use std::fs::File;
use std::future::ready;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use quorate_core::ids::{MessageId, ShardId};
use quorate_core::stream::Chunk;
use quorate_proto::internal as wire;
use quorate_proto::internal::snapshot_frame::Frame;
use quorate_storage::{Content, LiveContent};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::MESSAGE_BYTES_MAX;
use crate::machine::state_machine::Shared;
use crate::snapshot;
use crate::store::codec;

const MAGIC: &[u8] = b"QUORATE BACKUP 1\n";
const MAGIC_WITH_SHARDS: &[u8] = b"QUORATE BACKUP 2\n";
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

/// What a backup holds of one Raft group.
#[derive(Clone, Debug)]
pub struct BackupSection {
    /// The root or a shard.
    pub shard: ShardId,
    /// Of its last entry.
    pub index: u64,
    /// The wall time of that entry.
    pub at: jiff::Timestamp,
    /// In any state.
    pub messages: u64,
    /// The shards that the root has, and the file lacks. Empty for a shard.
    pub lacks: Vec<ShardId>,
}

impl Backup {
    /// Reads a whole file as a restore does, but writes nothing: it checks all checksums, builds each group's state, and finds
    /// the content of every message. Blocks on `file`.
    ///
    /// # Errors
    ///
    /// With the problem as a text.
    pub fn verify(file: Box<dyn Read + Send>) -> Result<Vec<BackupSection>, String> {
        let (mut reader, mut sections) = (Reader::new(file)?, Vec::<BackupSection>::new());
        while sections.last().is_none_or(|it| it.shard != ShardId::ROOT) {
            let (shard, begin) = reader.begin()?;
            let meta = codec::decode_snapshot_meta(&begin.meta).map_err(|error| error.to_string())?;
            let state = snapshot::read_backup(|| reader.next_in_section(), shard, |_| Ok(()));
            let state = state.map_err(|error| reader.problem.take().unwrap_or(error.to_string()))?;
            let counts = state.totals().counts;
            let ready = state.placements().shards.iter().filter(|(_, it)| it.is_ready);
            let lacks = ready
                .map(|(id, _)| *id)
                .filter(|id| sections.iter().all(|it| it.shard != *id));
            sections.push(BackupSection {
                shard,
                index: meta.last_log_id.map_or(0, |id| id.index),
                at: crate::recovery::wall_time(&state).map_err(|error| error.to_string())?,
                messages: counts.ready + counts.delayed + counts.leased + counts.dead,
                lacks: lacks.collect(),
            });
        }
        reader.take(1).map_or(Ok(sections), |_| Err(reader.damaged()))
    }

    /// The parts of a file that has these backups of the shards and the root, each as its [`parts`](Self::parts).
    pub fn join(
        backups: BoxStream<'static, io::Result<BoxStream<'static, io::Result<Bytes>>>>,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let sections = backups.map_ok(|parts| parts.try_skip_while(|part| ready(Ok(part == MAGIC))));
        let magic = stream::iter([Ok(Bytes::from_static(MAGIC_WITH_SHARDS))]);
        magic.chain(sections.try_flatten()).boxed()
    }
}

/// The messages that were removed before a backup began. The volumes may still have their contents. By default, there are none.
#[derive(Default)]
pub(crate) struct Removed {
    /// Of the entries up to this index, only `live` has contents that a message refers to.
    index: Option<u64>,
    live: Vec<LiveContent>,
    /// The blocks whose first messages were trimmed, by their contents.
    trimmed: BTreeMap<MessageId, Chunk>,
}

impl Removed {
    /// Visits every message of the state, which must not be newer than the snapshot of the backup.
    pub(crate) fn of(shared: &Shared) -> Self {
        let (state, trimmed) = {
            let broker = shared.broker.read();
            (broker.snapshot(), broker.oldest_blocks().collect())
        };
        Self {
            index: Some(state.index()),
            live: snapshot::sorted_contents(&state),
            trimmed,
        }
    }

    /// A content without what was removed of it. None if that is all.
    pub(crate) fn rest_of(&self, Content { index, number, bytes }: Content) -> Option<Bytes> {
        let id_of = |(index, number, _): &LiveContent| (*index, *number);
        if Some(index) <= self.index {
            // Discarded: its place is not needed.
            self.live.binary_search_by_key(&(index, number), id_of).ok()?;
        }
        Some(match self.trimmed.get(&MessageId { index, number }) {
            Some(block) => block.erase_trimmed(bytes),
            None => bytes,
        })
    }
}

/// Streams the snapshot on disk as a backup.
pub(crate) fn of(shared: &Shared, shard: ShardId, removed: Removed) -> io::Result<Backup> {
    let current = snapshot::current(shared)?.ok_or_else(|| io::Error::other("there is no snapshot"))?;
    let begin = wire::SnapshotBegin {
        meta: codec::encode_snapshot_meta(&current.meta).into(),
        envelope: (shard != ShardId::ROOT).then(|| wire::Envelope {
            shard: shard.0.into(),
            ..wire::Envelope::default()
        }),
        ..wire::SnapshotBegin::default()
    };
    let (frames, _) = snapshot::send(begin, current.snapshot, removed);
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
    file: BufReader<Box<dyn Read + Send>>,
    offset: usize,
    has_ended: bool,
    /// Why [`next_in_section`](Self::next_in_section) has ended early.
    problem: Option<String>,
}

impl Reader {
    /// Opens the section of one Raft group, and returns its first frame too.
    pub(crate) fn open(path: &Path, shard: ShardId) -> Result<(Self, wire::SnapshotBegin), String> {
        let mut reader = Self::of_file(path)?;
        loop {
            match reader.begin()? {
                (found, begin) if found == shard => return Ok((reader, begin)),
                _ => reader.skip_section()?,
            }
        }
    }

    /// Reads a whole file, and checks the checksum of each frame. Returns its shards.
    pub(crate) fn verify(path: &Path) -> Result<Vec<ShardId>, String> {
        let (mut reader, mut shards) = (Self::of_file(path)?, Vec::new());
        loop {
            let (shard, _) = reader.begin()?;
            reader.skip_section()?;
            if shard == ShardId::ROOT {
                return reader.take(1).map_or(Ok(shards), |_| Err(reader.damaged()));
            }
            shards.push(shard);
        }
    }

    fn of_file(path: &Path) -> Result<Self, String> {
        Self::new(Box::new(File::open(path).map_err(|error| error.to_string())?))
    }

    fn new(file: Box<dyn Read + Send>) -> Result<Self, String> {
        let mut reader = Self {
            file: BufReader::new(file),
            problem: None,
            offset: 0,
            has_ended: false,
        };
        if !matches!(reader.take(MAGIC.len()).as_deref(), Ok(MAGIC | MAGIC_WITH_SHARDS)) {
            return Err(
                "it is not a file of `quorate cluster backup`, or is compressed, or of a newer release"
                    .to_owned(),
            );
        }
        Ok(reader)
    }

    fn begin(&mut self) -> Result<(ShardId, wire::SnapshotBegin), String> {
        let Frame::Begin(begin) = self.frame()? else {
            return Err(self.damaged());
        };
        self.has_ended = false;
        let shard = begin.envelope.as_ref().map_or(0, |envelope| envelope.shard);
        Ok((ShardId(shard.try_into().map_err(|_| self.damaged())?), begin))
    }

    fn skip_section(&mut self) -> Result<(), String> {
        while !matches!(self.frame()?, Frame::End(_)) {}
        Ok(())
    }

    /// None after the section's last frame, and after an error.
    pub(crate) fn next_in_section(&mut self) -> Option<Frame> {
        let frame = (!self.has_ended).then(|| self.frame())?;
        let frame = frame.map_err(|problem| self.problem = Some(problem)).ok();
        self.has_ended = matches!(frame, None | Some(Frame::End(_)));
        frame
    }

    fn frame(&mut self) -> Result<Frame, String> {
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
