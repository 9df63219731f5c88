//! Builds, sends, receives and installs snapshots: the state at one index, and the contents that it refers
//! to.
//!
//! A snapshot has two parts. The image of the broker is stored separately and referenced by a pointer in the
//! log's database. The contents of its messages are copied out of the log, or kept with their log segment, so
//! that the log can be purged. The order of steps makes a crash at any point harmless:
//!
//! - *build*: flush the log past the index; copy and flush the live contents that no earlier snapshot has
//!   copied; write the image; let the observer persist its derived data; set the pointer. Only then reclaim
//!   the space of contents that the image does not refer to.
//! - *receive*: write the image, and the contents that are not here already (see `held`), checking lengths and
//!   hashes; let the observer persist its derived data; set the pointer; replace the state. Only then reclaim
//!   the space of contents that the image does not refer to, or that were sent again.
//!
//! A crash can leave unreferenced contents, but never a dangling reference. Unreferenced contents are deleted
//! with their volume, like those of removed messages.
//!
//! Contents dropped between two snapshots stay until the later one is durable, because a restart begins at
//! the earlier image, which still refers to them.
//!
//! | file | purpose |
//! |---|---|
//! | `backup` | the backup file |
//! | `compaction` | decides when to write a snapshot and how much log to purge |
//! | `duty_cycle` | paces the writing of a snapshot |

pub(crate) mod backup;
pub(crate) mod compaction;
pub(crate) mod duty_cycle;
mod held;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::RaftSnapshotBuilder;
use quorate_core::ids::{ShardId, Timestamp};
use quorate_core::{StateMachine, batch};
use quorate_proto::internal as wire;
use quorate_storage::{LiveContent, SnapshotInfo, SnapshotWriter, StorageError, Store};
use tokio::sync::{OwnedMutexGuard, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use xxhash_rust::xxh3::Xxh3;

pub(crate) use self::held::sorted_contents;
use self::held::{Id, Recorder};
use crate::environment::blocking;
use crate::machine::history;
use crate::machine::state_machine::Shared;
use crate::members::identity::Identity;
use crate::members::membership::Membership;
use crate::network::convert;
use crate::network::groups::Frames;
use crate::snapshot::backup::Removed;
use crate::snapshot::duty_cycle::DutyCycle;
use crate::store::codec;
use crate::store::log_store::entry_of;
use crate::types::{Batch, Snapshot, SnapshotMeta, TypeConfig, Vote};

/// What openraft passes around as a snapshot: a handle.
pub enum SnapshotData {
    /// A stored image that is the store's current snapshot, or was until recently.
    Stored(Arc<Store>, SnapshotInfo),
    /// A snapshot that is fully received, written and restored, but whose pointer is not set yet.
    Received(Box<Received>),
}

/// See [`SnapshotData::Received`].
pub struct Received {
    broker: StateMachine,
    writer: SnapshotWriter,
    keep: Keep,
}

/// The stored contents that a received snapshot needs.
enum Keep {
    /// All were sent, and are in this volume and newer ones.
    VolumesFrom(u64),
    /// In ascending order.
    These(Vec<LiveContent>),
}

/// What the receiver of a snapshot knows from its first frame.
#[derive(Clone, Copy)]
struct Transfer {
    cluster: [u8; 16],
    index: u64,
    /// The first content that is sent. None from a sender that cannot leave any out.
    from: Option<Id>,
}

// ------------------------------------------------------------------ contents

/// The contents that a state refers to, sorted by id.
fn live_contents(view: &quorate_core::Snapshot, duty: &mut DutyCycle<'_>) -> Vec<LiveContent> {
    const STEP: usize = 1024;
    let mut live = Vec::with_capacity(view.message_count());
    for (id, len) in view.contents() {
        live.push((id.index, id.number, len));
        if live.len() % STEP == 0 {
            duty.step(0);
        }
    }
    // Those of one queue are mostly in order, which this sort makes use of.
    live.sort();
    live.dedup();
    live
}

/// Preserves the contents of entries after `covered` for when the log is purged, by keeping some log segments
/// and copying from the others.
fn save_contents(
    store: &Store,
    live: &[LiveContent],
    covered: u64,
    duty: &mut DutyCycle<'_>,
) -> io::Result<()> {
    const READ_BYTES: usize = 4 << 20;
    /// Larger entries are read one by one. Those between the blocks of a stream are dead, and as large as the blocks together.
    const READ_AHEAD_ENTRY_BYTES_MAX: usize = 64 << 10;
    let later = &live[live.partition_point(|(index, ..)| *index <= covered)..];
    let ids = store.contents.keep(&store.log, later).map_err(io::Error::other)?;
    let mut records = Vec::new().into_iter();
    let mut entry: Option<(u64, Bytes)> = None;
    let mut failed = None;
    let mut found = ids.iter().map_while(|&(index, number, _)| {
        let content = (|| {
            while entry.as_ref().is_none_or(|(at, _)| *at < index) {
                let record = match records.next() {
                    Some(record) => record,
                    None => {
                        let is_large = |(_, bytes): &(u64, Bytes)| bytes.len() > READ_AHEAD_ENTRY_BYTES_MAX;
                        let end = if entry.as_ref().is_some_and(is_large) {
                            index + 1
                        } else {
                            u64::MAX
                        };
                        records = store
                            .log
                            .read(index, end, READ_BYTES)
                            .map_err(io::Error::other)?
                            .into_iter();
                        records.next().ok_or_else(|| missing(index))?
                    }
                };
                if record.index >= index {
                    let EntryPayload::Normal(Batch(bytes)) = entry_of(&record)?.payload else {
                        return Err(missing(index));
                    };
                    entry = Some((record.index, bytes));
                }
            }
            match &entry {
                Some((at, bytes)) if *at == index => batch::content(bytes, number).map_err(io::Error::other),
                _ => Err(missing(index)),
            }
        })();
        match content {
            Ok(content) => {
                duty.step(content.len());
                Some((index, number, content))
            }
            Err(error) => {
                failed = Some(error);
                None
            }
        }
    });
    store.contents.put_all(&mut found).map_err(io::Error::other)?;
    drop(found);
    match failed {
        Some(error) => Err(error),
        None => store.contents.flush().map_err(io::Error::other),
    }
}

fn missing(index: u64) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("entry {index} holds contents and is not in the log"),
    )
}

