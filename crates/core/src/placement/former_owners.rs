//! Which placements had a queue or an exchange before it was deleted or moved.
//!
//! A shard serves a name until it has applied the definitions without it. So a declare or a bind returns only after the former
//! owners of its names have done that. ADR 0061 has the design.
//!
//! This is an index that no rule of apply reads. It may name more placements and later revisions than needed, as after a restore.

use std::collections::BTreeMap;

use crate::command::Destination;
use crate::ids::{PlacementName, ShardId};
use crate::machine::state_machine::StateMachine;

/// The most names that are kept. Beyond it, every placement counts as a former owner of every name, as of its current revision.
const NAMES_MAX: usize = 4096;

/// A revision for each placement, by its first shard.
type Revisions = BTreeMap<ShardId, u64>;

#[derive(Debug, Default)]
pub(crate) struct FormerOwners {
    /// The revisions from which the placements lack a name.
    by_name: BTreeMap<Destination, Revisions>,
    /// The same for all names that are no longer kept.
    of_all_names: Revisions,
}

impl StateMachine {
    /// In the root: the shards that may have had one of these queues or exchanges, each with a revision that lacks it.
    #[must_use]
    pub fn former_owners(&self, names: &[Destination]) -> BTreeMap<ShardId, u64> {
        let FormerOwners {
            by_name,
            of_all_names,
        } = &self.former_owners;
        let placements = names.iter().filter_map(|name| by_name.get(name));
        let mut owners = BTreeMap::new();
        for (first, revision) in placements.chain([of_all_names]).flatten() {
            let placement = self.placements.of_shard(*first);
            let shards = placement.into_iter().flat_map(|placement| &placement.shards);
            for shard in shards.filter(|shard| self.placements.shards[shard].is_ready) {
                let needed = owners.entry(*shard).or_default();
                *needed = (*revision).max(*needed);
            }
        }
        owners
    }

    /// Records that a queue or an exchange leaves a placement. The current entry must have revised that placement already.
    pub(crate) fn note_former_owner(&mut self, placement: Option<&PlacementName>, name: Destination) {
        let Some(placement) = placement.and_then(|placement| self.placements.by_name.get(placement)) else {
            return;
        };
        let revisions = self.former_owners.by_name.entry(name).or_default();
        revisions.insert(placement.shards[0], placement.revision);
        if self.former_owners.by_name.len() > NAMES_MAX {
            self.forget_former_names();
        }
    }

    /// Makes every placement a former owner of every name.
    pub(super) fn forget_former_names(&mut self) {
        let placements = self.placements.by_name.values();
        self.former_owners = FormerOwners {
            by_name: BTreeMap::new(),
            of_all_names: placements
                .filter_map(|placement| Some((*placement.shards.first()?, placement.revision)))
                .collect(),
        };
    }
}
