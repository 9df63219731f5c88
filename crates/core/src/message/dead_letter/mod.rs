//! Dead-lettering: where rejected, failed, expired and evicted messages go.
//!
//! A queue sends dead letters to its dead-letter queue, or to the queues that its dead-letter exchange routes them to.
//! A dead letter enters all of these queues at once or none of them. It never enters a queue that has already
//! dead-lettered it, nor one whose eviction caused it. If that leaves no target, or none is set, it stays in its
//! queue's dead set permanently.
//!
//! If a target is full or missing, or no binding matches, the dead letter stays in the dead set as *backlog*. The
//! broker retries the backlog every [`BACKLOG_RETRY`], in position order. A dead letter whose target is full holds up
//! only those for the same target. One that is unroutable, or too large even for an
//! empty target, holds up none. So no message is lost and no limit is exceeded.
//!
//! A dead letter whose route names a target in another placement waits too, also if its other targets could take it
//! (`locate`).
//!
//! Two settings change this. With `discard_dead_letters`, a queue that names no target drops its dead letters. With
//! `dead_letter_history`, a rejected message may return to queues that it has left, as in a retry through a queue with
//! a TTL.

mod backlog;
mod backlog_queue;
mod copy_limits;
mod fields;
mod locate;
mod unread;

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

pub(crate) use self::backlog::Backlog;
pub(crate) use self::copy_limits::Ceilings;
pub use self::copy_limits::CopyLimits;
pub(crate) use self::fields::{Fields, KeptFields};
use self::locate::check_absent;
pub use self::locate::{LocatedLetters, Locations};
pub(crate) use self::unread::Unread;
pub use self::unread::{LettersOf, StoredFields, UnreadLetter};
use crate::command::{Destination, Settings};
use crate::effect::{DeadLetter, DeadReason};
use crate::event::Change;
use crate::exchange::{ExchangeId, Flow, Headers, Keys, NO_HEADERS, Routed};
use crate::ids::{ExchangeName, Millis, QueueId, QueueName, Timestamp};
use crate::legacy::OldRule;
use crate::limits::{
    BACKLOG_RETRY, BACKLOG_ROUNDS, COPIES_PER_ENTRY, DEATHS_MAX, DISPLACEMENTS_MAX, PASSED_OVER_MAX,
};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::message::dedup::Arrival;
use crate::outcome::RemovalReason;
use crate::queue::capacity::Evictions;
use crate::queue::{Queue, Record, State, Tally};
use crate::work::STEPS_PER_COPY;

/// The next retry of a queue's backlog. Persisted in its head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retry {
    pub(crate) at: Timestamp,
    /// The retry starts at the first backlog position at or after this one.
    from: u64,
    /// Dead letters skipped in this round.
    passed_over: u32,
}

/// The route of a dead letter.
#[derive(Default)]
struct DeadLetterRoute {
    /// To these queues, in the order of their ids.
    targets: Vec<QueueId>,
    /// Through these exchanges.
    flows: BTreeMap<ExchangeId, Flow>,
    /// What it was routed by.
    fields: Option<Arc<Fields>>,
    arrival: Arrival,
}

/// Why a dead letter is blocked.
enum Blocked {
    /// This target is full, which also blocks the later dead letters for it. None blocks all later ones.
    TargetFull(Option<QueueId>),
    /// Its target does not exist, or nothing routes it. `for_all`: the same holds for those after it.
    NoTarget {
        for_all: bool,
    },
    /// It is too large even for an empty target; others may proceed.
    Alone,
    /// Its route depends on fields that are not in memory, or on an earlier dead letter's that are not.
    Unread,
    /// Its route names a target that this shard does not have, and the root has not been asked for it.
    Unlocated,
    /// It is surely a duplicate, or its queue has dropped it and is its only target.
    Unwanted,
    ForGood,
}

impl StateMachine {
    /// Sends a message to its queue's dead-letter target, or leaves it in the dead set. `evictions` has the evictions
    /// in progress, if any.
    pub(crate) fn dead_letter(
        &mut self,
        queue: QueueId,
        position: u64,
        reason: DeadReason,
        evictions: &mut Evictions,
    ) {
        let held = self.existing_queue(queue);
        let route = match held.unread.is_empty() {
            true => self.dead_letter_route(
                queue,
                position,
                reason,
                held.fields.get(position),
                None,
                evictions,
            ),
            false => Err(Blocked::Unread),
        };
        self.finish_dead_letter(queue, position, reason, route, evictions);
    }