// -------------------------------------------------------------------- building

/// Writes one snapshot in the background.
pub struct Builder {
    shared: Arc<Shared>,
    work: Option<View>,
}

/// The state at one index, with its cluster time and metadata.
pub(crate) struct View {
    pub(crate) state: quorate_core::Snapshot,
    pub(crate) at: Timestamp,
    pub(crate) content_bytes: u64,
    pub(crate) meta: SnapshotMeta,
}

impl Builder {
    pub(crate) fn new(shared: Arc<Shared>, view: View) -> Self {
        Self {
            shared,
            work: Some(view),
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let shared = Arc::clone(&self.shared);
        let view = self
            .work
            .take()
            .ok_or_else(|| io::Error::other("the snapshot builder was already used"))?;
        blocking::run(&self.shared.store.log, move || build(&shared, view)).await?
    }
}

fn build(shared: &Shared, view: View) -> io::Result<Snapshot> {
    let View {
        state,
        at,
        content_bytes,
        meta,
    } = view;
    let _maintenance = shared.maintenance.lock();
    let store = &shared.store;
    let index = meta.last_log_id.map_or(0, |id| id.index);
    let covered = shared.snapshot_index.load(Ordering::Acquire);
    if let Some(newer) = current(shared)?.filter(|newer| newer.meta.last_log_id >= meta.last_log_id) {
        return Ok(newer);
    }

    let started = std::time::Instant::now();
    store.log.flush().map_err(io::Error::other)?;
    let mut duty = DutyCycle::new(store, index);
    let live = live_contents(&state, &mut duty);
    save_contents(store, &live, covered, &mut duty)?;
    let mut writer = store.snapshots.create().map_err(io::Error::other)?;
    state
        .write(&mut |piece: &[u8]| {
            duty.step(piece.len());
            writer.write(piece)
        })
        .map_err(io::Error::other)?;
    shared.let_keep(index);
    let info = writer
        .finish(codec::encode_snapshot_meta(&meta).into())
        .map_err(io::Error::other)?;
    shared.snapshot_index.store(index, Ordering::Release);
    shared.snapshot_at.store(at.0, Ordering::Release);
    shared
        .snapshot_content_bytes
        .store(content_bytes, Ordering::Release);
    tracing::info!(index, bytes = info.bytes, took = ?started.elapsed(), "snapshot written");

    // One call does a limited part. Without new entries no later snapshot would do the rest.
    while let dropped @ 1.. = (store.contents.retain(&live, index)).map_err(io::Error::other)? {
        tracing::info!(index, volumes = dropped, "contents dropped");
        if store.log.last_index() > Some(index) {
            break;
        }
    }
    Ok(Snapshot {
        meta,
        snapshot: SnapshotData::Stored(Arc::clone(store), info),
    })
}

/// The snapshot on disk.
pub(crate) fn current(shared: &Shared) -> io::Result<Option<Snapshot>> {
    let Some(current) = shared.store.snapshots.current() else {
        return Ok(None);
    };
    let meta = codec::decode_snapshot_meta(&current.meta)?;
    Ok(Some(Snapshot {
        meta,
        snapshot: SnapshotData::Stored(Arc::clone(&shared.store), current),
    }))
}

// ------------------------------------------------------------------ installing

/// Makes a snapshot the state: the stored one after a start, or a received one.
pub(crate) fn install(shared: &Arc<Shared>, meta: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
    let _maintenance = shared.maintenance.lock();
    let index = meta.last_log_id.map_or(0, |id| id.index);
    // The next start will not replay the entries applied so far, so the observer must persist their events.
    let let_keep = || shared.let_keep(shared.applied().map_or(0, |id| id.index));
    let (broker, received, keep) = match data {
        SnapshotData::Stored(store, info) if Arc::ptr_eq(&store, &shared.store) => {
            (restore(&store, &info, None)?, false, None)
        }
        SnapshotData::Stored(elsewhere, info) => {
            let mut writer = shared.store.snapshots.create().map_err(io::Error::other)?;
            let broker = restore(&elsewhere, &info, Some(&mut writer))?;
            let_keep();
            writer
                .finish(codec::encode_snapshot_meta(meta).into())
                .map_err(io::Error::other)?;
            (broker, true, None)
        }
        SnapshotData::Received(received) => {
            let Received { broker, writer, keep } = *received;
            let_keep();
            writer
                .finish(codec::encode_snapshot_meta(meta).into())
                .map_err(io::Error::other)?;
            (broker, true, Some(keep))
        }
    };
    shared.replace(broker, meta);
    tracing::info!(index, received, "state restored from a snapshot");

    let dropped = match keep {
        Some(Keep::VolumesFrom(volume)) => shared.store.contents.drop_before(volume),
        Some(Keep::These(live)) => shared.store.contents.retain(&live, index),
        None => return Ok(()),
    };
    let volumes = dropped.map_err(io::Error::other)?;
    tracing::info!(index, volumes, "older contents dropped");
    Ok(())
}

fn restore(
    store: &Store,
    info: &SnapshotInfo,
    mut copy: Option<&mut SnapshotWriter>,
) -> io::Result<StateMachine> {
    let pieces = store
        .snapshots
        .read(info)
        .map_err(io::Error::other)?
        .map(|piece| {
            let piece = piece?;
            if let Some(writer) = copy.as_deref_mut() {
                writer.write(&piece)?;
            }
            Ok::<Bytes, StorageError>(piece)
        });
    StateMachine::restore(pieces).map_err(io::Error::other)
}

// --------------------------------------------------------------------- sending

/// Bytes of image or contents in one frame, unless one content is larger.
const FRAME_BYTES: usize = 1 << 20;
/// Frames read ahead of the network.
const FRAMES_AHEAD: usize = 4;

/// Streams the frames of a snapshot with backpressure. Also returns a counter that advances with each frame
/// and closes after the last. A backup leaves out what is `removed`.
pub(crate) fn send(
    begin: wire::SnapshotBegin,
    data: SnapshotData,
    removed: Removed,
) -> (ReceiverStream<wire::SnapshotFrame>, watch::Receiver<u64>) {
    let (frames, stream) = mpsc::channel(FRAMES_AHEAD);
    let (moved, progress) = watch::channel(0);
    let SnapshotData::Stored(store, info) = data else {
        return (ReceiverStream::new(stream), progress);
    };
    if store.log.blocks() {
        tokio::task::spawn_blocking(move || {
            send_all(begin, &store, &info, &removed, &mut |frame| {
                moved.send_modify(|count| *count += 1);
                frames.blocking_send(frame).is_ok()
            });
        });
    } else {
        // A simulation has no thread that could block on the channel, so all frames are read at once.
        let mut all = Vec::new();
        send_all(begin, &store, &info, &removed, &mut |frame| {
            all.push(frame);
            true
        });
        tokio::spawn(async move {
            for frame in all {
                moved.send_modify(|count| *count += 1);
                if frames.send(frame).await.is_err() {
                    return;
                }
            }
        });
    }
    (ReceiverStream::new(stream), progress)
}

/// Sends a frame. Returns false once the receiver is gone.
type Put<'a> = &'a mut dyn FnMut(wire::SnapshotFrame) -> bool;

fn send_all(begin: wire::SnapshotBegin, store: &Store, info: &SnapshotInfo, removed: &Removed, put: Put<'_>) {
    if let Err(error) = read_all(begin, store, info, removed, put) {
        // The stream ends early, and the receiver refuses what it has.
        tracing::warn!(%error, "read a snapshot to send it");
    }
}

fn read_all(
    begin: wire::SnapshotBegin,
    store: &Store,
    info: &SnapshotInfo,
    removed: &Removed,
    put: Put<'_>,
) -> io::Result<()> {
    use wire::snapshot_frame::Frame;
    let meta = codec::decode_snapshot_meta(&begin.meta)?;
    let index = meta.last_log_id.map_or(0, |id| id.index);
    let from = begin.contents_from.map(|id| (id.index, id.number));
    let frame_of = |contents, checksums: &Checksums| {
        let hash = from.map(|_| checksums.contents.digest());
        Frame::Contents(wire::SnapshotContents { contents, hash })
    };
    let mut put = |frame| put(wire::SnapshotFrame { frame: Some(frame) });
    if !put(Frame::Begin(begin)) {
        return Ok(());
    }

    // Start the iterator before opening the image. If the image is still current then, none of its contents
    // has been dropped, and the iterator keeps them until it is done.
    let stored = store.contents.range(from.unwrap_or_default());
    let mut checksums = Checksums::default();
    let mut image = Vec::with_capacity(FRAME_BYTES);
    for piece in store.snapshots.read(info).map_err(io::Error::other)? {
        image.extend_from_slice(&piece.map_err(io::Error::other)?);
        if image.len() >= FRAME_BYTES {
            let image = Bytes::from(std::mem::replace(&mut image, Vec::with_capacity(FRAME_BYTES)));
            checksums.image(&image);
            if !put(Frame::Image(image)) {
                return Ok(());
            }
        }
    }
    let image = Bytes::from(image);
    checksums.image(&image);
    if !put(Frame::Image(image)) {
        return Ok(());
    }

    // Send the stored contents up to the index. Some may be unreferenced; the receiver drops those with their
    // volume, as this node does.
    let mut contents = Vec::new();
    let mut bytes = 0;
    for content in stored {
        let content = content.map_err(io::Error::other)?;
        if content.index > index {
            break;
        }
        let (index, number) = (content.index, content.number);
        let Some(kept) = removed.rest_of(content) else {
            continue;
        };
        let content = wire::Content {
            index,
            number,
            bytes: kept,
        };
        checksums.content(&content);
        bytes += content.bytes.len();
        contents.push(content);
        if bytes >= FRAME_BYTES {
            bytes = 0;
            if !put(frame_of(std::mem::take(&mut contents), &checksums)) {
                return Ok(());
            }
        }
    }
    if !contents.is_empty() && !put(frame_of(contents, &checksums)) {
        return Ok(());
    }
    put(Frame::End(checksums.end()));
    Ok(())
}

/// Lengths and hashes of what went over the wire.
#[derive(Default)]
struct Checksums {
    image_bytes: u64,
    image: Xxh3,
    content_count: u64,
    contents: Xxh3,
}

impl Checksums {
    fn image(&mut self, piece: &[u8]) {
        self.image_bytes += piece.len() as u64;
        self.image.update(piece);
    }

