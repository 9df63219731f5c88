//! Pending deletes: purged and deleted messages whose contents have not been dropped yet.
//!
//! A purge of ten million messages takes effect and is answered at once. Emitting an effect for each of their contents
//! takes longer, so each entry emits a bounded slice, and the broker requests further entries until none is left. The
//! deadline of such a message stays in the index until then, and has no effect.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::deadlines::Due;
use crate::event::{Change, Event};
use crate::ids::{QueueId, QueueName, Timestamp};
use crate::limits::{PENDING_DELETES_PER_ENTRY_MAX, PENDING_DELETES_PER_ENTRY_MAX_V3};
use crate::outcome::RemovalReason;
use crate::queue::{Pages, Queue, Record, State, Tally};
use crate::version::MachineVersion;

/// The pending deletes, oldest first. Each has at least one record.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingDeletes {
    pub(crate) queue: VecDeque<PendingDelete>,
}

/// Records that belong to no queue any more.
#[derive(Clone, Debug)]
pub(crate) struct PendingDelete {
    pub(crate) head: PendingDeleteHead,
    pub(crate) records: Pages<Record>,
}

/// The queue that a pending delete's records came from. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingDeleteHead {
    pub(crate) queue: QueueId,
    pub(crate) name: QueueName,
}

impl Broker {
    /// Moves the `count` messages in the selected states from a queue to the pending deletes.
    pub(crate) fn defer_delete(&mut self, id: QueueId, count: u64, deleted: impl Fn(&State) -> bool) {
        if count == 0 {
            return;
        }
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        // Move whichever is smaller: the removed records or the remaining ones.
        let few = count < queue.tallies.all().count / 2;
        let records = std::mem::take(&mut queue.records);
        let bytes_before = queue.tallies.all().bytes;
        // Whole indexes are cleared at once, so that the loop does next to nothing for most messages.
        if deleted(&State::Ready) {
            queue.order.ready.clear();
            queue.groups.remove_ready(&queue.head.settings);
        }
        if deleted(&State::Delayed {
            until: Timestamp::NEVER,
        }) {
            queue.order.delayed.clear();
        }
        let (mut fewer, mut leases, mut is_dirty) = (Vec::new(), Vec::new(), false);
        for (position, record) in records.iter() {
            let goes = deleted(&record.state);
            if goes == few {
                fewer.push(position);
            }
            if goes {
                is_dirty |= queue.unindex_deleted(position, record);
                self.exchanges.message_left(id, record, RemovalReason::Deleted);
                leases.extend(record.consumer().map(|holder| (holder, position)));
            }
        }
        let bytes = bytes_before - queue.tallies.all().bytes;
        self.count_bytes(id, -bytes.cast_signed());
        if is_dirty {
            self.dirty_queues.insert(id);
        }
        for ((session, consumer), position) in leases {
            self.let_go(session, consumer, id, position);
        }
        let (taken_out, left) = parted(records, fewer);
        let (removed, staying) = if few { (taken_out, left) } else { (left, taken_out) };
        let queue = self.held_mut(id);
        queue.records = staying;
        queue.head.totals.deleted += count;
        let head = PendingDeleteHead {
            queue: id,
            name: queue.head.name.clone(),
        };
        self.pending_deletes.queue.push_back(PendingDelete {
            head,
            records: removed,
        });
        self.follow_backlog(id);
    }

    /// The first deadline that is due. Those of pending deletes are skipped, because a node that has restored a snapshot lacks them.
    pub(crate) fn next_due(&mut self) -> Option<Due> {
        loop {
            let (at, due) = self.deadlines.due(self.now)?;
            if !self.is_of_pending_delete(due) {
                return Some(due);
            }
            self.deadlines.remove(at, due);
        }
    }

    /// Whether a deadline is that of a message which is a pending delete.
    pub(crate) fn is_of_pending_delete(&self, due: Due) -> bool {
        let Due::Message { queue, position } = due else {
            return false;
        };
        !self.pending_deletes.queue.is_empty()
            && self
                .queues
                .get(&queue)
                .is_none_or(|queue| queue.records.get(position).is_none())
    }

    /// Drops the contents of pending deletes, up to the limit of one entry, and emits an event for each message.
    pub(crate) fn drop_pending_deletes(&mut self) {
        let count_max = match self.version >= MachineVersion::V4 {
            true => PENDING_DELETES_PER_ENTRY_MAX,
            false => PENDING_DELETES_PER_ENTRY_MAX_V3,
        };
        for _ in 0..count_max {
            let Some(PendingDelete { head, records }) = self.pending_deletes.queue.front_mut() else {
                return;
            };
            let position = records.first_position().expect("no pending delete is empty");
            let record = records.remove(position).expect("it was seen just now");
            if let Some(at) = record.due() {
                self.deadlines.discard_message(at, head.queue, position);
            }
            self.events.push(Event {
                message: record.id,
                queue: head.queue,
                queue_name: head.name.clone(),
                change: Change::left(RemovalReason::Deleted),
            });
            if records.first_position().is_none() {
                self.pending_deletes.queue.pop_front();
            }
            self.drop_content(&record);
        }
    }
}

impl Queue {
    /// Removes a deleted message from the counters, and from the indexes that were not cleared. Returns whether that may let
    /// another message be delivered.
    fn unindex_deleted(&mut self, position: u64, record: &Record) -> bool {
        let tally = self.tallies.of_mut(&record.state);
        *tally = tally.minus(Tally::of(record));
        if !matches!(record.state, State::Ready) || record.suspect().is_some() {
            self.order.strike(position, record, &self.head);
            self.backlog.remove(&position);
            if record.group != 0 {
                self.groups.strike(position, record, &self.head);
                self.groups.leave(record.group);
            }
        }
        self.lookup.remove(position, record);
        self.forget_due_time(position);
        self.fields.remove(position);
        self.dedup.left(self.head.id, record, RemovalReason::Deleted);
        let has_isolated = !self.isolated.is_empty();
        if has_isolated {
            self.isolated.remove(&position);
        }
        has_isolated || record.group != 0
    }
}

/// Takes records at certain positions out from among others.
fn parted(mut records: Pages<Record>, positions: Vec<u64>) -> (Pages<Record>, Pages<Record>) {
    let mut taken_out = Pages::default();
    for position in positions {
        let record = records.remove(position).expect("it was seen just now");
        taken_out.insert(position, record);
    }
    (taken_out, records)
}
