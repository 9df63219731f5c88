//! Deduplication of published messages by dedup id.
//!
//! Each queue and each exchange has a [`Window`] of recent ids. An exchange does not route a message whose id is in its
//! window, and a queue does not accept its copy. If no queue is left, the message is reported as a duplicate. The state
//! of the original message is known even after it has left, because every removal updates the windows. Publishes are
//! deduplicated, and so are delayed messages when they [arrive](transit). Other dead letters and moved messages keep their ids, but
//! are not checked.
//!
//! An id means "the same message", or else it is a *key* that different messages share. It is a key for all targets of a message if
//! one of them [replaces](replace), and then only its [marks](id) can show a repeat. A queue with a `dedup_header` does not use its
//! window for messages with that header. Their ids are taken while a message with the same id is ready, delayed or leased.

mod age;
pub(crate) mod id;
mod newest;
mod replace;
mod transit;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_mutants::{elsewhere_ms, mutant};

use crate::command::NewMessage;
use crate::event::Change;
use crate::exchange::{Exchange, ExchangeId, Exchanges, Headers};
use crate::ids::{ConsumerId, Millis, QueueId};
use crate::legacy::OldRule;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::message::publish::Plan;
use crate::outcome::{Duplicate, MessageState, RemovalReason};
use crate::queue::{Garbage, Queue, Record, State};

use id::DedupId;
pub(crate) use newest::{Newest, NewestByKey};
use replace::PendingReplacements;
pub(crate) use replace::Succession;
use transit::Meaning;
pub(crate) use transit::{Arrival, KeysInTransit, Transit};
use window::PendingWindow;
pub(crate) use window::{DedupEntry, Original, Span, Window};

/// The dedup ids that planned publishes will add to windows.
#[derive(Debug, Default)]
pub(crate) struct PendingIds {
    queues: BTreeMap<QueueId, PendingWindow>,
    exchanges: BTreeMap<ExchangeId, PendingWindow>,
    /// Messages that the same transaction acks or rejects, which frees the key of their `dedup_header`.
    pub(crate) leaving: BTreeSet<(QueueId, u64)>,
    pub(crate) replacements: PendingReplacements,
}

/// The deduplication results for the messages of a plan.
#[derive(Debug, Default)]
pub(crate) struct DedupHits {
    /// The exchange of the plan, if it remembers ids.
    pub(crate) exchange: Option<ExchangeId>,
    /// Messages that the exchange found to be duplicates, by index in the publish.
    known_to_exchange: Vec<(u32, Original)>,
    /// Messages that a queue found to be duplicates.
    known_to_queues: Vec<(u32, QueueId, Original)>,
    /// Messages that the exchange must remember, each with the first queue that accepts it.
    new: Vec<(u32, QueueId)>,
    /// Messages whose id may be a key for one of their targets, and so for the others.
    keys: BTreeMap<u32, Meaning>,
    /// The duplicates that queues accept in order to pass them on.
    passed_on: BTreeSet<(QueueId, u32)>,
}

