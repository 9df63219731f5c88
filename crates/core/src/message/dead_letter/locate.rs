//! Dead letters whose route names a queue or an exchange that their shard does not have.
//!
//! A shard cannot tell a target in another placement from one that does not exist. So such a dead letter waits as an
//! [unread](super::unread) one, and the shard's leader looks the names up in the root. The dead letter goes on without a
//! target only if the root has none of that name. Otherwise it waits in the line of that target, as it would in the root,
//! and each retry asks again.

use std::collections::{BTreeMap, BTreeSet};

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::{Blocked, StoredFields};
use crate::command::Destination;
use crate::exchange::Routed;
use crate::ids::QueueId;
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Queue, State};

/// What the root knows of some names: the id of each, or None if it does not exist. A name that is left out is unknown.
pub type Locations = BTreeMap<Destination, Option<QueueId>>;

/// [`RouteLetters`](crate::command::Command::RouteLetters) with the root's answers. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocatedLetters {
    /// The queue that holds them.
    pub queue: QueueId,
    /// By position.
    pub letters: BTreeMap<u64, Option<StoredFields>>,
    /// Of their [missing targets](StateMachine::missing_targets), as read after these messages had died.
    pub locations: Locations,
}

impl StateMachine {
    /// In a shard: the names in the routes of these dead letters that it does not have.
    #[must_use]
    pub fn missing_targets(
        &self,
        queue: QueueId,
        letters: &BTreeMap<u64, Option<StoredFields>>,
    ) -> BTreeSet<Destination> {
        let mut missing = BTreeSet::new();
        let Some(held) = self.queues.get(&queue).filter(|_| self.locates_targets()) else {
            return missing;
        };
        for (position, stored) in letters {
            if let (Some(letter), Some(stored)) = (held.records.get(*position), stored)
                && let State::Dead { reason, .. } = letter.state
            {
                let (fields, mut routed) = (self.exchanges.fields_of(stored), Routed::default());
                match self.route_letter(queue, letter, Some(&fields), reason, &mut routed) {
                    Ok(()) | Err(Blocked::NoTarget { .. }) => missing.extend(routed.missing),
                    // It does not get as far as its targets.
                    Err(_) => {}
                }
            }
        }
        missing
    }

    /// In the root: the id of a target, if it exists. That of an exchange is no queue's.
    #[must_use]
    pub fn locate(&self, target: &Destination) -> Option<QueueId> {
        match target {
            Destination::Queue(name) => self.addressable_queue(name),
            Destination::Exchange(name) => Some(QueueId(self.exchanges.names.get(name)?.0)),
        }
    }

    /// Whether routes record their [missing](Routed::missing) names.
    #[inline]
    pub(crate) fn locates_targets(&self) -> bool {
        self.shard_role.is_some()
            && !self.rules.has(OldRule::MissingTargetsAssumedAbsent)
            && !mutant!("dead-letter-skips-other-placement")
    }

    /// One target in another placement that dead letters of a queue wait for, and how many wait for such a target.
    pub(crate) fn letters_for_other_placements(&self, queue: &Queue) -> Option<(QueueId, u64)> {
        let is_elsewhere = |target: &QueueId| match self.queues.get(target) {
            Some(target) => target.head.settings.placement.is_some(),
            None => self.shard_role.is_some(),
        };
        let lines = queue.backlog.line_lengths();
        let mut lines = lines.filter(|(target, _)| is_elsewhere(target));
        let (target, length) = lines.next()?;
        Some((target, length + lines.map(|(_, length)| length).sum::<u64>()))
    }
}

/// Lets a dead letter go on without these targets only if none of them exists. `locations` is None before the leader
/// has asked.
pub(super) fn check_absent(missing: &[Destination], locations: Option<&Locations>) -> Result<(), Blocked> {
    missing
        .iter()
        .try_for_each(|target| match locations.ok_or(Blocked::Unlocated)?.get(target) {
            Some(None) => Ok(()),
            Some(&Some(elsewhere)) => Err(Blocked::TargetFull(Some(elsewhere))),
            None => Err(Blocked::TargetFull(None)),
        })
}
