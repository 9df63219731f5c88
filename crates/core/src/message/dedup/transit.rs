//! A delayed message is deduplicated, or replaces, when it arrives, and not on its way.
//!
//! A message is *in transit* in the delay queue of an exchange, and in a queue that [may be used as one](Queue::may_delay): it waits
//! there for its TTL to end, and then goes to the dead-letter target. Such a queue may get a consumer after all. So it accepts a
//! duplicate that may be none where it goes, passes it on when it expires, and never delivers it.
//!
//! Such a queue cannot be told from a work queue whose workers are away. So a message that is a duplicate only in its targets stays
//! in the dead set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::id::{DedupId, dedup_id_without_marks};
use super::{Comparison, Original, PendingIds};
use crate::command::DEFAULT_EXCHANGE;
use crate::effect::DeadReason;
use crate::event::Change;
use crate::exchange::{Headers, Keys, NO_HEADERS, Routed};
use crate::ids::{Millis, QueueId, QueueName, Timestamp};
use crate::legacy::OldRule;
use crate::limits::LOOK_AHEAD_STEPS_MAX;
use crate::machine::state_machine::StateMachine;
use crate::message::dead_letter::Fields;
use crate::outcome::{MessageState, RemovalReason};
use crate::queue::{Queue, Record, State};

/// What is left to do about the dedup id of a message in transit. Persisted in snapshots and moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transit {
    /// The id is a key, or an earlier queue has checked it. No later queue drops the message.
    Checked,
    /// The next queue checks it.
    Unchecked,
    /// As `Unchecked`, and the message is a duplicate in this queue.
    Duplicate,
    /// The id is a key, and the message is in a delay queue, which has no window. The next queue checks only its marks.
    Key,
}

/// What the dedup id of a message means to its targets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Meaning {
    /// The same message.
    #[default]
    Message,
    /// A key, because one of them replaces, or leads to a queue that does.
    Key,
    /// The routes behind their delays are too long to follow.
    Unknown,
}

/// How many messages in transit have each key, by the key's digest.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KeysInTransit(BTreeMap<u64, u64>);

/// How the targets of a dead letter treat its dedup id.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Arrival {
    /// It comes from a delay, and has yet to be deduplicated.
    is_unchecked: bool,
    meaning: Meaning,
}

impl Queue {
    /// Whether a message that expires here was delayed, and is no failure. A queue whose messages are mostly acked is a work queue,
    /// also while it has no consumer.
    fn delays(&self, ttl: Millis) -> bool {
        let totals = &self.head.totals;
        self.may_delay(ttl) && (totals.acked <= totals.dead_lettered || self.head.settings.is_delay_queue())
    }

    /// Whether a message with this TTL of its own may only wait here for the dead-letter target.
    pub(super) fn may_delay(&self, ttl: Millis) -> bool {
        let settings = &self.head.settings;
        let expires = ttl != Millis(0) || settings.message_ttl != Millis(0);
        settings.is_delay_queue()
            || expires && settings.sends_dead_letters() && self.consumers.is_empty() && !settings.replaces()
    }
}

impl Original {
    fn is_consumed(self) -> bool {
        self.state == MessageState::Gone(RemovalReason::Acked)
    }

    /// Whether it has reached the dead-letter target, or may still do so.
    fn is_on_its_way(self) -> bool {
        !matches!(self.state, MessageState::Gone(removal) if removal != RemovalReason::DeadLettered)
    }
}

impl Record {
    pub(crate) fn transit(&self) -> Option<Transit> {
        self.extra.as_ref()?.transit
    }

    /// Whether its queue must not deliver it.
    #[inline]
    pub(crate) fn is_duplicate_in_transit(&self) -> bool {
        self.transit() == Some(Transit::Duplicate)
    }
}

