//! Queues that replace by dedup id.
//!
//! A publish removes the waiting messages with its dedup id, and takes the position of a ready one with its priority and group.
//! A leased message stays, and gets a *successor*. That also ends its TTL, so every path that returns a lease removes it. A
//! *cancel* does the same as a publish, but does not enter the queue.
//!
//! A plan reserves only the capacity that its messages need beyond the messages that they replace.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use crate::command::{DEDUP_CANCEL_HEADER, DedupMode, NewMessage, Overflow, Settings, means_cancel};
use crate::event::Change;
use crate::ids::{MessageId, Millis, QueueId, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::message::publish::Plan;
use crate::outcome::{Rejection, RemovalReason};
use crate::queue::capacity::Evictions;
use crate::queue::{Queue, Record, State, Tally, invalid};

/// The end of the TTL of a message with a successor. No move extends a TTL that has ended.
const LONG_AGO: Timestamp = Timestamp(1);

/// How a message relates to the others with its dedup id. Persisted in snapshots and moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Succession {
    /// Of the first message that it has replaced, directly or not. `dedup_delay_max` counts from here.
    pub(crate) first_published_at: Timestamp,
    /// When the message was published whose turn it has. Priority ageing counts from here.
    pub(crate) turn_published_at: Timestamp,
    /// The first message that was published with its id during its lease.
    pub(crate) successor: Option<MessageId>,
    /// It waits in a delay queue, and is a cancel for the queues that it then reaches.
    pub(crate) is_cancel: bool,
}

/// The messages that planned publishes will leave waiting, by queue and dedup id. A cancel leaves an empty tally.
pub(crate) type PendingReplacements = BTreeMap<(QueueId, Arc<str>), Tally>;

/// The place of a ready message, which passes to the message that replaces it.
#[derive(Clone, Copy)]
struct Turn {
    position: u64,
    /// See [`Record::entered`].
    entered: u64,
    published_at: Timestamp,
    due_at: Timestamp,
}

/// What a message has replaced in one queue.
#[derive(Default)]
pub(crate) struct Predecessors {
    /// The newest of the removed messages.
    pub(crate) newest: Option<MessageId>,
    first_published_at: Option<Timestamp>,
    turn: Option<Turn>,
}

impl Settings {
    /// Whether a publish replaces the waiting messages with its dedup id.
    #[must_use]
    #[inline]
    pub fn replaces(&self) -> bool {
        self.dedup_mode == DedupMode::Replace
    }
}

impl NewMessage {
    /// Whether it has the header of a cancel.
    #[must_use]
    pub fn is_cancel(&self) -> bool {
        let fields = self.routing_fields.as_ref();
        let value = fields.and_then(|fields| fields.headers.get(DEDUP_CANCEL_HEADER));
        value.is_some_and(|value| means_cancel(value))
    }
}

impl Record {
    pub(crate) fn succession(&self) -> Option<Succession> {
        self.extra.as_ref()?.succession.as_deref().copied()
    }

    pub(crate) fn succession_mut(&mut self) -> &mut Succession {
        let published_at = self.published_at;
        self.extra_mut().succession.get_or_insert_with(|| {
            Box::new(Succession {
                first_published_at: published_at,
                turn_published_at: published_at,
                successor: None,
                is_cancel: false,
            })
        })
    }

    pub(crate) fn successor(&self) -> Option<MessageId> {
        self.succession()?.successor
    }

    /// Whether it is a cancel in a delay queue.
    pub(crate) fn is_cancel(&self) -> bool {
        self.succession().is_some_and(|succession| succession.is_cancel)
    }

    /// Whether the next publish with its dedup id affects it.
    pub(crate) fn is_replaceable(&self) -> bool {
        !matches!(self.state, State::Dead { .. }) && self.successor().is_none()
    }

    pub(crate) fn turn_published_at(&self) -> Timestamp {
        self.succession()
            .map_or(self.published_at, |succession| succession.turn_published_at)
    }

    fn first_published_at(&self) -> Timestamp {
        self.succession()
            .map_or(self.published_at, |succession| succession.first_published_at)
    }
}

impl Queue {
    /// The capacity that replacing the messages with an id frees. A drop-head queue counts its ready messages as free already.
    fn freed_by(&self, dedup_id: &Arc<str>) -> Tally {
        let records = (self.lookup.replaceable(dedup_id)).filter_map(|position| self.records.get(position));
        let freeing = records.filter(|record| match record.state {
            State::Ready => self.head.settings.overflow == Overflow::Reject,
            State::Delayed { .. } => true,
            State::Leased(_) | State::Dead { .. } => false,
        });
        freeing.map(Tally::of).sum()
    }

    /// The capacity that a message from a delay queue needs here.
    pub(crate) fn need_of_delayed(&self, record: &Record) -> Tally {
        match record.dedup_id() {
            _ if !self.head.settings.replaces() => Tally::of(record),
            _ if record.is_cancel() => Tally::default(),
            None => Tally::of(record),
            Some(dedup_id) => Tally::of(record).beyond(self.freed_by(dedup_id)),
        }
    }
}