    /// Acts on the result of the first attempt to route a dead letter.
    fn finish_dead_letter(
        &mut self,
        queue: QueueId,
        position: u64,
        reason: DeadReason,
        route: Result<DeadLetterRoute, Blocked>,
        evictions: &mut Evictions,
    ) {
        let settings = &self.existing_queue(queue).head.settings;
        // Its own routing key, which was not kept, might have had a route.
        let lacks_key = self.rules.has(OldRule::RoutingInfoInRecords)
            && settings.dead_letter_exchange.is_some()
            && settings.dead_letter_routing_key.is_none()
            && Some(position) < settings.keys_kept_from;
        // A delayed message that its exchange cannot route is dropped, as it would have been at its publish.
        let is_unwanted = !settings.sends_dead_letters()
            || settings.is_delay_queue() && !matches!(route, Err(Blocked::NoTarget { for_all: true }))
            || self.rules.has(OldRule::UnroutableLettersDropped);
        let discards = match settings.is_backlog_queue() {
            true => !self.awaits_route(queue, position, &route),
            false => settings.discard_dead_letters && reason != DeadReason::DeliveriesMax && is_unwanted,
        };
        match route {
            Ok(route) => self.send_letter(queue, position, reason, &route, evictions),
            // Removes the message before its target has accepted it.
            Err(Blocked::TargetFull(_) | Blocked::NoTarget { for_all: true })
                if mutant!("dead-letter-in-two-steps") =>
            {
                self.send_letter(queue, position, reason, &DeadLetterRoute::default(), evictions);
            }
            Err(Blocked::Unread | Blocked::Unlocated) => {
                self.die(queue, position, reason, true);
                self.read_letter(queue, position);
            }
            Err(Blocked::NoTarget { .. }) if lacks_key => self.die(queue, position, reason, true),
            Err(Blocked::NoTarget { .. } | Blocked::ForGood) if discards => {
                self.remove(queue, position, RemovalReason::Dropped);
            }
            Err(Blocked::Unwanted) => self.remove(queue, position, RemovalReason::Dropped),
            Err(Blocked::TargetFull(target)) => {
                self.die(queue, position, reason, true);
                self.existing_queue_mut(queue)
                    .backlog
                    .set_full_target(position, target);
            }
            Err(Blocked::Alone | Blocked::NoTarget { .. }) => self.die(queue, position, reason, true),
            Err(Blocked::ForGood) => self.die(queue, position, reason, false),
        }
    }

    /// A message enters the dead set, or stays in it.
    pub(crate) fn die(&mut self, queue: QueueId, position: u64, reason: DeadReason, backlog: bool) {
        if let State::Dead { at, .. } = self.record(queue, position).state {
            if !backlog {
                let state = State::Dead { reason, at, backlog };
                self.change(queue, position, |record| record.state = state);
            }
            return;
        }
        self.remember_newest(queue, &self.record(queue, position).clone());
        let at = self.now;
        self.change(queue, position, |record| {
            record.state = State::Dead { reason, at, backlog };
            record.forget_redrive();
            // Its successor has ended its TTL, which was no expiry.
            if record.successor().is_some() {
                record.expires_at = Timestamp::NEVER;
            }
            if let Some(extra) = record.existing_extra_mut() {
                extra.succession.take_if(|succession| !succession.is_cancel);
            }
        });
        let record = self.record(queue, position);
        let error = record.last_error().to_owned();
        self.emit_event(queue, record.id, Change::Died { reason, error });
    }

