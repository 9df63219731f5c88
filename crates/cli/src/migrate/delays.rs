//! Leaves the messages of a delay queue on RabbitMQ until they are due.
//!
//! A delay queue has a dead-letter exchange and no consumers, and its messages have a TTL. RabbitMQ does not tell when a message
//! entered a queue, and the property `timestamp` is the publisher's, which a retry copies. So a moved message would wait for its whole
//! TTL again. On RabbitMQ it expires on time, into a queue from which it is moved.

use std::time::Duration;

use tokio::time::Instant;

use super::drain::{Problem, ProblemKind};
use super::reader::Reader;
use super::selection::Queue;
use super::taken::{Fidelity, Taken};
use crate::exit::quoted;

/// A look at a message's expiration takes the message and returns it, so a busy queue is looked at only this often.
const LOOK_EVERY: Duration = Duration::from_secs(5);

pub(super) struct Delays {
    /// The queue has a dead-letter exchange, and no consumer was seen on either broker.
    pub(super) may_delay: bool,
    has_queue_ttl: bool,
    /// Some while the message that was returned may still be the queue's first.
    returned: Option<Returned>,
    /// The moved messages that have a TTL.
    pub(super) restarted_count: u64,
}

struct Returned {
    at: Instant,
    expiration: Duration,
    /// The queue's ready messages after the return.
    ready: u64,
}

impl Delays {
    pub(super) fn of(queue: &Queue) -> Self {
        Self {
            may_delay: queue.has_dead_letter_exchange() && !queue.restarts_ttl,
            has_queue_ttl: queue.has_ttl(),
            returned: None,
            restarted_count: 0,
        }
    }

    /// The queue has a consumer, so its TTL is a deadline and no delay.
    pub(super) fn mark_consumed(&mut self) {
        self.may_delay = false;
    }

    /// Whether the queue's first message is known to wait.
    pub(super) fn is_waiting(&self) -> bool {
        self.may_delay && (self.has_queue_ttl || self.returned.is_some())
    }

    /// How many received messages come before the first that waits, up to `count_max`. One at the delivery limit does not wait,
    /// because it would not survive its return.
    pub(super) fn movable_count(&self, reader: &Reader, count_max: usize) -> usize {
        let waits = |it: &Taken| {
            it.fidelity == Fidelity::Parked
                || self.may_delay && it.expiration().is_some() && reader.can_stay(it)
        };
        let first = reader.received.iter().take(count_max).position(waits);
        first.unwrap_or(count_max)
    }

    pub(super) fn mark_returned(&mut self, expiration: Duration, ready: u64) {
        let at = Instant::now();
        self.returned = Some(Returned {
            at,
            expiration,
            ready,
        });
    }

    /// Allows the next look once the returned message has left, because each return uses one of its attempts.
    pub(super) fn observe_ready(&mut self, ready: u64) {
        self.returned.take_if(|it| {
            let elapsed = it.at.elapsed();
            elapsed >= LOOK_EVERY && (ready < it.ready || elapsed > it.expiration)
        });
    }

    pub(super) fn count_moved<'a>(&mut self, moved: impl Iterator<Item = &'a Taken>) {
        let with_ttl = moved.filter(|it| self.has_queue_ttl || it.expiration().is_some());
        self.restarted_count += with_ttl.count() as u64;
    }
}

/// Why a delay queue is not moved.
pub(super) fn waiting(queue: &Queue) -> Problem {
    let text = format!("its messages wait for their TTL, so {}", advice(queue));
    Problem::new(ProblemKind::Blocked, text)
}

/// What happens to the messages that wait in a queue.
pub(super) fn advice(queue: &Queue) -> String {
    format!(
        "they stay on RabbitMQ until they expire, and --follow then moves them from the queue that gets its dead letters; \
         if it is a work queue, start its consumers here, or add --restart-ttl={}",
        quoted(&queue.name)
    )
}
