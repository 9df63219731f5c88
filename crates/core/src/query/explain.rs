//! Explains why a queue's messages are not being delivered.

use crate::browse::Obstacle;
use crate::ids::{QueueId, QueueName, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::queue::{Holder, Lease, Queue, Recipient, Record, Tally};

impl StateMachine {
    /// The obstacles that keep a queue's messages from being delivered; empty if there are none. None if there is no
    /// such queue.
    #[must_use]
    pub fn explain(&self, name: &QueueName) -> Option<Vec<Obstacle>> {
        let id = *self.names.get(name)?;
        let queue = self.existing_queue(id);
        if queue.head.settings.is_stream() {
            return Some(Vec::new());
        }
        let paused = queue.head.paused.then_some(Obstacle::Paused);
        let elsewhere = self.letters_for_other_placements(queue);
        let others = [
            queue.is_idle().then_some(Obstacle::Empty),
            self.nobody_asks(id),
            queue.groups_busy(),
            queue.not_due(),
            queue.all_leased(),
            elsewhere.map(|(target, messages)| Obstacle::DeadLetterTargetElsewhere { messages, target }),
            queue.waiting_letters(elsewhere.map_or(0, |(_, messages)| messages)),
            queue.refuses_all().then_some(Obstacle::Full),
        ];
        let obstacles = paused.into_iter().chain(queue.reached_limits());
        Some(obstacles.chain(others.into_iter().flatten()).collect())
    }

    /// The obstacle if messages are ready but no consumer can take them.
    fn nobody_asks(&self, id: QueueId) -> Option<Obstacle> {
        let queue = self.existing_queue(id);
        let ready = queue.tallies.ready.count;
        if ready == 0 {
            return None;
        }
        if queue.head.settings.single_active_consumer {
            return self.active_cannot(id, ready);
        }
        let consumers = queue.consumers.iter();
        let attached = consumers.filter(|(session, _)| self.sessions.by_id[session].is_attached());
        let in_flight = attached.map(|(session, id)| self.sessions.by_id[session].consumers[id].in_flight);
        let (consumers, in_flight) = in_flight.fold((0, 0), |(count, sum), leases| {
            (count + 1, sum + u64::from(leases))
        });
        match (queue.recipients.is_empty(), consumers) {
            (false, _) => self.isolation(queue, &Vec::from_iter(queue.recipients.values().copied())),
            (true, 0) => Some(Obstacle::NoConsumer { ready }),
            (true, _) => Some(Obstacle::NoCredit { consumers, in_flight }),
        }
    }

    /// The obstacle if isolation keeps all these recipients from a message.
    fn isolation(&self, queue: &Queue, recipients: &[Recipient]) -> Option<Obstacle> {
        let is_withheld = self.first_allowed(queue, recipients.iter().copied()).is_none();
        (is_withheld && queue.next_ready().is_some()).then(|| Obstacle::Isolation {
            ready: queue.tallies.ready.count,
            until: self.isolation_end(queue, recipients),
        })
    }

    fn active_cannot(&self, id: QueueId, ready: u64) -> Option<Obstacle> {
        let Some((session, consumer)) = self.existing_queue(id).head.active else {
            return Some(Obstacle::NoConsumer { ready });
        };
        let foreign = self.foreign_leases(id);
        let active = &self.sessions.by_id[&session].consumers[&consumer];
        if self.awaits_foreign_leases(id) {
            let own = |lease: &Lease| lease.holder == Holder::Consumer { session, consumer };
            let ends = self.existing_queue(id).leases().filter(|lease| !own(lease));
            let until = ends.map(|lease| lease.until).max()?;
            return Some(Obstacle::SingleActiveBusy {
                leases: foreign,
                until,
            });
        }
        match self.active_recipient(id) {
            Some(recipient) => self.isolation(self.existing_queue(id), &[recipient]),
            None => Some(Obstacle::NoCredit {
                consumers: 1,
                in_flight: u64::from(active.in_flight),
            }),
        }
    }
}

impl Queue {
    fn is_idle(&self) -> bool {
        self.tallies.live().count == 0
    }

    fn waiting_letters(&self, for_other_placements: u64) -> Option<Obstacle> {
        let messages = self.backlog.len() as u64 - for_other_placements;
        (messages > 0).then_some(Obstacle::DeadLetterBacklog { messages })
    }

    fn groups_busy(&self) -> Option<Obstacle> {
        let (groups, messages) = self.groups.blocked();
        (groups > 0).then_some(Obstacle::GroupsBusy { groups, messages })
    }

    fn not_due(&self) -> Option<Obstacle> {
        let (until, _) = *self.order.delayed.first()?;
        Some(Obstacle::Delayed {
            messages: self.tallies.delayed.count,
            until,
        })
    }

    fn all_leased(&self) -> Option<Obstacle> {
        if self.tallies.ready.count > 0 || self.tallies.delayed.count > 0 {
            return None;
        }
        let until: Timestamp = self.leases().map(|lease| lease.until).min()?;
        Some(Obstacle::AllLeased {
            messages: self.tallies.leased.count,
            until,
        })
    }

    /// Whether even the smallest message would be rejected.
    fn refuses_all(&self) -> bool {
        let smallest = Tally::new(1, 1);
        self.limit_against(smallest, Tally::default()).is_some()
    }

    /// The current leases, by the number of their grant.
    pub(crate) fn leases(&self) -> impl Iterator<Item = Lease> + '_ {
        let records = self
            .order
            .leased
            .values()
            .map(|position| self.records.get(*position));
        records.flatten().filter_map(Record::lease)
    }
}
