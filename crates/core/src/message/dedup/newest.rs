//! The newest message wins: a queue that replaces removes an older message that arrives after a newer one or a cancel.
//!
//! A message is older if it was [first published](Age) earlier. While the newest message of a key is in the queue, its
//! record shows that. Afterwards the queue remembers it, for its dedup window and its last `dedup_max_ids` keys. It also goes on remembering a key while
//! it holds a message with that key, or one is [in transit](super::transit), so no delay is too long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::age::Age;
use super::id::DedupId;
use crate::ids::{MessageId, QueueId, Timestamp};
use crate::legacy::OldRule;
use crate::limits::{DEDUP_FORGOTTEN_AT_ONCE, DEDUP_SWEEP, REPLACED_AT_ONCE_MAX};
use crate::machine::state_machine::StateMachine;
use crate::queue::{Page, Pages, Queue, Record};

/// The oldest keys that are examined for each new one. More than one, so that the number of keys falls to its limit.
const EXAMINED_MAX: usize = 4;

/// The newest message of a key. Persisted in snapshots and moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Newest {
    key: Arc<str>,
    pub(crate) age: Age,
    /// When it was last written.
    written_at: Timestamp,
    /// The queue may still hold older messages with the key, and delivers nothing until later entries have replaced them.
    is_replacing: bool,
}

/// The keys that a queue remembers. `entries` is the persisted state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NewestByKey {
    /// One for each key, in the order in which they were last written.
    entries: Pages<Newest>,
    /// Index.
    by_key: BTreeMap<Arc<str>, u64>,
    /// Index: the keys that are replacing.
    replacing: BTreeSet<Arc<str>>,
}

impl Record {
    /// The key under which it replaces, and is replaced.
    pub(super) fn replacement_key(&self) -> Option<&str> {
        DedupId::parse(self.dedup_id()?).replacement_key()
    }
}

impl Queue {
    /// A message or a cancel that this queue has had with the key of a record, and that is newer than the record.
    pub(super) fn newer_than(&self, record: &Record) -> Option<MessageId> {
        let key = record
            .replacement_key()
            .filter(|_| !mutant!("older-replaces-newer"))?;
        let age = record.age();
        let queued = self.lookup.replaceable(key, true).take(REPLACED_AT_ONCE_MAX);
        let queued = queued.filter_map(|position| self.records.get(position));
        let remembered = self.newest.get(key).map(|newest| newest.age);
        let mut known = queued.map(Record::age).chain(remembered);
        known
            .find(|other| age.is_before(*other))
            .map(|newer| newer.message)
    }

    /// When the key expires that it has remembered longest, rounded up as the end of a window is.
    pub(crate) fn oldest_key_end(&self) -> Option<Timestamp> {
        let kept_for = self.head.settings.dedup_window.max(DEDUP_SWEEP);
        Some(
            self.newest
                .entries
                .first()?
                .written_at
                .after(kept_for)
                .rounded_up(DEDUP_SWEEP),
        )
    }

    /// Whether it is replacing a backlog, and can go on with that.
    pub(crate) fn has_backlog_to_replace(&self) -> bool {
        self.newest.is_replacing() && !self.is_sealed()
    }
}

impl StateMachine {
    /// Remembers a message that no record of a replacing queue shows as waiting or leased any more, unless a newer one is known.
    #[inline]
    pub(crate) fn remember_newest(&mut self, queue: QueueId, record: &Record) {
        if record.dedup_id().is_some()
            && record.successor().is_none()
            && self.existing_queue(queue).head.settings.replaces()
            && !self.rules.has(OldRule::ArrivalOrderReplaces)
        {
            self.remember_record(queue, record, false);
        }
    }

    /// Leaves the older messages with the key of a record to [`replace_backlog`](Self::replace_backlog).
    pub(super) fn defer_replacing(&mut self, queue: QueueId, successor: &Record) {
        self.remember_record(queue, successor, true);
        self.dirty_queues.insert(queue);
    }

    /// Replaces one message of a queue that [has a backlog to replace](Queue::has_backlog_to_replace), or finds that a key has none left.
    pub(crate) fn replace_backlog(&mut self, id: QueueId) {
        let queue = self.existing_queue(id);
        let newest = queue.newest.first_replacing().clone();
        let is_older = |position: &u64| self.record(id, *position).age().is_before(newest.age);
        let older = queue.lookup.replaceable(&newest.key, true).find(is_older);
        match older {
            Some(position) => self.replace_at(id, position, newest.age.message),
            None => self.write_newest(
                id,
                Newest {
                    is_replacing: false,
                    ..newest
                },
            ),
        }
    }

