//! The copy of a move: a source exports its sealed queues in pages, and each target group imports its part of them.
//!
//! Between the two, times are wall times and message ids name their shard.
//!
//! The export names every field of a queue, an exchange, a message and a consumer, without `..`. So a new field does
//! not compile until it is carried, or a comment says why it need not be.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::consumers::CopiedConsumer;
use super::{CopiedLease, PARTITION_BITS, Placement};
use crate::codec::annotated::AnnotatedHistory;
use crate::dedup::{DedupEntry, Succession};
use crate::event::Change;
use crate::exchange::{Exchange, ExchangeId, Head as ExchangeHead, Node};
use crate::hash::encoded_len;
use crate::ids::{ClientId, MessageId, QueueId, RequestId, ShardId, Timestamp};
use crate::legacy::OldRule;
use crate::outcome::{Outcome, Rejection, RemovalReason, Reply};
use crate::poison::Suspect;
use crate::queue::{Extra, Head, Queue, Record, State, Totals, invalid};
use crate::rate_limit::CopiedBucket;
use crate::requests::{Admission, Executed};
use crate::state_machine::{Contents, StateMachine};
use crate::stream::{Chunk, StreamHead};
use crate::wall_time::DeliveryTime;

/// A page ends with the item that brings it to this many bytes, contents included.
const PAGE_BYTES: usize = 1 << 20;
/// Most items in a page, which keeps the entry that imports it short.
const PAGE_ITEMS_MAX: usize = 2_048;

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
}

/// The parts of an export, in order. A [`Cursor`] has their numbers, so new ones go to the end.
#[derive(Clone, Copy)]
enum Part {
    Totals,
    Messages,
    QueueDedupIds,
    ExchangeDedupIds,
    Requests,
    Chunks,
    Buckets,
    Consumers,
    Turns,
}

/// Pieces, each with its number among those of its owner.
type Numbered<'a> = Box<dyn Iterator<Item = (u64, Piece)> + 'a>;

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

impl StateMachine {
    /// In the source group `shard`: a page of what a copy reads. The totals of all queues come first.
    #[must_use]
    pub fn export(&self, copy: u64, shard: ShardId, from: Cursor) -> Export {
        let (mut page, mut bytes) = (Export::default(), 0);
        for (cursor, mut piece) in self.pieces(copy, from) {
            let is_full = bytes >= PAGE_BYTES || page.items.len() >= PAGE_ITEMS_MAX;
            if is_full
                && !matches!(
                    piece,
                    Piece::Marks(..) | Piece::Succession(..) | Piece::Replaced(..)
                )
            {
                page.next = Some(cursor);
                break;
            }
            piece.convert(|id| id.in_shard(shard), |time| self.wall_offset.to_wall(time));
            let item = Item(piece);
            bytes += encoded_len(&item) + item.content().map_or(0, |(_, bytes)| bytes as usize);
            page.items.push(item);
        }
        page.grants = self.grants;
        page
    }

    fn pieces(&self, copy: u64, from: Cursor) -> impl Iterator<Item = (Cursor, Piece)> {
        let of_queues = move |part: Part| {
            let first = from.first_owner(part).map(QueueId);
            let queues = first
                .into_iter()
                .flat_map(move |first| self.queues_of_copy(copy, first));
            let sources = queues.filter(|queue| queue.head.settings.seal.is_some_and(|seal| !seal.is_target));
            sources.flat_map(move |queue| {
                let owner = queue.head.id.0;
                let pieces = self.pieces_of_queue(queue, part, from.first_number(part, owner));
                pieces.map(move |(number, piece)| (Cursor(part as u8, owner, number), piece))
            })
        };
        (of_queues(Part::Totals).chain(of_queues(Part::Messages)))
            .chain(of_queues(Part::QueueDedupIds))
            .chain(self.pieces_of_exchanges(from))
            .chain(self.pieces_of_requests(from))
            .chain(of_queues(Part::Chunks))
            .chain(of_queues(Part::Buckets))
            .chain(of_queues(Part::Consumers))
            .chain(of_queues(Part::Turns))
    }

