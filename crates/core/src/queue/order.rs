//! The delivery order of a queue.
//!
//! This is the order of messages without a group, and of the first messages of
//! [groups](super::groups).
//!
//! Messages are ordered by priority, then by position, and a message keeps its place until it leaves the queue. After a
//! nack, a release, or the end of its lease, its session or a delay, it returns to that place, ahead of all later
//! messages.
//!
//! With priority ageing, a message is ranked as if it had been published one ageing interval earlier for each priority
//! level. Its rank never changes, yet it overtakes higher-priority messages that were published sufficiently later.
//!
//! With `two_priorities`, as in RabbitMQ's quorum queues, requeued messages go first. Then high priorities go before
//! normal ones, except that every third delivery is that of the older message.
//!
//! With `strict_priorities`, as in those of RabbitMQ 4.4, requeued messages go first too. The others have 32 priorities.
//!
//! Ready [suspects](crate::delivery::poison) are in an index of their own, so that other messages can pass them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_mutants::mutant;

use super::{Head, Queue, Record, State, Tally};
use crate::command::Settings;
use crate::common::positions::Positions;
use crate::ids::{Millis, Timestamp};
use crate::limits::{HIGH_PRIORITY_MIN, OLDEST_EVERY, STRICT_PRIORITY_DEFAULT, STRICT_PRIORITY_MAX};
use crate::queue::due_times::age_key;

/// The ranks of a queue with two priorities.
const REQUEUED: u64 = 0;
const HIGH: u64 = 1;
const NORMAL: u64 = 2;

/// The messages of a queue by state and order. An index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Order {
    /// The ready messages without a group, in the order in which they are leased: by the rank of their [`Place`].
    pub(crate) ready: Positions<u64>,
    /// All ready messages, by the [period](age_key) in which they became due. Only their age is read from it.
    pub(crate) by_age: Positions<u64>,
    /// The ready suspects, also those of groups, in the order in which they are leased.
    pub(super) suspects: BTreeSet<(Reverse<Option<u64>>, Place)>,
    /// The delayed messages, by when they are due.
    pub(crate) delayed: BTreeSet<(Timestamp, u64)>,
    /// Those with a [deferral token](crate::delivery::deferral), by its digest.
    pub(crate) deferred: BTreeSet<(u128, u64)>,
    /// Positions of the leased messages, by the number of the grant.
    pub(crate) leased: BTreeMap<u64, u64>,
    /// How many of those leases a get has taken.
    pub(crate) gets: u64,
}

/// The sort key of a ready message; lower comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// Falls as the priority rises.
    rank: u64,
    pub(crate) position: u64,
}

impl Place {
    pub(crate) fn of(record: &Record, position: u64, settings: &Settings) -> Self {
        let below = u64::from(settings.priority_max.saturating_sub(record.priority));
        let rank = match settings.priority_ageing {
            _ if settings.has_strict_priorities() => match record.grants {
                1.. => REQUEUED,
                0 => HIGH + u64::from(STRICT_PRIORITY_MAX.saturating_sub(record.strict_priority())),
            },
            _ if settings.has_two_priorities() => match (record.grants, record.priority) {
                (1.., _) => REQUEUED,
                (0, HIGH_PRIORITY_MIN..) => HIGH,
                (0, _) => NORMAL,
            },
            Millis(0) => below,
            Millis(ageing) => record
                .turn_published_at()
                .0
                .saturating_add(below.saturating_mul(ageing)),
        };
        let rank = match record.grants {
            1.. if mutant!("requeue-at-tail") => rank.saturating_add(1),
            _ => rank,
        };
        Self { rank, position }
    }

    /// The effective priority level; it falls as the priority rises. It is equal for messages of the same priority,
    /// including priority gained by ageing.
    pub(super) fn level(&self, settings: &Settings) -> u64 {
        self.rank / settings.priority_ageing.0.max(1)
    }
}

impl Settings {
    fn has_two_priorities(&self) -> bool {
        self.two_priorities && self.priority_max == 0 && !self.strict_priorities
    }

    fn has_strict_priorities(&self) -> bool {
        self.strict_priorities && self.priority_max == 0
    }
}

impl Record {
    fn strict_priority(&self) -> u8 {
        match self.priority {
            0 if !self.flags.is_lowest() => STRICT_PRIORITY_DEFAULT,
            given => given,
        }
    }
}

impl Order {
    /// Enters a record among those of its state; ready ones of groups are not here.
    pub(crate) fn enlist(&mut self, position: u64, record: &Record, head: &Head) {
        match record.state {
            State::Ready if let Some(suspect) = record.suspect() => {
                self.suspects
                    .insert((suspect.rank(), Place::of(record, position, &head.settings)));
            }
            State::Ready if record.group == 0 => {
                self.ready
                    .insert(Place::of(record, position, &head.settings).rank, position);
            }
            State::Delayed { until } => {
                self.delayed.insert((until, position));
                self.deferred.extend(record.deferral_digest().zip(Some(position)));
            }
            State::Leased(ref lease) => {
                self.leased.insert(lease.grant, position);
                self.gets += u64::from(is_get(record));
            }
            State::Ready | State::Dead { .. } => {}
        }
    }

    /// Takes a record out again.
    pub(crate) fn strike(&mut self, position: u64, record: &Record, head: &Head) {
        match record.state {
            State::Ready if let Some(suspect) = record.suspect() => {
                self.suspects
                    .remove(&(suspect.rank(), Place::of(record, position, &head.settings)));
            }
            State::Ready if record.group == 0 => {
                self.ready
                    .remove(Place::of(record, position, &head.settings).rank, position);
            }
            State::Delayed { until } => {
                self.delayed.remove(&(until, position));
                if let Some(digest) = record.deferral_digest() {
                    self.deferred.remove(&(digest, position));
                }
            }
            State::Leased(ref lease) => {
                self.leased.remove(&lease.grant);
                self.gets -= u64::from(is_get(record));
            }
            State::Ready | State::Dead { .. } => {}
        }
    }
}

