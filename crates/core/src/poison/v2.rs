//! Isolation under machine version 2, which is released: never change it.
//!
//! An isolated message goes to a consumer with nothing in flight, and that consumer gets no other message until it
//! settles. While an isolated message is first in its queue and every consumer has messages in flight, the queue
//! delivers nothing.

use super::Suspect;
use crate::ids::QueueId;
use crate::queue::{Queue, Recipient};
use crate::state_machine::StateMachine;

impl StateMachine {
    /// Whether isolation allows a recipient to receive the queue's next message.
    pub(super) fn is_allowed_in_v2(&self, queue: &Queue, recipient: Recipient) -> bool {
        let Recipient::Consumer(session, consumer) = recipient else {
            return true;
        };
        let is_isolated = |position| queue.isolated.contains(&position);
        let leases = &self.sessions.by_id[&session].leases;
        let first_held = leases.first_of((consumer, queue.head.id));
        first_held.is_none_or(|held| !is_isolated(held) && !queue.next_ready().is_some_and(is_isolated))
    }

    /// At the upgrade to version 3: isolated messages become suspects, or ordinary messages if their queue has no
    /// attempt limit.
    pub(crate) fn convert_isolated(&mut self) {
        for id in self.queues.keys().copied().collect::<Vec<QueueId>>() {
            for position in std::mem::take(&mut self.existing_queue_mut(id).isolated) {
                self.dirty_queues.insert(id);
                if self.existing_queue(id).head.settings.deliveries_max != 0 {
                    self.suspect(id, position, Suspect::default());
                }
            }
        }
    }
}