    /// One part of a queue's state, from the piece with the number `start` on.
    fn pieces_of_queue<'a>(&'a self, queue: &'a Queue, part: Part, start: u64) -> Numbered<'a> {
        let Queue {
            head:
                Head {
                    id,
                    totals,
                    // These come with the definitions.
                    name: _,
                    settings,
                    paused: _,
                    // The root keeps these for placed queues too.
                    expires_at: _,
                    has_exclusive_consumer: _,
                    // These follow from the messages and consumers that arrive.
                    next_position: _,
                    next_turn: _,
                    retry: _,
                    // `copied_consumers` reads it.
                    active: _,
                    // `Queue::turns_from` reads these.
                    virtual_time: _,
                    ungrouped_pass: _,
                },
            records,
            dedup,
            stream,
            buckets,
            // `Message::of` reads these.
            due_times: _,
            delivery_times: _,
            groups: _,
            // `copied_consumers` reads these.
            consumers: _,
            awaited_consumers: _,
            // Each waiting dead letter is retried in the target, which reads its fields from its content and finds its line.
            backlog: _,
            fields: _,
            unread: _,
            // Only `OldRule::IsolationUnbounded` fills it.
            isolated: _,
            // It starts again when a suspect arrives.
            suspects_wait: _,
            // Indexes, and a count within one entry.
            order: _,
            lookup: _,
            tallies: _,
            is_limited: _,
            recipients: _,
            standby: _,
            expired_grants: _,
            burst: _,
        } = queue;
        let id = *id;
        match part {
            Part::Totals => {
                let replaced = (totals.replaced > 0).then_some((0, Piece::Replaced(id, totals.replaced)));
                let totals = Totals {
                    replaced: 0,
                    ..*totals
                };
                Box::new(std::iter::once((0, Piece::Totals(id, totals))).chain(replaced))
            }
            Part::Messages => Box::new(records.iter_from(start).flat_map(move |(position, record)| {
                let pieces = self.pieces_of_message(queue, position, record);
                pieces.map(move |piece| (position, piece))
            })),
            Part::QueueDedupIds => {
                let entries = dedup.remembered().iter_from(start);
                Box::new(entries.map(move |(number, entry)| (number, Piece::QueueDedupId(id, entry.clone()))))
            }
            Part::Chunks => {
                let chunks = stream.iter().flat_map(move |stream| stream.chunks_at(start));
                let chunks =
                    chunks.map(move |chunk| (chunk.offset(), Piece::Chunk(id, Box::new(chunk.clone()))));
                let head = stream
                    .as_ref()
                    .filter(|_| settings.is_stream())
                    .map(|stream| stream.head);
                Box::new(chunks.chain(head.map(|head| (head.next_offset, Piece::StreamHead(id, head)))))
            }
            Part::Buckets => Box::new(buckets.iter_from(start).filter_map(move |(number, bucket)| {
                Some((
                    number,
                    Piece::Bucket(id, Box::new(queue.copied_bucket(number, *bucket)?)),
                ))
            })),
            Part::Consumers => {
                let consumers = self.copied_consumers(queue).split_off(&start).into_iter();
                Box::new(consumers.map(move |(turn, consumer)| (turn, Piece::Consumer(id, consumer))))
            }
            Part::Turns => {
                let turns = queue.turns_from(start);
                Box::new(turns.map(move |(number, group, lead)| (number, Piece::Turn(id, group, lead))))
            }
            Part::ExchangeDedupIds | Part::Requests => Box::new(std::iter::empty()),
        }
    }

    fn pieces_of_message(
        &self,
        queue: &Queue,
        position: u64,
        record: &Record,
    ) -> impl Iterator<Item = Piece> + use<> {
        let id = queue.head.id;
        let mut message = Message::of(queue, position, record, self.expiry_of(id, position, record));
        // A redrive in one of several partitions cannot be undone, and its id is unique only there.
        if self.is_one_of_several() {
            message.record.forget_redrive();
        }
        let (suspect, is_replayed) = (record.suspect(), record.is_replayed());
        let marks =
            (suspect.is_some() || is_replayed).then_some(Piece::Marks(id, record.id, suspect, is_replayed));
        let succession = (record.succession()).map(|succession| Piece::Succession(id, record.id, succession));
        std::iter::once(Piece::Message(id, Box::new(message)))
            .chain(marks)
            .chain(succession)
    }

