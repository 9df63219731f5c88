//! When messages became due, which is where their age starts.
//!
//! That is the publish, unless the message came out of a delay, a dead set or another queue. Only those messages have
//! an entry in [`Queue::due_times`]. No rule of apply reads it.

use crate::broker::Broker;
use crate::ids::{QueueId, Timestamp};
use crate::queue::{Queue, Record};
use crate::version::MachineVersion;

impl Broker {
    /// Restarts the age of a message. Snapshots of older versions cannot store that.
    pub(crate) fn restart_age(&mut self, queue: QueueId, position: u64) {
        if self.version >= MachineVersion::V3 {
            let now = self.now;
            let due_times = &mut self.held_mut(queue).due_times;
            due_times.remove(position);
            due_times.insert(position, now);
        }
    }
}

impl Queue {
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
