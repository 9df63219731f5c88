//! The index of all timers. Those that clients can observe fire first, in time order; those that only free memory fire
//! after them.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::positions::Positions;
use crate::exchange::ExchangeId;
use crate::ids::{ClientId, ConsumerId, QueueId, SessionId, Timestamp};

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
    /// All ids in a queue's deduplication window have expired, or a key that it remembers has.
    QueueWindow { queue: QueueId },
    /// All ids in an exchange's deduplication window have expired.
    ExchangeWindow { exchange: ExchangeId },
    /// A queue is [deleted automatically](crate::queue::lifetime).
    Queue { queue: QueueId },
    /// A queue's [suspects](crate::delivery::poison) stop waiting for an idle consumer.
    Suspects { queue: QueueId },
    /// A consumer's [trial](crate::delivery::poison) ends.
    Trial {
        session: SessionId,
        consumer: ConsumerId,
    },
    /// A [bucket](crate::rate_limit) has a token again, or is full.
    Bucket { queue: QueueId, key: u32 },
    /// The pause of a [timed-out](crate::delivery::timed_out) consumer ends.
    Pause {
        session: SessionId,
        consumer: ConsumerId,
    },
    /// The oldest chunk of a [stream](crate::stream) is removed.
    Retention { queue: QueueId },
    /// A queue stops waiting for the consumers that it had before a move.
    MovedConsumers { queue: QueueId },
}

impl Due {
    /// The queue during whose move it does not fire.
    pub(crate) fn paused_with(self) -> Option<QueueId> {
        match self {
            Self::Message { queue, .. }
            | Self::Backlog { queue }
            | Self::Queue { queue }
            | Self::Retention { queue } => Some(queue),
            _ => None,
        }
    }
}

/// An index: rebuilt on restore, equal to what was there before except for the deadlines of [pending deletes](crate::queue::pending_deletes).
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// Message deadlines, which are numerous. They fire in one order with `by_time`.
    messages: Positions<(Timestamp, QueueId)>,
    by_time: BTreeSet<(Timestamp, Due)>,
    /// Deadlines that may be late: they fire only when no other is due.
    windows: BTreeSet<(Timestamp, Due)>,
    /// The message deadlines that have passed while their queue was sealed.
    suspended_messages: Positions<(QueueId, Timestamp)>,
    /// The queues whose suspended message deadlines fire again. They return to `messages` a few at a time, so that one
    /// of the queue's deadlines there is always earlier than all that are still suspended.
    resumed: BTreeSet<QueueId>,
    /// The other deadlines that have passed while their queue is sealed.
    suspended: BTreeMap<Due, Timestamp>,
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
            Due::Message { queue, position } => self.discard_message(at, queue, position),
            _ => self.home(due).remove(&(at, due)) || self.suspended.remove(&due).is_some(),
        };
        debug_assert!(found, "{due:?} is not there");
    }

    /// Removes a message's deadline. Returns false if it is not there.
    #[inline]
    pub(crate) fn discard_message(&mut self, at: Timestamp, queue: QueueId, position: u64) -> bool {
        let found = self.messages.remove((at, queue), position)
            || self.suspended_messages.remove((queue, at), position);
        if !self.resumed.is_empty() && self.resumed.contains(&queue) {
            self.resume_messages(queue);
        }
        found
    }

    /// Keeps a deadline of a sealed queue from firing until the queue resumes.
    pub(crate) fn suspend(&mut self, queue: QueueId, at: Timestamp, due: Due) {
        if let Due::Message { position, .. } = due {
            self.resumed.remove(&queue);
            (self.messages).move_word((at, queue), position, &mut self.suspended_messages, (queue, at));
        } else {
            self.remove(at, due);
            self.suspended.insert(due, at);
        }
    }

    /// Lets the suspended deadlines of a queue fire again, except those of its messages.
    pub(crate) fn resume(&mut self, queue: QueueId) {
        for due in [
            Due::Backlog { queue },
            Due::Queue { queue },
            Due::Retention { queue },
        ] {
            if let Some(at) = self.suspended.remove(&due) {
                self.insert(at, due);
            }
        }
    }

    /// Lets the suspended deadlines of a queue's messages fire again. It returns the first of them to `messages`, and
    /// runs again whenever a deadline of the queue is removed.
    #[cold]
    pub(crate) fn resume_messages(&mut self, queue: QueueId) {
        match self.suspended_messages.first_from((queue, Timestamp(0))) {
            Some(((of, at), position)) if of == queue => {
                (self.suspended_messages).move_word((queue, at), position, &mut self.messages, (at, queue));
                self.resumed.insert(queue);
            }
            _ => drop(self.resumed.remove(&queue)),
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
        let suspended_messages = self.suspended_messages.iter();
        let suspended_messages = suspended_messages.map(|((queue, at), position)| ((at, queue), position));
        let messages = self.messages.iter().chain(suspended_messages).map(of_message);
        let others = self.by_time.iter().chain(&self.windows).copied();
        (messages.chain(others)).chain(self.suspended.iter().map(|(due, at)| (*at, *due)))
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
