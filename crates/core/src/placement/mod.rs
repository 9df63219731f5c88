//! Placements: sets of queues and exchanges whose messages live in Raft groups of their own.
//!
//! The same state machine runs in two roles. The *root* has all definitions, the placements, and the nodes that should
//! have each shard's replicas. Its copy of a placed queue never holds a message. A *shard* is one partition of a
//! placement. It has the messages, and gets its definitions only from [`Define`].
//!
//! | file | purpose |
//! | --- | --- |
//! | `change` | the root's commands for placements and replicas |
//! | `rules` | which placement a declare gets, and what cannot cross placements or partitions |
//! | `links` | what must stay in one placement |
//! | `index` | finds queues and exchanges by link target, placement or seal |
//! | `define` | derives a shard's definitions from the root's, and applies them |
//! | `former_owners` | which shards must drop a name before a change of it returns |
//! | `delete_check` | lets the root delete a placed queue only if it is empty |
//! | `plan`, `moves` | what a move to another placement includes, and its steps in the root |
//! | `seal`, `departures` | holds the queues of a move still, and remembers those that have left |
//! | `transfer`, `consumers` | exports and imports their state |
//! | `copier`, `inventory` | divides that state among the targets, and verifies the copy |
//! | `ttl` | extends TTLs by the pause |

mod change;
mod consumers;
mod copier;
mod define;
mod delete_check;
mod departures;
mod divide;
mod former_owners;
mod index;
mod inventory;
mod links;
mod moves;
mod plan;
mod rules;
mod seal;
mod shard;
mod share;
mod transfer;
mod ttl;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::change::PlacementChange;
pub(crate) use self::consumers::AwaitedConsumers;
pub use self::copier::Copier;
pub(crate) use self::define::ShardRole;
pub use self::define::{Define, Definitions};
pub use self::delete_check::{DeleteCheck, DeleteCheckStep};
pub use self::divide::{Division, Excess};
pub(crate) use self::former_owners::FormerOwners;
pub(crate) use self::index::PlacementIndex;
pub use self::inventory::{Inventory, MovedExchangeCounts};
pub use self::moves::{
    Arrival, CopiedLease, EndedMove, Move, MoveRequest, MoveStep, MovedLease, Moves, PlacedBy,
};
pub use self::plan::{MovePlan, Selection};
pub(crate) use self::rules::{check_unchanged, differing};
pub use self::seal::Seal;
pub use self::shard::ShardChange;
pub use self::share::{Droppable, PartitionUse, Share};
pub use self::transfer::{Cursor, Export, Import, Item};
pub(crate) use self::ttl::{TtlExtension, TtlExtensions};
use crate::command::Destination;
use crate::exchange::Node;
use crate::ids::{ExchangeName, NodeId, PlacementName, QueueId, QueueName, ShardId, Token, VhostName};
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;

/// As the name of a placement, it keeps a queue or an exchange in the root despite a policy or a vhost's default.
pub const ROOT: &str = "root";

/// The replicas of a shard, unless its placement was created with another number.
pub const REPLICAS_DEFAULT: u8 = 3;

/// Checks the number of replicas of a new placement. An even one would survive no more failures than the next lower one.
///
/// # Errors
///
/// Unless it is 3 or 5.
pub fn replica_count(asked: usize) -> Result<u8, Rejection> {
    match asked {
        3 | 5 => Ok(asked as u8),
        _ => Err(crate::queue::invalid("replicas", format!("3 or 5, not {asked}"))),
    }
}

/// The grants of a partition are its number plus multiples of 2 to this power, so no two partitions share a fence.
pub(crate) const PARTITION_BITS: u32 = 8;

/// A named list of shards. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Its name.
    pub name: PlacementName,
    /// The shard of each partition.
    pub shards: Vec<ShardId>,
    /// Grows with each change of the definitions that its shards need.
    pub revision: u64,
}

/// What the root knows of a shard. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRecord {
    /// The placement that it is a partition of.
    pub placement: PlacementName,
    /// The preferred leader first.
    pub replicas: Vec<Replica>,
    /// The Raft id of the only replica that may initialize the group.
    pub founder: Option<NodeId>,
    /// The index of the last entry that changed `replicas`.
    pub changed_at: u64,
    /// Its voters are exactly `replicas`.
    pub is_settled: bool,
    /// It has been settled once, so it may take messages.
    pub is_ready: bool,
    /// Its only replica must drop all other members before it registers.
    pub is_recovering: bool,
    /// How many replicas it should have, unless that is [`REPLICAS_DEFAULT`]. Persisted by itself.
    #[serde(skip)]
    pub(crate) replica_count: Option<u8>,
    /// The learners on standbys. No node is both here and in `replicas`. Persisted by itself.
    #[serde(skip)]
    pub standbys: Vec<Replica>,
}

