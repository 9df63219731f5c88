//! The disks of shard replicas, and the check that a shard's committed entries stay on a majority of them (I31).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_node::environment::{Disk, ShardDisks};
use tokio::task::AbortHandle;

use crate::audit::Entry;
use crate::flushes::Flushes;

/// The replicas on one machine, by the name of their directory. They outlive its programs. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replicas(Arc<Mutex<Directories>>);

#[derive(Debug, Default)]
struct Directories {
    disks: BTreeMap<String, Disk>,
    /// Since the last [`Replicas::take_changes`]: each created or deleted replica's shard, and a deleted one's Raft id.
    changes: Vec<(u16, Option<u64>)>,
}

/// The access of one program to its machine's replicas.
pub(crate) struct Opened {
    replicas: Replicas,
    flushes: Box<dyn Fn(&str) -> Flushes + Send + Sync>,
    tasks: Mutex<BTreeMap<String, AbortHandle>>,
}

/// What the replicas of a shard have applied.
#[derive(Debug, Default)]
pub(crate) struct ShardLog {
    /// The highest index that any of them applied.
    committed: u64,
    /// As of that index. Of a joint membership, the new set: both sets have stored every entry that it commits.
    voters: BTreeSet<u64>,
    /// Of a joint membership, the old set.
    outgoing: BTreeSet<u64>,
    former: BTreeSet<u64>,
    /// Set when the root has deleted its placement.
    pub(crate) is_deleted: bool,
}

impl Replicas {
    pub(crate) fn open(&self, flushes: impl Fn(&str) -> Flushes + Send + Sync + 'static) -> Opened {
        Opened {
            replicas: self.clone(),
            flushes: Box::new(flushes),
            tasks: Mutex::default(),
        }
    }

    /// Each disk with its shard.
    pub(crate) fn disks(&self) -> Vec<(u16, Disk)> {
        let directories = self.0.lock();
        directories
            .disks
            .iter()
            .map(|(name, disk)| (shard_of(name), disk.clone()))
            .collect()
    }

    pub(crate) fn take_changes(&self) -> Vec<(u16, Option<u64>)> {
        std::mem::take(&mut self.0.lock().changes)
    }

    /// Deletes all of them, as an operator does with the data of a removed node.
    pub(crate) fn delete_all(&self) {
        let names = Vec::from_iter(self.0.lock().disks.keys().cloned());
        names.iter().for_each(|name| self.delete(name));
    }

    fn delete(&self, name: &str) {
        let mut directories = self.0.lock();
        if let Some(disk) = directories.disks.remove(name) {
            directories.changes.push((shard_of(name), disk.node_id()));
            disk.wipe();
        }
    }
}

impl ShardDisks for Opened {
    fn names(&self) -> Vec<String> {
        self.replicas.0.lock().disks.keys().cloned().collect()
    }

    fn open(&self, name: &str) -> Disk {
        let mut directories = self.replicas.0.lock();
        if !directories.disks.contains_key(name) {
            directories.changes.push((shard_of(name), None));
        }
        let disk = directories.disks.entry(name.to_owned()).or_default().clone();
        let start = || tokio::spawn((self.flushes)(name).run(disk.clone())).abort_handle();
        self.tasks.lock().entry(name.to_owned()).or_insert_with(start);
        disk
    }

    fn delete(&self, name: &str) {
        if let Some(task) = self.tasks.lock().remove(name) {
            task.abort();
        }
        self.replicas.delete(name);
    }
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.replicas.fmt(f)
    }
}

impl ShardLog {
    /// Follows the first application of an entry. Returns a violation.
    pub(crate) fn apply(&mut self, entry: &Entry) -> Option<String> {
        self.committed = entry.index;
        // The new membership is in a snapshot.
        if entry.requests.iter().any(|it| it.kind == "recover") {
            (self.voters, self.outgoing) = Default::default();
        }
        let members = entry.members.as_ref()?;
        let sets = members.voters.iter();
        let mut sets = sets.map(|set| {
            set.iter()
                .filter_map(|id| id.parse().ok())
                .collect::<BTreeSet<u64>>()
        });
        let (voters, outgoing) = (sets.next_back()?, sets.next().unwrap_or_default());
        let before = &self.voters | &self.outgoing;
        let learners = BTreeSet::from_iter(members.learners.iter().filter_map(|id| id.parse().ok()));
        self.former
            .extend(&(&before - &(&voters | &outgoing)) - &learners);
        (self.voters, self.outgoing) = (voters, outgoing);
        let returned = self.voters.intersection(&self.former).next()?;
        Some(format!(
            "the removed replica {returned} votes again from entry {}",
            entry.index
        ))
    }

    /// Whether the shard still needs this replica.
    pub(crate) fn counts_on(&self, id: u64) -> bool {
        !self.is_deleted && (self.voters.contains(&id) || self.outgoing.contains(&id))
    }

    /// Checks the shard's disks. The replicas in `lost` are excused. None if the shard is deleted.
    ///
    /// Every majority of the voters must include a holder, so half of an even number is enough. A leader commits by the
    /// last membership in its log: by two of three, while the removal of a fourth voter is not applied yet.
    pub(crate) fn check_majority<'a>(
        &self,
        disks: impl Iterator<Item = &'a Disk>,
        lost: &BTreeSet<u64>,
    ) -> Option<Result<(), String>> {
        let holders = disks.filter(|disk| crate::world::reach(disk) >= self.committed);
        let holders: BTreeSet<u64> = holders.filter_map(Disk::node_id).collect();
        let count = self
            .voters
            .iter()
            .filter(|id| holders.contains(id) || lost.contains(id))
            .count();
        (!self.is_deleted).then(|| match 2 * count >= self.voters.len() {
            true => Ok(()),
            false => Err(format!(
                "entry {} is committed, and on {count} of {} disks",
                self.committed,
                self.voters.len()
            )),
        })
    }
}

fn shard_of(name: &str) -> u16 {
    let shard = name.split('-').next().and_then(|shard| shard.parse().ok());
    shard.expect("a directory's name begins with its shard")
}
