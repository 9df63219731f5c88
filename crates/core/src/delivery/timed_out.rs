//! Consumers whose leases expire.
//!
//! A hung worker would otherwise get every message until its attempts are used up. A consumer is *timed out* from the expiry of one of
//! its leases until it settles a lease, current or expired. A release does not count, because nodes and client libraries release
//! deliveries that no worker has seen. An annotation does not count either.
//!
//! In a queue with an attempt limit, such a consumer holds one message at a time. Each dead letter that it causes pauses it, first for
//! one lease and then for twice as long as before, up to [`TIMEOUT_PAUSE_MAX`]. It is not stopped for good, because a worker may let a
//! lease expire to have the message retried.
//!
//! Each expiry also pauses a [subscriber](crate::command::Command::Subscribe) that has a timeout, in any
//! queue. Its node stops it until its client settles. If it got the expired messages again before that, the node would have to release
//! them, which counts a delivery and lets later messages overtake them. The pause ends by itself, because a lease may expire that the
//! client has never seen.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::command::Verdict;
use crate::delivery::session::Consumer;
use crate::ids::{ConsumerId, Millis, QueueId, SessionId, Timestamp, Token};
use crate::legacy::OldRule;
use crate::limits::{EXPIRED_GRANTS_MAX, SUBSCRIBER_PAUSE, TIMEOUT_PAUSE_MAX};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;

/// The state of a timed-out consumer. Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimedOut {
    /// Of its first expired leases and of the last one. Never empty.
    pub(crate) grants: BTreeSet<u64>,
    /// Its queue had an attempt limit at the last expiry.
    is_limited: bool,
    /// The length of its last pause.
    pause: Millis,
    pub(crate) paused_until: Option<Timestamp>,
}

impl Consumer {
    /// The number of further leases that its credit or its link credit allows, or fewer while it is timed out.
    #[inline]
    pub(crate) fn free_credit(&self) -> u32 {
        let free = match &self.link_credit {
            None => self.credit.saturating_sub(self.in_flight),
            Some(link) => link.unused(),
        };
        match self.timed_out.as_deref() {
            Some(timed_out) if timed_out.paused_until.is_some() => 0,
            Some(timed_out) if timed_out.is_limited => free.min(u32::from(self.in_flight == 0)),
            _ => free,
        }
    }

    /// Whether it may be a single active consumer. One that is timed out and takes nothing would hold up the others for good.
    pub(crate) fn may_be_active(&self) -> bool {
        self.timed_out.as_deref().is_none_or(|timed_out| {
            let credit = self.link_credit.as_ref().map_or(self.credit, |link| link.credit);
            timed_out.paused_until.is_none() && credit > 0
        })
    }
}

impl Verdict {
    /// Whether it shows that a timed-out consumer works again.
    fn ends_timeout(&self) -> bool {
        !matches!(self, Self::Release | Self::Annotate(_))
    }
}

impl StateMachine {
    /// The lease of a message has expired, and its attempt is about to fail.
    pub(crate) fn time_out_holder(&mut self, queue: QueueId, position: u64) {
        let (record, now) = (self.record(queue, position), self.now);
        let (Some(lease), Some((session, id))) = (record.lease(), record.consumer()) else {
            return;
        };
        let attempts_max = self.existing_queue(queue).head.settings.deliveries_max;
        let is_last_attempt = attempts_max != 0 && record.attempt() >= attempts_max;
        let consumer = self.sessions.by_id[&session].consumers.get(&id);
        let Some(consumer) = consumer.filter(|consumer| consumer.queue == queue) else {
            return;
        };
        if self.rules.has(OldRule::TimedOutKeepsCredit) {
            return;
        }
        let lease_span = consumer
            .lease
            .unwrap_or(self.existing_queue(queue).head.settings.lease);
        let mut timed_out = consumer.timed_out.clone().unwrap_or_default();
        if timed_out.grants.len() == EXPIRED_GRANTS_MAX {
            timed_out.grants.pop_last();
        }
        timed_out.grants.insert(lease.grant);
        timed_out.is_limited = attempts_max != 0;
        if is_last_attempt && timed_out.paused_until.is_none() {
            timed_out.pause = Millis(2 * timed_out.pause.0)
                .max(lease_span)
                .min(TIMEOUT_PAUSE_MAX);
            timed_out.paused_until = Some(now.after(timed_out.pause));
        }
        if consumer.pauses_on_expiry {
            let pause = lease_span.clamp(SUBSCRIBER_PAUSE.0, SUBSCRIBER_PAUSE.1);
            timed_out.paused_until = timed_out.paused_until.max(Some(now.after(pause)));
        }
        self.set_timed_out(session, id, Some(timed_out));
    }

    /// Whether the expiry of a lease uses no attempt. A worker that has died looks like a slow one unless it has a connection.
    pub(crate) fn is_free_timeout(&self, queue: QueueId, position: u64) -> bool {
        let is_of_connection = |(session, id): (SessionId, ConsumerId)| {
            let consumer = self.sessions.by_id[&session].consumers.get(&id);
            id.is_get() || consumer.is_some_and(|consumer| consumer.pauses_on_expiry)
        };
        self.existing_queue(queue).head.settings.count_only_failures
            && self
                .record(queue, position)
                .consumer()
                .is_some_and(is_of_connection)
    }

    /// A current lease is about to be settled.
    #[inline]
    pub(crate) fn note_settlement(&mut self, queue: QueueId, position: u64, verdict: &Verdict) {
        if !self.existing_queue(queue).expired_grants.is_empty()
            && verdict.ends_timeout()
            && let Some((session, id)) = self.record(queue, position).consumer()
        {
            self.set_timed_out(session, id, None);
        }
    }

    /// A settlement was refused because its lease has ended.
    pub(crate) fn note_late_settlement(&mut self, token: Token, verdict: &Verdict) {
        let queue = self.queues.get(&token.queue).filter(|_| verdict.ends_timeout());
        if let Some(&(session, id)) = queue.and_then(|queue| queue.expired_grants.get(&token.grant)) {
            self.set_timed_out(session, id, None);
        }
    }

    pub(crate) fn end_timeout_pause(&mut self, session: SessionId, id: ConsumerId) {
        let mut timed_out = self.sessions.by_id[&session].consumers[&id].timed_out.clone();
        timed_out.as_mut().expect("it has a deadline").paused_until = None;
        self.set_timed_out(session, id, timed_out);
    }

    /// Also keeps the indexes consistent. Does nothing for a consumer that has left.
    pub(crate) fn set_timed_out(&mut self, session: SessionId, id: ConsumerId, after: Option<Box<TimedOut>>) {
        let held = self.sessions.by_id.get_mut(&session);
        let consumer = held.and_then(|session| session.consumers.get_mut(&id));
        let Some(consumer) = consumer.filter(|it| it.timed_out.is_some() || after.is_some()) else {
            return;
        };
        let before = std::mem::replace(&mut consumer.timed_out, after);
        let queue = self.queues.get_mut(&consumer.queue);
        let index = &mut queue.expect("a queue outlives its consumers").expired_grants;
        for grant in before.iter().flat_map(|it| &it.grants) {
            index.remove(grant);
        }
        let grants = consumer.timed_out.iter().flat_map(|it| &it.grants);
        index.extend(grants.map(|grant| (*grant, (session, id))));
        let [before, after] = [&before, &consumer.timed_out].map(|it| it.as_ref()?.paused_until);
        let consumer = id;
        self.deadlines
            .change(Due::Pause { session, consumer }, before, after);
        self.refresh_recipient(session, id);
    }
}