    fn dead_letter_route(
        &mut self,
        queue: QueueId,
        position: u64,
        reason: DeadReason,
        fields: Option<Arc<Fields>>,
        locations: Option<&Locations>,
        evictions: &Evictions,
    ) -> Result<DeadLetterRoute, Blocked> {
        let (mut routed, letter) = (Routed::default(), self.record(queue, position));
        if self.repeats_consumed(queue, letter) {
            return Err(Blocked::Unwanted);
        }
        let found = self.route_letter(queue, letter, fields.as_deref(), reason, &mut routed);
        if !self.rules.has(OldRule::LetterRoutingUncounted) {
            self.copies += routed.steps / STEPS_PER_COPY;
        }
        let Routed {
            mut queues,
            flows,
            missing,
            has_read_key,
            ..
        } = routed;
        if let Err(Blocked::NoTarget { .. }) = found {
            check_absent(&missing, locations)?;
        }
        found?;
        let letter = self.record(queue, position);
        let may_cycle = self.existing_queue(queue).head.settings.allows_cycle(reason);
        let circular = |target| {
            !may_cycle && (target == queue || letter.died_in(target)) || evictions.queues.contains(&target)
        };
        // A dead-letter queue under the same policy as its sources. Its TTL and its limits must still bound it.
        let is_discarded = queues.iter().eq([&queue])
            && self.existing_queue(queue).head.settings.discard_dead_letters
            && matches!(reason, DeadReason::Expired | DeadReason::DroppedByLimit)
            && !self.rules.has(OldRule::OwnTargetKeepsLetters)
            && !(has_read_key && self.is_routed_by_own_name(queue, letter, fields.as_deref()));
        queues.retain(|target| !circular(*target));
        let has_targets = !queues.is_empty();
        let arrival = self.arrival(queue, letter, reason, &queues, fields.as_deref());
        queues.retain(|target| !self.drops_on_arrival(*target, letter, arrival));
        let weary =
            !may_cycle && letter.deaths() >= DEATHS_MAX || evictions.queues.len() >= DISPLACEMENTS_MAX;
        if weary {
            return Err(Blocked::ForGood);
        }
        if queues.is_empty() {
            check_absent(&missing, locations)?;
            return Err(
                match has_targets && self.is_surely_duplicate(letter) || is_discarded {
                    true => Blocked::Unwanted,
                    false => Blocked::ForGood,
                },
            );
        }
        if queues
            .iter()
            .any(|target| self.existing_queue(*target).is_too_small_for(letter))
        {
            return Err(Blocked::Alone);
        }
        let full = |target: &QueueId| {
            let reserved = evictions.reserved.get(target).copied().unwrap_or_default();
            let more = reserved.plus(match self.replaces_on_arrival(queue, reason, *target) {
                true => self.need_of_successor(*target, letter),
                false => Tally::of(letter),
            });
            let target = self.existing_queue(*target);
            target.head.settings.placement.is_some()
                || target.is_sealed()
                || target.limit_against(more, Tally::default()).is_some()
        };
        let bytes = letter.content_bytes;
        let full_target = queues.iter().copied().find(full);
        if full_target.is_some()
            || !self.rules.has(OldRule::LettersIgnoreCopyLimits)
                && self.exceeds_copy_limits(queue, &queues, bytes)
        {
            let target = full_target.or(queues.first().copied());
            return Err(Blocked::TargetFull(
                target.filter(|_| !self.rules.has(OldRule::FullTargetBlocksAll)),
            ));
        }
        check_absent(&missing, locations)?;
        let targets = queues.into_iter().collect();
        Ok(DeadLetterRoute {
            targets,
            flows,
            fields,
            arrival,
        })
    }

    /// Whether a letter has no key, and is routed by the name of the queue that it leaves. Nobody has chosen that route for it.
    fn is_routed_by_own_name(&self, queue: QueueId, letter: &Record, fields: Option<&Fields>) -> bool {
        let queue = self.existing_queue(queue);
        let key = (queue.changed_key(letter)).or(self.published(letter, fields).routing_key);
        key.is_none() && self.default_key(letter, &queue.head) == queue.head.origin()
    }

