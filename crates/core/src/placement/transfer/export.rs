//! A source exports its sealed queues in pages.
//!
//! The export names every field of a queue, an exchange, a message and a consumer, without `..`. So a new field does
//! not compile until it is carried, or a comment says why it need not be.

use std::sync::Arc;

use super::{Cursor, Export, Item, Message, Piece};
use crate::entry::codec::annotated::AnnotatedHistory;
use crate::exchange::{Exchange, ExchangeId, Head as ExchangeHead};
use crate::ids::{ClientId, QueueId, ShardId, Timestamp};
use crate::machine::hash::encoded_len;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Rejection, Reply};
use crate::queue::{Extra, Head, Queue, Record, State, Totals};

/// A page ends with the item that brings it to this many bytes, contents included.
const PAGE_BYTES: usize = 1 << 20;
/// Most items in a page, which keeps the entry that imports it short.
const PAGE_ITEMS_MAX: usize = 2_048;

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
    Newest,
}

/// Pieces, each with its number among those of its owner.
type Numbered<'a> = Box<dyn Iterator<Item = (u64, Piece)> + 'a>;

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
                    Piece::Marks(..) | Piece::Succession(..) | Piece::Replaced(..) | Piece::Transit(..)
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
            .chain(of_queues(Part::Newest))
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
            newest,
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
            largest_message_bytes: _,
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
            Part::Newest => {
                let entries = newest.entries().iter_from(start);
                Box::new(entries.map(move |(number, entry)| (number, Piece::Newest(id, entry.clone()))))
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
        let transit = (record.transit()).map(|transit| Piece::Transit(id, record.id, transit));
        std::iter::once(Piece::Message(id, Box::new(message)))
            .chain(marks)
            .chain(succession)
            .chain(transit)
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
            .existing_extra_mut()
            .and_then(|extra| extra.annotations.take());
        let history = copy.existing_extra_mut().and_then(|extra| {
            let Extra {
                // These are not encoded with their record.
                history,
                annotations: _,
                annotation_bytes,
                // It refers to the source's log.
                arrived,
                // These have a piece of their own.
                suspect,
                is_replayed,
                succession,
                transit,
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
            (*arrived, *suspect, *is_replayed) = (None, None, false);
            (*succession, *transit, *annotation_bytes) = (None, None, 0);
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
}

impl Reply {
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
