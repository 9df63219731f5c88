//! Each target group imports its part of an export.

use super::{Import, Item, Message, Piece};
use crate::delivery::poison::Suspect;
use crate::entry::codec::annotated::AnnotatedHistory;
use crate::event::Change;
use crate::exchange::{ExchangeId, Node};
use crate::ids::{MessageId, QueueId, RequestId};
use crate::legacy::OldRule;
use crate::machine::requests::{Admission, Executed};
use crate::machine::state_machine::{Contents, StateMachine};
use crate::message::dedup::{DedupEntry, Succession, Transit};
use crate::outcome::{Outcome, Rejection, RemovalReason};
use crate::placement::PARTITION_BITS;
use crate::queue::{Queue, State, Totals, invalid};

impl StateMachine {
    /// In a target group: whether it has dropped all earlier messages of its sealed queues.
    #[must_use]
    pub fn can_import(&self) -> bool {
        let mut queues = self.pending_deletes.queue.iter().map(|it| it.head.queue);
        queues.all(|id| self.queues.get(&id).is_none_or(|queue| !queue.is_sealed()))
    }

    pub(in crate::placement) fn import(
        &mut self,
        import: &Import,
        mut contents: Contents<'_>,
    ) -> Result<(), Rejection> {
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
        if let Some(unknown) = queues.find(|id| !self.has_known(*id))
            && !self.rules.has(OldRule::ImportOfUnknownQueue)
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
                Piece::Transit(id, message, transit) => self.import_transit(id, message, transit),
                Piece::Newest(id, newest) => self.merge_newest(id, newest),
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
    pub(super) fn may_move_exchange(&self, id: ExchangeId) -> bool {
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
        record.set_annotations(annotations.into(), self.rules);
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
        let content = self.add_moved_content(record.content(), key);
        record.flags.set_shared(content.is_shared);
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

    /// As [`import_marks`](Self::import_marks).
    fn import_transit(&mut self, id: QueueId, message: MessageId, transit: Transit) {
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        let position = queue.with_id(message).next_back();
        if let Some(record) = position.and_then(|position| queue.records.get_mut(position))
            && record.extra_mut().transit.replace(transit).is_none()
        {
            self.in_transit.add(record);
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
