//! Reads a page of a stream or a history from the group that has it. Readers, browses and replays all use this.
//!
//! Every applied state has the same message at each offset, so a page may come from a state that lags. The root's streams are
//! read on any node, and a shard's on its leader.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::StateMachine;
use quorate_core::ids::{MessageId, Millis, QueueId, QueueName, ShardId, Timestamp, UserName};
use quorate_core::limits::BLOCK_BYTES_MAX;
use quorate_core::outcome::Rejection;
use quorate_core::stream::{Backlog, Chunk, Details, Extent, KeptMessage, Slice, Start};
use quorate_raft::ContentError;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Requester;
use super::queries::QUERY_WAIT_MAX;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::wait;
use crate::net::memory::{Charge, Use};

/// A page ends with the chunk that brings it to this many bytes, so it has one block.
const PAGE_BYTES: usize = BLOCK_BYTES_MAX / 2;

/// A node of a map of headers takes about this many bytes, and is about half full.
const MAP_NODE_BYTES: usize = 544;
const HEADERS_PER_NODE: usize = 6;

/// The pause before a queue is looked for again that a group does not have, or no longer has.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A message of a stream or a history.
#[derive(Clone, Debug)]
pub struct StreamMessage {
    /// Its place in the stream.
    pub offset: u64,
    /// The id that its publish has returned.
    pub id: MessageId,
    /// Its times, which are wall times, and how it came.
    pub details: Details,
    /// As it was published.
    pub content: Content,
    /// The stored length of that.
    pub content_bytes: u32,
}

/// The stored offset of a named reader.
#[derive(Clone, Debug)]
pub struct NamedReaderInfo {
    /// Its name.
    pub name: String,
    /// The user whom the name belongs to, if it has one.
    pub owner: Option<UserName>,
    /// The reader continues here.
    pub offset: u64,
    /// When the offset last changed, in wall time.
    pub stored_at: Timestamp,
    /// A reader has the name now.
    pub is_active: bool,
    /// What it has still to read.
    pub backlog: Backlog,
}

/// What to read of one partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct StreamRead {
    pub(crate) queue: QueueId,
    pub(crate) start: Start,
    /// Without them, the read only finds its start.
    pub(crate) with_messages: bool,
    /// Whether a shard must include all that is committed. The caller sees to that in the root.
    pub(crate) is_current: bool,
    /// How long to wait at the end of a stream, if the start is an offset.
    pub(crate) wait: Millis,
    /// The page ends with the message that brings its decoded size to this many bytes. The node that asks applies it.
    #[serde(skip)]
    pub(crate) decoded_bytes_max: Option<usize>,
}

/// Messages whose offsets follow each other.
pub(crate) struct KeptPage {
    pub(crate) extent: Extent,
    /// See [`Slice::from`].
    pub(crate) from: u64,
    pub(crate) messages: Vec<StreamMessage>,
    /// Whether [`StreamRead::decoded_bytes_max`] has ended it.
    pub(crate) is_cut: bool,
    /// The memory of the messages.
    pub(crate) charge: Option<Charge>,
}

/// A slice with the contents of its chunks.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredSlice {
    slice: Slice,
    contents: Vec<Bytes>,
    #[serde(skip)]
    charge: Option<Charge>,
}

impl StreamMessage {
    fn of(kept: KeptMessage, is_copied: bool) -> Result<Self, BrokerError> {
        let content = match is_copied {
            true => Bytes::copy_from_slice(&kept.content),
            false => kept.content,
        };
        Ok(Self {
            offset: kept.offset,
            id: kept.id,
            details: kept.details,
            content: Content::decode(&content)?,
            content_bytes: content.len() as u32,
        })
    }

    /// About the memory that it takes beside its stored content.
    fn decoded_bytes(&self) -> usize {
        let headers = &self.content.headers;
        size_of::<Self>()
            + self.content.headers_bytes()
            + headers.len().div_ceil(HEADERS_PER_NODE) * MAP_NODE_BYTES
    }
}