    fn content(&mut self, content: &wire::Content) {
        self.content_count += 1;
        self.contents.update(&content.index.to_le_bytes());
        self.contents.update(&content.number.to_le_bytes());
        self.contents.update(&(content.bytes.len() as u64).to_le_bytes());
        self.contents.update(&content.bytes);
    }

    fn end(&self) -> wire::SnapshotEnd {
        wire::SnapshotEnd {
            image_bytes: self.image_bytes,
            image_hash: self.image.digest(),
            content_count: self.content_count,
            content_hash: self.contents.digest(),
        }
    }
}

// ------------------------------------------------------------------- receiving

/// Takes snapshots from a leader, one at a time.
#[derive(Clone)]
pub(crate) struct Receiver {
    shared: Arc<Shared>,
    busy: Arc<tokio::sync::Mutex<()>>,
    stall: std::time::Duration,
    /// The last transfer has left out a content that is not here.
    needs_all: Arc<AtomicBool>,
}

impl Receiver {
    pub(crate) fn new(shared: Arc<Shared>, stall: std::time::Duration) -> Self {
        Self {
            shared,
            busy: Arc::default(),
            stall,
            needs_all: Arc::default(),
        }
    }

    /// The first content that this node needs of a snapshot at `index`.
    pub(crate) async fn first_needed(&self, identity: &Identity, index: u64) -> Result<Id, Status> {
        // An interrupted transfer records its progress when it ends.
        let _idle = self.lock()?;
        if self.needs_all.load(Ordering::Acquire) {
            return Ok((0, 0));
        }
        self.first_not_held(cluster_of(identity), index).await
    }