impl StateMachine {
    /// Sets what a plan needs of each queue that replaces.
    pub(crate) fn plan_replacements(
        &self,
        plan: &mut Plan<'_>,
        pending: &mut PendingReplacements,
    ) -> Result<(), Rejection> {
        let replacing =
            (plan.needs()).filter(|(queue, _)| self.existing_queue(*queue).head.settings.replaces());
        for (id, all) in Vec::from_iter(replacing) {
            let (queue, mut freed) = (self.existing_queue(id), Tally::default());
            for place in plan.places_in(id) {
                let (message, tally) = (&plan.messages[place as usize], plan.tally(place));
                let Some(dedup_id) = message.dedup_id().map(Arc::from) else {
                    if message.is_cancel() {
                        let problem = format!("a message with {DEDUP_CANCEL_HEADER} needs the id to cancel");
                        return Err(invalid("dedup_id", problem));
                    }
                    continue;
                };
                let waiting = if message.is_cancel() {
                    Tally::default()
                } else {
                    tally
                };
                let replaced = pending.insert((id, Arc::clone(&dedup_id)), waiting);
                let replaced = replaced.unwrap_or_else(|| queue.freed_by(&dedup_id));
                freed = freed.plus(replaced).plus(tally.minus(waiting));
            }
            plan.replacing.insert(id, all.beyond(freed));
        }
        Ok(())
    }

    /// Replaces the messages with the dedup id of a record that is about to enter a queue, and makes room for the record. The
    /// caller then [inserts](Self::insert_successor) it.
    pub(crate) fn make_room_for(
        &mut self,
        queue: QueueId,
        record: &mut Record,
        group: &str,
        evictions: &mut Evictions,
    ) -> Predecessors {
        // A group that loses its last message would lose its turn.
        record.group = self.existing_queue_mut(queue).join_group(group);
        let predecessors = self.replace(queue, record);
        self.evict_to_fit(queue, Tally::of(record), evictions);
        if let Some(first) = predecessors.first_published_at {
            record.succession_mut().first_published_at = first;
        }
        predecessors
    }

    /// Limits the delay of a record that has replaced others. Returns whether that has shortened it.
    pub(crate) fn limit_delay(&self, queue: QueueId, record: &mut Record, ttl: Millis) -> bool {
        let delay_max = self.existing_queue(queue).head.settings.dedup_delay_max;
        let latest = (record.succession().filter(|_| delay_max != Millis(0)))
            .map(|succession| succession.first_published_at.after(delay_max).max(self.now));
        match (&record.state, latest) {
            (State::Delayed { until }, Some(latest)) if latest < *until => {
                record.state = match latest > self.now {
                    true => State::Delayed { until: latest },
                    false => State::Ready,
                };
                record.expires_at = self.life_end(queue, latest, ttl);
                true
            }
            _ => false,
        }
    }

    /// Inserts a record, with the result of [`make_room_for`](Self::make_room_for) if its queue replaces. Returns its position.
    pub(crate) fn insert_successor(
        &mut self,
        queue: QueueId,
        mut record: Record,
        group: &str,
        predecessors: Option<&Predecessors>,
    ) -> u64 {
        let Some(predecessors) = predecessors else {
            return self.insert_at(queue, None, record, group);
        };
        let turn = predecessors.turn.filter(|_| record.state == State::Ready);
        if let Some(turn) = turn {
            // Its id does not follow the order of the positions, so the search by id needs an index for it.
            record.extra_mut().arrived = Some(turn.entered);
            record.succession_mut().turn_published_at = turn.published_at;
        }
        let joined = record.group;
        let position = self.insert_at(queue, turn.map(|turn| turn.position), record, group);
        let queue = self.existing_queue_mut(queue);
        queue.groups.leave(joined);
        if let Some(turn) = turn {
            queue.set_due_time(position, turn.due_at);
        }
        position
    }

    /// Replaces the messages with the dedup id of a cancel. Returns the newest that was removed.
    pub(crate) fn apply_cancel(&mut self, queue: QueueId, cancel: &Record) -> Option<MessageId> {
        let dedup_id = cancel.dedup_id().map_or_default(ToString::to_string);
        self.emit_event(queue, cancel.id, Change::Cancel { dedup_id });
        self.replace(queue, cancel).newest
    }

    fn replace(&mut self, id: QueueId, successor: &Record) -> Predecessors {
        let mut predecessors = Predecessors::default();
        let lookup = &self.existing_queue(id).lookup;
        let positions = (successor.dedup_id().into_iter()).flat_map(|dedup_id| lookup.replaceable(dedup_id));
        for position in Vec::from_iter(positions) {
            let (queue, record) = (self.existing_queue(id), self.record(id, position));
            if record.lease().is_some() {
                self.set_successor(id, position, successor.id);
                continue;
            }
            let is_alike = (record.priority, record.group) == (successor.priority, successor.group);
            if is_alike
                && record.state == State::Ready
                && predecessors.turn.is_none_or(|turn| position < turn.position)
            {
                predecessors.turn = Some(Turn {
                    position,
                    entered: record.entered(),
                    published_at: record.turn_published_at(),
                    due_at: queue.due_at(position, record),
                });
            }
            let times = predecessors.first_published_at.into_iter();
            predecessors.first_published_at = times.chain([record.first_published_at()]).min();
            predecessors.newest = Some(record.id);
            self.remove_replaced(id, position, successor.id);
        }
        predecessors
    }

    fn set_successor(&mut self, queue: QueueId, position: u64, successor: MessageId) {
        if !mutant!("replaced-lease-returns") {
            self.change(queue, position, |record| {
                record.succession_mut().successor = Some(successor);
                record.expires_at = LONG_AGO;
            });
        }
    }

    pub(crate) fn remove_replaced(&mut self, queue: QueueId, position: u64, successor: MessageId) {
        let record = self.leave(
            queue,
            position,
            RemovalReason::Replaced,
            Change::Replaced { successor },
        );
        self.drop_content(record.content());
        // Replacements leave a few records in many pages, which a consumer would empty one after another.
        self.existing_queue_mut(queue).records.shrink_page(position);
    }
}
