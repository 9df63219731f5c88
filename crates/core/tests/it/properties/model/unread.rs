//! The model's dead letters that wait until the leader has read their routing key and headers.
//!
//! The model always routes by what was published. It tracks only whether the broker still has that in memory, so the comparison
//! shows that a partial copy never changes a route.

use std::collections::BTreeMap;

use quorate_core::command::{Binding, ExchangeKind, StoredFields};
use quorate_core::ids::{ExchangeName, QueueId};
use quorate_core::outcome::{Outcome, Reply};

use super::dead_letter::Fate;
use super::{Message, Model, State};

/// What the broker has in memory of how a message was published.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kept {
    Nothing,
    Key,
    /// Also the headers that bindings named after this many new names.
    Headers(u64),
}

#[derive(Clone, Copy)]
pub(super) struct Unread {
    position: u64,
    is_retry: bool,
}

impl Model {
    pub(super) fn kept(&self, has_headers: bool) -> Kept {
        match has_headers {
            true => Kept::Headers(self.header_names_added),
            false => Kept::Key,
        }
    }

    /// Before a binding is added.
    pub(super) fn count_new_header_names(&mut self, binding: &Binding) {
        let known = self.header_names();
        let names = binding.headers.iter().flat_map(|wanted| wanted.headers.keys());
        self.header_names_added += names.filter(|name| !known.contains(name)).count() as u64;
    }

    /// Whether one of these exchanges routes a dead letter by something that is not in memory.
    pub(super) fn lacks_fields(&self, message: &Message, visited: &[ExchangeName]) -> bool {
        let has_own_key = self.queues[self.by_id(message.queue)]
            .settings
            .dead_letter_routing_key
            .is_none();
        let mut bound = (self.exchanges.iter())
            .filter(|exchange| visited.contains(&exchange.name) && !exchange.bindings.is_empty());
        bound.any(|exchange| match exchange.kind {
            ExchangeKind::Fanout => false,
            ExchangeKind::Headers => message.kept != self.kept(true) && !self.header_names().is_empty(),
            _ => has_own_key && message.kept == Kept::Nothing,
        })
    }

    /// A message has died, and waits for its first routing.
    pub(super) fn read_letter(&mut self, i: usize) {
        let Message { queue, position, .. } = self.messages[i];
        let q = self.by_id(queue);
        let is_retry = false;
        self.queues[q].unread.push(Unread { position, is_retry });
    }

    /// A retry has stopped at this position.
    pub(super) fn read_backlog(&mut self, queue: QueueId, from: u64) {
        let (q, backlog) = (self.by_id(queue), self.backlog(queue));
        if self.queues[q].unread.last().is_none_or(|last| !last.is_retry) {
            let is_retry = true;
            let behind = backlog.into_iter().filter(|position| *position >= from);
            (self.queues[q].unread).extend(behind.map(|position| Unread { position, is_retry }));
        }
    }

    pub(super) fn route_letters(
        &mut self,
        queue: QueueId,
        read: &BTreeMap<u64, Option<StoredFields>>,
    ) -> Outcome {
        while let Some(q) = self.queues.iter().position(|known| known.id == queue)
            && let Some(&letter) = self.queues[q].unread.first()
            && self.route_unread(queue, letter, read)
        {
            self.queues[q].unread.remove(0);
        }
        Ok(Reply::Done)
    }

    /// Returns false if it must go on waiting.
    fn route_unread(
        &mut self,
        queue: QueueId,
        letter: Unread,
        read: &BTreeMap<u64, Option<StoredFields>>,
    ) -> bool {
        if !self.backlog(queue).contains(&letter.position) {
            return true;
        }
        let Some(Some(stored)) = read.get(&letter.position) else {
            return false;
        };
        let i = self.find(queue, letter.position);
        self.messages[i].kept = self.kept(stored.headers.is_some());
        if letter.is_retry && self.next_retry(queue) != Some(letter.position) {
            return true;
        }
        let State::Dead { reason, .. } = self.messages[i].state else {
            panic!("not dead")
        };
        match self.fate_of_waiting(i) {
            Fate::Unread => return false,
            fate if letter.is_retry => self.finish_retry(i, fate),
            fate => self.finish_dead_letter(i, reason, fate, &[]),
        }
        true
    }

    fn header_names(&self) -> Vec<String> {
        let bindings = self.exchanges.iter().flat_map(|exchange| &exchange.bindings);
        let wanted = bindings.flat_map(|binding| &binding.headers);
        wanted.flat_map(|wanted| wanted.headers.keys().cloned()).collect()
    }
}
