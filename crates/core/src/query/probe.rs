//! Cheap reads for monitoring, which walks all queues every few seconds.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::browse::Obstacle;
use crate::command::{Destination, Overflow, Settings};
use crate::delivery::session::Consumer;
use crate::effect::DeadLetter;
use crate::ids::{ExchangeName, MessageId, QueueId, QueueName, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::query::view::QueueCounts;
use crate::queue::{Holder, Queue, Record, State, Tally};

/// A borrowed queue. Unlike a [`QueueView`](crate::QueueView), it copies nothing.
#[derive(Clone, Copy)]
pub struct QueueProbe<'a>(&'a Queue, &'a StateMachine);

/// The lease of a queue that began first.
#[derive(Clone, Copy, Debug)]
pub struct OldestLease {
    /// Its broker-wide sequence number.
    pub grant: u64,
    /// When it began.
    pub since: Timestamp,
    /// When it ends.
    pub until: Timestamp,
    /// It belongs to no consumer.
    pub is_pulled: bool,
}

/// The holder of a queue's [oldest lease](OldestLease).
#[derive(Clone, Copy, Debug)]
pub struct OldestHolder {
    /// How many more messages it would take. 0 if it is no consumer.
    pub free_credit: u32,
    /// When the newest of its leases began.
    pub leased_at: Timestamp,
}

impl StateMachine {
    /// The queues of all vhosts by name, those after the given one.
    pub fn probes<'a>(&'a self, after: Option<&QueueName>) -> impl Iterator<Item = QueueProbe<'a>> + use<'a> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let names = self.names.range::<QueueName, _>((start, Bound::Unbounded));
        names.map(|(_, id)| QueueProbe(self.existing_queue(*id), self))
    }

    /// One queue.
    #[must_use]
    pub fn probe(&self, name: &QueueName) -> Option<QueueProbe<'_>> {
        self.names
            .get(name)
            .map(|id| QueueProbe(self.existing_queue(*id), self))
    }

    /// The queues that an exchange can route to with any key, also through other exchanges.
    #[must_use]
    pub fn queues_behind(&self, exchange: &ExchangeName) -> Vec<QueueName> {
        let (mut ahead, mut seen, mut queues) = (vec![exchange], BTreeSet::new(), Vec::new());
        while let Some(name) = ahead.pop() {
            let Some(id) = self.exchanges.names.get(name).filter(|_| seen.insert(name)) else {
                continue;
            };
            let exchange = self.exchanges.existing(*id);
            ahead.extend(&exchange.head.settings.alternate);
            for binding in exchange.bindings.iter() {
                match &binding.destination {
                    Destination::Queue(queue) => queues.push(queue.clone()),
                    Destination::Exchange(next) => ahead.push(next),
                }
            }
        }
        queues
    }
}

impl<'a> QueueProbe<'a> {
    /// Its id.
    #[must_use]
    pub fn id(self) -> QueueId {
        self.0.head.id
    }

