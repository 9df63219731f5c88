//! Automatic deletion of queues and exchanges.
//!
//! - A queue with an `owner` is deleted when that session ends.
//! - An `auto_delete` queue is deleted by the entry after the one in which its last consumer left.
//! - A queue with an `idle_ttl` is deleted when it has had no consumer, declare, update or lease call for that long.
//!   Unless an AMQP client has declared it, a lease is a use until it ends.
//! - An `auto_delete` exchange is deleted when the last binding from it is removed.
//!
//! An outage deletes no durable queue: a consumer that is interrupted does not trigger
//! `auto_delete`, and idle times start again with each leadership. A lease call is a use for as long as it waits.
//! An outage includes the time in which a shard of the queue's placement has no leader.
//! Dead letters that wait for their targets [outlive](crate::message::dead_letter) their queue.

use std::collections::BTreeSet;

use crate::command::Settings;
use crate::delivery::session::Ending;
use crate::exchange::Node;
use crate::ids::{Millis, QueueId, QueueName, SessionId, ShardId, Timestamp};
use crate::legacy::OldRule;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;

impl Settings {
    /// Whether the queue has an idle time, which does not run while a worker holds a message. In RabbitMQ it does.
    #[inline]
    fn is_used_while_leased(&self) -> bool {
        self.idle_ttl != Millis(0) && !self.auto_delete && !self.dead_letter_history
    }
}

impl StateMachine {
    /// Whether a session has exclusive queues.
    #[must_use]
    pub fn owns_queues(&self, session: SessionId) -> bool {
        self.sessions.get(session).is_ok_and(|it| !it.owned.is_empty())
    }

    /// In the root: the placed queues that a lease would keep, and that have less than half their idle time left, or less than
    /// `margin`. Walks through all queues.
    pub fn placed_queues_near_expiry(
        &self,
        now: Timestamp,
        margin: Millis,
    ) -> impl Iterator<Item = (QueueId, &QueueName)> {
        let heads = self.queues.values().map(|queue| &queue.head);
        let placed =
            heads.filter(|head| head.settings.placement.is_some() && self.counts_leases_as_use(head.id));
        placed.filter_map(move |head| {
            let left = head.expires_at?.since(now);
            (left < margin.max(Millis(head.settings.idle_ttl.0 / 2))).then_some((head.id, &head.name))
        })
    }

    /// A client has used a queue, so its idle time starts again.
    pub(crate) fn note_use(&mut self, id: QueueId) {
        let queue = self.existing_queue(id);
        let idle_ttl = queue.head.settings.idle_ttl;
        let is_idle = idle_ttl != Millis(0) && queue.consumers.is_empty();
        self.set_expiry(id, is_idle.then(|| self.now.after(idle_ttl)));
    }

    /// A lease call has stopped waiting.
    pub(crate) fn wait_ended(&mut self, id: QueueId) {
        if self.queues.contains_key(&id) && self.counts_waits_as_use(id) {
            self.note_use(id);
        }
    }

    pub(crate) fn queue_due(&mut self, id: QueueId) {
        // Without consumers, the recipients are lease calls.
        if self.counts_waits_as_use(id) && !self.existing_queue(id).recipients.is_empty()
            || self.counts_leases_as_use(id) && self.existing_queue(id).tallies.leased.count > 0
            || self.is_in_outage(id)
        {
            self.note_use(id);
        } else {
            self.end_queue(id);
        }
    }

    /// The expiry of an `auto_delete` queue may be due to its last consumer, which a wait does not undo.
    fn counts_waits_as_use(&self, id: QueueId) -> bool {
        if self.rules.has(OldRule::IdleWhileLeaseWaits) {
            return false;
        }
        !self.existing_queue(id).head.settings.auto_delete
    }

    #[inline]
    pub(crate) fn counts_leases_as_use(&self, id: QueueId) -> bool {
        self.existing_queue(id).head.settings.is_used_while_leased()
            && !self.rules.has(OldRule::IdleWhileLeased)
    }

    pub(crate) fn last_consumer_left(&mut self, id: QueueId, ending: Ending) {
        let is_outage = ending == Ending::Interrupted && !self.rules.has(OldRule::OutageDeletesQueues)
            || self.is_in_outage(id);
        let head = &mut self.existing_queue_mut(id).head;
        head.has_exclusive_consumer = false;
        if head.settings.auto_delete && (head.settings.transient || !is_outage) {
            self.set_expiry(id, Some(self.now));
        } else {
            self.note_use(id);
        }
    }

    /// Whether a shard of a queue is unavailable, and the queue is one that an outage must not delete.
    fn is_in_outage(&self, id: QueueId) -> bool {
        let settings = &self.existing_queue(id).head.settings;
        self.placements.has_outage(settings.placement.as_ref())
            && !(settings.auto_delete && settings.transient)
    }

    /// The idle times in a placement start again when its outage ends.
    pub(crate) fn set_unavailable(&mut self, shards: &BTreeSet<ShardId>) {
        let records =
            (self.placements.unavailable.iter()).filter_map(|shard| self.placements.shards.get(shard));
        let placements = BTreeSet::from_iter(records.map(|record| &record.placement));
        let members = (placements.into_iter()).flat_map(|name| self.placement_index.members_of(name));
        let affected = Vec::from_iter(members.filter_map(|member| match member {
            Node::Queue(id)
                if self.existing_queue(id).head.expires_at > Some(self.now) && self.is_in_outage(id) =>
            {
                Some(id)
            }
            _ => None,
        }));
        self.placements.unavailable.clone_from(shards);
        affected.into_iter().for_each(|id| self.note_use(id));
    }

    /// Starts the idle time of every queue again at the end of an outage. Runs before cluster time passes the outage.
    pub(crate) fn restart_idle_times(&mut self, from: Timestamp) {
        if self.rules.has(OldRule::OutageDeletesQueues) {
            return;
        }
        let idle = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.head.expires_at > Some(self.now));
        let idle: Vec<_> = idle
            .map(|(id, queue)| (*id, queue.head.settings.idle_ttl))
            .collect();
        for (id, idle_ttl) in idle {
            self.set_expiry(id, Some(from.after(idle_ttl)));
        }
    }

    pub(crate) fn set_expiry(&mut self, queue: QueueId, at: Option<Timestamp>) {
        let before = std::mem::replace(&mut self.existing_queue_mut(queue).head.expires_at, at);
        self.deadlines.change(Due::Queue { queue }, before, at);
    }

    /// Deleting one removes the bindings to it, which may leave others unused.
    pub(crate) fn delete_unused_exchanges(&mut self) {
        while let Some(id) = self.exchanges.unused.pop() {
            if self.exchanges.by_id.contains_key(&id) {
                self.remove_exchange(id);
            }
        }
    }
}
