//! The cluster events that this node has seen since its start.
//!
//! Each kind has its own limit, so connection churn evicts no election.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use quorate_core::ids::{Timestamp, UserName};

use crate::access::without_secrets;

/// Events kept of each kind. With the longest names and reasons, all of them take about 1 MiB.
const EVENTS_PER_KIND_MAX: usize = 250;

/// What an event is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// The root or a shard has elected a leader, or the leadership of the root has ended.
    Election,
    /// An alarm began or ended.
    Alarm,
    /// A member started, joined, was promoted or removed, fell silent or returned. A member or a shard lost or regained its leader.
    Member,
    /// A move of queues to another placement began or ended.
    Move,
    /// The node closed a connection, for an operator or for a reason of its own.
    ConnectionClosed,
    /// A client closed its connection, or the connection broke.
    ConnectionEnded,
}

/// Something that happened to the cluster or to a connection.
#[derive(Clone, Debug)]
pub struct ClusterEvent {
    /// When this node saw it, by its own clock.
    pub at: Timestamp,
    /// What it is about.
    pub kind: EventKind,
    /// For people. It may contain text that a client chose.
    pub message: String,
    /// The user of the connection.
    pub(crate) user: Option<UserName>,
}

#[derive(Default)]
pub(crate) struct EventLog(Mutex<BTreeMap<EventKind, VecDeque<ClusterEvent>>>);

impl EventKind {
    /// As the APIs spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::Alarm => "alarm",
            Self::Member => "member",
            Self::Move => "move",
            Self::ConnectionClosed => "connection-closed",
            Self::ConnectionEnded => "connection-ended",
        }
    }
}

impl EventLog {
    /// `at` is the time of this node's wall clock.
    pub(crate) fn record(&self, at: Timestamp, kind: EventKind, message: &str, user: Option<UserName>) {
        let message = without_secrets(message);
        self.push(ClusterEvent {
            at,
            kind,
            message,
            user,
        });
    }

    pub(crate) fn push(&self, event: ClusterEvent) {
        let mut kinds = self.0.lock();
        let events = kinds.entry(event.kind).or_default();
        if events.len() == EVENTS_PER_KIND_MAX {
            events.pop_front();
        }
        events.push_back(event);
    }

    pub(crate) fn all(&self) -> Vec<ClusterEvent> {
        let mut events: Vec<_> = self.0.lock().values().flatten().cloned().collect();
        events.sort_by_key(|event| event.at);
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_churn_evicts_no_election() {
        let log = EventLog::default();
        for at in 0..1_000 {
            let kind = if at == 0 {
                EventKind::Election
            } else {
                EventKind::ConnectionEnded
            };
            log.push(ClusterEvent {
                at: Timestamp(at),
                kind,
                message: String::new(),
                user: None,
            });
        }
        let kept = log.all().into_iter().map(|event| event.at.0);
        assert!(kept.eq(std::iter::once(0).chain(750..1_000)));
    }
}