    /// The queues to which dead letters of a queue go, whether or not they can take
    /// this one; none if no target is set.
    fn route_letter(
        &self,
        queue: QueueId,
        letter: &Record,
        fields: Option<&Fields>,
        reason: DeadReason,
        routed: &mut Routed,
    ) -> Result<(), Blocked> {
        let queue = self.existing_queue(queue);
        // Only a backlog queue drops a dead letter whose only target is missing, so no other needs to ask the root.
        let mut no_target = |target: Destination| {
            if queue.head.settings.is_backlog_queue() && self.locates_targets() {
                routed.missing.push(target);
            }
            Blocked::NoTarget { for_all: true }
        };
        if let Some(name) = &queue.head.settings.dead_letter_queue {
            let target = self.addressable_queue(name);
            let target = target.ok_or_else(|| no_target(Destination::Queue(name.clone())))?;
            routed.queues.insert(target);
        } else if let Some(name) = &queue.head.settings.dead_letter_exchange {
            if self.copies >= COPIES_PER_ENTRY {
                return Err(Blocked::TargetFull(None));
            }
            let exchange = self.exchanges.names.get(name);
            let exchange = exchange.ok_or_else(|| no_target(Destination::Exchange(name.clone())))?;

            let published = self.published(letter, fields);
            let headers = Headers {
                values: &self.letter_headers(letter, &published, &queue.head, reason),
                shortened: !self.rules.has(OldRule::AllHeadersKept),
            };
            let changed_key = queue.changed_key(letter);
            let keys = match changed_key {
                Some(own) => Keys { own, extra: &[] },
                None => Keys {
                    own: (published.routing_key)
                        .unwrap_or_else(|| self.default_key(letter, &queue.head).as_str()),
                    extra: published.extra_keys,
                },
            };
            self.route(*exchange, keys, headers, routed);
            let lacks_key = routed.has_read_key && changed_key.is_none() && fields.is_none();
            let lacks_headers = routed.has_read_headers && !self.exchanges.has_all_headers(fields);
            if (lacks_key || lacks_headers) && !self.rules.has(OldRule::RoutingInfoInRecords) {
                return Err(Blocked::Unread);
            }
            // It keeps its place until bindings are removed, and costs one search at each retry.
            if routed.is_cut_short {
                return Err(Blocked::TargetFull(None));
            }
            if routed.queues.is_empty() {
                return Err(Blocked::NoTarget { for_all: false });
            }
        }
        Ok(())
    }

    /// What is known of how a message was published. The headers that `OldRule::RoutingInfoInRecords` kept are incomplete,
    /// so they count only under that rule.
    fn published<'a>(&self, letter: &'a Record, fields: Option<&'a Fields>) -> AsPublished<'a> {
        // That rule kept the keys of `BCC` only here.
        let extra_keys = letter.history().map_or(&[][..], |history| &history.extra_keys);
        match fields {
            Some(fields) => AsPublished {
                exchange: fields.exchange.as_ref(),
                routing_key: fields.routing_key.as_deref(),
                extra_keys: if extra_keys.is_empty() {
                    &fields.extra_keys
                } else {
                    extra_keys
                },
                headers: &fields.headers,
            },
            None => {
                let info = letter
                    .routing_info()
                    .filter(|_| self.rules.has(OldRule::RoutingInfoInRecords));
                AsPublished {
                    exchange: letter.extra.as_ref().and_then(|extra| extra.exchange.as_ref()),
                    routing_key: info.and_then(|info| info.routing_key.as_deref()),
                    extra_keys,
                    headers: info.map_or(&NO_HEADERS, |info| &info.headers),
                }
            }
        }
    }

    fn send_letter(
        &mut self,
        queue: QueueId,
        position: u64,
        reason: DeadReason,
        DeadLetterRoute {
            targets,
            flows,
            fields,
            arrival,
        }: &DeadLetterRoute,
        evictions: &mut Evictions,
    ) {
        self.count_flows(flows);
        let names = targets
            .iter()
            .map(|target| self.existing_queue(*target).head.name.clone());
        let is_delayed = self.existing_queue(queue).head.settings.is_delay_queue();
        let removal = match is_delayed {
            true => RemovalReason::Moved,
            false => RemovalReason::DeadLettered,
        };
        let left = Change::Left {
            removal,
            reason: (!is_delayed).then_some(reason),
            error: self.record(queue, position).last_error().to_owned(),
            to: names.collect(),
            held: None,
        };
        let group = self.group_name(queue, position);
        let mut letter = self.leave(queue, position, removal, left);
        let head = &self.existing_queue(queue).head;
        let (from, settings) = (head.origin().clone(), &head.settings);
        letter.state = State::Ready;
        letter.extra_mut().arrived = Some(self.index);
        if !is_delayed {
            letter.seal(queue, from.clone(), reason, self.now);
            if settings.dead_letter_history {
                letter
                    .history_mut()
                    .add_death(&from, settings, reason, self.now, self.rules);
            }
            if settings.allows_cycle(reason) {
                letter.extra_mut().deaths.clear();
            }
        }
        self.share(&mut letter, targets.len());
        let tally = Tally::of(&letter);
        for target in targets {
            evictions.reserve(*target, tally);
        }
        for target in targets {
            let mut letter = letter.clone();
            let replaces = self.replaces_on_arrival(queue, reason, *target);
            let is_cancel = letter.is_cancel();
            letter.leave_queue();
            self.note_arrival(*target, &mut letter, *arrival);
            if replaces && is_cancel {
                evictions.release(*target, tally);
                self.apply_cancel(*target, &letter);
                self.drop_content(letter.content());
                continue;
            }
            if is_cancel && self.passes_cancels_on(*target) {
                letter.succession_mut().is_cancel = true;
            }
            let predecessors = replaces.then(|| self.make_room_for(*target, &mut letter, &group, evictions));
            if !replaces {
                self.evict_to_fit(*target, tally, evictions);
            }
            evictions.release(*target, tally);
            letter.expires_at = (letter.expires_at).min(self.life_end(*target, self.now, Millis(0)));
            let from = from.clone();
            self.emit_event(*target, letter.id, Change::Arrived { from, removal });
            let position = self.insert_successor(*target, letter, &group, predecessors.as_ref());
            if let Some((position, fields)) = position.zip(fields.as_ref()) {
                self.keep_fields(*target, position, fields);
            }
        }
    }

