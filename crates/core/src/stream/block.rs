//! The stored format of a block, which is an ordinary content without properties.
//!
//! ```text
//! u32 0, the length of the properties | u8 1, the format | the index, in postcard | the contents of its messages, back to back
//! ```
//!
//! The index names the group that packed the block, and has the id, the length and the details of each message.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Chunk, Details, Run};
use crate::ids::{MessageId, ShardId};
use crate::machine::hash::encode_into;

const PREFIX: [u8; 5] = [0, 0, 0, 0, 1];

#[derive(Serialize, Deserialize)]
struct Index<'a> {
    shard: ShardId,
    messages: Vec<(MessageId, u32, Cow<'a, Details>)>,
}

/// A message of a stream or a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptMessage {
    /// Its place in the stream.
    pub offset: u64,
    /// As clients see it.
    pub id: MessageId,
    /// The index of the entry that published it, unless a move has brought it into the group that was read.
    pub published_in: Option<u64>,
    /// Its times, and how it came.
    pub details: Details,
    /// As it was published.
    pub content: Bytes,
}

/// The content of a chunk is not the block that the state describes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the block at offset {0} is damaged, or was written by a newer release")]
pub struct BlockError(u64);

/// The block of a run in the group `shard`. `contents` are those of its messages, in order.
#[must_use]
pub fn encode_block(run: &Run, shard: ShardId, contents: &[Bytes]) -> Bytes {
    let messages = run.chunks.iter().filter_map(|chunk| {
        let details = Cow::Borrowed(chunk.details.as_ref()?);
        Some((chunk.content.id, chunk.content.bytes, details))
    });
    let messages = messages.collect();
    let mut block = PREFIX.to_vec();
    encode_into(&Index { shard, messages }, &mut block);
    block.reserve_exact(contents.iter().map(Bytes::len).sum());
    contents.iter().for_each(|it| block.extend_from_slice(it));
    block.into()
}

impl Chunk {
    /// The content of a block, with zeros in place of the messages that were trimmed. A damaged block stays as it is.
    #[must_use]
    pub fn erase_trimmed(&self, content: Bytes) -> Bytes {
        let index = content
            .strip_prefix(&PREFIX)
            .map(postcard::take_from_bytes::<Index<'_>>);
        let Some(Ok((index, bodies))) = index else {
            return content;
        };
        let trimmed = index.messages.iter().rev().skip(self.count as usize);
        let trimmed_bytes: usize = trimmed.map(|(_, bytes, _)| *bytes as usize).sum();
        let (start, mut erased) = (content.len() - bodies.len(), content.to_vec());
        erased[start..][..trimmed_bytes.min(bodies.len())].fill(0);
        erased.into()
    }

    /// The messages of a chunk of the group `shard`, given its content. Their contents are slices of that.
    ///
    /// # Errors
    ///
    /// If a block cannot be decoded.
    pub fn messages(&self, shard: ShardId, content: Bytes) -> Result<Vec<KeptMessage>, BlockError> {
        let message = |offset, shard, id: MessageId, details, content| KeptMessage {
            offset,
            id: id.in_shard(shard).unmarked(),
            published_in: (!id.is_moved() && !self.content.id.is_moved()).then_some(id.index),
            details,
            content,
        };
        if let Some(details) = self.details.clone() {
            return Ok(vec![message(
                self.offset,
                shard,
                self.content.id,
                details,
                content,
            )]);
        }
        let damaged = || BlockError(self.offset);
        let encoded = content.strip_prefix(&PREFIX).ok_or_else(damaged)?;
        let (index, rest) = postcard::take_from_bytes::<Index<'_>>(encoded).map_err(|_| damaged())?;
        let lengths = || index.messages.iter().map(|(_, bytes, _)| *bytes as usize);
        let trimmed = (index.messages.len().checked_sub(self.count as usize))
            .filter(|_| lengths().sum::<usize>() == rest.len())
            .ok_or_else(damaged)?;
        let mut rest = content.slice(content.len() - rest.len() + lengths().take(trimmed).sum::<usize>()..);
        let kept = (self.offset..).zip(index.messages.into_iter().skip(trimmed));
        Ok(Vec::from_iter(kept.map(|(offset, (id, bytes, details))| {
            let content = rest.split_to(bytes as usize);
            message(offset, index.shard, id, details.into_owned(), content)
        })))
    }
}