    async fn first_not_held(&self, cluster: [u8; 16], index: u64) -> Result<Id, Status> {
        let shared = Arc::clone(&self.shared);
        let first = blocking::run(&self.shared.store.log, move || {
            held::first_needed(&shared, cluster, index)
        });
        Ok(first.await.map_err(io::Error::from)?)
    }

    fn lock(&self) -> Result<OwnedMutexGuard<()>, Status> {
        let guard = Arc::clone(&self.busy).try_lock_owned();
        guard.map_err(|_| Status::unavailable("another snapshot is being received"))
    }

    /// Receives, checks and installs one snapshot. Returns this node's vote.
    pub(crate) async fn receive(
        &self,
        membership: &Membership,
        mut frames: Frames<wire::SnapshotFrame>,
    ) -> Result<Vote, Status> {
        use wire::snapshot_frame::Frame;
        let Membership { identity, raft, .. } = membership;
        let Some(Frame::Begin(begin)) = self.next(&mut frames).await? else {
            return Err(Status::invalid_argument(
                "a snapshot must begin with its metadata",
            ));
        };
        identity.admit(begin.envelope.as_ref()).await?;
        let vote = convert::vote_back(begin.vote.as_ref())?;
        let meta = codec::decode_snapshot_meta(&begin.meta)?;
        let Some(last) = meta.last_log_id else {
            return Err(Status::invalid_argument("the snapshot has no last log id"));
        };
        if last.leader_id > vote.leader_id {
            return Err(Status::invalid_argument(
                "the snapshot is newer than its sender's vote",
            ));
        }
        history::check(&self.shared, &begin.leaderships, &vote, std::iter::once(last))?;
        let one_at_a_time = Arc::new(self.lock()?);
        let transfer = Transfer {
            cluster: cluster_of(identity),
            index: last.index,
            from: begin.contents_from.map(|id| (id.index, id.number)),
        };
        if transfer.from > Some(self.first_not_held(transfer.cluster, last.index).await?) {
            return Err(Status::aborted(
                "this node's contents have changed since it was asked",
            ));
        }

        let received = if self.shared.store.log.blocks() {
            self.store_as_they_come(&mut frames, transfer, Arc::clone(&one_at_a_time))
                .await?
        } else {
            self.store_at_once(&mut frames, transfer).await?
        };
        let lacks_content = matches!(&received, Err(error) if error.kind() == io::ErrorKind::NotFound);
        self.needs_all.store(lacks_content, Ordering::Release);
        let received = received.map_err(|error| {
            tracing::warn!(%error, index = last.index, "a snapshot was received and not accepted");
            Status::data_loss(error.to_string())
        })?;
        membership.wait_for_root(received.broker.begun_revision()).await?;
        let data = SnapshotData::Received(Box::new(received));
        let response = raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot: data })
            .await
            .map_err(|error| Status::unavailable(format!("this node has stopped: {error}")))?;
        Ok(response.vote)
    }

    /// Hands frames to a thread that writes them. That outlasts an interrupted call, and so keeps the lock.
    async fn store_as_they_come(
        &self,
        frames: &mut Frames<wire::SnapshotFrame>,
        transfer: Transfer,
        lock: Arc<OwnedMutexGuard<()>>,
    ) -> Result<io::Result<Received>, Status> {
        let (pieces, mut work) = mpsc::channel(FRAMES_AHEAD);
        let shared = Arc::clone(&self.shared);
        let stored = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            store_all(&shared, transfer, || work.blocking_recv())
        });
        loop {
            let frame = self.next_before_end(frames).await?;
            let ended = matches!(frame, wire::snapshot_frame::Frame::End(_));
            if pieces.send(frame).await.is_err() || ended {
                break;
            }
        }
        drop(pieces);
        stored.await.map_err(|error| Status::internal(error.to_string()))
    }

    /// Gathers frames, and writes them without blocking, also those of an interrupted transfer.
    async fn store_at_once(
        &self,
        frames: &mut Frames<wire::SnapshotFrame>,
        transfer: Transfer,
    ) -> Result<io::Result<Received>, Status> {
        let (mut all, mut gathered) = (Vec::new(), Ok(()));
        while gathered.is_ok() && !matches!(all.last(), Some(wire::snapshot_frame::Frame::End(_))) {
            gathered = self.next_before_end(frames).await.map(|frame| all.push(frame));
        }
        let mut all = all.into_iter();
        let stored = store_all(&self.shared, transfer, || all.next());
        gathered.map(|()| stored)
    }

    async fn next_before_end(
        &self,
        frames: &mut Frames<wire::SnapshotFrame>,
    ) -> Result<wire::snapshot_frame::Frame, Status> {
        let frame = self.next(frames).await?;
        frame.ok_or_else(|| Status::invalid_argument("the snapshot is truncated"))
    }

    async fn next(
        &self,
        frames: &mut Frames<wire::SnapshotFrame>,
    ) -> Result<Option<wire::snapshot_frame::Frame>, Status> {
        let frame = tokio::time::timeout(self.stall, futures_util::TryStreamExt::try_next(frames))
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the next snapshot frame"))??;
        Ok(frame.and_then(|frame| frame.frame))
    }
}