    /// Marks a record's content as shared by `records` copies.
    fn share(&mut self, record: &mut Record, records: usize) {
        if records < 2 {
            return;
        }
        let known = u64::from(record.flags.is_shared());
        record.flags.set_shared(true);
        self.shared.add(record.id, records as u64 - known);
        self.copies += records;
    }

    // ------------------------------------------------------------------ backlog

    /// Retries the next dead letter of a queue's backlog.
    pub(crate) fn retry_backlog(&mut self, queue: QueueId) {
        let held = self.existing_queue(queue);
        let Some(position) = held.next_retry() else {
            self.retry_later(queue, 0);
            return;
        };
        let State::Dead { reason, .. } = self.record(queue, position).state else {
            unreachable!("a backlog is of dead messages");
        };
        let fields = held.fields.get(position);
        let route = self.dead_letter_route(queue, position, reason, fields, None, &Evictions::default());
        self.finish_retry(queue, position, reason, route);
    }

    fn finish_retry(
        &mut self,
        queue: QueueId,
        position: u64,
        reason: DeadReason,
        route: Result<DeadLetterRoute, Blocked>,
    ) {
        let passed_over = self
            .existing_queue(queue)
            .head
            .retry
            .map_or(0, |retry| retry.passed_over);
        match route {
            Ok(route) => {
                self.send_letter(queue, position, reason, &route, &mut Evictions::default());
                self.retry_now(queue, position + 1, passed_over);
            }
            Err(Blocked::ForGood | Blocked::Alone | Blocked::NoTarget { .. })
                if self.existing_queue(queue).head.settings.is_backlog_queue()
                    && !self.awaits_route(queue, position, &route) =>
            {
                self.remove(queue, position, RemovalReason::Dropped);
                self.retry_now(queue, position + 1, passed_over);
            }
            Err(Blocked::Unwanted) => {
                self.remove(queue, position, RemovalReason::Dropped);
                self.retry_now(queue, position + 1, passed_over);
            }
            Err(Blocked::ForGood) => {
                self.die(queue, position, reason, false);
                self.retry_now(queue, position + 1, passed_over);
            }
            Err(Blocked::Unread) => {
                self.read_backlog(queue, position);
                self.retry_later(queue, position);
            }
            Err(Blocked::Unlocated) => {
                self.locate_backlog(queue, position);
                self.retry_later(queue, position);
            }
            Err(Blocked::TargetFull(None) | Blocked::NoTarget { for_all: true }) => {
                self.retry_later(queue, 0);
            }
            Err(Blocked::TargetFull(target)) => self.pass_over(queue, position, target, passed_over),
            Err(Blocked::Alone | Blocked::NoTarget { .. }) => {
                self.pass_over(queue, position, None, passed_over);
            }
        }
    }

    /// Goes on behind a dead letter that must wait. One that joins a line is not looked at again, and so does not count.
    fn pass_over(&mut self, queue: QueueId, position: u64, full_target: Option<QueueId>, passed_over: u32) {
        let (least, most) = PASSED_OVER_MAX.into_inner();
        let most = if self.rules.has(OldRule::FewLettersPassedOver) {
            least
        } else {
            most
        };
        let backlog = &mut self.existing_queue_mut(queue).backlog;
        let passed_over_max = (backlog.len() / BACKLOG_ROUNDS).clamp(least, most);
        backlog.set_full_target(position, full_target);
        if backlog.next_retried(position) != Some(position) {
            self.retry_now(queue, position + 1, passed_over);
        } else if (passed_over as usize) < passed_over_max {
            self.retry_now(queue, position + 1, passed_over + 1);
        } else {
            self.retry_later(queue, position);
        }
    }

