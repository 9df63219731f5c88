//! Pending deletes: purged and deleted messages whose contents have not been dropped yet.
//!
//! A purge of ten million messages takes effect and is answered at once. Emitting an effect for each of their contents
//! takes longer, so each entry emits a bounded slice, and the broker requests further entries until none is left. The
//! deadline of such a message stays in the index until then, and has no effect.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::event::{Change, Event};
use crate::ids::{Millis, QueueId, QueueName, Timestamp};
use crate::legacy::OldRule;
use crate::limits::{PENDING_DELETES_PER_ENTRY_MAX, PENDING_DELETES_PER_ENTRY_MAX_V3};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::RemovalReason;
use crate::queue::{Pages, Record, State};
use crate::stream::Chunk;

/// How long after an entry the pending deletes request another. Entries of clients do the work if they come sooner, and then
/// wait behind no other.
const PAUSE: Millis = Millis(2);

/// The pending deletes, oldest first. None is empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingDeletes {
    pub(crate) queue: VecDeque<PendingDelete>,
    /// Of streams and histories. They have no events.
    pub(crate) chunks: VecDeque<Pages<Chunk>>,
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
    /// The messages live on in another group. Persisted by itself.
    #[serde(skip)]
    pub(crate) is_moved: bool,
}

impl StateMachine {
    /// Moves the `count` messages in the selected states from a queue to the pending deletes.
    pub(crate) fn defer_delete(&mut self, id: QueueId, count: u64, deleted: impl Fn(&State) -> bool) {
        self.defer(id, count, deleted, false);
    }

    /// As [`defer_delete`](Self::defer_delete), for all messages of a queue, which live on in another group.
    pub(crate) fn defer_delete_of_moved(&mut self, id: QueueId) {
        self.defer(id, self.existing_queue(id).tallies.all().count, |_| true, true);
    }

    fn defer(&mut self, id: QueueId, count: u64, deleted: impl Fn(&State) -> bool, is_moved: bool) {
        if count == 0 {
            return;
        }
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        let (bytes, dedup_ids) = (queue.tallies.all().bytes, queue.lookup.dedup_ids());
        let (grouped, had_isolated) = (queue.groups.members(), !queue.isolated.is_empty());
        let leases = BTreeMap::from_iter(queue.order.leased.values().filter_map(|position| {
            let record = queue.records.get(*position).filter(|it| deleted(&it.state))?;
            Some((*position, (record.consumer()?, record.grant()?)))
        }));
        let (removed, garbage) = queue.split_off(count, deleted);
        self.garbage.extend(garbage);
        let with_dedup_id = removed.iter().filter(|(_, record)| record.dedup_id().is_some());
        let lost_ids = dedup_ids - queue.lookup.dedup_ids();
        if !self.in_transit.is_empty() {
            let records = removed.iter().filter(|(_, record)| record.dedup_id().is_some());
            (records.take(lost_ids)).for_each(|(_, record)| self.in_transit.remove(record));
        }
        // The windows of moved messages are discarded with them.
        let removed_ids = match is_moved && !self.rules.has(OldRule::MovedDedupIdsDeleted) {
            true => 0,
            false => lost_ids,
        };
        for (_, record) in with_dedup_id.take(removed_ids) {
            queue.dedup.left(id, record, RemovalReason::Deleted);
            self.exchanges.message_left(id, record, RemovalReason::Deleted);
        }
        // A removed message may have blocked another.
        if had_isolated || queue.groups.members() < grouped {
            self.dirty_queues.insert(id);
        }
        let bytes = bytes - queue.tallies.all().bytes;
        self.count_bytes(id, -bytes.cast_signed());
        for (position, ((session, consumer), grant)) in leases {
            self.return_link_credit(session, consumer, grant);
            self.let_go(session, consumer, id, position);
        }
        let queue = self.existing_queue_mut(id);
        queue.head.totals.deleted += count;
        let head = PendingDeleteHead {
            queue: id,
            name: queue.head.name.clone(),
            is_moved,
        };
        self.pending_deletes.queue.push_back(PendingDelete {
            head,
            records: removed,
        });
        self.follow_backlog(id);
    }

    /// Takes the indexes that the last entry has discarded, so that another thread can free them. Otherwise the next entry does.
    pub fn take_garbage(&mut self) -> Option<impl Send + use<>> {
        Some(std::mem::take(&mut self.garbage)).filter(|garbage| !garbage.is_empty())
    }

    /// When the pending deletes and the extensions of TTLs need another entry, if any are left.
    pub(crate) fn background_work_deadline(&self) -> Option<Timestamp> {
        let PendingDeletes { queue, chunks } = &self.pending_deletes;
        let has_work = !queue.is_empty() || !chunks.is_empty() || !self.ttl_extensions.is_empty();
        has_work.then(|| self.now.after(PAUSE))
    }

    /// The first deadline that is due. Those of pending deletes are skipped, because a node that has restored a snapshot lacks them.
    /// Those of sealed queues wait.
    pub(crate) fn next_due(&mut self) -> Option<Due> {
        loop {
            let (at, due) = self.deadlines.due(self.now)?;
            if self.is_of_pending_delete(due) {
                self.deadlines.remove(at, due);
            } else if let Some(queue) = self.sealed_queue_of(due) {
                self.deadlines.suspend(queue, at, due);
            } else {
                return Some(due);
            }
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
        let count_max = match self.rules.has(OldRule::LargePendingDeletes) {
            true => PENDING_DELETES_PER_ENTRY_MAX_V3,
            false => PENDING_DELETES_PER_ENTRY_MAX,
        };
        for _ in 0..count_max {
            let Some(chunks) = self.pending_deletes.chunks.front_mut() else {
                break;
            };
            let chunk = chunks.pop_first().expect("no pending delete is empty");
            if chunks.is_empty() {
                self.pending_deletes.chunks.pop_front();
            }
            self.drop_content(chunk.content);
        }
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
                change: Change::left(match head.is_moved {
                    true => RemovalReason::Moved,
                    false => RemovalReason::Deleted,
                }),
            });
            if records.is_empty() {
                self.pending_deletes.queue.pop_front();
            }
            self.drop_content(record.content());
        }
    }
}