impl StreamRead {
    pub(crate) fn page(queue: QueueId, start: Start) -> Self {
        Self {
            queue,
            start,
            with_messages: true,
            is_current: true,
            wait: Millis(0),
            decoded_bytes_max: None,
        }
    }

    pub(crate) fn seek(queue: QueueId, start: Start) -> Self {
        Self {
            with_messages: false,
            ..Self::page(queue, start)
        }
    }
}

impl Requester {
    /// Reads from a partition of a queue, and follows the queue when it moves. The caller has checked the permission.
    pub(crate) async fn read_kept(
        &self,
        name: &QueueName,
        partition: usize,
        read: StreamRead,
    ) -> Result<KeptPage, BrokerError> {
        let (shard, stored) = self
            .in_partition(name, read.queue, partition, |shard| {
                self.query_chunks(shard, read)
            })
            .await?;
        let StoredSlice {
            slice: Slice { extent, from, chunks },
            contents,
            mut charge,
        } = stored;
        let stored_bytes = contents.iter().map(Bytes::len).sum();
        if charge.is_none() && !contents.is_empty() {
            charge = Some(self.login.account().reserve(Use::Output, stored_bytes).await);
        }
        let mut kept = Vec::new();
        for (chunk, content) in chunks.iter().zip(contents) {
            let messages =
                (chunk.messages(shard, content)).map_err(|error| BrokerError::Internal(error.to_string()))?;
            kept.extend(messages.into_iter().filter(|message| message.offset >= from));
        }
        let (count, mut room) = (kept.len(), read.decoded_bytes_max.unwrap_or(usize::MAX));
        kept.retain(|message| {
            let fits = room > 0;
            room = room.saturating_sub(size_of::<StreamMessage>() + message.content.len());
            fits
        });
        // A few messages must not keep their whole block in memory.
        let kept_bytes: usize = kept.iter().map(|message| message.content.len()).sum();
        let is_copied = 2 * kept_bytes < stored_bytes;
        let messages = kept
            .into_iter()
            .map(|message| StreamMessage::of(message, is_copied));
        let messages = messages.collect::<Result<Vec<_>, _>>()?;
        if let Some(charge) = &mut charge {
            let decoded_bytes: usize = messages.iter().map(StreamMessage::decoded_bytes).sum();
            charge.set(decoded_bytes + if is_copied { kept_bytes } else { stored_bytes });
        }
        Ok(KeptPage {
            extent,
            from,
            is_cut: messages.len() < count,
            messages,
            charge,
        })
    }

    /// The messages that readers at these offsets of a partition have still to read.
    pub(crate) async fn stream_lags(
        &self,
        (name, id): (&QueueName, QueueId),
        partition: usize,
        offsets: Vec<u64>,
    ) -> Result<Vec<u64>, BrokerError> {
        let query = |shard| self.query_lags(shard, id, offsets.clone());
        Ok(self.in_partition(name, id, partition, query).await?.1)
    }

    /// The stored offsets of a stream in this node's root, by name.
    pub(crate) async fn named_readers(
        &self,
        name: &QueueName,
        id: QueueId,
    ) -> Result<Vec<NamedReaderInfo>, BrokerError> {
        let mut readers = self.groups().look_at_root(|state| {
            Vec::from_iter(state.named_readers(id).map(|(name, reader)| NamedReaderInfo {
                name: name.to_owned(),
                owner: reader.owner.as_ref().map(|owner| owner.name.clone()),
                offset: reader.offset,
                stored_at: state.wall_offset().to_wall(reader.stored_at),
                is_active: state.active_reader(reader).is_some(),
                backlog: Backlog::default(),
            }))
        });
        if !readers.is_empty() {
            let offsets = Vec::from_iter(readers.iter().map(|reader| reader.offset));
            let query = |shard| self.query_backlogs(shard, id, offsets.clone());
            let (_, backlogs) = self.in_partition(name, id, 0, query).await?;
            for (reader, backlog) in readers.iter_mut().zip(backlogs) {
                reader.backlog = backlog;
            }
        }
        Ok(readers)
    }