    /// Its name.
    #[must_use]
    pub fn name(self) -> &'a QueueName {
        &self.0.head.name
    }

    /// The settings in force.
    #[must_use]
    pub fn settings(self) -> &'a Settings {
        &self.0.head.settings
    }

    /// Whether delivery is paused.
    #[must_use]
    pub fn is_paused(self) -> bool {
        self.0.head.paused
    }

    /// The rate limits and the cap on leased messages that hold ready messages back now.
    pub fn reached_limits(self) -> impl Iterator<Item = Obstacle> + use<> {
        self.0.reached_limits()
    }

    /// What it holds, and what went through it.
    #[must_use]
    pub fn counts(self) -> QueueCounts {
        self.0.counts()
    }

    /// Bytes of the contents of its ready messages, and of its leased ones.
    #[must_use]
    pub fn ready_and_leased_bytes(self) -> (u64, u64) {
        (self.0.tallies.ready.bytes, self.0.tallies.leased.bytes)
    }

    /// The memory of its head and of the records of its messages, without their indexes and optional fields.
    #[must_use]
    pub fn memory_bytes(self) -> u64 {
        size_of::<Queue>() as u64 + self.0.tallies.all().count * size_of::<Record>() as u64
    }

    /// Its next ready message and the one that has been leased longest, each with the bytes of its content.
    pub fn heads(self) -> impl Iterator<Item = (MessageId, u32)> + use<'a> {
        let heads = self.0.first_ready().into_iter().chain(self.0.oldest_leased());
        heads.map(|(_, record)| (record.id, record.content_bytes))
    }

    /// Whether a consumer or a lease request waits for a message.
    #[must_use]
    pub fn has_recipients(self) -> bool {
        !self.0.recipients.is_empty()
    }

    /// Whether it refuses a message of the average size of those that it holds. A byte limit is rarely met exactly.
    #[must_use]
    pub fn is_full(self) -> bool {
        self.average_message()
            .is_some_and(|more| self.0.limit_against(more, Tally::default()).is_some())
    }

    /// Whether it drops a message for a new one of the average size.
    #[must_use]
    pub fn is_dropping(self) -> bool {
        let more = self.average_message().unwrap_or(Tally::new(1, 0));
        let is_taken_at_once =
            self.0.tallies.ready.count == 0 && self.has_recipients() && self.0.may_deliver();
        let passes_ready_limit = !is_taken_at_once && self.0.ready_limit_passed_by(more).is_some();
        self.drops_for(more, passes_ready_limit)
    }

    /// In the root: whether the partitions of a placed queue, with these counts together, drop a message for a new one.
    #[must_use]
    pub fn is_dropping_with(self, counts: &QueueCounts) -> bool {
        let live = counts.ready + counts.delayed + counts.leased;
        let average = counts.bytes.checked_div(live + counts.dead).unwrap_or(0);
        let properties = self
            .average_message()
            .map_or(0, |it| it.properties_bytes.min(average));
        let one_more = |count| Tally {
            count: count + 1,
            bytes: (count + 1) * average,
            properties_bytes: (count + 1) * properties,
        };
        let passes_ready_limit =
            counts.ready > 0 && self.0.ready_limit_passed_by(one_more(counts.ready)).is_some();
        self.drops_for(one_more(live), passes_ready_limit)
    }

    fn drops_for(self, more: Tally, passes_ready_limit: bool) -> bool {
        self.settings().length_overflow() == Overflow::DropHead && self.0.lacks_capacity(more)
            || self.settings().overflow == Overflow::DropHead && passes_ready_limit
    }

    fn average_message(self) -> Option<Tally> {
        let live = self.0.tallies.live();
        Some(Tally {
            count: 1,
            bytes: live.bytes.checked_div(live.count)?,
            properties_bytes: live.properties_bytes / live.count,
        })
    }

    /// How its next message and its newest ready one came in, if both are dead letters of other queues. One of its own that is
    /// back for a retry is none.
    #[must_use]
    pub fn dead_letters_at_ends(self) -> Option<[&'a DeadLetter; 2]> {
        let (_, next) = self.0.first_ready()?;
        let newest = self.0.records.get(self.0.head.next_position.saturating_sub(1));
        let newest = newest.filter(|record| record.state == State::Ready);
        let letter = |record: &'a Record| {
            let letter = record.dead_letter()?;
            (letter.origin_id != self.id() && !record.died_in(self.id())).then_some(letter)
        };
        Some([letter(next)?, letter(newest.unwrap_or(next))?])
    }

    /// Whether its next message has a TTL, of the queue or its own.
    #[must_use]
    pub fn starts_with_expiring(self) -> bool {
        let next = self.0.first_ready();
        next.is_some_and(|(_, record)| record.expires_at != Timestamp::NEVER)
    }

    /// None if nothing is leased. Unlike the other reads, it walks the queue's leases.
    #[must_use]
    pub fn oldest_holder(self) -> Option<OldestHolder> {
        let holder = self.0.leases().next()?.holder;
        let consumer = match holder {
            Holder::Puller => None,
            Holder::Consumer { session, consumer } => {
                let session = self.1.sessions.by_id.get(&session);
                session.and_then(|session| session.consumers.get(&consumer))
            }
        };
        let own = self.0.leases().filter(|lease| lease.holder == holder);
        Some(OldestHolder {
            free_credit: consumer.map_or(0, Consumer::free_credit),
            leased_at: own.map(|lease| lease.since).max()?,
        })
    }

    /// None if nothing is leased.
    #[must_use]
    pub fn oldest_lease(self) -> Option<OldestLease> {
        self.0.leases().next().map(|lease| OldestLease {
            grant: lease.grant,
            since: lease.since,
            until: lease.until,
            is_pulled: lease.holder == Holder::Puller,
        })
    }
}
