//! How long the workers of each queue have gone without an ack.
//!
//! The age of a lease does not show that: a slow consumer with a large prefetch has old leases, and a hung one whose
//! leases expire has young ones. So a queue is stalled for as long as one lease stays its oldest, or as it delivers
//! messages and none is acked.
//!
//! A worker of a rate-limited queue may poll as rarely as tokens come, so such a queue's last delivery is kept too.

use std::collections::BTreeMap;

use quorate_core::ids::{Millis, QueueId, Timestamp};
use quorate_core::{OldestLease, QueueProbe};

use crate::shard::stats::patience::Stall;
use crate::shard::stats::rates::Traffic;

/// A delivery counts as a worker for the time of this many tokens: a poll that just misses one gets the next.
const POLL_GAP_TOKENS: u64 = 2;
/// Under a slower limit, a token that nobody takes is reported without this allowance.
const POLL_GAP_MAX: Millis = Millis(600_000);

#[derive(Default)]
pub(crate) struct Progress {
    /// Has only the queues that had leases in the last period, or whose messages have been in a backoff since.
    marks: BTreeMap<QueueId, Marks>,
    /// Rate-limited queues, each with the time until which its last delivery counts as a worker.
    polled: BTreeMap<QueueId, Timestamp>,
}

struct Marks {
    /// The grant of the oldest lease.
    grant: Unchanged<Option<u64>>,
    /// The queue's count of acks.
    acked: Unchanged<u64>,
    sampled_at: Timestamp,
    /// The last sample with a lease or a delivery.
    leased_at: Timestamp,
}

struct Unchanged<T> {
    value: T,
    since: Timestamp,
}

impl Progress {
    pub(super) fn record(&mut self, now: Timestamp, queue: QueueProbe<'_>, traffic: &Traffic) {
        let lease = queue.oldest_lease();
        if lease.is_none() && traffic.delivered == 0 {
            // The messages of a hung worker wait for a backoff between their leases.
            if queue.counts().delayed > 0 && queue.settings().backoff_initial != Millis(0) {
                let is_recent =
                    |marks: &&mut Marks| now.since(marks.leased_at) <= queue.settings().backoff_max;
                if let Some(marks) = self.marks.get_mut(&queue.id()).filter(is_recent) {
                    marks.sampled_at = now;
                }
            }
            return;
        }
        let rates = [queue.settings().rate_limit, queue.settings().group_rate_limit];
        let gaps = rates
            .into_iter()
            .flatten()
            .map(|rate| POLL_GAP_TOKENS * rate.per.0 / u64::from(rate.count));
        if let Some(gap) = gaps.max().filter(|_| traffic.delivered > 0) {
            self.polled
                .insert(queue.id(), now.after(Millis(gap).min(POLL_GAP_MAX)));
        }
        let (grant, acked) = (lease.map(|lease| lease.grant), queue.counts().acked);
        let since = lease
            .filter(|_| traffic.acked == 0)
            .map_or(now, |lease| lease.since);
        let marks = self.marks.entry(queue.id()).or_insert(Marks {
            grant: Unchanged { value: grant, since },
            acked: Unchanged { value: acked, since },
            sampled_at: now,
            leased_at: now,
        });
        marks.grant.set(grant, now);
        marks.acked.set(acked, now);
        (marks.sampled_at, marks.leased_at) = (now, now);
    }

    pub(super) fn end_period(&mut self, now: Timestamp) {
        self.marks.retain(|_, marks| marks.sampled_at == now);
        self.polled.retain(|_, until| *until > now);
    }

    /// Whether the queue has a rate limit, and has delivered about as recently as that allows.
    pub(super) fn is_polled(&self, queue: QueueId) -> bool {
        self.polled.contains_key(&queue)
    }

    /// None if the queue has made progress since the last sample.
    pub(super) fn stall(
        &self,
        queue: QueueId,
        lease: OldestLease,
        acked: u64,
        now: Timestamp,
    ) -> Option<Stall> {
        let marks = self.marks.get(&queue)?;
        let (held_since, acked_at) = (
            marks.grant.since_if(&Some(lease.grant)),
            marks.acked.since_if(&acked),
        );
        let since = held_since.into_iter().chain(acked_at).min()?;
        Some(Stall {
            lease,
            since,
            now,
            has_other_acks: acked_at != Some(since),
        })
    }
}

impl<T: PartialEq> Unchanged<T> {
    fn set(&mut self, value: T, since: Timestamp) {
        if self.value != value {
            *self = Self { value, since };
        }
    }

    fn since_if(&self, value: &T) -> Option<Timestamp> {
        (self.value == *value).then_some(self.since)
    }
}
