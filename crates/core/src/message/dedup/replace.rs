//! Queues that replace by dedup id.
//!
//! A publish removes the waiting messages with its dedup id, and takes the position of a ready one with its priority and group.
//! A leased message stays, and gets a *successor*. That also ends its TTL, so every path that returns a lease removes it. A
//! *cancel* does the same as a publish, but does not enter the queue.
//!
//! A message that is older than one that the queue has had [replaces nothing](super::newest), and is itself replaced.
//!
//! A plan reserves only the capacity that its messages need beyond the messages that they replace.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::id::DedupId;
use crate::command::{DEDUP_CANCEL_HEADER, DedupMode, NewMessage, Overflow, Settings, means_cancel};
use crate::event::Change;
use crate::ids::{MessageId, Millis, QueueId, Timestamp};
use crate::legacy::{OldRule, Rules};
use crate::limits::REPLACED_AT_ONCE_MAX;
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
    /// It is a cancel for the replacing queues that it reaches after a delay.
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
    /// A newer message or cancel. If there is one, the message has replaced nothing.
    newer: Option<MessageId>,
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
        self.extra.as_ref()?.succession
    }

    pub(crate) fn succession_mut(&mut self) -> &mut Succession {
        let published_at = self.published_at;
        self.extra_mut().succession.get_or_insert(Succession {
            first_published_at: published_at,
            turn_published_at: published_at,
            successor: None,
            is_cancel: false,
        })
    }

    pub(crate) fn successor(&self) -> Option<MessageId> {
        self.succession()?.successor
    }

    /// Whether it is a cancel that waits in a queue that does not replace.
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
    /// The positions of the messages that one with this dedup id replaces.
    fn predecessors<'a>(&'a self, dedup_id: &'a str, rules: Rules) -> impl Iterator<Item = u64> + 'a {
        let key = DedupId::under(rules, dedup_id).replacement_key();
        let with_marks = !rules.has(OldRule::DedupIdsWithoutMarks);
        (key.into_iter()).flat_map(move |key| self.lookup.replaceable(key, with_marks))
    }

    /// The capacity that a message with this dedup id frees at once. A drop-head queue counts its ready messages as free already.
    fn freed_by(&self, dedup_id: &str, rules: Rules) -> Tally {
        let positions = self.predecessors(dedup_id, rules).take(replaced_at_once(rules));
        let records = positions.filter_map(|position| self.records.get(position));
        let freeing = records.filter(|record| match record.state {
            State::Ready => self.head.settings.length_overflow() == Overflow::Reject,
            State::Delayed { .. } => true,
            State::Leased(_) | State::Dead { .. } => false,
        });
        freeing.map(Tally::of).sum()
    }
}

