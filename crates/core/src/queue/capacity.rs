//! Queue capacity: reservations for planned publishes, and eviction under the drop-head policy.

use std::collections::BTreeMap;

use crate::command::Overflow;
use crate::effect::DeadReason;
use crate::ids::QueueId;
use crate::legacy::OldRule;
use crate::limits::EXCESS_DROPPED_MAX;
use crate::machine::state_machine::StateMachine;
use crate::message::dedup::PendingIds;
use crate::outcome::{Rejection, RemovalReason};
use crate::queue::Tally;
use crate::tenancy::usage::Sums;

/// The reservations of plans that are not executed yet.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    /// Messages that will enter.
    pub(crate) more: BTreeMap<QueueId, Tally>,
    /// Messages that will leave before those enter; they are leased until then.
    pub(crate) freed: BTreeMap<QueueId, Tally>,
    /// Pending dedup ids. Planning a publish adds its own.
    pub(crate) pending_ids: PendingIds,
    /// The bytes of `more` less those of `freed`, by owner. Empty while there is no byte quota.
    pub(crate) quota_bytes: Sums,
}

impl Reservations {
    /// More messages will enter a queue.
    pub(crate) fn claim(&mut self, queue: QueueId, more: Tally) {
        let claimed = self.more.entry(queue).or_default();
        *claimed = claimed.plus(more);
    }
}

/// The evictions in progress, and the capacity that they must respect.
#[derive(Debug, Default)]
pub(crate) struct Evictions {
    /// The chain of evicting queues; each evicts to accept a dead letter from the previous one.
    pub(crate) queues: Vec<QueueId>,
    /// Capacity reserved for pending publishes, which no dead letter may take.
    pub(crate) reserved: BTreeMap<QueueId, Tally>,
}

impl Evictions {
    /// Reserves capacity.
    pub(crate) fn reserve(&mut self, queue: QueueId, tally: Tally) {
        let reserved = self.reserved.entry(queue).or_default();
        *reserved = reserved.plus(tally);
    }

    /// Releases a reservation whose messages are entering the queue.
    pub(crate) fn release(&mut self, queue: QueueId, tally: Tally) {
        if let Some(reserved) = self.reserved.get_mut(&queue) {
            *reserved = reserved.minus(tally);
        }
    }
}

impl StateMachine {
    /// Checks that a queue has capacity for `more`, or will have after evicting ready messages.
    pub(crate) fn check_capacity(
        &self,
        queue: QueueId,
        more: Tally,
        reservations: &Reservations,
    ) -> Result<(), Rejection> {
        self.check_takes_messages(queue)?;
        let claimed = reservations.more.get(&queue).copied().unwrap_or_default();
        let freed = reservations.freed.get(&queue).copied().unwrap_or_default();
        let queue = self.existing_queue(queue);
        match queue.limit_against(more.plus(claimed), freed) {
            None => Ok(()),
            Some(limit) => Err(Rejection::QueueFull {
                queue: queue.head.name.clone(),
                limit: match self.shard_role.is_some_and(|role| role.is_one_of_several)
                    && self.rules.has(OldRule::LengthLimitsDivided)
                {
                    true => limit + " (the figures of one partition)",
                    false => limit,
                },
            }),
        }
    }

    /// Checks that a queue has capacity for `more` without evicting a message.
    pub(crate) fn check_drops_nothing(&self, queue: QueueId, more: Tally) -> Result<(), Rejection> {
        let queue = self.existing_queue(queue);
        let limit = match queue.ready_limit_passed_by(more) {
            _ if queue.head.settings.is_stream() => return Ok(()),
            Some((name, max)) => format!("{name} is {max}"),
            None if queue.lacks_capacity(more) => "max_length or max_bytes is reached".to_owned(),
            None => return Ok(()),
        };
        let queue = queue.head.name.clone();
        Err(Rejection::QueueFull { queue, limit })
    }

    /// Under the drop-head policy, evicts ready messages from the head until `more` fits. A queue that exceeds its
    /// lowered limits shrinks by at most [`EXCESS_DROPPED_MAX`] messages at a time.
    pub(crate) fn evict_to_fit(&mut self, queue: QueueId, more: Tally, evictions: &mut Evictions) {
        let held = self.existing_queue(queue);
        if held.head.settings.length_overflow() != Overflow::DropHead || !held.lacks_capacity(more) {
            return;
        }
        evictions.queues.push(queue);
        let mut dropped = Tally::default();
        while self.existing_queue(queue).lacks_capacity(more)
            && (dropped.count < more.count + EXCESS_DROPPED_MAX || dropped.bytes < more.bytes)
        {
            let Some(position) = self.existing_queue(queue).first_droppable() else {
                break;
            };
            dropped = dropped.plus(Tally::of(self.record(queue, position)));
            self.drop_for_limit(queue, position, evictions);
        }
        evictions.queues.pop();
    }

    /// Drops the message at the head if more are ready than the queue allows, and returns whether it did.
    pub(crate) fn trim_one(&mut self, id: QueueId) -> bool {
        let excess = self.first_excess(id);
        excess
            .inspect(|position| self.drop_for_limit(id, *position, &mut Evictions::default()))
            .is_some()
    }

    pub(crate) fn first_excess(&self, id: QueueId) -> Option<u64> {
        let queue = self.queues.get(&id)?;
        let has_excess = queue.head.settings.overflow == Overflow::DropHead
            && queue.ready_limit_passed_by(Tally::default()).is_some()
            && !queue.is_sealed();
        has_excess.then(|| queue.first_droppable())?
    }

    pub(crate) fn drop_for_limit(&mut self, queue: QueueId, position: u64, evictions: &mut Evictions) {
        if self.existing_queue(queue).head.settings.sends_dead_letters() {
            self.dead_letter(queue, position, DeadReason::DroppedByLimit, evictions);
        } else {
            self.remove(queue, position, RemovalReason::Dropped);
        }
    }
}