    /// Adds an entry, or merges it with the one of its key.
    pub(crate) fn merge_newest(&mut self, id: QueueId, mut newest: Newest) {
        if let Some(known) = self.existing_queue(id).newest.get(&newest.key) {
            let is_replacing = newest.is_replacing || known.is_replacing;
            if newest.age.is_before(known.age) {
                newest = known.clone();
            }
            newest.is_replacing = is_replacing;
        }
        self.write_newest(id, newest);
        for _ in 0..EXAMINED_MAX {
            let queue = self.existing_queue(id);
            if queue.newest.len() <= queue.head.settings.dedup_count_max as usize {
                break;
            }
            self.forget_oldest_key(id);
        }
    }

    /// Removes one batch of the ids and keys of a queue that have expired.
    pub(crate) fn sweep_queue_window(&mut self, id: QueueId) {
        let has_ended = |end: Option<Timestamp>, now| end.is_some_and(|end| end <= now);
        let queue = self.existing_queue(id);
        if has_ended(queue.dedup.end(queue.head.settings.dedup()), self.now) {
            self.change_queue_window(id, |queue| queue.dedup.forget_some());
        }
        for _ in 0..DEDUP_FORGOTTEN_AT_ONCE {
            if has_ended(self.existing_queue(id).oldest_key_end(), self.now) {
                self.forget_oldest_key(id);
            }
        }
    }

    /// A key that is still needed is written again instead.
    fn forget_oldest_key(&mut self, id: QueueId) {
        let queue = self.existing_queue(id);
        let oldest = queue
            .newest
            .entries
            .first()
            .expect("the caller saw a key")
            .clone();
        match queue.lookup.has_key(&oldest.key) || self.in_transit.contains(&oldest.key) {
            true => self.write_newest(id, oldest),
            false => self.change_queue_window(id, |queue| drop(queue.newest.remove(&oldest.key))),
        }
    }

    fn write_newest(&mut self, id: QueueId, newest: Newest) {
        let written_at = self.now;
        self.change_queue_window(id, |queue| queue.newest.write(Newest { written_at, ..newest }));
    }

    fn remember_record(&mut self, queue: QueueId, record: &Record, is_replacing: bool) {
        let Some(key) = record.replacement_key() else {
            return;
        };
        let newest = Newest {
            key: record.shared_part_of_dedup_id(key),
            age: record.age(),
            written_at: self.now,
            is_replacing,
        };
        self.merge_newest(queue, newest);
    }
}

impl NewestByKey {
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether older messages of some key may still wait.
    #[inline]
    pub(crate) fn is_replacing(&self) -> bool {
        !self.replacing.is_empty()
    }

    /// Forgets a key for which a record has become the newest.
    pub(super) fn forget(&mut self, key: &str) {
        if !self.replacing.contains(key) {
            self.remove(key);
        }
    }

    /// Its state, for a snapshot or a move.
    pub(crate) fn entries(&self) -> &Pages<Newest> {
        &self.entries
    }

    /// Adds a page from a snapshot. Returns false if it is malformed or out of order.
    pub(crate) fn restore(&mut self, number: u64, page: Page<Newest>) -> bool {
        let next = self.entries.last_position().map_or(0, |last| last + 1);
        if !self.entries.restore(number, page) {
            return false;
        }
        self.entries.iter_from(next).all(|(position, newest)| {
            self.replacing
                .extend(newest.is_replacing.then(|| newest.key.clone()));
            self.by_key.insert(newest.key.clone(), position).is_none()
        })
    }

    /// Whether the indexes agree with the entries.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut restored = Self::default();
        (self.entries.pages()).all(|(number, page)| restored.restore(number, page.clone()))
            && restored == *self
    }

    fn get(&self, key: &str) -> Option<&Newest> {
        self.entries.get(*self.by_key.get(key)?)
    }

    fn first_replacing(&self) -> &Newest {
        let first = self.replacing.first().and_then(|key| self.get(key));
        first.expect("the caller saw that a key is replacing")
    }

    fn write(&mut self, newest: Newest) {
        self.remove(&newest.key);
        let key = newest.key.clone();
        self.replacing.extend(newest.is_replacing.then(|| key.clone()));
        self.entries.push(newest);
        let position = self.entries.last_position().expect("it was pushed just now");
        self.by_key.insert(key, position);
    }

    fn remove(&mut self, key: &str) -> Option<Newest> {
        let position = self.by_key.remove(key)?;
        self.replacing.remove(key);
        let newest = self.entries.remove(position);
        self.entries.shrink_page(position);
        newest
    }
}