/// What a queue compares a message with.
#[derive(Clone, Copy)]
enum Comparison<'a> {
    /// It is no duplicate of anything.
    Never,
    /// The ids in its window, with this text.
    Window(&'a str),
    /// The ids of its ready, delayed and leased messages. A retry is published while the message that it retries is still leased.
    Queued { key: &'a str, is_retry: bool },
}

impl NewMessage {
    pub(crate) fn dedup_id(&self) -> Option<&str> {
        let routing_fields = self.routing_fields.as_ref()?;
        (!routing_fields.dedup_id.is_empty()).then_some(&routing_fields.dedup_id)
    }
}

impl StateMachine {
    /// Removes duplicates from a plan, and adds its other ids to the pending ids.
    pub(crate) fn deduplicate(&self, plan: &mut Plan<'_>, pending_ids: &mut PendingIds) {
        let mut messages = (0..).zip(plan.messages);
        if messages.all(|(_, message)| message.dedup_id().is_none()) {
            return;
        }
        plan.dedup_hits.exchange = plan.exchange.and_then(|name| {
            let id = *self.exchanges.names.get(name)?;
            let remembers = self.exchanges.existing(id).head.settings.dedup().time != Millis(0);
            remembers.then_some(id)
        });
        let mut not_taken = BTreeSet::new();
        for (place, queues) in plan.queues_by_place() {
            let duplicate = self.deduplicate_one(plan, place, &queues, pending_ids, &mut not_taken);
            plan.duplicates.extend(duplicate);
        }
        plan.withdraw(&not_taken);
    }

    /// Adds the copies that their queues drop to `not_taken`. Returns the duplicate if those are all.
    fn deduplicate_one(
        &self,
        plan: &mut Plan<'_>,
        place: u32,
        queues: &[QueueId],
        pending_ids: &mut PendingIds,
        not_taken: &mut BTreeSet<(QueueId, u32)>,
    ) -> Option<Duplicate> {
        let message = &plan.messages[place as usize];
        let (fields, dedup_id) = message.routing_fields.as_deref().zip(message.dedup_id())?;
        let headers = Headers {
            values: &fields.headers,
            shortened: false,
        };
        let may_delay = |queue: &QueueId| self.existing_queue(*queue).may_delay(message.ttl);
        let meaning =
            match queues.len() > 1 || plan.dedup_hits.exchange.is_some() || queues.iter().any(may_delay) {
                true => self.meaning_for(queues.iter().copied(), message.ttl, &fields.routing_key, headers),
                false => Meaning::Message,
            };
        let may_be_key = meaning != Meaning::Message;
        plan.dedup_hits
            .keys
            .extend(may_be_key.then_some((place, meaning)));
        let identity = DedupId::under(self.rules, dedup_id).identity(may_be_key);
        let in_exchange = plan.dedup_hits.exchange.zip(identity);
        if let Some((exchange, identity)) = in_exchange
            && let Some(known) = self.known_to_exchange(exchange, identity, pending_ids)
        {
            plan.dedup_hits.known_to_exchange.push((place, known));
            not_taken.extend(queues.iter().map(|queue| (*queue, place)));
            return Some(known.as_duplicate(place));
        }

        let as_original = |queue| Original {
            first: plan.id(self.index, place),
            state: match self.due(message) {
                None => MessageState::Ready,
                Some(_) => MessageState::Delayed,
            },
            queue,
        };
        let (mut first_taking, mut hits, mut passed_on) = (None, Vec::new(), Vec::new());
        for &queue in queues {
            let is_key = self.is_key_in(queue, message.ttl, meaning);
            let comparison = self.comparison_of_new(queue, message, is_key);
            match (self.known_to_queue(queue, comparison, pending_ids), comparison) {
                (Some(known), Comparison::Window(_))
                    if !is_key && self.passes_duplicate_on(queue, message.ttl, &known) =>
                {
                    passed_on.push((queue, place));
                }
                (Some(known), _) => {
                    hits.push((place, queue, known));
                    not_taken.insert((queue, place));
                    continue;
                }
                (None, Comparison::Window(text) | Comparison::Queued { key: text, .. }) => {
                    let pending = pending_ids.queues.entry(queue).or_default();
                    pending.note(text, as_original(queue));
                }
                (None, Comparison::Never) => {}
            }
            first_taking = first_taking.or(Some(queue));
        }
        if let Some(((exchange, identity), first)) = in_exchange.zip(first_taking) {
            let pending = pending_ids.exchanges.entry(exchange).or_default();
            pending.note(identity, as_original(first));
            plan.dedup_hits.new.push((place, first));
        }
        let first_hit = hits.first().filter(|_| first_taking.is_none());
        let duplicate = first_hit.map(|(.., known)| known.as_duplicate(place));
        plan.dedup_hits.known_to_queues.append(&mut hits);
        plan.dedup_hits.passed_on.extend(passed_on);
        duplicate
    }

    fn comparison_of_new<'a>(&self, queue: QueueId, message: &'a NewMessage, is_key: bool) -> Comparison<'a> {
        match message.routing_fields.as_deref().zip(message.dedup_id()) {
            Some((fields, dedup_id)) => {
                self.comparison(queue, dedup_id, |name| fields.headers.contains_key(name), is_key)
            }
            None => Comparison::Never,
        }
    }

    /// `is_key` says that the id is a key for another target.
    fn comparison<'a>(
        &self,
        queue: QueueId,
        dedup_id: &'a str,
        has_header: impl FnOnce(&str) -> bool,
        is_key: bool,
    ) -> Comparison<'a> {
        let settings = &self.existing_queue(queue).head.settings;
        let id = DedupId::under(self.rules, dedup_id);
        match &settings.dedup_header {
            Some(name) if !settings.replaces() && (id.marks.is_of_plugin || !is_key && has_header(name)) => {
                Comparison::Queued {
                    key: id.key,
                    is_retry: id.marks.is_retry(),
                }
            }
            _ => (id.identity(is_key || settings.replaces())).map_or(Comparison::Never, Comparison::Window),
        }
    }

    fn known_to_exchange(
        &self,
        id: ExchangeId,
        identity: &str,
        pending_ids: &PendingIds,
    ) -> Option<Original> {
        let exchange = self.exchanges.existing(id);
        let span = exchange.head.settings.dedup();
        self.known(&exchange.dedup, span, identity, pending_ids.exchanges.get(&id))
    }

    fn known_to_queue(
        &self,
        id: QueueId,
        comparison: Comparison<'_>,
        pending_ids: &PendingIds,
    ) -> Option<Original> {
        let queue = self.existing_queue(id);
        let (span, pending) = (queue.head.settings.dedup(), pending_ids.queues.get(&id));
        let (dedup_id, is_retry) = match comparison {
            Comparison::Never => return None,
            Comparison::Window(identity) => return self.known(&queue.dedup, span, identity, pending),
            Comparison::Queued { key, is_retry } => (key, is_retry),
        };
        // The last is enough: while it was in the queue, no publish added another.
        let last = self.last_with_dedup_id(id, dedup_id);
        let last = last.filter(|position| !pending_ids.leaving.contains(&(id, *position)));
        let live = last.and_then(|position| queue.records.get(position));
        let live = live.filter(|record| !matches!(record.state, State::Dead { .. }));
        let live = live.filter(|record| !is_retry || record.lease().is_none());
        let live = live.filter(|record| {
            record
                .consumer()
                .is_none_or(|(_, id)| id != ConsumerId::REMOVING_GET)
        });
        let queued = live.map(|record| Original {
            first: record.id,
            state: MessageState::of(&record.state),
            queue: id,
        });
        queued.or_else(|| pending?.get(dedup_id, span))
    }

    /// Where the message is that was published with a dedup id last, as apply finds it.
    pub(crate) fn last_with_dedup_id(&self, queue: QueueId, dedup_id: &str) -> Option<u64> {
        let with_marks = !self.rules.has(OldRule::DedupIdsWithoutMarks);
        self.existing_queue(queue).lookup.last(dedup_id, with_marks)
    }

    /// The original message with this id, if the id is in the window once the pending ids are added.
    fn known(
        &self,
        window: &Window,
        span: Span,
        dedup_id: &str,
        pending: Option<&PendingWindow>,
    ) -> Option<Original> {
        if span.time == Millis(0) {
            return None;
        }
        let more = pending.map_or(0, |pending| pending.count);
        pending
            .and_then(|pending| pending.get(dedup_id, span))
            .or_else(|| {
                let local = Millis(if mutant!("dedup-by-local-clock") {
                    elsewhere_ms()
                } else {
                    0
                });
                let found = window.get(dedup_id, span, self.now.after(local), more)?;
                Some(Original {
                    first: found.first,
                    state: self.state_of(found),
                    queue: found.queue,
                })
            })
    }

    /// The current state of the original message with an id. A stream has no index of ids, so its messages stay ready.
    fn state_of(&self, remembered: &DedupEntry) -> MessageState {
        let queue = self.queues.get(&remembered.queue);
        if queue.is_some_and(|it| it.head.settings.is_stream()) {
            return MessageState::Ready;
        }
        let record = queue.and_then(|queue| {
            let position = queue.with_id(remembered.first).next_back()?;
            queue.records.get(position)
        });
        match record {
            Some(record) => MessageState::of(&record.state),
            None => MessageState::Gone(remembered.removal.unwrap_or(RemovalReason::Deleted)),
        }
    }

    /// Deduplicates a message of a plan that is about to enter a queue, which does not drop it.
    pub(crate) fn note_publish(&mut self, queue: QueueId, record: &mut Record, plan: &Plan<'_>, place: u32) {
        if record.dedup_id().is_none() {
            return;
        }
        let message = &plan.messages[place as usize];
        let meaning = plan.dedup_hits.keys.get(&place).copied().unwrap_or_default();
        let is_key = self.is_key_in(queue, message.ttl, meaning);
        let transit = match plan.dedup_hits.passed_on.contains(&(queue, place)) {
            true => Transit::Duplicate,
            false if is_key => Transit::Checked,
            false => Transit::Unchecked,
        };
        if transit != Transit::Duplicate {
            self.remember_in_queue(queue, record, self.comparison_of_new(queue, message, is_key));
        }
        self.begin_transit(queue, record, message.ttl, transit);
    }

    /// Adds a message to its queue's window, if the queue compares it with that.
    fn remember_in_queue(&mut self, id: QueueId, record: &Record, comparison: Comparison<'_>) {
        let Comparison::Window(identity) = comparison else {
            return;
        };
        let remembered = DedupEntry::new(record.shared_part_of_dedup_id(identity), record.id, id, self.now);
        self.change_queue_window(id, |queue| {
            let span = queue.head.settings.dedup();
            queue.dedup.remember(remembered, span);
        });
    }

    /// Changes a queue's window or its settings, and updates its deadline.
    pub(crate) fn change_queue_window(&mut self, id: QueueId, change: impl FnOnce(&mut Queue)) {
        let queue = self.existing_queue_mut(id);
        let before = queue.window_end();
        change(queue);
        let after = queue.window_end();
        self.deadlines
            .change(Due::QueueWindow { queue: id }, before, after);
    }

    /// Forgets the ids and the keys that a queue remembers, and ends their deadline.
    pub(crate) fn discard_dedup_state(&mut self, id: QueueId) {
        let (mut window, mut newest) = (Window::default(), NewestByKey::default());
        self.change_queue_window(id, |queue| {
            std::mem::swap(&mut window, &mut queue.dedup);
            std::mem::swap(&mut newest, &mut queue.newest);
        });
        self.garbage
            .extend((window.ids() > 0).then(|| Box::new(window) as Garbage));
        self.garbage
            .extend((newest.len() > 0).then(|| Box::new(newest) as Garbage));
    }

    /// As [`change_queue_window`](Self::change_queue_window), of an exchange.
    pub(crate) fn change_exchange_window(&mut self, id: ExchangeId, change: impl FnOnce(&mut Exchange)) {
        let exchange = self.exchanges.existing_mut(id);
        let before = exchange.window_end();
        change(exchange);
        let after = exchange.window_end();
        self.deadlines
            .change(Due::ExchangeWindow { exchange: id }, before, after);
    }

    /// After a plan is executed: adds the new ids to the exchange's window, and counts and reports the duplicates.
    pub(crate) fn record_dedup_hits(&mut self, plan: &Plan<'_>) {
        let dedup_hits = &plan.dedup_hits;
        for (place, queue, known) in &dedup_hits.known_to_queues {
            self.existing_queue_mut(*queue).head.totals.duplicates += 1;
            let refused = plan.id(self.index, *place);
            self.emit_event(*queue, known.first, Change::Duplicate { refused });
        }
        let Some(id) = dedup_hits.exchange else {
            return;
        };
        for (place, known) in &dedup_hits.known_to_exchange {
            self.exchanges.existing_mut(id).head.duplicates += 1;
            if self.queues.contains_key(&known.queue) {
                let refused = plan.id(self.index, *place);
                self.emit_event(known.queue, known.first, Change::Duplicate { refused });
            }
        }
        for (place, queue) in &dedup_hits.new {
            let dedup_id = plan.messages[*place as usize].dedup_id().unwrap_or_default();
            let identity = DedupId::under(self.rules, dedup_id).identity(dedup_hits.keys.contains_key(place));
            let message = plan.id(self.index, *place);
            let remembered = DedupEntry::new(identity.unwrap_or_default().into(), message, *queue, self.now);
            self.change_exchange_window(id, |exchange| {
                let span = exchange.head.settings.dedup();
                exchange.dedup.remember(remembered, span);
            });
        }
    }
}

impl Record {
    /// Its dedup id as the publisher gave it; empty if it has none.
    pub(crate) fn published_dedup_id(&self) -> &str {
        self.dedup_id().map_or("", |id| id::dedup_id_without_marks(id))
    }

    /// Its dedup id, with or without the marks, in an allocation that it shares if it can.
    fn shared_part_of_dedup_id(&self, part: &str) -> Arc<str> {
        let whole = self.dedup_id().filter(|whole| ***whole == *part);
        whole.map_or_else(|| part.into(), Arc::clone)
    }
}

impl Exchanges {
    /// Records a message's removal in the window of the exchange that remembers it.
    pub(crate) fn message_left(&mut self, queue: QueueId, record: &Record, removal: RemovalReason) {
        let name = record.extra.as_ref().and_then(|extra| extra.exchange.as_ref());
        if let Some(id) = name.and_then(|name| self.names.get(name).copied()) {
            self.existing_mut(id).dedup.left(queue, record, removal);
        }
    }
}

impl Original {
    fn as_duplicate(self, place: u32) -> Duplicate {
        let Self { first, state, .. } = self;
        Duplicate { place, first, state }
    }
}
