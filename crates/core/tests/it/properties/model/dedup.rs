//! The model's deduplication windows: vectors that are searched from the end.

use quorate_core::command::NewMessage;
use quorate_core::ids::{ExchangeName, MessageId, Millis, QueueId};
use quorate_core::outcome::{Duplicate, MessageState, RemovalReason};

use super::newest::{Transit, parse};
use super::{Due, Message, Model};

/// Maximum number of expired ids that a window removes per new id.
const CLEARED_MAX: usize = 4;

/// A fully expired window is cleared at a multiple of this many milliseconds.
const SWEEP: u64 = 10_000;

/// A dedup id that was published.
#[derive(Clone)]
pub(super) struct DedupEntry {
    id: String,
    at: u64,
    first: MessageId,
    /// Of several queues the one of the lowest id.
    queue: QueueId,
    /// As long as it has not left that queue: what it was at first.
    state: MessageState,
}

/// A copy of all windows for planning publishes, which changes nothing yet.
pub(super) struct Windows {
    queues: Vec<(QueueId, Window)>,
    exchanges: Vec<(ExchangeName, Window)>,
    pub(super) waiting: super::replace::Waiting,
    /// By the number of their content: the messages whose ids are keys, and the duplicates that queues pass on.
    pub(super) keys: Vec<usize>,
    pub(super) passed_on: Vec<(QueueId, usize)>,
}

struct Window {
    time: u64,
    count: usize,
    remembered: Vec<DedupEntry>,
    /// Messages that it knew.
    hits: u64,
}

pub(super) fn dedup_id(message: &NewMessage) -> &str {
    message
        .routing_fields
        .as_ref()
        .map_or("", |routing_fields| &routing_fields.dedup_id)
}

impl Window {
    fn new(remembered: &[DedupEntry], time: Millis, count: u32) -> Self {
        Self {
            time: time.0,
            count: count as usize,
            remembered: remembered.to_vec(),
            hits: 0,
        }
    }

    fn find(&self, id: &str, now: u64) -> Option<DedupEntry> {
        let known = |r: &&DedupEntry| r.id == id && now < r.at + self.time;
        self.remembered.iter().rev().take(self.count).find(known).cloned()
    }

    fn remember(&mut self, remembered: DedupEntry) {
        if self.time == 0 {
            return;
        }
        let now = remembered.at;
        self.remembered.push(remembered);
        for _ in 0..CLEARED_MAX {
            if self.remembered.len() > self.count || self.remembered[0].at + self.time <= now {
                self.remembered.remove(0);
            }
        }
    }
}

impl Model {
    pub(super) fn windows(&self) -> Windows {
        let queues = self.queues.iter().map(|queue| {
            let settings = &queue.settings;
            let window = Window::new(&queue.remembered, settings.dedup_window, settings.dedup_count_max);
            (queue.id, window)
        });
        let exchanges = self.exchanges.iter().map(|exchange| {
            let settings = &exchange.settings;
            let window = Window::new(
                &exchange.remembered,
                settings.dedup_window,
                settings.dedup_count_max,
            );
            (exchange.name.clone(), window)
        });
        Windows {
            queues: queues.collect(),
            exchanges: exchanges.collect(),
            waiting: Vec::new(),
            keys: Vec::new(),
            passed_on: Vec::new(),
        }
    }

    /// Takes out of the routes of each message the queues that know it, or all if
    /// the exchange does.
    pub(super) fn deduplicate(
        &mut self,
        windows: &mut Windows,
        exchange: Option<&ExchangeName>,
        messages: &[NewMessage],
        first: usize,
        routes: &mut [Vec<QueueId>],
    ) -> Vec<Duplicate> {
        let mut duplicates = Vec::new();
        for (n, message) in messages.iter().enumerate() {
            if dedup_id(message).is_empty() || routes[n].is_empty() {
                continue;
            }
            let known = self.deduplicate_one(windows, exchange, message, first + n, &mut routes[n]);
            duplicates.extend(known.map(|known| Duplicate {
                place: n as u32,
                first: known.first,
                state: self.state_of(&known),
            }));
        }
        duplicates
    }

