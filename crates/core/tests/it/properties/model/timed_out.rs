//! The model's consumers whose leases have expired.

use quorate_core::command::Verdict;
use quorate_core::ids::{ConsumerId, SessionId, Token};

use super::{Consumer, Model, State};

const PAUSE_MAX: u64 = 3_600_000;

#[derive(Default)]
pub(super) struct TimedOut {
    expired_grants: Vec<u64>,
    /// Its queue had an attempt limit at the last expiry.
    is_limited: bool,
    pause: u64,
    pub(super) paused_until: Option<u64>,
}

impl Consumer {
    pub(super) fn may_be_active(&self) -> bool {
        let credit = self.link_credit.as_ref().map_or(self.credit, |link| link.credit);
        (self.timed_out.as_ref()).is_none_or(|timed_out| timed_out.paused_until.is_none() && credit > 0)
    }
}

impl Model {
    /// The lease of a message has expired, and its attempt has not failed yet.
    pub(super) fn time_out_holder(&mut self, i: usize) {
        let message = &self.messages[i];
        let (Some(c), State::Leased { grant, .. }) = (self.holder(i), message.state) else {
            return;
        };
        let settings = &self.queues[self.by_id(message.queue)].settings;
        let lease = self.consumers[c].lease.unwrap_or(settings.lease).0;
        let timed_out = self.consumers[c].timed_out.get_or_insert_default();
        timed_out.expired_grants.push(grant);
        timed_out.is_limited = settings.deliveries_max > 0;
        let is_last_attempt = timed_out.is_limited && message.failures + 1 >= settings.deliveries_max;
        if is_last_attempt && timed_out.paused_until.is_none() {
            timed_out.pause = (2 * timed_out.pause).max(lease).min(PAUSE_MAX);
            timed_out.paused_until = Some(self.now + timed_out.pause);
        }
        self.depose();
    }

    /// A verdict on a current or an expired lease shows that its consumer works again.
    pub(super) fn end_timeout(&mut self, token: Token, verdict: &Verdict) {
        if matches!(verdict, Verdict::Release | Verdict::Annotate(_)) {
            return;
        }
        let has_expired = |consumer: &Consumer| {
            (consumer.timed_out.as_ref())
                .is_some_and(|timed_out| timed_out.expired_grants.contains(&token.grant))
        };
        let settler = match self.current(token) {
            Some(i) => self.holder(i),
            None => self.consumers.iter().position(has_expired),
        };
        if let Some(c) = settler {
            self.consumers[c].timed_out = None;
        }
    }

    pub(super) fn end_pause(&mut self, session: SessionId, id: ConsumerId) {
        let c = self.consumer(session, id).unwrap();
        self.consumers[c].timed_out.as_mut().unwrap().paused_until = None;
    }

    /// Whether it is paused, or may hold only the message that it has.
    pub(super) fn is_held_back(&self, consumer: &Consumer) -> bool {
        consumer.timed_out.as_ref().is_some_and(|timed_out| {
            timed_out.paused_until.is_some() || timed_out.is_limited && self.in_flight(consumer) > 0
        })
    }

    /// The consumer of its queue that has leased a message.
    fn holder(&self, i: usize) -> Option<usize> {
        let State::Leased { holder, .. } = self.messages[i].state else {
            return None;
        };
        let (session, id) = holder?;
        (self.consumer(session, id)).filter(|c| self.consumers[*c].queue == self.messages[i].queue)
    }
}
