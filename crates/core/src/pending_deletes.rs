//! Pending deletes: purged and deleted messages whose contents have not been dropped yet.
//!
//! A purge of ten million messages takes effect and is answered at once. Emitting an effect for each of their contents
//! takes longer, so each entry emits a bounded slice, and the broker requests further entries until none is left.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::deadlines::Due;
use crate::event::{Change, Event};
use crate::ids::{QueueId, QueueName};
use crate::limits::PENDING_DELETES_PER_ENTRY_MAX;
use crate::outcome::RemovalReason;
use crate::queue::{Pages, Record, State, Tally};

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
        if deleted(&State::Ready) {
            queue.order.ready.clear();
        }
        let mut fewer = Vec::new();
        for (position, record) in records.iter() {
            let goes = deleted(&record.state);
            if goes == few {
                fewer.push(position);
            }
            if goes {
                self.unindex_deleted(id, position, record);
            }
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

    /// Removes a message from all indexes and counters of its queue.
    fn unindex_deleted(&mut self, id: QueueId, position: u64, record: &Record) {
        self.count_bytes(id, -Tally::of(record).bytes.cast_signed());
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        let tally = queue.tallies.of_mut(&record.state);
        *tally = tally.minus(Tally::of(record));
        queue.order.strike(position, record, &queue.head);
        if record.group != 0 {
            queue.groups.strike(position, record, &queue.head);
            queue.groups.leave(record.group);
            self.dirty_queues.insert(id);
        }
        if let Some(at) = record.due() {
            self.deadlines.remove(at, Due::Message { queue: id, position });
        }
        queue.lookup.remove(position, record);
        queue.forget_due_time(position);
        queue.fields.remove(position);
        queue.dedup.left(id, record, RemovalReason::Deleted);
        self.exchanges.message_left(id, record, RemovalReason::Deleted);
        queue.backlog.remove(&position);
        if !queue.isolated.is_empty() {
            queue.isolated.remove(&position);
            self.dirty_queues.insert(id);
        }
        if let Some((session, consumer)) = record.consumer() {
            self.let_go(session, consumer, id, position);
        }
    }

    /// Drops the contents of pending deletes, up to the limit of one entry, and emits an event for each message.
    pub(crate) fn drop_pending_deletes(&mut self) {
        for _ in 0..PENDING_DELETES_PER_ENTRY_MAX {
            let Some(PendingDelete { head, records }) = self.pending_deletes.queue.front_mut() else {
                return;
            };
            let position = records.first_position().expect("no pending delete is empty");
            let record = records.remove(position).expect("it was seen just now");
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

/// Takes records at certain positions out from among others.
fn parted(mut records: Pages<Record>, positions: Vec<u64>) -> (Pages<Record>, Pages<Record>) {
    let mut taken_out = Pages::default();
    for position in positions {
        let record = records.remove(position).expect("it was seen just now");
        taken_out.insert(position, record);
    }
    (taken_out, records)
}