impl StateMachine {
    /// Whether a queue accepts a duplicate of this original, in order to pass it on.
    pub(super) fn passes_duplicate_on(&self, queue: QueueId, ttl: Millis, original: &Original) -> bool {
        let held = self.existing_queue(queue);
        let is_dropped_later = || {
            let drops = |target: &Queue| {
                target.head.settings.dedup_window >= held.head.settings.dedup_window
                    && !target.may_delay(Millis(0))
            };
            let target = self.only_target(held).map(|target| self.existing_queue(target));
            ttl == Millis(0) && original.is_on_its_way() && target.is_some_and(drops)
        };
        !original.is_consumed()
            && held.may_delay(ttl)
            && !self.rules.has(OldRule::DedupOnTheWay)
            && !is_dropped_later()
    }

    /// The queue that gets all dead letters of this one, if its settings name it.
    fn only_target(&self, queue: &Queue) -> Option<QueueId> {
        let settings = &queue.head.settings;
        let by_key = || {
            let exchange = settings.dead_letter_exchange.as_ref();
            let exchange = exchange.filter(|name| name.as_str() == DEFAULT_EXCHANGE)?;
            QueueName::join(exchange.vhost(), settings.dead_letter_routing_key.as_deref()?).ok()
        };
        self.addressable_queue(&settings.dead_letter_queue.clone().or_else(by_key)?)
    }

    /// Takes a duplicate out of the way of a lease. A get may only be a look at a delay queue, so the duplicate then waits for its
    /// expiry. One that would hold up its group meanwhile stays in the dead set.
    pub(crate) fn withhold_duplicate(&mut self, queue: QueueId, position: u64) {
        let record = self.record(queue, position);
        let (message, until) = (record.id, record.expires_at);
        let is_for_worker =
            !self.existing_queue(queue).consumers.is_empty() || self.repeats_consumed(queue, record);
        if is_for_worker || until == Timestamp::NEVER {
            self.remove(queue, position, RemovalReason::Dropped);
        } else if self.group_name(queue, position).is_empty() {
            self.change(queue, position, |record| record.state = State::Delayed { until });
            self.emit_event(queue, message, Change::Rescheduled { until: Some(until) });
        } else {
            self.die(queue, position, DeadReason::Expired, false);
        }
    }

    /// Whether a message is a duplicate of one that a worker has acked in its queue.
    pub(crate) fn repeats_consumed(&self, queue: QueueId, letter: &Record) -> bool {
        let arrival = Arrival {
            is_unchecked: letter.is_duplicate_in_transit(),
            meaning: Meaning::Message,
        };
        (self.original_on_arrival(queue, letter, arrival)).is_some_and(Original::is_consumed)
    }

    /// Whether a queue remembers which of its messages are cancels, for the queues that they may reach from there.
    pub(crate) fn passes_cancels_on(&self, queue: QueueId) -> bool {
        let settings = &self.existing_queue(queue).head.settings;
        match self.rules.has(OldRule::DedupOnTheWay) {
            true => !self.rules.has(OldRule::DelayQueueForgetsCancels) && settings.is_delay_queue(),
            false => settings.sends_dead_letters() && !settings.replaces(),
        }
    }

    /// Whether a dead letter replaces in a target. It does after a delay, and when it returns to its own queue.
    pub(crate) fn replaces_on_arrival(&self, queue: QueueId, reason: DeadReason, target: QueueId) -> bool {
        self.existing_queue(target).head.settings.replaces()
            && match self.rules.has(OldRule::DedupOnTheWay) {
                true => self.existing_queue(queue).head.settings.is_delay_queue(),
                false => reason == DeadReason::Expired || target == queue,
            }
    }