    /// A shard does not know which of its exchanges move. The target ignores the others.
    fn pieces_of_exchanges(&self, from: Cursor) -> impl Iterator<Item = (Cursor, Piece)> {
        let part = Part::ExchangeDedupIds;
        let first = from.first_owner(part).map(ExchangeId);
        let exchanges = first
            .into_iter()
            .flat_map(|first| self.exchanges.by_id.range(first..));
        let moving = exchanges.filter(|(id, _)| self.may_move_exchange(**id));
        moving.flat_map(move |(_, exchange)| {
            let Exchange {
                head:
                    ExchangeHead {
                        id,
                        // These come with the definitions. Delayed messages are in a queue that is linked to the exchange.
                        name: _,
                        kind: _,
                        settings: _,
                        // The root keeps its own counts, and takes over those of shards at the switch.
                        received: _,
                        unroutable: _,
                        duplicates: _,
                    },
                dedup,
                // These come with the definitions too.
                bindings: _,
                binding_arguments: _,
                router: _,
            } = exchange;
            let entries = dedup.remembered().iter_from(from.first_number(part, id.0));
            entries.map(move |(number, entry)| {
                (
                    Cursor(part as u8, id.0, number),
                    Piece::ExchangeDedupId(*id, entry.clone()),
                )
            })
        })
    }

    fn pieces_of_requests(&self, from: Cursor) -> impl Iterator<Item = (Cursor, Piece)> {
        let first = from.first_owner(Part::Requests).map(ClientId);
        let executed = first
            .into_iter()
            .flat_map(|first| self.requests.executed_from(first));
        executed.filter_map(move |(id, outcome)| {
            let cursor = Cursor(Part::Requests as u8, id.client.0, id.sequence);
            let reply = outcome.as_ref().ok().filter(|reply| reply.concerns_messages());
            (cursor >= from).then(|| match outcome {
                Err(Rejection::RequestForgotten) => (cursor, Piece::Forgotten(id)),
                _ => (cursor, Piece::Request(id, reply.cloned())),
            })
        })
    }

    /// In a target group: whether it has dropped all earlier messages of its sealed queues.
    #[must_use]
    pub fn can_import(&self) -> bool {
        let mut queues = self.pending_deletes.queue.iter().map(|it| it.head.queue);
        queues.all(|id| self.queues.get(&id).is_none_or(|queue| !queue.is_sealed()))
    }

    pub(super) fn import(&mut self, import: &Import, mut contents: Contents<'_>) -> Result<(), Rejection> {
        let is_outdated = |Item(piece): &Item| {
            let seal = piece
                .queue()
                .and_then(|id| self.queues.get(&id))
                .map(|it| it.head.settings.seal);
            seal.is_some_and(|seal| !seal.is_some_and(|it| it.is_target && it.copy == import.copy))
        };
        if import.items.iter().any(is_outdated) {
            return Err(invalid("copy", "the move of this copy is not running".to_owned()));
        }
        let mut queues = import.items.iter().filter_map(|Item(piece)| piece.queue());
        if let Some(unknown) =
            queues.find(|id| !self.rules.has(OldRule::ImportOfUnknownQueue) && !self.has_known(*id))
        {
            let problem = format!(
                "shard {} does not have the queue with id {}",
                import.shard, unknown.0
            );
            return Err(invalid("copy", problem));
        }
        if import.grants >= self.grants {
            self.grants = match self.shard_role {
                None => import.grants,
                Some(_) => {
                    ((import.grants >> PARTITION_BITS) + 1) << PARTITION_BITS
                        | (self.grants % (1 << PARTITION_BITS))
                }
            };
        }
        for Item(piece) in &import.items {
            let mut piece = piece.clone();
            piece.convert(
                |id| id.moved_to(import.shard),
                |time| self.wall_offset.to_cluster(time),
            );
            let content = matches!(piece, Piece::Message(..) | Piece::Chunk(..)).then(|| contents.next(1).0);
            let key = MessageId {
                index: self.index,
                number: content.unwrap_or_default(),
            };
            match piece {
                // It was deleted during the move.
                _ if piece.queue().is_some_and(|id| !self.queues.contains_key(&id)) => {}
                Piece::Chunk(id, chunk) => self.import_chunk(id, *chunk, key),
                Piece::StreamHead(id, head) => self.import_stream_head(id, head),
                Piece::Totals(id, totals) => self.existing_queue_mut(id).add_totals(totals),
                Piece::Replaced(id, replaced) => {
                    self.existing_queue_mut(id).add_totals(Totals {
                        replaced,
                        ..Totals::default()
                    });
                }
                Piece::Succession(id, message, succession) => self.import_succession(id, message, succession),
                Piece::Message(id, message) => self.import_message(id, *message, key),
                Piece::QueueDedupId(id, entry) => self.import_queue_dedup_id(id, entry),
                Piece::ExchangeDedupId(id, entry) => self.import_exchange_dedup_id(id, entry),
                Piece::Bucket(id, bucket) => self.import_bucket(id, &bucket),
                Piece::Consumer(id, consumer) => self.import_consumer(id, consumer),
                Piece::Marks(id, message, suspect, is_replayed) => {
                    self.import_marks(id, message, suspect, is_replayed);
                }
                Piece::Turn(id, group, lead) => self.existing_queue_mut(id).set_turn(&group, lead),
                Piece::Request(id, reply) => self.import_request(id, reply.map(Ok)),
                Piece::Forgotten(id) => self.import_request(id, Some(Err(Rejection::RequestForgotten))),
            }
        }
        Ok(())
    }

