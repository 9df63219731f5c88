//! The model's queues that replace by dedup id.

use quorate_core::command::{NewMessage, Overflow};
use quorate_core::ids::{MessageId, QueueId};
use quorate_core::outcome::RemovalReason;

use super::dedup::dedup_id;
use super::newest::parse;
use super::{Message, Model, State};

/// The bytes of the message that the earlier publishes of a command leave waiting under an id. None after a cancel.
pub(super) type Waiting = Vec<(QueueId, String, Option<u64>)>;

impl Model {
    pub(super) fn replaces(&self, queue: QueueId) -> bool {
        self.queues[self.by_id(queue)].settings.replaces()
    }

    /// The messages and bytes by which these messages make a queue grow. Ready ones take no room in a drop-head queue.
    pub(super) fn growth<'a>(
        &self,
        queue: QueueId,
        coming: impl Iterator<Item = (&'a NewMessage, u32)>,
        waiting: &mut Waiting,
    ) -> (u64, u64) {
        let (mut entering, mut leaving) = (Vec::new(), Vec::new());
        for (message, bytes) in coming {
            let (id, marks) = parse(dedup_id(message));
            let size = (!message.is_cancel()).then_some(u64::from(bytes));
            entering.extend(size);
            if id.is_empty() || marks.is_of_plugin {
                continue;
            }
            let earlier = (waiting.iter().rev()).find(|(of, other, _)| (*of, other.as_str()) == (queue, id));
            let freed = earlier.map_or_else(|| self.freed_by(queue, id), |(.., size)| Vec::from_iter(*size));
            // A retry may be outdated, and then frees no more than its own room.
            let sure = size
                .filter(|_| !freed.is_empty())
                .map(|size| size.min(freed.iter().sum()));
            let (freed, size) = match marks.has_origin() {
                true => (Vec::from_iter(sure), sure),
                false => (freed, size),
            };
            leaving.extend(freed);
            waiting.push((queue, id.to_owned(), size));
        }
        let [entered, left] = [&entering, &leaving].map(|sizes| sizes.iter().sum::<u64>());
        (
            entering.len().saturating_sub(leaving.len()) as u64,
            entered.saturating_sub(left),
        )
    }

    /// The sizes of the messages that make room when they are replaced.
    fn freed_by(&self, queue: QueueId, key: &str) -> Vec<u64> {
        let rejects = self.queues[self.by_id(queue)].settings.overflow == Overflow::Reject;
        let takes_room =
            |m: &&Message| matches!(m.state, State::Delayed(_)) || m.state == State::Ready && rejects;
        let old = (self.messages.iter()).filter(|m| m.queue == queue && m.key() == Some(key));
        old.filter(takes_room).map(Message::size).collect()
    }

    /// The messages and bytes by which a dead letter makes a queue grow in which it replaces.
    pub(super) fn growth_by_letter(&self, queue: QueueId, letter: &Message) -> (u64, u64) {
        let freed = letter.key().map_or(Vec::new(), |key| self.freed_by(queue, key));
        match letter.is_cancel || self.is_older(queue, letter) {
            true => (0, 0),
            false => (
                freed.is_empty().into(),
                letter.size().saturating_sub(freed.iter().sum()),
            ),
        }
    }

    /// A message enters a queue that replaces. Returns the newest message that it has removed.
    pub(super) fn replace(&mut self, new: Message, is_cancel: bool, is_older: bool) -> Option<MessageId> {
        self.replace_evicting(new, is_cancel, is_older, &[])
    }

    /// `evicting` are the queues whose eviction has sent the message here.
    pub(super) fn replace_evicting(
        &mut self,
        mut new: Message,
        is_cancel: bool,
        is_older: bool,
        evicting: &[QueueId],
    ) -> Option<MessageId> {
        let (queue, key) = (new.queue, new.key().map(str::to_owned));
        if is_older {
            match is_cancel {
                true => self.note_state(&new, RemovalReason::Deleted),
                false => {
                    self.enter(queue, new);
                    let entered = self.messages.iter().rposition(|m| m.queue == queue);
                    self.drop_message(entered.unwrap(), RemovalReason::Replaced);
                }
            }
            return None;
        }
        self.forget_newest(queue, key.as_deref());
        let has_id = |m: &Message| m.queue == queue && key.is_some() && m.key() == key.as_deref();
        if !is_cancel {
            self.join_group(queue, &new.group);
            self.entering = Some((queue, new.group.clone()));
        }
        for leased in self
            .messages
            .iter_mut()
            .filter(|m| has_id(m) && matches!(m.state, State::Leased { .. }))
        {
            leased.is_outdated = true;
        }
        let mut removed = Vec::new();
        while let Some(i) = (self.messages.iter())
            .position(|m| has_id(m) && matches!(m.state, State::Ready | State::Delayed(_)))
        {
            removed.push(self.messages[i].clone());
            self.drop_message(i, RemovalReason::Replaced);
        }
        let newest = removed.iter().map(|old| old.id).max();
        if is_cancel {
            // An exchange's window may remember the cancel, which no queue keeps.
            self.remember_removal(&new, RemovalReason::Deleted);
            return newest;
        }
        self.evict_to_fit(queue, 1, new.size(), evicting);
        self.entering = None;

        let q = self.by_id(queue);
        let delay_max = self.queues[q].settings.dedup_delay_max.0;
        if let Some(first) = removed.iter().map(|old| old.first_published_at).min() {
            new.first_published_at = first;
            if let (State::Delayed(until), 1..) = (new.state, delay_max) {
                let due = until.min(first + delay_max).max(self.now);
                new.state = if due > self.now {
                    State::Delayed(due)
                } else {
                    State::Ready
                };
                if new.expires_at != u64::MAX {
                    new.expires_at -= until - due;
                }
            }
        }
        let is_alike = |old: &&Message| {
            (old.state, old.priority, old.is_lowest, &old.group)
                == (State::Ready, new.priority, new.is_lowest, &new.group)
        };
        new.position = self.queues[q].entered;
        self.queues[q].entered += 1;
        if let Some(old) = removed
            .iter()
            .find(is_alike)
            .filter(|_| new.state == State::Ready)
        {
            (new.position, new.turn_published_at, new.due_at) =
                (old.position, old.turn_published_at, old.due_at);
        }
        self.messages.push(new);
        self.messages.sort_by_key(|m| (m.queue, m.position));
        newest
    }
}
