//! How long the workers of each queue have gone without an ack.
//!
//! The age of a lease does not show that: a slow consumer with a large prefetch has old leases, and a hung one whose
//! leases expire has young ones. So a queue is stalled for as long as one lease stays its oldest, or as it delivers
//! messages and none is acked.

use std::collections::BTreeMap;

use quorate_core::QueueProbe;
use quorate_core::ids::{QueueId, Timestamp};

use crate::rates::Traffic;

/// Has only the queues that had leases in the last period.
#[derive(Default)]
pub(crate) struct Progress(BTreeMap<QueueId, Marks>);

struct Marks {
    /// The grant of the oldest lease.
    grant: Unchanged<Option<u64>>,
    /// The queue's count of acks.
    acked: Unchanged<u64>,
    sampled_at: Timestamp,
}

struct Unchanged<T> {
    value: T,
    since: Timestamp,
}

impl Progress {
    pub(super) fn record(&mut self, now: Timestamp, queue: QueueProbe<'_>, traffic: &Traffic) {
        let lease = queue.oldest_lease();
        if lease.is_none() && traffic.delivered == 0 {
            return;
        }
        let (grant, acked) = (lease.map(|lease| lease.grant), queue.counts().acked);
        let since = lease
            .filter(|_| traffic.acked == 0)
            .map_or(now, |lease| lease.since);
        let marks = self.0.entry(queue.id()).or_insert(Marks {
            grant: Unchanged { value: grant, since },
            acked: Unchanged { value: acked, since },
            sampled_at: now,
        });
        marks.grant.set(grant, now);
        marks.acked.set(acked, now);
        marks.sampled_at = now;
    }

    pub(super) fn end_period(&mut self, now: Timestamp) {
        self.0.retain(|_, marks| marks.sampled_at == now);
    }

    /// None if the queue has made progress since the last sample.
    pub(super) fn stalled_since(&self, queue: QueueId, oldest_grant: u64, acked: u64) -> Option<Timestamp> {
        let marks = self.0.get(&queue)?;
        let since = [
            marks.grant.since_if(&Some(oldest_grant)),
            marks.acked.since_if(&acked),
        ];
        since.into_iter().flatten().min()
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