    /// The first of its id, if that leaves no queue.
    fn deduplicate_one(
        &mut self,
        windows: &mut Windows,
        exchange: Option<&ExchangeName>,
        message: &NewMessage,
        number: usize,
        route: &mut Vec<QueueId>,
    ) -> Option<DedupEntry> {
        let (_, marks) = parse(dedup_id(message));
        let (fields, has_ttl) = (message.routing_fields.as_deref().unwrap(), message.ttl.0 > 0);
        let mut exchange =
            (windows.exchanges.iter_mut()).find(|(name, window)| exchange == Some(name) && window.time > 0);
        let is_key = self.is_key_for(route, has_ttl, fields);
        windows.keys.extend(is_key.then_some(number));
        if let Some(((_, window), id)) = exchange.as_mut().zip(marks.identity(is_key))
            && let Some(known) = window.find(id, self.now)
        {
            window.hits += 1;
            route.clear();
            return Some(known);
        }
        let delayed = message.delay.0 > 0 || message.deliver_at.0 > self.now;
        let remembered = |id: &str, queue| DedupEntry {
            id: id.to_owned(),
            at: self.now,
            first: MessageId {
                index: self.index,
                number: number as u32,
            },
            queue,
            state: if delayed {
                MessageState::Delayed
            } else {
                MessageState::Ready
            },
        };
        route.sort();
        let mut knowing = Vec::new();
        route.retain(|queue| {
            let (_, window) = windows.queues.iter_mut().find(|(id, _)| id == queue).unwrap();
            let Some(id) = marks.identity(is_key || self.replaces(*queue)) else {
                return true;
            };
            match window.find(id, self.now) {
                None => window.remember(remembered(id, *queue)),
                Some(known) if !is_key && self.passes_on(*queue, has_ttl, &known) => {
                    windows.passed_on.push((*queue, number));
                }
                Some(known) => {
                    window.hits += 1;
                    knowing.push(known);
                    return false;
                }
            }
            true
        });
        let Some(first_queue) = route.first() else {
            return Some(knowing.remove(0));
        };
        if let Some(((_, window), id)) = exchange.zip(marks.identity(is_key)) {
            window.remember(remembered(id, *first_queue));
        }
        None
    }

    /// Whether a queue takes a duplicate, because no consumer has had the original there and both are only delayed.
    fn passes_on(&self, queue: QueueId, has_ttl: bool, original: &DedupEntry) -> bool {
        let settings = &self.queues[self.by_id(queue)].settings;
        let target = (settings.dead_letter_queue.as_ref()).and_then(|name| self.queue(name).ok());
        let drops = |q: usize| {
            self.queues[q].settings.dedup_window >= settings.dedup_window
                && !self.may_delay(self.queues[q].id, false)
        };
        let arrives = match self.state_of(original) {
            MessageState::Gone(removal) => removal == RemovalReason::DeadLettered,
            _ => true,
        };
        let is_dropped_later = !has_ttl && arrives && target.is_some_and(drops);
        self.may_delay(queue, has_ttl) && !self.is_consumed(original) && !is_dropped_later
    }

    fn is_consumed(&self, original: &DedupEntry) -> bool {
        self.state_of(original) == MessageState::Gone(RemovalReason::Acked)
    }

    /// Whether a dead letter is a duplicate of a message that a worker has taken from its queue.
    pub(super) fn repeats_consumed(&self, letter: &Message) -> bool {
        letter.transit == Some(Transit::Duplicate)
            && (self.original_in(letter.queue, letter, false))
                .is_some_and(|original| self.is_consumed(&original))
    }

    fn window_of(&self, queue: QueueId) -> Window {
        let queue = &self.queues[self.by_id(queue)];
        Window::new(
            &queue.remembered,
            queue.settings.dedup_window,
            queue.settings.dedup_count_max,
        )
    }

    fn original_in(&self, queue: QueueId, letter: &Message, is_key: bool) -> Option<DedupEntry> {
        let id = letter.marks.identity(is_key || self.replaces(queue))?;
        (self.window_of(queue).find(id, self.now)).filter(|original| original.first != letter.id)
    }

    /// Whether a queue drops a message that comes from a delay.
    pub(super) fn drops_arrival(&self, queue: QueueId, letter: &Message, is_key: bool) -> bool {
        let original = self.original_in(queue, letter, is_key);
        original.is_some_and(|original| is_key || !self.passes_on(queue, false, &original))
    }