/// Makes the frames after a `Begin` the state of a node that does not run yet, and stores their contents. The image is not
/// kept, so the data counts only from the next snapshot on.
pub(crate) fn import(
    shared: &Shared,
    shard: ShardId,
    meta: &SnapshotMeta,
    next: impl FnMut() -> Option<wire::snapshot_frame::Frame>,
) -> io::Result<()> {
    let store = &shared.store;
    let volume = store.contents.begin_volume().map_err(io::Error::other)?;
    let broker = read_backup(next, shard, |contents| store_contents(store, contents))?;
    store.contents.flush().map_err(io::Error::other)?;
    store.contents.drop_before(volume).map_err(io::Error::other)?;
    let messages = broker.totals().queued() + broker.totals().streamed;
    tracing::info!(%shard, messages, "restored every message of the backup, each with its body");
    shared.replace(broker, meta);
    Ok(())
}

/// Builds the state of one section of a backup, and passes its contents on. Fails if a message of that state lacks its content.
pub(crate) fn read_backup(
    next: impl FnMut() -> Option<wire::snapshot_frame::Frame>,
    shard: ShardId,
    mut store: impl FnMut(Vec<wire::Content>) -> io::Result<()>,
) -> io::Result<StateMachine> {
    let mut stored = Vec::new();
    let note = |contents: Vec<wire::Content>| {
        stored.extend(contents.iter().map(|content| (content.index, content.number)));
        store(contents)
    };
    let state = read_frames(next, |_| Ok(()), note)?;
    stored.sort_unstable();
    let view = state.snapshot();
    let missing = view
        .contents()
        .find(|(id, _)| stored.binary_search(&(id.index, id.number)).is_err());
    match missing {
        None => Ok(state),
        Some((id, _)) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "the content of message {} is missing; use another backup",
                id.in_shard(shard)
            ),
        )),
    }
}

