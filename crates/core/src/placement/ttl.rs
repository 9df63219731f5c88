//! Extends the TTLs of a queue by the pause of a move, during which no consumer could take a message.
//!
//! The end of the move only records a [`TtlExtension`], and each entry applies it to a limited
//! number of messages. A message that changes, leaves or falls due before its turn is extended first. Readers use
//! [`expiry_of`](StateMachine::expiry_of). So every TTL behaves as if it had been extended at once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{Millis, QueueId, Timestamp};
use crate::legacy::OldRule;
use crate::limits::{TTLS_EXTENDED_PER_ENTRY_MAX, TTLS_VISITED_PER_ENTRY_MAX};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Record, State};

/// The unfinished extensions of each queue, oldest first. No list is empty.
pub(crate) type TtlExtensions = BTreeMap<QueueId, Vec<TtlExtension>>;

/// A pause that has yet to be added to the TTLs of some messages. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TtlExtension {
    pause: Pause,
    /// The first position that may still need it.
    next: u64,
    /// The messages from this position on have entered after the pause.
    end: u64,
    /// The positions in between that were extended before their turn.
    extended: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pause {
    sealed_at: Timestamp,
    ended_at: Timestamp,
}

impl StateMachine {
    /// Extends the TTLs of a queue whose pause has ended.
    pub(super) fn extend_ttls(&mut self, id: QueueId, sealed_at: Timestamp, ended_at: Timestamp) {
        if self.rules.has(OldRule::MoveKeepsTtls) {
            return;
        }
        let (queue, pause) = (self.existing_queue(id), Pause { sealed_at, ended_at });
        if self.rules.has(OldRule::TtlsExtendedAtOnce) {
            let expiries = (queue.records.iter())
                .filter_map(|(position, record)| Some((position, pause.extend(record, record.expires_at)?)));
            for (position, expires_at) in Vec::from_iter(expiries) {
                self.change(id, position, |record| record.expires_at = expires_at);
            }
            return;
        }
        if sealed_at < ended_at
            && let Some(next) = queue.records.first_position()
        {
            let extension = TtlExtension {
                pause,
                next,
                end: queue.head.next_position,
                extended: BTreeSet::new(),
            };
            self.ttl_extensions.entry(id).or_default().push(extension);
        }
    }

    /// When the TTL of a message ends, with the extensions that have yet to reach it.
    pub(crate) fn expiry_of(&self, queue: QueueId, position: u64, record: &Record) -> Timestamp {
        let extensions = self.ttl_extensions.get(&queue).into_iter().flatten();
        let pending = extensions.filter(|extension| extension.is_pending(position));
        pending.fold(record.expires_at, |expires_at, extension| {
            extension.pause.extend(record, expires_at).unwrap_or(expires_at)
        })
    }

    /// Whether the TTL of a message has passed. Leased and dead messages stay regardless.
    #[inline]
    pub(crate) fn is_expired(&self, queue: QueueId, position: u64, record: &Record) -> bool {
        record.expires_at <= self.now && self.expiry_of(queue, position, record) <= self.now
    }

    /// Applies the pending extensions to one message. Returns whether that has moved its deadline.
    #[inline]
    pub(crate) fn catch_up_ttl(&mut self, queue: QueueId, position: u64) -> bool {
        !self.ttl_extensions.is_empty() && self.extend_ttl(queue, position)
    }

    #[cold]
    fn extend_ttl(&mut self, queue: QueueId, position: u64) -> bool {
        let expires_at = self.expiry_of(queue, position, self.record(queue, position));
        let Some(extensions) = self.ttl_extensions.get_mut(&queue) else {
            return false;
        };
        for extension in extensions
            .iter_mut()
            .filter(|extension| extension.is_pending(position))
        {
            extension.extended.insert(position);
        }
        let record = self.existing_queue_mut(queue).records.get_mut(position);
        let record = record.expect("it was read just now");
        let before = record.due();
        record.expires_at = expires_at;
        let after = record.due();
        self.deadlines
            .change(Due::Message { queue, position }, before, after);
        before != after
    }

    /// Continues the extensions up to the limits of one entry. Runs after its commands.
    pub(crate) fn continue_ttl_extensions(&mut self) {
        let (mut visits_left, mut extensions_left) =
            (TTLS_VISITED_PER_ENTRY_MAX, TTLS_EXTENDED_PER_ENTRY_MAX);
        while visits_left > 0
            && extensions_left > 0
            && let Some((&queue, extensions)) = self.ttl_extensions.first_key_value()
        {
            let TtlExtension { next, end, .. } = extensions[0];
            let (mut with_ttl, mut stopped_at) = (Vec::new(), None);
            let records = self.existing_queue(queue).records.iter_from(next);
            for (position, record) in records.take_while(|(position, _)| *position < end) {
                if visits_left == 0 || with_ttl.len() == extensions_left {
                    stopped_at = Some(position);
                    break;
                }
                visits_left -= 1;
                with_ttl.extend((record.expires_at != Timestamp::NEVER).then_some(position));
            }
            // A queue that has been emptied counts too.
            extensions_left -= with_ttl.len().max(1);
            for position in with_ttl {
                self.extend_ttl(queue, position);
            }
            let extensions = self.ttl_extensions.get_mut(&queue).expect("it was seen above");
            match stopped_at {
                Some(next) => extensions[0].continue_at(next),
                None if extensions.len() > 1 => drop(extensions.remove(0)),
                None => drop(self.ttl_extensions.remove(&queue)),
            }
        }
    }
}

impl TtlExtension {
    fn is_pending(&self, position: u64) -> bool {
        (self.next..self.end).contains(&position) && !self.extended.contains(&position)
    }

    fn continue_at(&mut self, next: u64) {
        self.next = next;
        while self.extended.first().is_some_and(|position| *position < next) {
            self.extended.pop_first();
        }
    }
}

impl Pause {
    /// Adds the part of the pause in which a TTL has run, if there is one. That of a delayed message runs from the end of
    /// its delay.
    fn extend(self, record: &Record, expires_at: Timestamp) -> Option<Timestamp> {
        let runs_from = match record.state {
            State::Delayed { until } if record.failures == 0 => until.max(self.sealed_at),
            _ => self.sealed_at,
        };
        let has_run = (runs_from.after(Millis(1))..Timestamp::NEVER).contains(&expires_at);
        (has_run && runs_from < self.ended_at).then(|| expires_at.after(self.ended_at.since(runs_from)))
    }
}
