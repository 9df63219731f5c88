//! The format of the copy of a move, which a source exports in pages and each target group imports.
//!
//! Between the two, times are wall times and message ids name their shard.

mod export;
mod import;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::consumers::CopiedConsumer;
use super::{CopiedLease, Placement};
use crate::cluster::wall_time::DeliveryTime;
use crate::delivery::poison::Suspect;
use crate::entry::codec::annotated::AnnotatedHistory;
use crate::exchange::ExchangeId;
use crate::ids::{MessageId, QueueId, RequestId, ShardId, Timestamp};
use crate::message::dedup::{DedupEntry, Newest, Succession, Transit};
use crate::outcome::Reply;
use crate::queue::{Record, State, Totals};
use crate::rate_limit::CopiedBucket;
use crate::stream::{Chunk, StreamHead};

/// A piece of the state that moves. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item(Piece);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Piece {
    Totals(QueueId, Totals),
    Message(QueueId, Box<Message>),
    QueueDedupId(QueueId, DedupEntry),
    ExchangeDedupId(ExchangeId, DedupEntry),
    /// A request, so that its retry is not executed again. Without a reply, only the earlier ones are done with.
    Request(RequestId, Option<Reply>),
    /// A request that may have been executed in parts. Its retry is refused as forgotten, so its outcome stays unknown.
    Forgotten(RequestId),
    /// Of a stream or a history.
    Chunk(QueueId, Box<Chunk>),
    /// Of a stream, after its chunks.
    StreamHead(QueueId, StreamHead),
    Bucket(QueueId, Box<CopiedBucket>),
    /// Those of a queue come in the order of their turns.
    Consumer(QueueId, CopiedConsumer),
    /// A message's suspicion, and whether it was replayed. It follows its message, in the same page.
    Marks(QueueId, MessageId, Option<Suspect>, bool),
    /// A group's name, and how far its next turn is ahead of the queue's virtual time.
    Turn(QueueId, Arc<str>, u64),
    /// It follows its message, in the same page.
    Succession(QueueId, MessageId, Succession),
    /// The count of replaced messages. It follows the totals, in the same page.
    Replaced(QueueId, u64),
    /// It follows its message, in the same page.
    Transit(QueueId, MessageId, Transit),
    Newest(QueueId, Newest),
}

/// A record with what a queue keeps beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Message {
    record: Record,
    group: Arc<str>,
    annotated: AnnotatedHistory,
    due_at: Timestamp,
    delivery_time: Option<DeliveryTime>,
    /// The position in the token of its lease, if it has one.
    token_position: u64,
}

/// Where an export continues: a kind of item, its owner, and its number there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor(u8, u64, u64);

/// One page of an export.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Export {
    /// In order.
    pub items: Vec<Item>,
    /// None after the last page.
    pub next: Option<Cursor>,
    /// The highest fence that the source has granted.
    pub grants: u64,
}

/// Adds items to the sealed queues of a target group. The contents of its messages are the next ones of the entry. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Identifies the copy.
    pub copy: u64,
    /// The group that applies this.
    pub shard: ShardId,
    /// Later fences are above this.
    pub grants: u64,
    /// In order.
    pub items: Vec<Item>,
}

impl Item {
    /// Of a message or a chunk: the id and the length of its content.
    #[must_use]
    pub fn content(&self) -> Option<(MessageId, u32)> {
        match &self.0 {
            Piece::Message(_, message) => Some((message.record.id, message.record.content_bytes)),
            Piece::Chunk(_, chunk) => Some(chunk.content()),
            _ => None,
        }
    }

    /// The messages in it.
    #[must_use]
    pub fn messages(&self) -> u64 {
        match &self.0 {
            Piece::Chunk(_, chunk) => chunk.end() - chunk.offset(),
            other => matches!(other, Piece::Message(..)).into(),
        }
    }

