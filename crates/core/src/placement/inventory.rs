//! Verifies the copy of a move before its switch.
//!
//! Each source and each target reports the counters that it keeps for its queues anyway. They do not depend on what the
//! copy has read or written, so a page that was skipped, repeated or lost with a replica shows as a difference.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::exchange::ExchangeId;
use crate::ids::{Millis, QueueId, ShardId, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::queue::{Queue, Tally};

/// Most queues in one page of an inventory.
const PAGE_QUEUES_MAX: usize = 4_096;

/// The wall time of each group is within a second of the nodes' clocks, unless those were just stepped.
const WALL_TIME_DIFFERENCE_MAX: Millis = Millis(3_000);

/// What one group holds of the queues of a copy, or a page of that. A format between nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    queues: BTreeMap<QueueId, Stored>,
    /// In a shard, on the first page.
    pub(super) exchanges: MovedExchangeCounts,
    /// Of the group's last entry.
    wall_time: Timestamp,
    /// Where the next page starts. None after the last.
    pub next: Option<QueueId>,
}

/// The received, unroutable and duplicate messages of exchanges. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedExchangeCounts(pub(super) BTreeMap<ExchangeId, [u64; 3]>);

/// What some groups hold of one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    /// In all states.
    messages: Tally,
    /// The dead letters among them that wait for their targets.
    waiting: u64,
    /// Of its stream or history.
    kept: Tally,
    /// It is no backlog queue in one of those groups.
    is_live: bool,
}

impl Inventory {
    pub(super) fn append(&mut self, mut page: Self) {
        self.queues.extend(page.queues);
        self.wall_time = page.wall_time;
        self.exchanges.0.append(&mut page.exchanges.0);
    }

    /// Checks that the group's wall time agrees with the root's, because the copy has wall times. Its last entry is not older than
    /// the move. The error is for the operator.
    pub(super) fn verify_wall_time(&self, began_at: Timestamp, now: Timestamp) -> Result<(), String> {
        match began_at.since(self.wall_time).max(self.wall_time.since(now)) {
            difference if difference > WALL_TIME_DIFFERENCE_MAX => Err(format!(
                "the clock of a shard differs from the root's by {} s; repeat the move once the nodes' clocks agree",
                difference.0 / 1_000
            )),
            _ => Ok(()),
        }
    }
}

impl StateMachine {
    /// In a source or a target: a page of the inventory of a copy, from this queue on.
    #[must_use]
    pub fn inventory(&self, copy: u64, from: Option<QueueId>) -> Inventory {
        let mut queues = self.queues_of_copy(copy, from.unwrap_or(QueueId(0)));
        let page = queues.by_ref().take(PAGE_QUEUES_MAX);
        let page = page.map(|queue| (queue.head.id, Stored::of(queue))).collect();
        let mut exchanges = MovedExchangeCounts::default();
        if from.is_none() && self.shard_role.is_some() {
            let heads = self.exchanges.by_id.values().map(|exchange| &exchange.head);
            let counts = heads.map(|head| (head.id, [head.received, head.unroutable, head.duplicates]));
            exchanges.0.extend(counts.filter(|(_, counts)| *counts != [0; 3]));
        }
        Inventory {
            queues: page,
            exchanges,
            wall_time: self.wall_now(),
            next: queues.next().map(|queue| queue.head.id),
        }
    }

    /// In the root: checks that the targets hold as much of a queue as its sources. The error is for the operator.
    pub(super) fn verify_copy_of(
        &self,
        id: QueueId,
        targets: &[ShardId],
        inventories: &BTreeMap<ShardId, Inventory>,
    ) -> Result<(), String> {
        let head = &self.existing_queue(id).head;
        let sum = |groups: &[ShardId]| {
            groups.iter().try_fold(Stored::default(), |sum, group| {
                match inventories
                    .get(group)
                    .and_then(|inventory| inventory.queues.get(&id))
                {
                    Some(stored) => Ok(sum.plus(*stored)),
                    None if *group == ShardId::ROOT => {
                        Err(format!("the root has not sealed queue {}", head.name))
                    }
                    None => Err(format!("shard {group} has not sealed queue {}", head.name)),
                }
            })
        };
        let placement = self.placement_of_queue_id(id);
        let source = sum(placement.map_or(&[ShardId::ROOT][..], |placement| &placement.shards))?;
        let copy = sum(targets)?;
        // A queue that has ended during the move keeps only its waiting dead letters, and a group may not know that yet.
        let is_ending = head.settings.is_backlog_queue() && (source.is_live || copy.is_live);
        match source == copy || is_ending && source.waiting == copy.waiting {
            true => Ok(()),
            false => Err(format!(
                "queue {} has {source}, but its copy has {copy}",
                head.name
            )),
        }
    }

    /// In the root, at the switch: takes over what the source shards have counted, because they delete their exchanges.
    pub(super) fn add_exchange_counts(&mut self, counts: &MovedExchangeCounts) {
        for (id, [received, unroutable, duplicates]) in &counts.0 {
            if let Some(exchange) = self.exchanges.by_id.get_mut(id) {
                let head = &mut exchange.head;
                head.received = head.received.saturating_add(*received);
                head.unroutable = head.unroutable.saturating_add(*unroutable);
                head.duplicates = head.duplicates.saturating_add(*duplicates);
            }
        }
    }
}

impl Stored {
    fn of(queue: &Queue) -> Self {
        let all = queue.tallies.all();
        Self {
            messages: Tally::new(all.count, all.bytes),
            waiting: queue.backlog.len() as u64,
            kept: queue
                .stream
                .as_ref()
                .map_or_else(Tally::default, |stream| stream.tally),
            is_live: !queue.head.settings.is_backlog_queue(),
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            messages: self.messages.plus(other.messages),
            waiting: self.waiting + other.waiting,
            kept: self.kept.plus(other.kept),
            is_live: self.is_live || other.is_live,
        }
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} messages of {} bytes",
            self.messages.count, self.messages.bytes
        )?;
        if self.waiting > 0 {
            write!(f, ", among them {} waiting dead letters", self.waiting)?;
        }
        if self.kept.count > 0 {
            let Tally { count, bytes, .. } = self.kept;
            write!(
                f,
                ", and {count} messages of {bytes} bytes in its stream or history"
            )?;
        }
        Ok(())
    }
}
