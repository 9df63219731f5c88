//! Recent message rates of queues, counted from the events of applied entries.
//!
//! Only queues with recent events take memory or time. Events count at the cluster time of their entry, so a node that
//! replays its log or catches up reports no burst.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_core::QueueView;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{QueueId, Timestamp};
use quorate_core::outcome::RemovalReason;
use tokio::time::Instant;

use crate::broker::Broker;

/// A rate covers the current period and the one before it. RabbitMQ samples at this interval.
const PERIOD_MS: u64 = 5_000;
/// Most queues that are counted in one period.
const QUEUES_MAX: usize = 100_000;

/// Messages per second, over the last 5 to 10 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// Entered the queue, also from another queue.
    pub published: f64,
    /// Leased, for the first time or again.
    pub delivered: f64,
    /// Leased again.
    pub redelivered: f64,
    /// Acked.
    pub acked: f64,
}

#[derive(Default)]
pub(crate) struct Meter(Mutex<Periods>);

#[derive(Default)]
struct Periods {
    /// The cluster time of the last entry, and when it was applied. An idle cluster writes no entries.
    last: Option<(Timestamp, Instant)>,
    /// By period number, for two periods at most. The counts are in the order of the fields of [`Rates`].
    counts: BTreeMap<u64, BTreeMap<QueueId, [u32; 4]>>,
}

impl Broker {
    /// The rates of a queue that the caller has read.
    #[must_use]
    pub fn rates(&self, queue: &QueueView) -> Rates {
        self.shard().observers.meter.rates(queue.id, Instant::now())
    }
}

impl Rates {
    /// Adds the rates of another queue.
    pub fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.delivered += other.delivered;
        self.redelivered += other.redelivered;
        self.acked += other.acked;
    }
}

impl Meter {
    pub(crate) fn applied(&self, at: Timestamp, events: &[Event]) {
        let (mut periods, number) = (self.0.lock(), at.0 / PERIOD_MS);
        periods.last = Some((at, Instant::now()));
        periods.counts.retain(|known, _| known + 1 >= number);
        let queues = periods.counts.entry(number).or_default();
        for run in events.chunk_by(|one, next| one.queue == next.queue) {
            if queues.len() >= QUEUES_MAX && !queues.contains_key(&run[0].queue) {
                continue;
            }
            let [published, delivered, redelivered, acked] = queues.entry(run[0].queue).or_default();
            for event in run {
                match event.change {
                    Change::Published { .. } | Change::Arrived { .. } => *published += 1,
                    Change::Leased { waited, .. } => {
                        *delivered += 1;
                        *redelivered += u32::from(waited.is_none());
                    }
                    Change::Left {
                        removal: RemovalReason::Acked,
                        ..
                    } => *acked += 1,
                    _ => {}
                }
            }
        }
    }

    fn rates(&self, queue: QueueId, now: Instant) -> Rates {
        let (periods, mut rates) = (self.0.lock(), Rates::default());
        let now_ms = periods
            .last
            .map_or(0, |(at, applied)| at.0 + (now - applied).as_millis() as u64);
        let seconds = (PERIOD_MS + now_ms % PERIOD_MS) as f64 / 1e3;
        let recent = periods.counts.range((now_ms / PERIOD_MS).saturating_sub(1)..);
        for counts in recent.filter_map(|(_, queues)| queues.get(&queue)) {
            let [published, delivered, redelivered, acked] = counts.map(|count| f64::from(count) / seconds);
            rates.add(&Rates {
                published,
                delivered,
                redelivered,
                acked,
            });
        }
        rates
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::ids::{MessageId, QueueName};

    use super::*;

    #[test]
    fn a_replay_gives_the_original_rate_and_it_falls_to_zero_without_entries() {
        let event = Event {
            message: MessageId { index: 1, number: 0 },
            queue: QueueId(1),
            queue_name: QueueName::new("jobs").unwrap(),
            change: Change::Published {
                exchange: None,
                delayed_until: None,
                dedup_id: String::new(),
            },
        };
        let meter = Meter::default();
        for at in (0..62_000).step_by(50) {
            meter.applied(Timestamp(at), std::slice::from_ref(&event));
        }
        let (_, end) = meter.0.lock().last.unwrap();
        let rate = |queue, after_ms| {
            meter
                .rates(QueueId(queue), end + Duration::from_millis(after_ms))
                .published
        };
        assert_eq!(
            [rate(1, 50).round(), rate(2, 50), rate(1, 10_000)],
            [20.0, 0.0, 0.0]
        );
        assert_eq!(meter.0.lock().counts.len(), 2);
    }
}
