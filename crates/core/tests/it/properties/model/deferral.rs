//! The model's delayed messages that are fetched by their token.

use bytes::Bytes;
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId};
use quorate_core::limits::SESSION_LEASE;
use quorate_core::outcome::{Outcome, Reply};

use super::newest::Transit;
use super::{Message, Model, State};

impl Model {
    pub(super) fn get_deferred(
        &mut self,
        session: SessionId,
        name: &QueueName,
        token: &Bytes,
        lease: Option<Millis>,
    ) -> Outcome {
        self.session(session)?;
        let q = self.queue(name)?;
        let id = self.queues[q].id;
        let is_claimed = |m: &Message| {
            m.queue == id
                && m.is_deferred
                && matches!(m.state, State::Delayed(_))
                && m.annotations.get("x-opt-deferral-token") == Some(token)
        };
        while let Some(i) = self.messages.iter().position(is_claimed) {
            self.messages[i].state = State::Ready;
            self.restart_age(i);
            let (queue, message) = (&self.queues[q], &self.messages[i]);
            let is_ordered = queue.settings.single_active_consumer || !message.group.is_empty();
            let is_held_back = message.suspect.is_some() || message.transit == Some(Transit::Duplicate);
            if !is_ordered && !is_held_back && !queue.paused && self.is_within_limits(queue) {
                let holder = Some((session, ConsumerId::GET));
                return Ok(Reply::Leased(vec![self.grant(
                    i,
                    lease.or(Some(SESSION_LEASE)),
                    holder,
                )]));
            }
        }
        Ok(Reply::Leased(Vec::new()))
    }
}