/// The assignment of a shard to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The node, by its id in the root.
    pub node: NodeId,
    /// The index of the entry that assigned it. A node that gets the shard again starts with a new directory.
    pub since: u64,
    /// Its Raft id in the shard, once the node has opened its store.
    pub id: Option<NodeId>,
    /// It is removed once the others are voters.
    pub is_leaving: bool,
}

/// All placements, in the root. Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placements {
    /// The placements.
    pub by_name: BTreeMap<PlacementName, Placement>,
    /// Their shards.
    pub shards: BTreeMap<ShardId, ShardRecord>,
    /// The placement of what is declared in a vhost without one.
    pub defaults: BTreeMap<VhostName, PlacementName>,
    /// Nodes that leave the cluster once their replicas have moved.
    pub draining: BTreeSet<NodeId>,
    /// Replicas and leaders are being spread evenly.
    pub is_rebalancing: bool,
    /// The index of the last entry that changed anything here.
    pub changed_at: u64,
    /// Shard ids are never reused.
    last_shard: u16,
    /// The shards without a leader, as the root's leader last saw them. Persisted by itself.
    #[serde(skip)]
    pub unavailable: BTreeSet<ShardId>,
}

impl Placements {
    /// The placement of this name.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn get(&self, name: &PlacementName) -> Result<&Placement, Rejection> {
        let found = self.by_name.get(name);
        found.ok_or_else(|| Rejection::PlacementNotFound(name.clone()))
    }

    /// Whether a shard of this placement is unavailable.
    pub(crate) fn has_outage(&self, name: Option<&PlacementName>) -> bool {
        let mut records = self.unavailable.iter().filter_map(|shard| self.shards.get(shard));
        records.any(|record| Some(&record.placement) == name)
    }

    /// Whether no replica is moving, or about to leave a node.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.draining.is_empty() && self.shards.values().all(|record| record.is_settled)
    }

    /// The placement that a shard belongs to.
    #[must_use]
    pub fn of_shard(&self, shard: ShardId) -> Option<&Placement> {
        self.by_name.get(&self.shards.get(&shard)?.placement)
    }
}

/// In the dedup id of a consumer's retry, this separates the id of the first attempt from a description of the retry.
pub const ATTEMPT_SEPARATOR: &str = "#quorate-attempt:";

/// Which of `count` partitions has a group, a dedup id or a publisher. Stored messages depend on this function, so it never changes.
/// All [attempts](ATTEMPT_SEPARATOR) of a message share a partition, so that a transaction can ack one and publish the next.
#[must_use]
pub fn partition_of_key(key: &[u8], count: usize) -> usize {
    let separator = ATTEMPT_SEPARATOR.as_bytes();
    let end = key
        .windows(separator.len())
        .position(|window| window == separator);
    (xxh3_64(&key[..end.unwrap_or(key.len())]) % count as u64) as usize
}

impl Placement {
    /// The shard of [that partition](partition_of_key).
    #[must_use]
    pub fn shard_of_key(&self, key: &[u8]) -> ShardId {
        self.shards[partition_of_key(key, self.shards.len())]
    }

    /// Consecutive numbers take the partitions in turn.
    #[must_use]
    pub fn shard_of_number(&self, number: u64) -> ShardId {
        self.shards[(number % self.shards.len() as u64) as usize]
    }
}

impl ShardRecord {
    /// The replicas that stay, the preferred leader first.
    pub fn wanted(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| !replica.is_leaving)
    }

    /// The replica on a node.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// The replicas, and then those of standbys.
    pub fn with_standbys(&self) -> impl Iterator<Item = &Replica> + Clone {
        self.replicas.iter().chain(&self.standbys)
    }

    /// How many replicas it should have, if the cluster has that many voters.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.replica_count.unwrap_or(REPLICAS_DEFAULT).into()
    }
}

impl StateMachine {
    /// The placements and their shards. Empty in a shard.
    #[must_use]
    pub fn placements(&self) -> &Placements {
        &self.placements
    }

