//! Recent message rates of queues, counted from the events of applied entries.
//!
//! Only queues with recent events take memory or time. Events count at the cluster time of their entry, so a node that
//! replays its log or catches up reports no burst. The [history](crate::monitoring) keeps each period that has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::QueueView;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{QueueId, Timestamp};
use quorate_core::outcome::RemovalReason;
use tokio::time::Instant;

use serde::{Deserialize, Serialize};

/// A rate covers the current period and the one before it. RabbitMQ samples at this interval.
pub(crate) const PERIOD_MS: u64 = 5_000;
/// Most queues that are counted in one period.
const QUEUES_MAX: usize = 100_000;

/// Messages per second, over the last 5 to 10 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    /// Entered the queue, also from another queue.
    pub published: f64,
    /// Leased, for the first time or again.
    pub delivered: f64,
    /// Leased again.
    pub redelivered: f64,
    /// Acked.
    pub acked: f64,
    /// Left the queue in any way, or entered its dead set.
    pub left: f64,
}

/// The messages of one queue in one period. See [`Rates`] for the fields.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) published: u32,
    pub(crate) delivered: u32,
    pub(crate) redelivered: u32,
    pub(crate) acked: u32,
    pub(crate) left: u32,
}

/// The messages of one period.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct PeriodTraffic {
    pub(crate) queues: BTreeMap<QueueId, Traffic>,
    /// The messages that no queue took.
    pub(crate) unroutable: u32,
}

#[derive(Default)]
pub(crate) struct Meter(Mutex<Periods>);

#[derive(Default)]
struct Periods {
    /// The cluster time of the last entry, and when it was applied. An idle cluster writes no entries.
    last: Option<(Timestamp, Instant)>,
    /// By period number, for two periods at most.
    counts: BTreeMap<u64, PeriodTraffic>,
}

impl Rates {
    /// Adds the rates of another queue.
    pub fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.delivered += other.delivered;
        self.redelivered += other.redelivered;
        self.acked += other.acked;
        self.left += other.left;
    }

    /// How long the ready and leased messages last at these rates. None if there are none, the queue does not shrink, or a
    /// partition does not answer.
    #[must_use]
    pub fn time_to_drain(&self, queue: &QueueView) -> Option<Duration> {
        let seconds = (queue.counts.ready + queue.counts.leased) as f64 / (self.left - self.published);
        Duration::try_from_secs_f64(seconds)
            .ok()
            .filter(|_| seconds > 0.0 && queue.partial.is_none())
    }
}

impl PeriodTraffic {
    pub(crate) fn add(&mut self, other: &Self) {
        for (queue, more) in &other.queues {
            self.queues.entry(*queue).or_default().add(more);
        }
        self.unroutable += other.unroutable;
    }
}

impl Traffic {
    pub(crate) fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.delivered += other.delivered;
        self.redelivered += other.redelivered;
        self.acked += other.acked;
        self.left += other.left;
    }
}

impl Meter {
    pub(crate) fn applied(&self, at: Timestamp, events: &[Event]) {
        let (mut periods, number) = (self.0.lock(), at.0 / PERIOD_MS);
        periods.last = Some((at, Instant::now()));
        periods.counts.retain(|known, _| known + 1 >= number);
        let PeriodTraffic { queues, unroutable } = periods.counts.entry(number).or_default();
        for run in events.chunk_by(|one, next| one.queue == next.queue) {
            // Such a run has the id of an exchange, which has no other events.
            if matches!(run[0].change, Change::Unroutable { .. }) {
                *unroutable += run.len() as u32;
            }
            if queues.len() >= QUEUES_MAX && !queues.contains_key(&run[0].queue) {
                continue;
            }
            let traffic = queues.entry(run[0].queue).or_default();
            for event in run.iter().filter(|event| !event.is_of_move()) {
                match event.change {
                    Change::Published { .. } | Change::Arrived { .. } => traffic.published += 1,
                    Change::Leased { waited, .. } => {
                        traffic.delivered += 1;
                        traffic.redelivered += u32::from(waited.is_none());
                    }
                    Change::Left { removal, .. } => {
                        traffic.left += 1;
                        traffic.acked += u32::from(removal == RemovalReason::Acked);
                    }
                    Change::Died { .. } | Change::Replaced { .. } => traffic.left += 1,
                    _ => {}
                }
            }
        }
    }

    pub(crate) fn rates(&self, queue: QueueId) -> Rates {
        self.0.lock().rates(queue, Instant::now())
    }

    /// The cluster time. It also advances on the follower of an idle cluster.
    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(self.0.lock().time_ms(Instant::now()))
    }

    pub(crate) fn rest_of_period(&self) -> Duration {
        Duration::from_millis(PERIOD_MS - self.now().0 % PERIOD_MS)
    }

    /// The number and the traffic of the last period that has ended.
    pub(crate) fn last_period(&self) -> (u64, PeriodTraffic) {
        let periods = self.0.lock();
        let number = (periods.time_ms(Instant::now()) / PERIOD_MS).saturating_sub(1);
        (number, periods.counts.get(&number).cloned().unwrap_or_default())
    }
}

impl Periods {
    fn time_ms(&self, now: Instant) -> u64 {
        self.last
            .map_or(0, |(at, applied)| at.0 + (now - applied).as_millis() as u64)
    }

    fn rates(&self, queue: QueueId, now: Instant) -> Rates {
        let now_ms = self.time_ms(now);
        let seconds = (PERIOD_MS + now_ms % PERIOD_MS) as f64 / 1e3;
        let recent = [(now_ms / PERIOD_MS).saturating_sub(1), now_ms / PERIOD_MS]
            .map(|number| self.counts.get(&number)?.queues.get(&queue));
        let rate = |count: fn(&Traffic) -> u32| {
            f64::from(recent.into_iter().flatten().map(count).sum::<u32>()) / seconds
        };
        Rates {
            published: rate(|it| it.published),
            delivered: rate(|it| it.delivered),
            redelivered: rate(|it| it.redelivered),
            acked: rate(|it| it.acked),
            left: rate(|it| it.left),
        }
    }
}

#[cfg(test)]
mod tests {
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
                .0
                .lock()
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