    /// Whether it shows that a queue has held a message.
    #[must_use]
    pub fn shows_use(&self) -> bool {
        matches!(&self.0, Piece::Totals(_, totals) if totals.published > 0)
    }

    /// Of a dedup id: when it came. A window must get its ids in that order.
    #[must_use]
    pub fn dedup_time(&self) -> Option<Timestamp> {
        match &self.0 {
            Piece::QueueDedupId(_, entry) | Piece::ExchangeDedupId(_, entry) => Some(entry.at),
            _ => None,
        }
    }

    /// For a source with several partitions. A request may have had parts in several of them under one id, and then no single reply
    /// is right for it. A purge or an operation can be executed again, but a settlement would then be reported as stale.
    #[must_use]
    pub fn without_partial_reply(self) -> Option<Self> {
        match &self.0 {
            Piece::Request(_, Some(Reply::Purged { .. } | Reply::Operated { .. })) => None,
            Piece::Request(_, Some(Reply::Transacted { published, .. })) if !published.is_empty() => {
                Some(self)
            }
            Piece::Request(id, Some(Reply::Settled(_) | Reply::Transacted { .. })) => {
                Some(Self(Piece::Forgotten(*id)))
            }
            _ => Some(self),
        }
    }

    /// Its group in the target, or None if all need it. The messages without a key stay together and in order.
    #[must_use]
    pub fn shard(&self, from: ShardId, to: Option<&Placement>) -> Option<ShardId> {
        let (queue, key) = match &self.0 {
            Piece::Totals(queue, _)
            | Piece::Replaced(queue, _)
            | Piece::Chunk(queue, _)
            | Piece::StreamHead(queue, _) => (queue, None),
            Piece::Message(queue, it) => {
                let group = Some(&it.group).filter(|group| !group.is_empty());
                (queue, group.or(it.record.dedup_id()))
            }
            Piece::Bucket(queue, bucket) if !bucket.group.is_empty() => (queue, Some(&bucket.group)),
            Piece::Turn(queue, group, _) if !group.is_empty() => (queue, Some(group)),
            _ => return None,
        };
        Some(to.map_or(ShardId::ROOT, |to| match key {
            Some(key) => to.shard_of_key(key.as_bytes()),
            None => to.shard_of_number(queue.declared_at() + u64::from(from.0)),
        }))
    }

    /// What each of `count` targets gets of an item that all need.
    pub(super) fn share_among(mut self, count: usize) -> Self {
        if let Piece::Bucket(_, bucket) = &mut self.0 {
            bucket.shares = count as u64;
        }
        self
    }

    /// Of a leased message that is copied between these groups.
    #[must_use]
    pub fn lease(&self, from: ShardId, to: ShardId) -> Option<CopiedLease> {
        let Piece::Message(queue, message) = &self.0 else {
            return None;
        };
        Some(CopiedLease {
            queue: *queue,
            grant: message.record.grant()?,
            session: message.record.consumer().map(|(session, _)| session),
            from,
            to,
        })
    }
}

impl Import {
    pub(crate) fn contents(&self) -> usize {
        self.items.iter().filter_map(Item::content).count()
    }
}

impl Message {
    /// Its cluster times.
    fn times_mut(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        let Record {
            published_at,
            expires_at,
            state,
            extra,
            // The import translates the id and the group, and measures the properties and the references again.
            id: _,
            group: _,
            properties_bytes: _,
            flags: _,
            // These are the same in any group.
            content_bytes: _,
            failures: _,
            priority: _,
            grants: _,
        } = &mut self.record;
        let of_state = match state {
            State::Ready => [None, None],
            State::Delayed { until: at } | State::Dead { at, .. } => [Some(at), None],
            State::Leased(lease) => [Some(&mut lease.since), Some(&mut lease.until)],
        };
        let of_extra = extra.iter_mut().map(Arc::make_mut).flat_map(|extra| {
            let letter = extra.dead_letter.iter_mut().map(|letter| &mut letter.at);
            letter.chain(extra.redrive.iter_mut().flat_map(|redrive| redrive.times_mut()))
        });
        let deaths = self
            .annotated
            .history
            .iter_mut()
            .flat_map(|history| &mut history.deaths);
        [published_at, expires_at, &mut self.due_at]
            .into_iter()
            .chain(of_state.into_iter().flatten())
            .chain(of_extra)
            .chain(deaths.map(|death| &mut death.at))
            .chain(self.delivery_time.as_mut().map(|time| &mut time.delayed_until))
    }
}