    /// Repeats a query until it has reached the group that has the messages of the queue.
    async fn in_partition<T, F: Future<Output = Result<Option<T>, BrokerError>>>(
        &self,
        name: &QueueName,
        id: QueueId,
        partition: usize,
        query: impl Fn(ShardId) -> F,
    ) -> Result<(ShardId, T), BrokerError> {
        let until = Instant::now() + self.groups().election_time(ShardId::ROOT);
        loop {
            if self.groups().look_at_root(|state| state.queue_named(name)) != Some(id) {
                return Err(Rejection::QueueNotFound(name.clone()).into());
            }
            let shards = self.groups().known_groups_of(name);
            let shard = *shards.get(partition).ok_or(Rejection::REROUTE)?;
            match query(shard).await {
                Ok(Some(answer)) => return Ok((shard, answer)),
                // The placement that the queue has left may be gone.
                Err(_) if self.groups().known_groups_of(name) != shards => {}
                Err(error) => return Err(error),
                Ok(None) if Instant::now() >= until => return Err(BrokerError::ShardUnavailable(shard)),
                Ok(None) => {
                    self.groups().root().catch_up_if_possible().await;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// In the group of its member. None if that does not have the messages of the queue.
    pub(super) async fn read_chunks(&self, read: StreamRead) -> Result<Option<StoredSlice>, BrokerError> {
        if read.is_current {
            self.member.read_state(|_| ()).await?;
        }
        let bytes = if read.with_messages { PAGE_BYTES } else { 0 };
        let look = |state: &StateMachine| state.read_stream(read.queue, read.start, bytes);
        let is_at_end = |it: &Slice| it.chunks.is_empty() && read.start == Start::Offset(it.from);
        if read.wait > Millis(0) {
            let mut tail = self.shard().observers.tails.watch(read.queue);
            if self.consensus().with_state(look).is_some_and(|it| is_at_end(&it)) {
                let wait = Duration::from_millis(read.wait.0).min(QUERY_WAIT_MAX);
                wait::at_most(wait, tail.appended()).await;
            }
        }
        let mut gone = None;
        while let Some(mut slice) = self.consensus().with_state(look) {
            let (contents, charge) = self.contents_of(&slice.chunks).await?;
            // A content goes when its message is packed or removed, and the state then shows that.
            match slice
                .chunks
                .first()
                .map(Chunk::content)
                .filter(|_| contents.is_empty())
            {
                Some(first) if gone == Some(first) => {
                    return Err(BrokerError::Internal(format!(
                        "content {} of a stream is gone",
                        first.0
                    )));
                }
                first @ Some(_) => gone = first,
                None => {
                    slice.chunks.truncate(contents.len());
                    return Ok(Some(StoredSlice {
                        slice,
                        contents,
                        charge,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Stops at the first one that is gone.
    async fn contents_of(&self, chunks: &[Chunk]) -> Result<(Vec<Bytes>, Option<Charge>), BrokerError> {
        if chunks.is_empty() {
            return Ok((Vec::new(), None));
        }
        let bytes = chunks.iter().map(|it| it.content().1 as usize).sum();
        let charge = self.login.account().reserve(Use::Output, bytes).await;
        let mut contents = Vec::with_capacity(chunks.len());
        for (id, bytes) in chunks.iter().map(Chunk::content) {
            match self.consensus().content(id, bytes).await {
                Ok(content) => contents.push(content),
                Err(ContentError::Gone(_)) => break,
                Err(error) => return Err(BrokerError::Internal(error.to_string())),
            }
        }
        Ok((contents, Some(charge)))
    }
}
