//! The index of all timers. Those that clients can observe fire first, in time order; those that only free memory fire
//! after them.

use std::collections::BTreeSet;

use crate::exchange::ExchangeId;
use crate::ids::{ClientId, QueueId, SessionId, Timestamp};
use crate::positions::Positions;

/// What falls due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Due {
    /// A lease or a delay ends, or a message's life.
    Message { queue: QueueId, position: u64 },
    /// A lease has waited long enough.
    Waiter { client: ClientId, sequence: u64 },
    /// Nobody came back for a session.
    Orphan { session: SessionId },
    /// Dead letters of a queue may find room in their target.
    Backlog { queue: QueueId },
    /// No dedup id of a queue is known any more.
    QueueWindow { queue: QueueId },
    /// No dedup id of an exchange is known any more.
    ExchangeWindow { exchange: ExchangeId },
    /// The [lifetime](crate::lifetime) of a queue is over.
    Queue { queue: QueueId },
}

/// An index: rebuilt on restore, equal to what was there before.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// Those of messages, which are many. In one order with the next.
    messages: Positions<(Timestamp, QueueId)>,
    by_time: BTreeSet<(Timestamp, Due)>,
    /// Those that may be late: they come when none of the others is due.
    windows: BTreeSet<(Timestamp, Due)>,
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
        debug_assert!(found, "{due:?} is not there");
    }

    /// Moves what may have had a time, and may have one.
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

    /// The first whose time has come, if any. It stays until it is removed.
    pub(crate) fn due(&self, now: Timestamp) -> Option<Due> {
        self.firsts().find(|(at, _)| *at <= now).map(|(_, due)| due)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Timestamp, Due)> {
        let others = self.by_time.iter().chain(&self.windows).copied();
        self.messages.iter().map(of_message).chain(others)
    }

    /// The first that somebody may wait for, then the first that may be late.
    fn firsts(&self) -> impl Iterator<Item = (Timestamp, Due)> {
        let awaited = [
            self.messages.first().map(of_message),
            self.by_time.first().copied(),
        ];
        let awaited = awaited.into_iter().flatten().min();
        awaited.into_iter().chain(self.windows.first().copied())
    }

    /// Of what is no message.
    fn home(&mut self, due: Due) -> &mut BTreeSet<(Timestamp, Due)> {
        match due {
            Due::QueueWindow { .. } | Due::ExchangeWindow { .. } => &mut self.windows,
            _ => &mut self.by_time,
        }
    }
}

fn of_message(((at, queue), position): ((Timestamp, QueueId), u64)) -> (Timestamp, Due) {
    (at, Due::Message { queue, position })
}
