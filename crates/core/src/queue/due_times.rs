//! When messages became due, which is where their age starts.
//!
//! That is the publish, unless the message came out of a delay, a dead set or another queue. Only those messages have
//! an entry in [`Queue::due_times`]. No rule of apply reads it.

use crate::ids::{QueueId, Timestamp};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Queue, Record};

/// The messages that become due in one such period share their entries in the index of ages, and count as older by position.
const AGE_PERIOD_MS: u64 = 256;

pub(crate) fn age_key(due_at: Timestamp) -> u64 {
    due_at.0 / AGE_PERIOD_MS
}

impl StateMachine {
    /// Restarts the age of a message.
    pub(crate) fn restart_age(&mut self, queue: QueueId, position: u64) {
        if self.rules.has(OldRule::DueTimesForgotten) {
            return;
        }
        let now = self.now;
        self.existing_queue_mut(queue).set_due_time(position, now);
    }
}

impl Queue {
    /// Sets when a message became due, whether or not it is in the indexes of its state.
    pub(crate) fn set_due_time(&mut self, position: u64, at: Timestamp) {
        let before = self
            .records
            .get(position)
            .map(|record| self.due_at(position, record));
        if before.is_some_and(|before| self.order.by_age.remove(age_key(before), position)) {
            self.order.by_age.insert(age_key(at), position);
        }
        self.due_times.remove(position);
        self.due_times.insert(position, at);
    }

    /// When a ready or leased message last became due.
    #[inline]
    pub(crate) fn due_at(&self, position: u64, record: &Record) -> Timestamp {
        if self.due_times.is_empty() {
            return record.published_at;
        }
        *self.due_times.get(position).unwrap_or(&record.published_at)
    }

    /// For a message that leaves the queue.
    #[inline]
    pub(crate) fn forget_due_time(&mut self, position: u64) {
        if !self.due_times.is_empty() {
            self.due_times.remove(position);
        }
        self.forget_delivery_time(position);
    }
}