/// Writes frames as they come, and builds the state that they describe.
fn store_all(
    shared: &Shared,
    Transfer { cluster, index, from }: Transfer,
    next: impl FnMut() -> Option<wire::snapshot_frame::Frame>,
) -> io::Result<Received> {
    let (store, mut recorder) = (&shared.store, Recorder::new(shared, cluster, index));
    let volume = store.contents.begin_volume().map_err(io::Error::other)?;
    let mut writer = store.snapshots.create().map_err(io::Error::other)?;
    let broker = read_frames(
        next,
        |piece| writer.write(piece),
        |contents| match from {
            Some(_) => recorder.store(contents),
            None => store_contents(store, contents),
        },
    );
    recorder.record()?;
    let broker = broker?;
    store.contents.flush().map_err(io::Error::other)?;
    let keep = match from.unwrap_or_default() {
        (0, 0) => Keep::VolumesFrom(volume),
        from => Keep::These(held::check(shared, &broker, from)?),
    };
    Ok(Received { broker, writer, keep })
}

fn cluster_of(identity: &Identity) -> [u8; 16] {
    identity.cluster().map_or_default(|id| id.0)
}

fn store_contents(store: &Store, contents: Vec<wire::Content>) -> io::Result<()> {
    let mut items = contents.into_iter().map(|it| (it.index, it.number, it.bytes));
    store
        .contents
        .put_all(&mut items)
        .map(drop)
        .map_err(io::Error::other)
}

