//! Isolation under [`IsolationUnbounded`](super::OldRule::IsolationUnbounded).
//!
//! An isolated message goes to a consumer with nothing in flight, and that consumer gets no other message until it
//! settles. While an isolated message is first in its queue and every consumer has messages in flight, the queue
//! delivers nothing.

use crate::machine::state_machine::StateMachine;
use crate::queue::{Queue, Recipient};

impl StateMachine {
    /// Whether isolation allows a recipient to receive the queue's next message.
    pub(crate) fn is_allowed_by_unbounded_isolation(&self, queue: &Queue, recipient: Recipient) -> bool {
        let Recipient::Consumer(session, consumer) = recipient else {
            return true;
        };
        let is_isolated = |position| queue.isolated.contains(&position);
        let leases = &self.sessions.by_id[&session].leases;
        let first_held = leases.first_of((consumer, queue.head.id));
        first_held.is_none_or(|held| !is_isolated(held) && !queue.next_ready().is_some_and(is_isolated))
    }
}