    /// Deduplicates a dead letter that a queue takes. `is_key` is None unless it comes from a delay.
    pub(super) fn note_arrival(&mut self, letter: &mut Message, is_key: Option<bool>) {
        let (queue, delays) = (letter.queue, self.may_delay(letter.queue, false));
        let transit = match is_key {
            Some(false) if delays && self.original_in(queue, letter, false).is_some() => Transit::Duplicate,
            Some(false) => Transit::Unchecked,
            _ => Transit::Checked,
        };
        letter.transit = self
            .transit_in(queue, false, transit)
            .filter(|_| !letter.dedup_id.is_empty());
        let id = is_key.and_then(|is_key| letter.marks.identity(is_key || self.replaces(queue)));
        if let Some(id) = id.filter(|_| transit != Transit::Duplicate) {
            let mut window = self.window_of(queue);
            window.remember(DedupEntry {
                id: id.to_owned(),
                at: self.now,
                first: letter.id,
                queue,
                state: MessageState::Ready,
            });
            let q = self.by_id(queue);
            self.queues[q].remembered = window.remembered;
        }
    }

    /// Commits the windows of a plan that will be executed.
    pub(super) fn take_note(&mut self, windows: Windows) {
        for (queue, window) in windows.queues {
            let q = self.by_id(queue);
            self.queues[q].remembered = window.remembered;
            self.queues[q].gone.duplicates += window.hits;
        }
        for (name, window) in windows.exchanges {
            let exchange = self
                .exchanges
                .iter_mut()
                .find(|exchange| exchange.name == name)
                .unwrap();
            exchange.remembered = window.remembered;
            exchange.duplicates += window.hits;
        }
    }

    /// When each window has fully expired.
    pub(super) fn window_ends(&self) -> Vec<(u64, Due)> {
        let queues = self.queues.iter().map(|queue| {
            let due = Due::QueueWindow(queue.id);
            (&queue.remembered, queue.settings.dedup_window, due)
        });
        let exchanges = self.exchanges.iter().map(|exchange| {
            let due = Due::ExchangeWindow(exchange.name.clone());
            (&exchange.remembered, exchange.settings.dedup_window, due)
        });
        let ends = queues.chain(exchanges).filter_map(|(remembered, time, due)| {
            let newest = remembered.iter().map(|r| r.at).max()?;
            Some(((newest + time.0).div_ceil(SWEEP) * SWEEP, due))
        });
        let of_keys = (self.queues.iter())
            .filter_map(|it| Some((self.oldest_key_end(it.id)?, Due::QueueWindow(it.id))));
        ends.chain(of_keys).collect()
    }

    pub(super) fn forget(&mut self, due: &Due) {
        if let Due::QueueWindow(id) = *due {
            let (q, now) = (self.by_id(id), self.now);
            let queue = &mut self.queues[q];
            let window = queue.settings.dedup_window.0;
            if (queue.remembered.iter()).all(|it| (it.at + window).next_multiple_of(SWEEP) <= now) {
                queue.remembered.clear();
            }
            while self.oldest_key_end(id).is_some_and(|end| end <= now) {
                self.forget_oldest_key(id);
            }
        }
        for exchange in &mut self.exchanges {
            if *due == Due::ExchangeWindow(exchange.name.clone()) {
                exchange.remembered.clear();
            }
        }
    }

    /// Where it is now; how it was last known to be if it is not there.
    fn state_of(&self, remembered: &DedupEntry) -> MessageState {
        let its = |m: &&Message| m.queue == remembered.queue && m.id == remembered.first;
        let message = self.messages.iter().rev().find(its);
        message.map_or(remembered.state, Message::state)
    }

    /// A message left its queue.
    pub(super) fn remember_removal(&mut self, message: &Message, removal: RemovalReason) {
        if removal != RemovalReason::Replaced {
            self.remember_newest(message);
        }
        self.note_state(message, removal);
    }

    /// Tells the windows that know a message that it is gone.
    pub(super) fn note_state(&mut self, message: &Message, removal: RemovalReason) {
        let queues = self.queues.iter_mut().map(|queue| &mut queue.remembered);
        let exchanges = self.exchanges.iter_mut().map(|exchange| &mut exchange.remembered);
        for remembered in queues.chain(exchanges).flatten() {
            if (remembered.first, remembered.queue) == (message.id, message.queue) {
                remembered.state = MessageState::Gone(removal);
            }
        }
    }
}
