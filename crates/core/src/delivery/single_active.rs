//! Queues with a single active consumer.
//!
//! Only the active consumer of such a queue receives messages. The others are on standby, ordered by priority and then
//! by turn. A consumer stays active until it is cancelled, its session ends or is orphaned, or one of its leases
//! expires while a standby exists. The first standby then becomes active. It receives nothing while any message is
//! leased to another holder, so two holders never work at the same time. A [timed-out](crate::delivery::timed_out) consumer that takes nothing
//! is neither active nor on standby.
//!
//! In a queue with RabbitMQ's quorum type, a consumer that arrives also takes over from one of lower priority. Only its
//! arrival does that, so one whose lease has expired does not become active again at once.
//!
//! A queue that was declared with `arguments` also serves gets, as in RabbitMQ, and their leases hold up nobody.

use crate::ids::{ConsumerId, QueueId, QueueName, SessionId};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Holder, Recipient};

impl StateMachine {
    /// Whether another consumer than this is the active one of a queue.
    #[must_use]
    pub fn is_standby(&self, queue: &QueueName, session: SessionId, consumer: ConsumerId) -> bool {
        let active = self
            .names
            .get(queue)
            .and_then(|id| self.existing_queue(*id).head.active);
        active.is_some_and(|active| active != (session, consumer))
    }

    /// Whether this is the active consumer of a queue.
    #[must_use]
    pub fn is_active(&self, queue: &QueueName, session: SessionId, consumer: ConsumerId) -> bool {
        let queue = self.names.get(queue).map(|id| self.existing_queue(*id));
        queue.is_some_and(|queue| queue.head.active == Some((session, consumer)))
    }

    /// The active consumer, if it can take a message now.
    pub(crate) fn active_recipient(&self, queue: QueueId) -> Option<Recipient> {
        let (session, id) = self.existing_queue(queue).head.active?;
        let held = &self.sessions.by_id[&session];
        let can = held.has_free_credit(id, &held.consumers[&id]) && !self.awaits_foreign_leases(queue);
        can.then_some(Recipient::Consumer(session, id))
    }

    pub(crate) fn allows_gets(&self, queue: QueueId) -> bool {
        if self.rules.has(OldRule::SingleActiveRefusesGets) {
            return false;
        }
        !self.existing_queue(queue).head.settings.arguments.is_empty()
    }

    /// Whether the active consumer waits for leases of another holder to end.
    pub(crate) fn awaits_foreign_leases(&self, id: QueueId) -> bool {
        let queue = self.existing_queue(id);
        let foreign = self.foreign_leases(id);
        if foreign == 0 || !self.allows_gets(id) {
            return foreign > 0;
        }
        match queue.head.active {
            // The leases of a consumer with this id are among the gets.
            Some((_, active)) if active.is_get() => queue.tallies.leased.count > queue.order.gets,
            _ => foreign > queue.order.gets,
        }
    }

    /// Leases of a queue that are not its active consumer's.
    pub(crate) fn foreign_leases(&self, queue: QueueId) -> u64 {
        let held = self.existing_queue(queue);
        let own = held.head.active.map_or(0, |(session, id)| {
            u64::from(self.sessions.by_id[&session].consumers[&id].in_flight)
        });
        held.tallies.leased.count - own
    }

    /// Puts a consumer of an attached session on standby. It can become active at the end of the command.
    pub(crate) fn stand_by(&mut self, session: SessionId, id: ConsumerId) {
        let consumer = &self.sessions.by_id[&session].consumers[&id];
        let (queue, turn) = (consumer.queue, consumer.turn());
        let held = self.existing_queue_mut(queue);
        if held.head.active != Some((session, id)) {
            held.standby.insert(turn, (session, id));
        }
        if held.head.active.is_none() {
            self.dirty_queues.insert(queue);
        }
    }

    /// Activates a standby that has just arrived or come back, if it displaces the active consumer.
    pub(crate) fn take_over(&mut self, session: SessionId, id: ConsumerId) {
        let consumer = &self.sessions.by_id[&session].consumers[&id];
        let (queue, turn) = (consumer.queue, consumer.turn());
        let head = &self.existing_queue(queue).head;
        let Some((other_session, other)) = head.active else {
            return;
        };
        let is_higher = consumer.priority > self.sessions.by_id[&other_session].consumers[&other].priority;
        let is_quorum = head.settings.two_priorities && head.settings.is_quorum();
        if is_higher
            && is_quorum
            && !self.rules.has(OldRule::ActiveConsumerStays)
            && let Some(next) = self.existing_queue_mut(queue).standby.remove(&turn)
        {
            self.existing_queue_mut(queue).head.active = Some(next);
            // The displaced consumer is the first of its priority, so that it continues when the other has left.
            let priority = self.sessions.by_id[&other_session].consumers[&other]
                .turn()
                .priority;
            let equals = self
                .existing_queue_mut(queue)
                .standby
                .extract_if(.., |turn, _| turn.priority == priority);
            let equals = Vec::from_iter(equals.map(|(_, consumer)| consumer));
            for (session, id) in [(other_session, other)].into_iter().chain(equals) {
                self.renew_turn(session, id);
                self.stand_by(session, id);
            }
            self.dirty_queues.insert(queue);
        }
    }

    /// Removes a consumer from the active or standby role.
    pub(crate) fn step_down(&mut self, session: SessionId, id: ConsumerId) {
        let consumer = &self.sessions.by_id[&session].consumers[&id];
        let (queue, turn) = (consumer.queue, consumer.turn());
        let held = self.existing_queue_mut(queue);
        held.standby.remove(&turn);
        if held.head.active == Some((session, id)) {
            held.head.active = None;
            self.dirty_queues.insert(queue);
        }
    }

    /// If no consumer is active, activates the first standby. Part of the assignment at the end of each command.
    pub(crate) fn elect(&mut self, queue: QueueId) {
        let Some(held) = self.queues.get_mut(&queue) else {
            return;
        };
        if held.head.active.is_none() && !held.awaits_active_consumer() {
            held.head.active = held.standby.pop_first().map(|(_, first)| first);
        }
    }

    /// Handles an expired lease. If it was the active consumer's and a standby exists, the standby becomes active and
    /// the previous consumer moves to the back.
    pub(crate) fn lease_ran_out(&mut self, queue: QueueId, holder: Holder) {
        let Holder::Consumer { session, consumer } = holder else {
            return;
        };
        let held = self.existing_queue_mut(queue);
        if held.head.active != Some((session, consumer)) {
            return;
        }
        if let Some((_, next)) = held.standby.pop_first() {
            held.head.active = Some(next);
            self.renew_turn(session, consumer);
            self.stand_by(session, consumer);
        }
    }

    /// The setting was switched on or off.
    pub(crate) fn single_active_changed(&mut self, queue: QueueId) {
        let held = self.existing_queue_mut(queue);
        held.head.active = None;
        held.standby.clear();
        self.dirty_queues.insert(queue);
        if !self.existing_queue(queue).head.settings.single_active_consumer {
            return;
        }
        for recipient in self
            .existing_queue(queue)
            .recipients
            .values()
            .copied()
            .collect::<Vec<_>>()
        {
            if let Recipient::Waiter(client, sequence) = recipient {
                self.answer(client, sequence, Vec::new());
            }
        }
        let consumers = self.existing_queue(queue).consumers.iter().copied();
        let attached = consumers.filter(|(session, id)| {
            let session = &self.sessions.by_id[session];
            session.is_attached() && session.consumers[id].may_be_active()
        });
        for (session, id) in attached.collect::<Vec<_>>() {
            self.stand_by(session, id);
        }
    }
}
