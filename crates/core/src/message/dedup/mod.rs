//! Deduplication of published messages by dedup id.
//!
//! Each queue and each exchange has a [`Window`] of recent ids. An exchange does not route a message whose id is in its
//! window, and a queue does not accept its copy. If no queue is left, the message is reported as a duplicate. The state
//! of the original message is known even after it has left, because every removal updates the windows. Only publishes
//! are deduplicated, those in a delay queue when they leave it. Dead-lettered and moved messages keep their ids, but are not checked.
//!
//! A queue with a `dedup_header` does not use its window for messages with that header. Their ids are taken while a
//! message with the same id is ready, delayed or leased. A queue that [replaces](replace) has no duplicates.

mod replace;
mod window;

use std::collections::{BTreeMap, BTreeSet};

use quorate_mutants::{elsewhere_ms, mutant};

use crate::command::{NewMessage, RoutingFields};
use crate::event::Change;
use crate::exchange::{Exchange, ExchangeId, Exchanges};
use crate::ids::{Millis, QueueId};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::message::publish::Plan;
use crate::outcome::{Duplicate, MessageState, RemovalReason};
use crate::queue::{Queue, Record, State};

use replace::PendingReplacements;
pub(crate) use replace::Succession;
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
            let message = &plan.messages[place as usize];
            let Some(dedup_id) = message.dedup_id() else {
                continue;
            };
            let known = self.known_to_exchange(plan.dedup_hits.exchange, dedup_id, pending_ids);
            if let Some(known) = known {
                plan.dedup_hits.known_to_exchange.push((place, known));
                plan.duplicates.push(known.as_duplicate(place));
                not_taken.extend(queues.iter().map(|queue| (*queue, place)));
                continue;
            }
            let knowing = queues
                .iter()
                .filter_map(|queue| Some((*queue, self.known_to_queue(*queue, message, pending_ids)?)));
            let knowing: BTreeMap<QueueId, Original> = knowing.collect();
            for (queue, known) in &knowing {
                plan.dedup_hits.known_to_queues.push((place, *queue, *known));
                not_taken.insert((*queue, place));
            }
            let taking: Vec<QueueId> = queues
                .into_iter()
                .filter(|queue| !knowing.contains_key(queue))
                .collect();
            match (taking.first(), knowing.first_key_value()) {
                (Some(first), _) => self.pending(plan, place, *first, &taking, pending_ids),
                (None, Some((_, known))) => plan.duplicates.push(known.as_duplicate(place)),
                (None, None) => {}
            }
        }
        plan.withdraw(&not_taken);
    }

    /// Records a message's id as pending for the queues that will accept it.
    fn pending(
        &self,
        plan: &mut Plan<'_>,
        place: u32,
        first: QueueId,
        taking: &[QueueId],
        pending_ids: &mut PendingIds,
    ) {
        let message = &plan.messages[place as usize];
        let dedup_id = message.dedup_id().expect("it is looked at because it has one");
        let known = |queue| Original {
            first: plan.id(self.index, place),
            state: match self.due(message) {
                None => MessageState::Ready,
                Some(_) => MessageState::Delayed,
            },
            queue,
        };
        for queue in (taking.iter()).filter(|queue| !self.existing_queue(**queue).head.settings.replaces()) {
            pending_ids
                .queues
                .entry(*queue)
                .or_default()
                .note(dedup_id, known(*queue));
        }
        if let Some(exchange) = plan.dedup_hits.exchange {
            pending_ids
                .exchanges
                .entry(exchange)
                .or_default()
                .note(dedup_id, known(first));
            plan.dedup_hits.new.push((place, first));
        }
    }

    fn known_to_exchange(
        &self,
        id: Option<ExchangeId>,
        dedup_id: &str,
        pending_ids: &PendingIds,
    ) -> Option<Original> {
        let id = id?;
        let exchange = self.exchanges.existing(id);
        let span = exchange.head.settings.dedup();
        self.known(&exchange.dedup, span, dedup_id, pending_ids.exchanges.get(&id))
    }

    fn known_to_queue(
        &self,
        id: QueueId,
        message: &NewMessage,
        pending_ids: &PendingIds,
    ) -> Option<Original> {
        let (queue, dedup_id) = (self.existing_queue(id), message.dedup_id()?);
        if queue.head.settings.replaces() {
            return None;
        }
        let (span, pending) = (queue.head.settings.dedup(), pending_ids.queues.get(&id));
        if queue.uses_window_for(message) {
            return self.known(&queue.dedup, span, dedup_id, pending);
        }
        // The last is enough: while it was in the queue, no publish added another.
        let last = queue.last_with_dedup_id(dedup_id);
        let last = last.filter(|position| !pending_ids.leaving.contains(&(id, *position)));
        let live = last.and_then(|position| queue.records.get(position));
        let live = live.filter(|record| !matches!(record.state, State::Dead { .. }));
        let queued = live.map(|record| Original {
            first: record.id,
            state: MessageState::of(&record.state),
            queue: id,
        });
        queued.or_else(|| pending?.get(dedup_id, span))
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

    /// Adds a published message's dedup id to its queue's window.
    pub(crate) fn remember_in_queue(&mut self, id: QueueId, record: &Record, message: &NewMessage) {
        let Some(dedup_id) = record
            .dedup_id()
            .filter(|_| self.existing_queue(id).uses_window_for(message))
        else {
            return;
        };
        let remembered = DedupEntry::new(dedup_id.clone(), record.id, id, self.now);
        self.change_queue_window(id, |queue| {
            let span = queue.head.settings.dedup();
            queue.dedup.remember(remembered, span);
        });
    }

    /// Whether a queue would drop a message that comes from a delay queue.
    pub(crate) fn is_duplicate_in(&self, queue: QueueId, record: &Record) -> bool {
        let message = self.existing_queue(queue).as_new(record);
        self.known_to_queue(queue, &message, &PendingIds::default())
            .is_some()
    }

    /// Adds the dedup id of such a message to the window of a queue that it enters.
    pub(crate) fn remember_arrival(&mut self, queue: QueueId, record: &Record) {
        self.remember_in_queue(queue, record, &self.existing_queue(queue).as_new(record));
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
            let message = plan.id(self.index, *place);
            let remembered = DedupEntry::new(dedup_id.into(), message, *queue, self.now);
            self.change_exchange_window(id, |exchange| {
                let span = exchange.head.settings.dedup();
                exchange.dedup.remember(remembered, span);
            });
        }
    }
}

impl Queue {
    /// A message as deduplication sees it. Its headers are not in memory, so its id counts as that of the `dedup_header`.
    fn as_new(&self, record: &Record) -> NewMessage {
        let header = self.head.settings.dedup_header.iter();
        let fields = record.dedup_id().map(|id| RoutingFields {
            dedup_id: id.to_string(),
            headers: header.map(|name| (name.clone(), String::new())).collect(),
            ..RoutingFields::default()
        });
        NewMessage {
            routing_fields: fields.map(Box::new),
            ..NewMessage::default()
        }
    }

    fn uses_window_for(&self, message: &NewMessage) -> bool {
        let header = self
            .head
            .settings
            .dedup_header
            .as_ref()
            .zip(message.routing_fields.as_ref());
        !self.head.settings.replaces()
            && header.is_none_or(|(name, fields)| !fields.headers.contains_key(name))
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