    /// Sets the state of a record with a dedup id that is about to enter a queue, if it is in transit there.
    pub(super) fn begin_transit(&self, queue: QueueId, record: &mut Record, ttl: Millis, transit: Transit) {
        let held = self.existing_queue(queue);
        let is_checked_later = held.delays(ttl) && held.head.settings.dedup_window != Millis(0)
            || held.head.settings.is_delay_queue();
        let transit = match transit {
            _ if self.rules.has(OldRule::DedupOnTheWay) => return,
            Transit::Duplicate => transit,
            _ if !held.may_delay(ttl) => return,
            Transit::Checked if held.head.settings.is_delay_queue() => Transit::Key,
            _ if is_checked_later => transit,
            _ => Transit::Checked,
        };
        record.extra_mut().transit = Some(transit);
    }

    /// What the dedup id of a message means to its targets, and to the queues that it reaches from there after a delay.
    pub(super) fn meaning_for(
        &self,
        targets: impl Iterator<Item = QueueId>,
        ttl: Millis,
        routing_key: &str,
        headers: Headers<'_>,
    ) -> Meaning {
        let mut meaning = Meaning::Message;
        if self.rules.has(OldRule::KeysAreDuplicatesElsewhere) {
            return meaning;
        }
        let mut ahead = Vec::from_iter(targets.map(|target| (target, ttl, routing_key)));
        let (mut seen, mut routed) = (BTreeSet::new(), Routed::within(LOOK_AHEAD_STEPS_MAX));
        while let Some((id, ttl, routing_key)) = ahead.pop() {
            let queue = self.existing_queue(id);
            let settings = &queue.head.settings;
            if settings.replaces() {
                return Meaning::Key;
            }
            if meaning == Meaning::Unknown || !queue.may_delay(ttl) || !seen.insert(id) {
                continue;
            }
            let own = settings.dead_letter_routing_key.as_deref().unwrap_or(routing_key);
            let next = settings.dead_letter_queue.as_ref();
            let next = next.and_then(|name| self.addressable_queue(name));
            ahead.extend(next.map(|next| (next, Millis(0), routing_key)));
            let exchange = settings.dead_letter_exchange.as_ref();
            if let Some(exchange) = exchange.and_then(|name| self.exchanges.names.get(name)) {
                self.route(*exchange, Keys { own, extra: &[] }, headers, &mut routed);
                ahead.extend(routed.queues.iter().map(|next| (*next, Millis(0), own)));
            }
            if routed.is_cut_short || seen.len() > LOOK_AHEAD_STEPS_MAX {
                meaning = Meaning::Unknown;
            }
        }
        meaning
    }

    /// Whether a target treats an id as a key. In doubt it does, unless it would pass a duplicate on, so that no message is dropped.
    pub(super) fn is_key_in(&self, queue: QueueId, ttl: Millis, meaning: Meaning) -> bool {
        match meaning {
            Meaning::Message => false,
            Meaning::Key => true,
            Meaning::Unknown => !self.existing_queue(queue).may_delay(ttl),
        }
    }

    /// How these targets treat the dedup id of a message that leaves a queue for them.
    pub(crate) fn arrival(
        &self,
        queue: QueueId,
        letter: &Record,
        reason: DeadReason,
        targets: &BTreeSet<QueueId>,
        fields: Option<&Fields>,
    ) -> Arrival {
        let is_unchecked = match letter.transit() {
            Some(transit) => transit != Transit::Checked && reason == DeadReason::Expired,
            None => letter.dedup_id().is_some() && self.existing_queue(queue).head.settings.is_delay_queue(),
        };
        let routing_key = fields.and_then(|fields| fields.routing_key.as_deref());
        let headers = Headers {
            values: fields.map_or(&NO_HEADERS, |fields| &fields.headers),
            shortened: true,
        };
        let meaning = match letter.transit() {
            _ if !is_unchecked => Meaning::Message,
            Some(Transit::Key) => Meaning::Key,
            _ => self.meaning_for(
                targets.iter().copied(),
                Millis(0),
                routing_key.unwrap_or_default(),
                headers,
            ),
        };
        Arrival {
            is_unchecked,
            meaning,
        }
    }