    /// Whether this group has a queue of a move, or has deleted it. The root has had every queue.
    fn has_known(&self, queue: QueueId) -> bool {
        self.queues.contains_key(&queue)
            || self.shard_role.is_none()
            || self.moves.departed.time_of(queue).is_some()
    }

    /// The root has every exchange, also those that do not move. A shard cannot tell.
    fn may_move_exchange(&self, id: ExchangeId) -> bool {
        (self.moves.current.as_ref()).is_none_or(|current| current.includes(Node::Exchange(id)))
    }

    /// Every partition of a target gets every id, so a later move brings the same one from each of them.
    fn import_queue_dedup_id(&mut self, id: QueueId, entry: DedupEntry) {
        let merges = !self.rules.has(OldRule::ImportRepeatsDedupIds);
        self.change_queue_window(id, |queue| {
            if !(merges && queue.dedup.merge(&entry)) {
                queue.dedup.remember(entry, queue.head.settings.dedup());
            }
        });
    }

    /// An exchange keeps the ids of an earlier copy, which are the oldest of this one.
    fn import_exchange_dedup_id(&mut self, id: ExchangeId, entry: DedupEntry) {
        let merges = !self.rules.has(OldRule::ImportRepeatsDedupIds);
        if self.may_move_exchange(id) && self.exchanges.by_id.contains_key(&id) {
            self.change_exchange_window(id, |exchange| {
                if !(merges && exchange.dedup.merge(&entry)) && exchange.dedup.is_no_later_than(entry.at) {
                    exchange.dedup.remember(entry, exchange.head.settings.dedup());
                }
            });
        }
    }

    /// `key` is that of its content in this entry.
    fn import_message(&mut self, queue: QueueId, message: Message, key: MessageId) {
        let Message {
            mut record,
            group,
            annotated: AnnotatedHistory { history, annotations },
            due_at,
            delivery_time,
            token_position,
        } = message;
        // The queue has ended during the move, and keeps only its waiting dead letters.
        let is_waiting = matches!(record.state, State::Dead { backlog: true, .. });
        if self.existing_queue(queue).head.settings.is_backlog_queue() && !is_waiting {
            return;
        }
        if let Some(history) = history {
            *record.history_mut() = history;
        }
        record.set_annotations(annotations);
        if let State::Leased(lease) = &mut record.state {
            lease.token_position = Some(token_position);
        }
        if (record.consumer()).is_some_and(|(session, _)| !self.keep_session_for_leases(session)) {
            record.state = State::Ready;
        }
        let properties_bytes = self
            .properties_bytes
            .as_ref()
            .and_then(|all| all.get(key.number as usize));
        record.properties_bytes = properties_bytes.map_or(0, |bytes| record.content_bytes.min(*bytes));
        record.shared = self.add_moved_content(record.content(), key).is_shared;
        let (from, removal) = (self.existing_queue(queue).head.name.clone(), RemovalReason::Moved);
        self.emit_event(queue, record.id, Change::Arrived { from, removal });
        let position = self.insert(queue, record, &group);
        let queue = self.existing_queue_mut(queue);
        queue.set_due_time(position, due_at);
        queue.forget_delivery_time(position);
        if let Some(time) = delivery_time {
            queue.delivery_times.insert(position, time);
        }
    }