/// Builds the state from the frames after a `Begin`, passes their parts on, and checks their lengths and hashes.
pub(crate) fn read_frames(
    mut next: impl FnMut() -> Option<wire::snapshot_frame::Frame>,
    mut put_image: impl FnMut(&[u8]) -> Result<(), StorageError>,
    mut put_contents: impl FnMut(Vec<wire::Content>) -> io::Result<()>,
) -> io::Result<StateMachine> {
    use wire::snapshot_frame::Frame;
    let mut checksums = Checksums::default();
    let mut end = None;
    let mut take_contents = |frame, checksums: &mut Checksums| -> io::Result<()> {
        match frame {
            Frame::Contents(contents) => {
                contents
                    .contents
                    .iter()
                    .for_each(|content| checksums.content(content));
                match contents
                    .hash
                    .is_none_or(|hash| hash == checksums.contents.digest())
                {
                    true => put_contents(contents.contents),
                    false => Err(mismatch()),
                }
            }
            Frame::End(sent) => {
                end = Some(sent);
                Ok(())
            }
            Frame::Begin(_) | Frame::Image(_) => Err(io::Error::other("a snapshot frame is out of order")),
        }
    };

    // The image comes first; the broker is built out of it while it is written.
    let mut after = None;
    let pieces = std::iter::from_fn(|| match next() {
        Some(Frame::Image(piece)) => {
            checksums.image(&piece);
            Some(put_image(&piece).map(|()| piece))
        }
        other => {
            after = other;
            None
        }
    });
    let broker = StateMachine::restore(pieces).map_err(io::Error::other)?;
    if let Some(frame) = after {
        take_contents(frame, &mut checksums)?;
    }
    while let Some(frame) = next() {
        take_contents(frame, &mut checksums)?;
    }
    if end.as_ref() != Some(&checksums.end()) {
        return Err(mismatch());
    }
    Ok(broker)
}

fn mismatch() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the snapshot does not match its lengths and checksums",
    )
}