    /// Whether a dead letter that all its targets drop is surely a duplicate. Only a queue that was declared for it drops a key of the plugin.
    pub(crate) fn is_surely_duplicate(&self, letter: &Record) -> bool {
        let is_of_plugin = |id: &Arc<str>| DedupId::under(self.rules, id).marks.is_of_plugin;
        letter.is_duplicate_in_transit() || letter.dedup_id().is_some_and(is_of_plugin)
    }

    /// Whether a target drops a dead letter as a duplicate.
    pub(crate) fn drops_on_arrival(&self, target: QueueId, letter: &Record, arrival: Arrival) -> bool {
        let original = self.original_on_arrival(target, letter, arrival);
        original.is_some_and(|original| {
            self.is_key_in(target, Millis(0), arrival.meaning)
                || !self.passes_duplicate_on(target, Millis(0), &original)
        })
    }

    /// Deduplicates a dead letter that is about to enter a target, which does not drop it.
    pub(crate) fn note_arrival(&mut self, target: QueueId, letter: &mut Record, arrival: Arrival) {
        if letter.dedup_id().is_none() {
            return;
        }
        let is_duplicate = self.original_on_arrival(target, letter, arrival).is_some()
            && self.existing_queue(target).may_delay(Millis(0));
        let transit = match arrival.is_unchecked && !self.is_key_in(target, Millis(0), arrival.meaning) {
            true if is_duplicate => Transit::Duplicate,
            true => Transit::Unchecked,
            false => Transit::Checked,
        };
        if transit != Transit::Duplicate {
            let comparison = self.comparison_on_arrival(target, letter, arrival);
            self.remember_in_queue(target, letter, comparison);
        }
        self.begin_transit(target, letter, Millis(0), transit);
    }

    /// Another copy of the same message is no original.
    fn original_on_arrival(&self, target: QueueId, letter: &Record, arrival: Arrival) -> Option<Original> {
        let comparison = self.comparison_on_arrival(target, letter, arrival);
        let original = self.known_to_queue(target, comparison, &PendingIds::default())?;
        (original.first.as_moved() != letter.id.as_moved() || self.rules.has(OldRule::DedupOnTheWay))
            .then_some(original)
    }

    /// The headers of a record are not in memory, so its id counts as that of the target's `dedup_header`.
    fn comparison_on_arrival<'a>(
        &self,
        target: QueueId,
        letter: &'a Record,
        arrival: Arrival,
    ) -> Comparison<'a> {
        let is_key = self.is_key_in(target, Millis(0), arrival.meaning);
        match letter.dedup_id().filter(|_| arrival.is_unchecked) {
            Some(dedup_id) => self.comparison(target, dedup_id, |_| true, is_key),
            None => Comparison::Never,
        }
    }
}

impl KeysInTransit {
    /// A record has entered a queue.
    #[inline]
    pub(crate) fn add(&mut self, record: &Record) {
        if let Some(digest) = digest_in_transit(record) {
            *self.0.entry(digest).or_default() += 1;
        }
    }

    /// A record has left its queue.
    #[inline]
    pub(crate) fn remove(&mut self, record: &Record) {
        if let Some(digest) = digest_in_transit(record) {
            let count = self.0.get_mut(&digest).expect("it was counted");
            *count -= 1;
            if *count == 0 {
                self.0.remove(&digest);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.contains_key(&xxh3_64(key.as_bytes()))
    }
}

impl StateMachine {
    /// The index of the keys in transit, from the records.
    pub(crate) fn recount_in_transit(&self) -> KeysInTransit {
        let mut keys = KeysInTransit::default();
        let queues = self.queues.values().filter(|queue| queue.lookup.dedup_ids() > 0);
        (queues.flat_map(|queue| queue.records.iter())).for_each(|(_, record)| keys.add(record));
        keys
    }
}

#[inline]
fn digest_in_transit(record: &Record) -> Option<u64> {
    record.transit()?;
    Some(xxh3_64(dedup_id_without_marks(record.dedup_id()?).as_bytes()))
}
