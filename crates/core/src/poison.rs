//! Poison messages: messages that crash their consumer.
//!
//! When a connection breaks, each message that it held uses one attempt. The broker cannot tell which of them caused
//! the break, so a message loses its last attempt that way only if its consumer held no other. To reach that case, a
//! message that keeps failing is *isolated*: it goes to a consumer with nothing in flight, and that consumer gets no
//! other message until it settles. While an isolated message is first in its queue and every consumer has messages in
//! flight, the queue delivers nothing.

use crate::broker::Broker;
use crate::event::Returned;
use crate::ids::{Millis, QueueId};
use crate::limits::FAILURES_BEFORE_ISOLATION;
use crate::queue::{Queue, Recipient, State};

/// The last error of a message whose consumer's connection broke.
const CONNECTION_BROKE: &str = "the consumer's connection broke";

impl Broker {
    /// The connection of a message's holder broke. `alone`: that consumer held no other message.
    pub(crate) fn connection_broke(&mut self, queue: QueueId, position: u64, alone: bool) {
        let attempts_max = self.held(queue).head.settings.deliveries_max;
        let is_last = |attempt: u32| attempts_max != 0 && attempt >= attempts_max;
        if alone || !is_last(self.record(queue, position).attempt()) {
            self.fail(queue, position, Returned::SessionEnded, CONNECTION_BROKE, None);
        } else {
            self.put_back(queue, position, Returned::SessionEnded, Millis(0));
        }

        let held = self.held_mut(queue);
        if let Some(record) = held.records.get(position)
            && !matches!(record.state, State::Dead { .. })
            && (u32::from(record.failures) >= FAILURES_BEFORE_ISOLATION || is_last(record.attempt()))
        {
            held.isolated.insert(position);
        }
    }

    /// The first of these recipients that isolation allows to receive the queue's next message.
    pub(crate) fn first_allowed(
        &self,
        queue: &Queue,
        mut recipients: impl Iterator<Item = Recipient>,
    ) -> Option<Recipient> {
        let is_isolated = |position| queue.isolated.contains(&position);
        let next_is_isolated = queue.next_ready().is_some_and(is_isolated);
        recipients.find(|recipient| {
            // A pulled lease is tied to no connection.
            let Recipient::Consumer(session, consumer) = *recipient else {
                return true;
            };
            let first_held = self.sessions.by_id[&session]
                .leases
                .first_of((consumer, queue.head.id));
            first_held.is_none_or(|held| !next_is_isolated && !is_isolated(held))
        })
    }
}