impl StateMachine {
    /// The capacity that a dead letter needs in a queue in which it replaces.
    pub(crate) fn need_of_successor(&self, queue: QueueId, letter: &Record) -> Tally {
        match letter.dedup_id() {
            _ if letter.is_cancel() || self.newer_than(queue, letter).is_some() => Tally::default(),
            None => Tally::of(letter),
            Some(dedup_id) => {
                Tally::of(letter).beyond(self.existing_queue(queue).freed_by(dedup_id, self.rules))
            }
        }
    }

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
                let dedup_id = message.dedup_id().map(|text| DedupId::under(self.rules, text));
                let Some(key) = dedup_id.and_then(DedupId::replacement_key) else {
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
                let left_waiting =
                    (pending.entry((id, key.into()))).or_insert_with(|| queue.freed_by(key, self.rules));
                let mut replaced = std::mem::replace(left_waiting, waiting);
                // It may be outdated, and then frees no more than its own room.
                if dedup_id.is_some_and(|it| it.marks.origin.is_some()) {
                    replaced = replaced.minus(replaced.beyond(waiting));
                    *left_waiting = replaced;
                }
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
        if predecessors.newer.is_none() {
            self.evict_to_fit(queue, Tally::of(record), evictions);
        }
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

    /// Inserts a record, with the result of [`make_room_for`](Self::make_room_for) if its queue replaces. Returns its position,
    /// or None if a newer message has replaced it at once.
    pub(crate) fn insert_successor(
        &mut self,
        queue: QueueId,
        mut record: Record,
        group: &str,
        predecessors: Option<&Predecessors>,
    ) -> Option<u64> {
        let Some(predecessors) = predecessors else {
            return Some(self.insert_at(queue, None, record, group));
        };
        let turn = predecessors.turn.filter(|_| record.state == State::Ready);
        if let Some(turn) = turn {
            // Its id does not follow the order of the positions, so the search by id needs an index for it.
            record.extra_mut().arrived = Some(turn.entered);
            record.succession_mut().turn_published_at = turn.published_at;
        }
        let joined = record.group;
        let position = self.insert_at(queue, turn.map(|turn| turn.position), record, group);
        self.existing_queue_mut(queue).groups.leave(joined);
        if let Some(newer) = predecessors.newer {
            self.remove_replaced(queue, position, newer);
            return None;
        }
        if let Some(turn) = turn {
            self.existing_queue_mut(queue).set_due_time(position, turn.due_at);
        }
        Some(position)
    }

    /// Replaces the messages with the dedup id of a cancel. Returns the newest that was removed.
    pub(crate) fn apply_cancel(&mut self, queue: QueueId, cancel: &Record) -> Option<MessageId> {
        let dedup_id = cancel.published_dedup_id().to_owned();
        self.emit_event(queue, cancel.id, Change::Cancel { dedup_id });
        let predecessors = self.replace(queue, cancel);
        if predecessors.newer.is_none() {
            self.remember_newest(queue, cancel);
        }
        predecessors.newest
    }

    /// A message or a cancel that a queue has had, and that is newer than a record.
    fn newer_than(&self, queue: QueueId, record: &Record) -> Option<MessageId> {
        (!self.rules.has(OldRule::ArrivalOrderReplaces))
            .then(|| self.existing_queue(queue).newer_than(record))?
    }

    fn replace(&mut self, id: QueueId, successor: &Record) -> Predecessors {
        // A first publish is the newest, even if a move has brought messages from a group whose clock was ahead.
        let is_retry = |dedup_id: &Arc<str>| DedupId::parse(dedup_id).marks.origin.is_some();
        let may_be_older = successor.arrived().is_some() || successor.dedup_id().is_some_and(is_retry);
        let mut predecessors = Predecessors {
            newer: may_be_older.then(|| self.newer_than(id, successor)).flatten(),
            ..Predecessors::default()
        };
        let Some(dedup_id) = successor.dedup_id().filter(|_| predecessors.newer.is_none()) else {
            return predecessors;
        };
        let mut found = self.existing_queue(id).predecessors(dedup_id, self.rules);
        let positions = Vec::from_iter(found.by_ref().take(replaced_at_once(self.rules)));
        let has_more = found.next().is_some();
        drop(found);
        if let Some(key) = successor.replacement_key() {
            self.change_queue_window(id, |queue| queue.newest.forget(key));
        }
        if has_more {
            self.defer_replacing(id, successor);
        }
        for position in positions {
            let (queue, record) = (self.existing_queue(id), self.record(id, position));
            if record.lease().is_some() {
                self.replace_at(id, position, successor.id);
                continue;
            }
            let is_alike = (record.priority, record.group) == (successor.priority, successor.group)
                && record.flags.is_lowest() == successor.flags.is_lowest();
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

    /// Removes a waiting message, or gives a leased one its successor.
    pub(super) fn replace_at(&mut self, queue: QueueId, position: u64, successor: MessageId) {
        if self.record(queue, position).lease().is_none() {
            self.remove_replaced(queue, position, successor);
        } else if !mutant!("replaced-lease-returns") {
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

fn replaced_at_once(rules: Rules) -> usize {
    match rules.has(OldRule::BacklogReplacedAtOnce) {
        true => usize::MAX,
        false => REPLACED_AT_ONCE_MAX,
    }
}