impl Piece {
    fn queue(&self) -> Option<QueueId> {
        match self {
            Self::Totals(id, _)
            | Self::Message(id, _)
            | Self::QueueDedupId(id, _)
            | Self::Chunk(id, _)
            | Self::Bucket(id, _)
            | Self::Consumer(id, _)
            | Self::Marks(id, ..)
            | Self::Turn(id, ..)
            | Self::Succession(id, ..)
            | Self::Replaced(id, _)
            | Self::Transit(id, ..)
            | Self::Newest(id, _)
            | Self::StreamHead(id, _) => Some(*id),
            Self::ExchangeDedupId(..) | Self::Request(..) | Self::Forgotten(_) => None,
        }
    }

    fn convert(&mut self, id: impl Fn(MessageId) -> MessageId, time: impl Fn(Timestamp) -> Timestamp) {
        match self {
            Self::Message(_, message) => {
                message.record.id = id(message.record.id);
                message.times_mut().for_each(|it| *it = time(*it));
            }
            Self::QueueDedupId(_, entry) | Self::ExchangeDedupId(_, entry) => {
                (entry.first, entry.at) = (id(entry.first), time(entry.at));
            }
            Self::Request(_, Some(reply)) => {
                reply.map_message_ids(id);
                if let Reply::Leased(leases) = reply {
                    for it in leases {
                        (it.leased_until, it.published_at) = (time(it.leased_until), time(it.published_at));
                    }
                }
            }
            Self::Chunk(_, chunk) => (chunk.content.id, chunk.at) = (id(chunk.content.id), time(chunk.at)),
            Self::Bucket(_, copy) => copy.bucket.at = time(copy.bucket.at),
            Self::Consumer(_, consumer) => {
                if let Some(timed_out) = &mut consumer.timed_out {
                    timed_out.paused_until = timed_out.paused_until.map(time);
                }
            }
            Self::Marks(_, message, ..) | Self::Transit(_, message, _) => *message = id(*message),
            Self::Newest(_, Newest { age, .. }) => {
                age.message = id(age.message);
                age.first_publish.message = id(age.first_publish.message);
                age.first_publish.at = time(age.first_publish.at);
            }
            Self::Succession(_, message, succession) => {
                *message = id(*message);
                succession.successor = succession.successor.map(id);
                succession.first_published_at = time(succession.first_published_at);
                succession.turn_published_at = time(succession.turn_published_at);
            }
            Self::Totals(..)
            | Self::Replaced(..)
            | Self::StreamHead(..)
            | Self::Turn(..)
            | Self::Request(_, None)
            | Self::Forgotten(_) => {}
        }
    }
}

impl Reply {
    /// Replaces the ids of the messages that were published or leased.
    pub fn map_message_ids(&mut self, map: impl Fn(MessageId) -> MessageId) {
        let published = match self {
            Self::Published(one) | Self::Overflowed(one) => std::slice::from_mut(one),
            Self::Transacted { published, .. } => published,
            Self::Leased(leases) => return leases.iter_mut().for_each(|it| it.message = map(it.message)),
            _ => return,
        };
        for it in published {
            it.first = map(it.first);
            it.duplicates.iter_mut().for_each(|it| it.first = map(it.first));
            for replacement in &mut it.replacements {
                replacement.replaced = map(replacement.replaced);
            }
        }
    }
}
