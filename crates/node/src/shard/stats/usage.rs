//! Tells the queues that need no consumer from work queues.
//!
//! A *delay queue* holds messages until their TTL ends, and then passes them to its dead-letter target. Celery, Spring AMQP and
//! others build countdowns and retries from those. A work queue can have the same settings, so only its past tells them apart.

use quorate_core::QueueCounts;
use quorate_core::command::Settings;

/// A single ack shows a worker until the queue has this many dead letters. So an operator who takes one message from a delay
/// queue does not turn it into a work queue for good.
const DEAD_LETTERS_PER_LONE_ACK: u64 = 10;

/// Whether the queue has a dead-letter target, and neither has nor had workers. It is a delay queue if its messages expire.
pub(crate) fn only_forwards(settings: &Settings, counts: &QueueCounts) -> bool {
    settings.has_dead_letter_target() && !has_had_workers(counts)
}

/// Whether workers take the queue's messages, or did.
pub(crate) fn has_had_workers(counts: &QueueCounts) -> bool {
    let has_acks =
        counts.acked > 1 || (counts.acked == 1 && counts.dead_lettered < DEAD_LETTERS_PER_LONE_ACK);
    counts.consumers + counts.leased > 0 || has_acks
}

/// Whether the queue belongs to one client and expires, as those for replies do. Its client need not read it.
pub(crate) fn is_temporary(settings: &Settings) -> bool {
    (settings.auto_delete || settings.owner.is_some()) && settings.idle_ttl.0 > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_work_queue_stays_one_however_many_messages_expire() {
        let had_workers = |acked, dead_lettered| {
            has_had_workers(&QueueCounts {
                acked,
                dead_lettered,
                ..QueueCounts::default()
            })
        };
        assert!(had_workers(2, 1_000_000) && had_workers(1, 1));
        assert!(!had_workers(0, 0) && !had_workers(1, 19));
    }
}
