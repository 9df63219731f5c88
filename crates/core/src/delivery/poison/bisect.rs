//! What a broken connection does to the messages that its consumer held.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::event::Returned;
use crate::ids::{Millis, QueueId};
use crate::legacy::OldRule;
use crate::limits::{FAILURES_BEFORE_ISOLATION, ISOLATION, SUBSET_HOLD_MAX};
use crate::machine::state_machine::StateMachine;
use crate::queue::{Record, State};

/// The last error of a message whose consumer's connection broke.
const CONNECTION_BROKE: &str = "the consumer's connection broke";

/// The state of a message that may crash its consumer. Persisted in snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Suspect {
    pub(super) subset: Option<Subset>,
    /// An earlier break was blamed on this message alone.
    was_blamed: bool,
}

/// A suspect's part in a bisection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subset {
    /// The last grant of the subset's messages before the break, so that newer subsets have greater ids.
    pub(super) id: u64,
    /// How long after its delivery a crash is attributed to the message.
    pub(super) hold: Millis,
}

/// A message at the time of the break.
struct Held {
    position: u64,
    grant: u64,
    age: Millis,
    is_last_attempt: bool,
    suspect: Option<Suspect>,
}

impl Suspect {
    /// Lower goes first: the newest subset, and last the suspects that are in none.
    pub(crate) fn rank(self) -> Reverse<Option<u64>> {
        Reverse(self.subset.map(|subset| subset.id))
    }
}

impl StateMachine {
    /// The connection of a consumer broke while it held the messages at these positions.
    pub(crate) fn connection_broke(&mut self, queue: QueueId, positions: &[u64]) {
        let attempts_max = self.existing_queue(queue).head.settings.deliveries_max;
        let held = Vec::from_iter(positions.iter().map(|position| self.at_break(queue, *position)));
        let (candidates, blamed) = candidates(&held);
        for message in &held {
            let position = message.position;
            let is_blamed = blamed == Some(position);
            let was_blamed = message.suspect.is_some_and(|suspect| suspect.was_blamed);
            if !message.is_last_attempt || held.len() == 1 || (is_blamed && was_blamed) {
                self.fail(queue, position, Returned::SessionEnded, CONNECTION_BROKE, None);
            } else {
                self.put_back(queue, position, Returned::SessionEnded, Millis(0));
            }

            let is_suspicious = self
                .existing_queue(queue)
                .records
                .get(position)
                .is_some_and(|record| {
                    !matches!(record.state, State::Dead { .. })
                        && (u32::from(record.failures) >= FAILURES_BEFORE_ISOLATION
                            || is_last_attempt(record, attempts_max)
                            || !candidates.is_empty())
                });
            if is_suspicious && self.rules.has(OldRule::IsolationUnbounded) {
                self.existing_queue_mut(queue).isolated.insert(position);
            } else if is_suspicious && attempts_max != 0 {
                let suspect = Suspect {
                    subset: message.subset_among(&candidates),
                    was_blamed: was_blamed || is_blamed,
                };
                self.suspect(queue, position, suspect);
            }
        }
    }

    fn at_break(&self, queue: QueueId, position: u64) -> Held {
        let attempts_max = self.existing_queue(queue).head.settings.deliveries_max;
        let record = self.record(queue, position);
        let lease = record.lease().expect("a consumer holds only leased messages");
        Held {
            position,
            grant: lease.grant,
            age: self.now.since(lease.since),
            is_last_attempt: is_last_attempt(record, attempts_max),
            suspect: record.suspect(),
        }
    }
}

fn is_last_attempt(record: &Record, attempts_max: u32) -> bool {
    attempts_max != 0 && record.attempt() >= attempts_max
}

/// The ascending grants of the messages to bisect, and the position of the one to blame, if the break points at one.
fn candidates(held: &[Held]) -> (Vec<u64>, Option<u64>) {
    let suspects = || held.iter().filter(|message| message.suspect.is_some());
    if !suspects().any(|message| message.is_last_attempt || message.subset().is_some()) {
        return (Vec::new(), None);
    }
    let is_within_hold = |message: &&Held| message.subset().is_some_and(|subset| message.age < subset.hold);
    let within_hold = Vec::from_iter(held.iter().filter(is_within_hold));
    let (candidates, blamed) = match within_hold[..] {
        [] => {
            let overdue = suspects().filter(|message| message.age >= SUBSET_HOLD_MAX);
            (Vec::from_iter(held), overdue.min_by_key(|message| message.grant))
        }
        [only] => (within_hold, Some(only)),
        _ => (within_hold, None),
    };
    let mut grants = Vec::from_iter(candidates.iter().map(|message| message.grant));
    grants.sort_unstable();
    (grants, blamed.map(|message| message.position))
}

impl Held {
    fn subset(&self) -> Option<Subset> {
        self.suspect?.subset
    }

    /// Its half of the candidates, if it is one of them.
    fn subset_among(&self, candidates: &[u64]) -> Option<Subset> {
        let index = candidates.binary_search(&self.grant).ok()?;
        let (older, newer) = candidates.split_at(candidates.len() / 2);
        Some(Subset {
            id: *if index < older.len() { older } else { newer }.last()?,
            // If this message caused the break, it took its age to do so.
            hold: Millis(self.age.0.saturating_mul(2)).clamp(ISOLATION, SUBSET_HOLD_MAX),
        })
    }
}