impl Settings {
    /// Whether a change from `other` to these settings rebuilds the order of the messages or of their groups.
    pub(crate) fn has_other_order_than(&self, other: &Self) -> bool {
        self.ranks_unlike(other) || self.group_concurrency != other.group_concurrency
    }

    fn ranks_unlike(&self, other: &Self) -> bool {
        let ranking = |of: &Self| {
            (
                of.priority_ageing,
                of.priority_max,
                of.two_priorities,
                of.strict_priorities,
            )
        };
        ranking(self) != ranking(other)
    }
}

impl Queue {
    /// The next message to deliver, if any can be delivered.
    pub(crate) fn next_ready(&self) -> Option<u64> {
        if self.order.suspects.is_empty() {
            return self.next_unsuspected();
        }
        self.suspects()
            .find(|position| self.empty_group_bucket(*position).is_none())
            .or_else(|| self.next_unsuspected())
    }

    /// The positions of the ready suspects, in order.
    pub(crate) fn suspects(&self) -> impl Iterator<Item = u64> {
        self.order.suspects.iter().map(|(_, place)| place.position)
    }

    /// The next ready message that has no group and is no suspect.
    pub(super) fn next_ungrouped(&self) -> Option<Place> {
        let (rank, position) = self.order.ready.first()?;
        let taken = || self.head.next_position - self.tallies.ready.count;
        let is_turn_of_oldest = rank == HIGH
            && self.head.settings.has_two_priorities()
            && (taken() + 1).is_multiple_of(OLDEST_EVERY);
        let normal = is_turn_of_oldest.then(|| self.order.ready.first_of(NORMAL));
        let position = normal.flatten().map_or(position, |normal| normal.min(position));
        Some(Place { rank, position })
    }

    /// Adds a record to the counters and indexes of its state.
    pub(crate) fn enlist(&mut self, position: u64) -> &Record {
        let record = self.records.get(position).expect("the caller saw it");
        let tally = self.tallies.of_mut(&record.state);
        *tally = tally.plus(Tally::of(record));
        self.largest_message_bytes = self.largest_message_bytes.max(Tally::of(record).bytes);
        self.order.enlist(position, record, &self.head);
        if record.state == State::Ready {
            self.order
                .by_age
                .insert(age_key(self.due_at(position, record)), position);
        }
        if record.group != 0 {
            self.groups.enlist(position, record, &self.head);
        }
        record
    }

    /// Removes a record from the counters and indexes of its state.
    pub(crate) fn strike(&mut self, position: u64) -> &Record {
        let record = self.records.get(position).expect("the caller saw it");
        let tally = self.tallies.of_mut(&record.state);
        *tally = tally.minus(Tally::of(record));
        self.order.strike(position, record, &self.head);
        if record.state == State::Ready {
            self.order
                .by_age
                .remove(age_key(self.due_at(position, record)), position);
        }
        if record.group != 0 {
            self.groups.strike(position, record, &self.head);
        }
        record
    }

    /// Removes a record that is [out of the indexes of its state](Self::strike) from the queue and its other indexes.
    pub(crate) fn remove(&mut self, position: u64) -> Record {
        let record = self.records.remove(position).expect("the caller saw it");
        self.lookup.remove(position, &record);
        self.forget_due_time(position);
        self.fields.remove(position);
        self.isolated.remove(&position);
        self.groups.leave(record.group);
        if self.records.is_empty() {
            self.largest_message_bytes = 0;
        }
        record
    }

    /// Takes new settings; the order is theirs from now on.
    pub(crate) fn set_settings(&mut self, settings: Settings) {
        let before = std::mem::replace(&mut self.head.settings, settings.into());
        let settings = &self.head.settings;
        self.is_limited = settings.limits_deliveries();
        if settings.ranks_unlike(&before) {
            let (ready, suspects) = (
                std::mem::take(&mut self.order.ready),
                std::mem::take(&mut self.order.suspects),
            );
            let suspects = suspects.into_iter().map(|(_, place)| place.position);
            for position in ready.iter().map(|(_, position)| position).chain(suspects) {
                let record = self.records.get(position).expect("ready messages are there");
                self.order.enlist(position, record, &self.head);
            }
        }
        if settings.has_other_order_than(&before) {
            self.groups.reorder(&self.records, settings);
        }
    }

    /// The order is what the records say.
    pub(crate) fn is_in_order(&self) -> bool {
        let mut recounted = Order::default();
        for (position, record) in self.records.iter() {
            recounted.enlist(position, record, &self.head);
            if record.state == State::Ready {
                recounted
                    .by_age
                    .insert(age_key(self.due_at(position, record)), position);
            }
        }
        recounted == self.order
    }

    /// The next message to deliver or, if none can be delivered, the first to evict.
    pub(crate) fn first_ready(&self) -> Option<(u64, &Record)> {
        let position = self.first_droppable()?;
        Some((position, self.records.get(position)?))
    }

    /// The ready message that has waited longest, whatever its priority or group.
    pub(crate) fn oldest_ready(&self) -> Option<(u64, &Record)> {
        let (_, position) = self.order.by_age.first()?;
        Some((position, self.records.get(position)?))
    }

    /// The message that has been leased for longest.
    pub(crate) fn oldest_leased(&self) -> Option<(u64, &Record)> {
        let (_, position) = self.order.leased.first_key_value()?;
        Some((*position, self.records.get(*position)?))
    }
}

fn is_get(record: &Record) -> bool {
    record.consumer().is_some_and(|(_, id)| id.is_get())
}