    /// The placement of a queue. None if the queue is in the root, or does not exist.
    #[must_use]
    pub fn placement_of_queue(&self, name: &QueueName) -> Option<&Placement> {
        self.placement_of_queue_id(*self.names.get(name)?)
    }

    /// As [`placement_of_queue`](Self::placement_of_queue), by id.
    #[must_use]
    pub fn placement_of_queue_id(&self, id: QueueId) -> Option<&Placement> {
        let name = self.queues.get(&id)?.head.settings.placement.as_ref()?;
        self.placements.by_name.get(name)
    }

    /// The group that has a lease. Any other refuses the token. The root, if its queue is gone.
    #[must_use]
    pub fn group_of_token(&self, token: Token) -> ShardId {
        let Some(placement) = self.placement_of_queue_id(token.queue) else {
            return ShardId::ROOT;
        };
        match (self.moves.arrival(token.queue)).and_then(|it| it.leases.get(&token.grant)) {
            Some(moved) => moved.shard,
            None => placement.shard_of_number(token.grant % (1 << PARTITION_BITS)),
        }
    }

    /// The placement of an exchange. None if the exchange is in the root, or does not exist.
    #[must_use]
    pub fn placement_of_exchange(&self, name: &ExchangeName) -> Option<&Placement> {
        let name = self.exchange_settings(name)?.1.placement.as_ref()?;
        self.placements.by_name.get(name)
    }

    /// The revision that a shard needs to have a placed queue or exchange as it is now, with the bindings to it.
    #[must_use]
    pub fn revision_of(&self, placed: &Destination) -> Option<u64> {
        self.revisions.get(&self.node(placed).ok()?).copied()
    }

    /// The revision that each shard needs to have the placed queues and exchanges of a vhost as they are now.
    #[must_use]
    pub fn revisions_in(&self, vhost: &VhostName) -> BTreeMap<ShardId, u64> {
        let placement_of = |node: &Node| {
            let (of, name) = match node {
                Node::Queue(id) => {
                    (self.queues.get(id)).map(|it| (it.head.name.vhost(), &it.head.settings.placement))?
                }
                Node::Exchange(id) => (self.exchanges.by_id.get(id))
                    .map(|it| (it.head.name.vhost(), &it.head.settings.placement))?,
            };
            self.placements
                .by_name
                .get(name.as_ref().filter(|_| of == vhost.as_str())?)
        };
        let mut needed = BTreeMap::new();
        for (node, revision) in &self.revisions {
            for shard in placement_of(node).into_iter().flat_map(|it| &it.shards) {
                let known = needed.entry(*shard).or_default();
                *known = (*revision).max(*known);
            }
        }
        needed
    }

    /// Records that the definitions of a placement have changed, for one queue or exchange or a binding to it.
    pub(crate) fn revise(&mut self, name: Option<&PlacementName>, changed: Node) {
        if let Some(revision) = self.revise_placement(name) {
            self.revisions.insert(changed, revision);
        }
        // The target of a move has the definitions too.
        if let Some(current) = self.moves.current.as_ref().filter(|it| it.includes(changed)) {
            self.revise_placement(current.to.clone().as_ref());
        }
    }

    /// Returns the new revision.
    fn revise_placement(&mut self, name: Option<&PlacementName>) -> Option<u64> {
        let placement = self.placements.by_name.get_mut(name?)?;
        placement.revision += 1;
        self.placements.changed_at = self.index;
        Some(placement.revision)
    }

    /// Builds the indexes of placed queues and exchanges after a restore.
    pub(crate) fn index_placements(&mut self) {
        self.placement_index = self.recount_placement_index();
        let revisions = self.placements.by_name.values().flat_map(|placement| {
            let members = self.placement_index.members_of(&placement.name);
            members.map(|member| (member, placement.revision))
        });
        self.revisions = revisions.collect();
        self.forget_former_names();
    }

    /// The queues, and then the exchanges, of a placement.
    pub fn placed_in<'a>(&'a self, name: &'a PlacementName) -> impl Iterator<Item = Destination> + 'a {
        let members = self.placement_index.members_of(name);
        members.map(|member| self.name_of_node(member))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partition_of_a_key_never_changes() {
        let placement = Placement {
            name: PlacementName::new("orders").unwrap(),
            shards: (0..6).map(ShardId).collect(),
            revision: 1,
        };
        let partitions =
            ["a", "customer-17", "customer-18"].map(|key| placement.shard_of_key(key.as_bytes()).0);
        assert_eq!(partitions, [1, 2, 0]);
    }
}