    /// Retries the backlog at once, for example after the queue's settings changed.
    pub(crate) fn hurry_backlog(&mut self, queue: QueueId) {
        self.retry_now(queue, 0, 0);
    }

    fn retry_now(&mut self, queue: QueueId, from: u64, passed_over: u32) {
        self.set_retry(queue, self.now, from, passed_over);
    }

    fn retry_later(&mut self, queue: QueueId, from: u64) {
        self.set_retry(queue, self.now.after(BACKLOG_RETRY), from, 0);
    }

    /// Reschedules the retry, unless the backlog is empty.
    fn set_retry(&mut self, queue: QueueId, at: Timestamp, from: u64, passed_over: u32) {
        let head = &mut self.queues.get_mut(&queue).expect("the caller saw it").head;
        if let Some(retry) = &mut head.retry {
            self.deadlines.remove(retry.at, Due::Backlog { queue });
            self.deadlines.insert(at, Due::Backlog { queue });
            *retry = Retry {
                at,
                from,
                passed_over,
            };
        }
    }

    /// Schedules a retry when the backlog becomes non-empty, and cancels it when the backlog empties.
    pub(crate) fn follow_backlog(&mut self, id: QueueId) {
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        match (queue.backlog.is_empty(), queue.head.retry) {
            (false, None) => {
                let at = self.now.after(BACKLOG_RETRY);
                let (from, passed_over) = (0, 0);
                queue.head.retry = Some(Retry {
                    at,
                    from,
                    passed_over,
                });
                self.deadlines.insert(at, Due::Backlog { queue: id });
            }
            (true, Some(retry)) => {
                queue.head.retry = None;
                if queue.head.settings.is_internal() {
                    self.dirty_queues.insert(id);
                }
                self.deadlines.remove(retry.at, Due::Backlog { queue: id });
            }
            _ => {}
        }
    }
}

/// How a dead letter was published, as far as that is known.
pub(crate) struct AsPublished<'a> {
    pub(crate) exchange: Option<&'a ExchangeName>,
    /// None = the name of its queue.
    routing_key: Option<&'a str>,
    extra_keys: &'a [String],
    pub(crate) headers: &'a BTreeMap<String, String>,
}

/// Under `OldRule::RoutingInfoInRecords`: the routing key and headers of a message whose queue had a dead-letter exchange at its publish.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoutingInfo {
    /// None = the name of its queue.
    pub(crate) routing_key: Option<String>,
    pub(crate) headers: BTreeMap<String, String>,
}

impl Queue {
    /// The dead-letter routing key of this queue or of an earlier one, which replaces all keys of a message.
    fn changed_key<'a>(&'a self, letter: &'a Record) -> Option<&'a str> {
        let set = self.head.settings.dead_letter_routing_key.as_deref();
        set.or_else(|| letter.history()?.route.routing_key.as_deref())
    }

    /// The position at which the retry of the backlog continues.
    fn next_retry(&self) -> Option<u64> {
        self.backlog.next_retried(self.head.retry?.from)
    }
}

impl Settings {
    /// A cycle of queues is allowed if it includes a consumer's rejection, because it then cannot loop by itself.
    fn allows_cycle(&self, reason: DeadReason) -> bool {
        self.dead_letter_history && reason == DeadReason::Rejected
    }
}

impl Record {
    /// Turns the record into a dead letter from `origin`, with its attempts and its TTL reset.
    fn seal(&mut self, origin_id: QueueId, origin: QueueName, reason: DeadReason, at: Timestamp) {
        let attempts = u32::from(self.failures);
        let last_error = self.last_error().to_owned();
        let extra = self.extra_mut();
        extra.dead_letter = Some(Box::new(DeadLetter {
            origin,
            origin_id,
            reason,
            attempts,
            first_error: std::mem::take(&mut extra.first_error),
            last_error,
            at,
        }));
        extra.deaths.push(origin_id);
        extra.redrive = None;
        self.failures = 0;
        self.grants = 0;
        self.expires_at = Timestamp::NEVER;
    }
}
