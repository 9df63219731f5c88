//! The index of all timers. Those that clients can observe fire first, in time order; those that only free memory fire
//! after them.

use std::collections::BTreeSet;

use crate::exchange::ExchangeId;
use crate::ids::{ClientId, ConsumerId, QueueId, SessionId, Timestamp};
use crate::positions::Positions;

/// The kinds of deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Due {
    /// A message's lease, delay or TTL expires.
    Message { queue: QueueId, position: u64 },
    /// A waiting lease request times out.
    Waiter { client: ClientId, sequence: u64 },
    /// The grace period of an orphaned session ends.
    Orphan { session: SessionId },
    /// A queue's dead-letter backlog is retried.
    Backlog { queue: QueueId },
    /// All ids in a queue's deduplication window have expired.
    QueueWindow { queue: QueueId },
    /// All ids in an exchange's deduplication window have expired.
    ExchangeWindow { exchange: ExchangeId },
    /// A queue is [deleted automatically](crate::lifetime).
    Queue { queue: QueueId },
    /// A queue's [suspects](crate::poison) stop waiting for an idle consumer.
    Suspects { queue: QueueId },
    /// A consumer's [trial](crate::poison) ends.
    Trial {
        session: SessionId,
        consumer: ConsumerId,
    },
    /// A [bucket](crate::rate_limit) has a token again, or is full.
    Bucket { queue: QueueId, key: u32 },
    /// The pause of a [timed-out](crate::timed_out) consumer ends.
    Pause {
        session: SessionId,
        consumer: ConsumerId,
    },
    /// The oldest chunk of a [stream](crate::stream) is removed.
    Retention { queue: QueueId },
}

/// An index: rebuilt on restore, equal to what was there before except for the deadlines of [pending deletes](crate::pending_deletes).
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// Message deadlines, which are numerous. They fire in one order with `by_time`.
    messages: Positions<(Timestamp, QueueId)>,
    by_time: BTreeSet<(Timestamp, Due)>,
    /// Deadlines that may be late: they fire only when no other is due.
    windows: BTreeSet<(Timestamp, Due)>,
    /// Deadlines that have passed while their queue is sealed.
    suspended: BTreeSet<(Timestamp, Due)>,
}

impl Deadlines {
    pub(crate) fn insert(&mut self, at: Timestamp, due: Due) {
        let new = match due {
            Due::Message { queue, position } => self.messages.insert((at, queue), position),
            _ => self.home(due).insert((at, due)),
        };
        debug_assert!(new, "{due:?} is there already");
    }

    pub(crate) fn remove(&mut self, at: Timestamp, due: Due) {
        let found = match due {
            Due::Message { queue, position } => self.messages.remove((at, queue), position),
            _ => self.home(due).remove(&(at, due)),
        };
        let found = found || self.suspended.remove(&(at, due));
        debug_assert!(found, "{due:?} is not there");
    }

    /// Keeps a deadline from firing until [`resume`](Self::resume).
    pub(crate) fn suspend(&mut self, at: Timestamp, due: Due) {
        self.remove(at, due);
        self.suspended.insert((at, due));
    }

    pub(crate) fn resume(&mut self) {
        for (at, due) in std::mem::take(&mut self.suspended) {
            self.insert(at, due);
        }
    }

    /// Removes a message's deadline if it is there.
    pub(crate) fn discard_message(&mut self, at: Timestamp, queue: QueueId, position: u64) {
        if !self.messages.remove((at, queue), position) {
            self.suspended.remove(&(at, Due::Message { queue, position }));
        }
    }

    /// Moves, adds or removes a deadline.
    pub(crate) fn change(&mut self, due: Due, before: Option<Timestamp>, after: Option<Timestamp>) {
        if before == after {
            return;
        }
        if let Some(at) = before {
            self.remove(at, due);
        }
        if let Some(at) = after {
            self.insert(at, due);
        }
    }

    /// The time of the first.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.firsts().map(|(at, _)| at).min()
    }

    /// The first deadline that is due, if any. It stays until it is removed.
    pub(crate) fn due(&self, now: Timestamp) -> Option<(Timestamp, Due)> {
        self.firsts().find(|(at, _)| *at <= now)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Timestamp, Due)> {
        let others = self
            .by_time
            .iter()
            .chain(&self.windows)
            .chain(&self.suspended)
            .copied();
        self.messages.iter().map(of_message).chain(others)
    }

    /// The first deadline that clients can observe, then the first that may be late.
    fn firsts(&self) -> impl Iterator<Item = (Timestamp, Due)> {
        let awaited = [
            self.messages.first().map(of_message),
            self.by_time.first().copied(),
        ];
        let awaited = awaited.into_iter().flatten().min();
        awaited.into_iter().chain(self.windows.first().copied())
    }

    /// The set for a deadline that is not a message's.
    fn home(&mut self, due: Due) -> &mut BTreeSet<(Timestamp, Due)> {
        match due {
            Due::QueueWindow { .. } | Due::ExchangeWindow { .. } | Due::Retention { .. } => &mut self.windows,
            _ => &mut self.by_time,
        }
    }
}

fn of_message(((at, queue), position): ((Timestamp, QueueId), u64)) -> (Timestamp, Due) {
    (at, Due::Message { queue, position })
}