    /// Every partition gets them, and one has the message.
    fn import_marks(
        &mut self,
        queue: QueueId,
        message: MessageId,
        suspect: Option<Suspect>,
        is_replayed: bool,
    ) {
        let Some(position) = self.existing_queue(queue).with_id(message).next_back() else {
            return;
        };
        if let Some(suspect) = suspect {
            self.suspect(queue, position, suspect);
        }
        if is_replayed {
            self.mark_replayed(queue, position);
        }
    }

    /// As [`import_marks`](Self::import_marks).
    fn import_succession(&mut self, queue: QueueId, message: MessageId, succession: Succession) {
        let position = self.existing_queue(queue).with_id(message).next_back();
        if let Some(position) = position {
            self.change(queue, position, |record| *record.succession_mut() = succession);
        }
    }

    fn import_request(&mut self, id: RequestId, outcome: Option<Outcome>) {
        let (admission, given_up) = self.requests.admit(id, self.now);
        for (client, sequence) in given_up {
            self.remove_waiter(client, sequence);
        }
        if let (Admission::New, Some(outcome)) = (admission, outcome) {
            let (index, at) = (self.index, self.now);
            self.requests.remember(id, Executed { outcome, index, at });
        }
    }
}

impl Queue {
    /// Continues the counters of another group. Its stored messages count when they are imported.
    fn add_totals(&mut self, other: Totals) {
        let Totals {
            published: _,
            acked,
            expired,
            dead_lettered,
            dropped,
            deleted,
            moved,
            redelivered,
            duplicates,
            replaced,
        } = other;
        let totals = &mut self.head.totals;
        totals.published += other.left();
        totals.acked += acked;
        totals.expired += expired;
        totals.dead_lettered += dead_lettered;
        totals.dropped += dropped;
        totals.deleted += deleted;
        totals.moved += moved;
        totals.redelivered += redelivered;
        totals.duplicates += duplicates;
        totals.replaced += replaced;
        self.head.next_position += other.left();
    }
}

impl Cursor {
    /// The first queue, exchange or client whose pieces of this part are wanted. None if the export is past the part.
    fn first_owner(self, part: Part) -> Option<u64> {
        (part as u8 >= self.0).then_some(if part as u8 == self.0 { self.1 } else { 0 })
    }

    /// The number of the first piece that is wanted of such an owner.
    fn first_number(self, part: Part, owner: u64) -> u64 {
        if (part as u8, owner) == (self.0, self.1) {
            self.2
        } else {
            0
        }
    }
}

impl Message {
    fn of(queue: &Queue, position: u64, record: &Record, expires_at: Timestamp) -> Self {
        let mut copy = Record {
            expires_at,
            ..record.clone()
        };
        if let State::Leased(lease) = &mut copy.state {
            lease.token_position = None;
        }
        let annotations = copy
            .extra
            .as_deref_mut()
            .and_then(|extra| extra.annotations.take());
        let history = copy.extra.as_deref_mut().and_then(|extra| {
            let Extra {
                // These are not encoded with their record.
                history,
                annotations: _,
                // It refers to the source's log.
                arrived,
                // These have a piece of their own.
                suspect,
                is_replayed,
                succession,
                // These stay in the record.
                redrive: _,
                dedup_id: _,
                exchange: _,
                routing_info: _,
                first_error: _,
                last_error: _,
                dead_letter: _,
                deaths: _,
            } = extra;
            (*arrived, *suspect, *is_replayed, *succession) = (None, None, false, None);
            history.take()
        });
        Self {
            record: copy,
            group: queue.groups.name(record.group),
            annotated: AnnotatedHistory {
                history: history.map(|history| *history),
                annotations: annotations.map_or_default(Arc::unwrap_or_clone),
            },
            due_at: queue.due_at(position, record),
            delivery_time: queue.delivery_times.get(position).copied(),
            token_position: record
                .lease()
                .and_then(|it| it.token_position)
                .unwrap_or(position),
        }
    }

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
            shared: _,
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
        let of_extra = extra.iter_mut().flat_map(|extra| {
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
            Self::Marks(_, message, ..) => *message = id(*message),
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

    /// Whether a retry of its request would follow a queue to another group.
    fn concerns_messages(&self) -> bool {
        match self {
            Self::Leased(leases) => !leases.is_empty(),
            Self::Published(_) | Self::Overflowed(_) | Self::Transacted { .. } => true,
            Self::Settled(_) | Self::Purged { .. } | Self::Operated { .. } => true,
            _ => false,
        }
    }
}
