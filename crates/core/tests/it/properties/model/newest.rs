//! The model's rules for the newest message.
//!
//! 1. An id that is a key for one target of a message is no duplicate for its other targets.
//! 2. A message that waits in a TTL queue is deduplicated, or replaces, when it arrives.
//! 3. An older message never replaces or outlives a newer one or a cancel.

use quorate_core::command::RoutingFields;
use quorate_core::effect::DeadReason;
use quorate_core::ids::{MessageId, QueueId};
use quorate_core::outcome::RemovalReason;

use super::{Message, Model, State};

/// What a node has appended to a dedup id.
#[derive(Clone, Default)]
pub(super) struct Marks {
    /// The whole id.
    text: String,
    pub(super) is_of_plugin: bool,
    has_request: bool,
    has_body: bool,
    /// Of the message that this one retries.
    first_publish: Option<(u64, MessageId)>,
}

/// What the next queue does with the dedup id of a message that waits in a TTL queue.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Transit {
    Checked,
    Unchecked,
    /// It is a duplicate in this queue.
    Duplicate,
}

/// The newest message of a key that has left a queue.
#[derive(Clone)]
pub(super) struct Newest {
    key: String,
    age: Age,
    written_at: u64,
}

#[derive(Clone, Copy)]
struct Age {
    first_publish: (u64, MessageId),
    is_inherited: bool,
    id: MessageId,
}

/// The publisher's id, and the marks.
pub(super) fn parse(dedup_id: &str) -> (&str, Marks) {
    let (key, marks) = dedup_id.split_once("#quorate-attempt:").unwrap_or((dedup_id, ""));
    let first_publish = marks.split_once("origin=").map(|(_, origin)| {
        let numbers = Vec::from_iter(origin.split('-').map(|it| u64::from_str_radix(it, 16).unwrap()));
        let (index, number) = (numbers[1], numbers[2] as u32);
        (numbers[0], MessageId { index, number })
    });
    let marks = Marks {
        text: dedup_id.to_owned(),
        is_of_plugin: marks.starts_with("plugin"),
        has_request: marks.contains("request="),
        has_body: marks.contains("body="),
        first_publish,
    };
    (key, marks)
}

impl Marks {
    pub(super) fn has_origin(&self) -> bool {
        self.first_publish.is_some()
    }

    /// What a window knows the message by, if anything.
    pub(super) fn identity(&self, is_key: bool) -> Option<&str> {
        if self.is_of_plugin || self.text.is_empty() {
            None
        } else if self.first_publish.is_some() || if is_key { self.has_request } else { self.has_body } {
            Some(&self.text)
        } else {
            (!is_key).then(|| parse(&self.text).0)
        }
    }
}

impl Message {
    /// The key under which it replaces and is replaced.
    pub(super) fn key(&self) -> Option<&str> {
        Some(self.dedup_id.as_str()).filter(|key| !key.is_empty() && !self.marks.is_of_plugin)
    }

    fn age(&self) -> Age {
        let own = (self.published_at, self.id);
        let inherited = self.marks.first_publish.filter(|first| *first < own);
        Age {
            first_publish: inherited.unwrap_or(own),
            is_inherited: inherited.is_some(),
            id: self.id,
        }
    }
}

/// The attempts of one message are in the order of their own publishes.
fn is_before(one: Age, other: Age) -> bool {
    let is_same = one.is_inherited && other.is_inherited && one.first_publish.1 == other.first_publish.1;
    match is_same || one.first_publish == other.first_publish {
        true => one.id < other.id,
        false => one.first_publish < other.first_publish,
    }
}

impl Model {
    /// Whether a message only waits in a queue until it expires.
    fn delays(&self, id: QueueId, has_ttl: bool) -> bool {
        let gone = &self.queues[self.by_id(id)].gone;
        self.may_delay(id, has_ttl) && gone.acked <= gone.dead_lettered
    }

    pub(super) fn may_delay(&self, id: QueueId, has_ttl: bool) -> bool {
        (has_ttl || self.queues[self.by_id(id)].settings.message_ttl.0 > 0)
            && self.sends_dead_letters(id)
            && !self.replaces(id)
            && self.consumers.iter().all(|consumer| consumer.queue != id)
    }

    /// The state in which a message with a dedup id enters a queue.
    pub(super) fn transit_in(&self, id: QueueId, has_ttl: bool, transit: Transit) -> Option<Transit> {
        let has_window = self.queues[self.by_id(id)].settings.dedup_window.0 > 0;
        match transit {
            Transit::Duplicate => Some(transit),
            _ if self.delays(id, has_ttl) && has_window => Some(transit),
            _ => self.may_delay(id, has_ttl).then_some(Transit::Checked),
        }
    }

