//! One copy of a move, without its IO: divides the pages of the sources among the targets, and decides on the switch.

use std::collections::{BTreeMap, BTreeSet};

use quorate_mutants::mutant;

use super::{CopiedLease, Export, Import, Inventory, Item, Move, MoveStep, MovedExchangeCounts, Placement};
use crate::exchange::Node;
use crate::ids::{ShardId, Timestamp};
use crate::machine::state_machine::StateMachine;

/// Most dedup ids in one import.
const DEDUP_IDS_AT_ONCE: usize = 2_048;

/// Its caller gives it each page of each source, applies the imports that it returns and then those of
/// [`dedup_imports`](Self::dedup_imports) and [`last_imports`](Self::last_imports), adds the inventories, and proposes
/// the [`conclusion`](Self::conclusion).
#[derive(Debug)]
pub struct Copier {
    of: Move,
    copy: u64,
    sources: BTreeSet<ShardId>,
    /// None is the root.
    to: Option<Placement>,
    is_verified: bool,
    /// The highest fence of the sources that were read.
    grants: u64,
    leases: Vec<CopiedLease>,
    /// Those of several sources, which must be merged by time.
    dedup_ids: Vec<Item>,
    inventories: BTreeMap<ShardId, Inventory>,
}

impl StateMachine {
    /// In the root: prepares a copy of the running move, which [`MoveStep::Copy`] starts. None if no move runs.
    #[must_use]
    pub fn copier(&self, copy: u64) -> Option<Copier> {
        let of = self.moves.current.clone()?;
        // The verification would hide these faults.
        let is_mutant = mutant!("move-without-seal") || mutant!("move-keeps-earlier-copy");
        Some(Copier {
            copy,
            sources: self.sources_of_move(),
            to: self.target_of_move().cloned(),
            is_verified: !is_mutant,
            grants: 0,
            leases: Vec::new(),
            dedup_ids: Vec::new(),
            inventories: BTreeMap::new(),
            of,
        })
    }
}

impl Copier {
    /// The groups to export from.
    #[must_use]
    pub fn sources(&self) -> Vec<ShardId> {
        self.sources.iter().copied().collect()
    }

    /// The groups to import into.
    #[must_use]
    pub fn targets(&self) -> Vec<ShardId> {
        self.to
            .as_ref()
            .map_or(vec![ShardId::ROOT], |to| to.shards.clone())
    }

    /// The leases in the pages so far.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Divides a page of a source. `contents` has one for each item that [has a content](Item::content).
    pub fn divide<C>(&mut self, source: ShardId, page: Export, contents: Vec<C>) -> Vec<(Import, Vec<C>)> {
        self.grants = self.grants.max(page.grants);
        let mut items = page.items;
        if self.sources.len() > 1 {
            items = Vec::from_iter(items.into_iter().filter_map(Item::without_partial_reply));
            self.dedup_ids
                .extend(items.extract_if(.., |item| item.dedup_time().is_some()));
        }
        let (targets, mut contents) = (self.targets(), contents.into_iter());
        let mut parts = BTreeMap::<ShardId, (Vec<Item>, Vec<C>)>::new();
        for item in items {
            let Some(shard) = item.shard(source, self.to.as_ref()) else {
                let share = item.share_among(targets.len());
                for shard in &targets {
                    parts.entry(*shard).or_default().0.push(share.clone());
                }
                continue;
            };
            self.leases.extend(item.lease(source, shard));
            let part = parts.entry(shard).or_default();
            part.1.extend(item.content().and_then(|_| contents.next()));
            part.0.push(item);
        }
        let imports = parts.into_iter();
        (imports.map(|(shard, (items, contents))| (self.import(shard, items), contents))).collect()
    }

    /// After the last page: the dedup ids that were held back.
    pub fn dedup_imports(&mut self) -> impl Iterator<Item = Import> + Send {
        self.dedup_ids.sort_by_key(Item::dedup_time);
        let copier = &*self;
        copier.dedup_ids.chunks(DEDUP_IDS_AT_ONCE).flat_map(move |items| {
            (copier.targets().into_iter()).map(move |shard| copier.import(shard, items.to_vec()))
        })
    }

    /// One for each target, so that it raises its fences even if it has got no message.
    #[must_use]
    pub fn last_imports(&self) -> Vec<Import> {
        (self
            .targets()
            .into_iter()
            .map(|shard| self.import(shard, Vec::new())))
        .collect()
    }

    /// The groups whose [inventory](StateMachine::inventory) the conclusion needs.
    #[must_use]
    pub fn inventoried_groups(&self) -> Vec<ShardId> {
        match self.is_verified {
            true => [self.sources(), self.targets()].concat(),
            false => Vec::new(),
        }
    }

    /// Adds a page of an inventory that was read after the last import.
    pub fn add_inventory(&mut self, group: ShardId, page: Inventory) {
        self.inventories.entry(group).or_default().append(page);
    }

    /// The switch, or the step that undoes the move if the copy differs from its source. `root` must be at least as
    /// recent as the inventories, and `now` is its current wall time.
    #[must_use]
    pub fn conclusion(self, root: &StateMachine, now: Timestamp) -> MoveStep {
        if !self.is_verified {
            let (copy, leases) = (self.copy, self.leases);
            return MoveStep::Switch { copy, leases };
        }
        if let Some(reason) = root.recovery_in_move() {
            let id = self.of.id;
            return MoveStep::Cancel { id, reason };
        }
        let targets = self.targets();
        let verified = self
            .of
            .members(root)
            .into_iter()
            .try_for_each(|member| match member {
                Node::Queue(id) => root.verify_copy_of(id, &targets, &self.inventories),
                Node::Exchange(_) => Ok(()),
            });
        let verify_time = |inventory: &Inventory| inventory.verify_wall_time(self.of.began_at, now);
        match verified.and_then(|()| self.inventories.values().try_for_each(verify_time)) {
            Ok(()) => MoveStep::VerifiedSwitch {
                copy: self.copy,
                exchange_counts: self.exchange_counts(),
                leases: self.leases,
            },
            Err(difference) => MoveStep::Cancel {
                id: self.of.id,
                reason: format!("its copy could not be verified: {difference}"),
            },
        }
    }

    /// What the sources have counted for the moved exchanges. A target that has missed the end of an earlier move still
    /// has counts that the root took over then, so those are subtracted.
    fn exchange_counts(&self) -> MovedExchangeCounts {
        let mut sums = BTreeMap::<_, [u64; 3]>::new();
        for group in self.inventoried_groups() {
            let exchanges = self.inventories.get(&group).into_iter();
            let exchanges = exchanges.flat_map(|inventory| &inventory.exchanges.0);
            for (id, counts) in exchanges.filter(|(id, _)| self.of.includes(Node::Exchange(**id))) {
                for (sum, count) in sums.entry(*id).or_default().iter_mut().zip(counts) {
                    *sum = match self.sources.contains(&group) {
                        true => sum.saturating_add(*count),
                        false => sum.saturating_sub(*count),
                    };
                }
            }
        }
        MovedExchangeCounts(sums)
    }

    fn import(&self, shard: ShardId, items: Vec<Item>) -> Import {
        Import {
            copy: self.copy,
            shard,
            grants: self.grants,
            items,
        }
    }
}