    /// Whether one of the queues replaces, or leads to such a queue by delays.
    pub(super) fn is_key_for(&mut self, queues: &[QueueId], has_ttl: bool, fields: &RoutingFields) -> bool {
        let mut ahead = Vec::from_iter(queues.iter().map(|queue| (*queue, has_ttl, fields.clone())));
        let mut seen = Vec::new();
        while let Some((queue, has_ttl, mut fields)) = ahead.pop() {
            if self.replaces(queue) {
                return true;
            }
            if !self.may_delay(queue, has_ttl) || seen.contains(&queue) {
                continue;
            }
            seen.push(queue);
            let settings = self.queues[self.by_id(queue)].settings.clone();
            let mut next = Vec::from_iter(settings.dead_letter_queue.and_then(|name| self.queue(&name).ok()));
            if let Some(name) = (settings.dead_letter_exchange).filter(|name| self.exchange(name).is_ok()) {
                fields.routing_key = settings.dead_letter_routing_key.unwrap_or(fields.routing_key);
                let (routed, _) = self.route(&name, &fields, false);
                next.extend(routed.into_iter().map(|queue| self.by_id(queue)));
            }
            ahead.extend(
                next.into_iter()
                    .map(|q| (self.queues[q].id, false, fields.clone())),
            );
        }
        false
    }

    /// Whether a queue has had a newer message or cancel with the key of this one.
    pub(super) fn is_older(&self, queue: QueueId, message: &Message) -> bool {
        let is_live =
            |m: &&Message| m.queue == queue && !matches!(m.state, State::Dead { .. }) && !m.is_outdated;
        let live = (self.messages.iter().filter(is_live)).map(|m| (m.key(), m.age()));
        let remembered = self.queues[self.by_id(queue)].newest.iter();
        let mut known = live.chain(remembered.map(|newest| (Some(newest.key.as_str()), newest.age)));
        known.any(|(key, other)| key.is_some() && key == message.key() && is_before(message.age(), other))
    }

    /// Whether a message that is being published may be older than another.
    pub(super) fn is_retry(message: &Message) -> bool {
        message.marks.first_publish.is_some()
    }

    pub(super) fn forget_newest(&mut self, queue: QueueId, key: Option<&str>) {
        let q = self.by_id(queue);
        self.queues[q].newest.retain(|newest| Some(&*newest.key) != key);
    }

    /// A message has left its queue or has died there, or was a cancel.
    pub(super) fn remember_newest(&mut self, message: &Message) {
        let (queue, q) = (message.queue, self.by_id(message.queue));
        let Some(key) = (message.key()).filter(|_| self.replaces(queue) && !message.is_outdated) else {
            return;
        };
        let known = self.queues[q].newest.iter().find(|newest| newest.key == key);
        let known = known.filter(|known| is_before(message.age(), known.age));
        let newest = Newest {
            key: key.to_owned(),
            age: known.map_or(message.age(), |known| known.age),
            written_at: self.now,
        };
        self.forget_newest(queue, Some(key));
        self.queues[q].newest.push(newest);
        for _ in 0..4 {
            if self.queues[q].newest.len() > self.queues[q].settings.dedup_count_max as usize {
                self.forget_oldest_key(queue);
            }
        }
    }

    pub(super) fn oldest_key_end(&self, queue: QueueId) -> Option<u64> {
        let queue = &self.queues[self.by_id(queue)];
        let end = queue.newest.first()?.written_at + queue.settings.dedup_window.0.max(10_000);
        Some(end.next_multiple_of(10_000))
    }

    pub(super) fn forget_oldest_key(&mut self, queue: QueueId) {
        let (q, written_at) = (self.by_id(queue), self.now);
        let oldest = self.queues[q].newest.remove(0);
        let needs_it = |m: &Message| m.dedup_id == oldest.key && (m.queue == queue || m.transit.is_some());
        if self.messages.iter().any(needs_it) {
            self.queues[q].newest.push(Newest { written_at, ..oldest });
        }
    }

    /// Sets aside or drops a message that is about to be leased, if its queue has taken it only to pass it on.
    pub(super) fn withholds(&mut self, i: usize) -> bool {
        let message = &self.messages[i];
        if message.transit != Some(Transit::Duplicate) {
            return false;
        }
        let has_consumer = self
            .consumers
            .iter()
            .any(|consumer| consumer.queue == message.queue);
        if has_consumer || self.repeats_consumed(message) || message.expires_at == u64::MAX {
            self.drop_message(i, RemovalReason::Dropped);
        } else if message.group.is_empty() {
            self.messages[i].state = State::Delayed(message.expires_at);
        } else {
            self.die(i, DeadReason::Expired, false);
        }
        true
    }
}
