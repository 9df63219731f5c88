//! The rates and depths of the last 24 hours, for each queue and in total.
//!
//! A queue that was always empty takes no memory, an idle one about 450 bytes, and one that is busy all day about 4 KiB.
//! Beyond the budget, the queues with the least traffic lose their history. The total is never evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use quorate_core::QueueCounts;
use quorate_core::ids::{QueueId, ShardId, Timestamp};

use super::series::{Point, Range, Series, add_to};
use crate::shard::stats::rates::{PERIOD_MS, Traffic};

/// Enough for 10,000 queues that are busy all day.
const BYTES_MAX: usize = 48 << 20;
/// A small node spends at most one part in this many of its memory watermark.
const WATERMARK_SHARE: usize = 16;

/// One step of a history. Rates are averages over the step, in messages per second. Depths are those at its end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// The end of the step, in cluster time.
    pub at: Timestamp,
    /// Of messages that entered, left, were acked and were redelivered.
    pub rates: [f64; 4],
    /// Ready, delayed, leased and dead messages.
    pub depths: [u64; 4],
    /// The rate of messages that were dropped as unroutable. Only the total has it.
    pub unroutable: Option<f64>,
}

#[derive(Default)]
pub(crate) struct History {
    /// Includes deleted queues. It has a point in every step in which this node took a sample.
    total: Series,
    /// The messages that were dropped as unroutable, as its first kind of traffic.
    unroutable: Series,
    /// Has a point in every step in which the counts of that shard were not current.
    partial: BTreeMap<ShardId, Series>,
    queues: BTreeMap<QueueId, QueueHistory>,
    /// The sum of the depths recorded in the current period.
    depths: [u64; 4],
    /// The last period that has ended.
    pub(crate) period: u64,
    /// A queue without an entry has been empty and idle from this period on.
    complete_from: u64,
    /// Of `queues`.
    bytes: usize,
    bytes_max: usize,
}

#[derive(Default)]
struct QueueHistory {
    series: Series,
    depths: [u64; 4],
    /// Nothing is known of the periods before this one.
    first_period: u64,
    /// The last period in which the queue existed.
    last_period: u64,
    /// Its recent traffic, which decides what is evicted.
    weight: u64,
}

impl History {
    /// Sets the budget from the node's memory watermark.
    pub(crate) fn fit(&mut self, memory_max: usize) {
        self.bytes_max = BYTES_MAX.min(memory_max / WATERMARK_SHARE);
    }

    /// Call it for every queue, and then [`end_period`](Self::end_period).
    pub(crate) fn record(&mut self, period: u64, id: QueueId, traffic: &Traffic, counts: &QueueCounts) {
        let (traffic, depths) = (
            kept(traffic),
            [counts.ready, counts.delayed, counts.leased, counts.dead],
        );
        add_to(&mut self.depths, depths);
        let queue = match self.queues.get_mut(&id) {
            Some(queue) => queue,
            None if traffic == [0; 4] && depths == [0; 4] => return,
            None if self.bytes >= self.bytes_max => {
                self.complete_from = period + 1;
                return;
            }
            None => {
                let queue = self.queues.entry(id).or_default();
                queue.first_period = self.complete_from;
                self.bytes += queue.bytes();
                queue
            }
        };
        queue.last_period = period;
        self.bytes -= queue.bytes();
        if traffic != [0; 4] || depths != queue.depths {
            queue.series.record(
                period,
                Point {
                    periods: 1,
                    traffic,
                    depths,
                },
            );
            queue.depths = depths;
            queue.weight += traffic.iter().sum::<u64>();
        }
        if period.is_multiple_of(Range::Day.periods_per_step()) {
            queue.series.expire(period);
            // This halves it in about three hours.
            queue.weight -= queue.weight.div_ceil(16);
        }
        self.bytes += queue.bytes();
    }

    /// Call it before [`end_period`](Self::end_period).
    pub(crate) fn record_unroutable(&mut self, period: u64, messages: u32) {
        let point = Point {
            periods: 1,
            traffic: [messages.into(), 0, 0, 0],
            ..Point::default()
        };
        self.unroutable.record(period, point);
    }

    /// Records the total, and frees the history of deleted queues. `all` includes their traffic.
    pub(crate) fn end_period<'a>(&mut self, period: u64, all: impl Iterator<Item = &'a Traffic>) {
        let (mut traffic, depths) = ([0; 4], std::mem::take(&mut self.depths));
        all.for_each(|more| add_to(&mut traffic, kept(more)));
        self.total.record(
            period,
            Point {
                periods: 1,
                traffic,
                depths,
            },
        );
        self.period = period;
        self.queues.retain(|_, queue| queue.last_period == period);
        self.bytes = self.queues.values().map(QueueHistory::bytes).sum();
        if self.bytes >= self.bytes_max {
            self.evict();
        }
    }

    /// Makes the period a gap in every history that includes a queue of the shard.
    pub(crate) fn mark_partial(&mut self, period: u64, shard: ShardId) {
        let point = Point {
            periods: 1,
            ..Point::default()
        };
        self.partial
            .retain(|_, it| it.points(Range::Day, period).any(|it| it.periods > 0));
        self.partial.entry(shard).or_default().record(period, point);
    }

    /// Frees a tenth of the budget.
    fn evict(&mut self) {
        let mut by_weight: Vec<_> = self
            .queues
            .iter()
            .map(|(id, queue)| (queue.weight, *id))
            .collect();
        by_weight.sort_unstable();
        for (_, id) in by_weight {
            if self.bytes <= self.bytes_max / 10 * 9 {
                break;
            }
            self.bytes -= self.queues.remove(&id).map_or(0, |queue| queue.bytes());
        }
        self.complete_from = self.period + 1;
    }

    pub(crate) fn of_total(&self, range: Range) -> Vec<Sample> {
        let [mut all, unroutable] = [&self.total, &self.unroutable].map(|series| {
            let points = series.points(range, self.period).collect();
            self.samples(points, range, 0..=self.period, self.partial.keys())
        });
        for (sample, dropped) in all.iter_mut().zip(unroutable) {
            sample.unroutable = Some(dropped.rates[0]);
        }
        all
    }

    pub(crate) fn of_queue(&self, id: QueueId, range: Range, shards: &[ShardId]) -> Vec<Sample> {
        let mut points = zeros(range, self.period);
        self.add_queue(&mut points, id, range, self.period);
        let first = self
            .queues
            .get(&id)
            .map_or(self.complete_from, |queue| queue.first_period);
        self.samples(points, range, first..=self.period, shards)
    }

    pub(crate) fn add_queue(&self, sums: &mut [Point], id: QueueId, range: Range, period: u64) {
        let Some(queue) = self.queues.get(&id) else { return };
        for (sum, point) in sums.iter_mut().zip(queue.series.points(range, period)) {
            add_to(&mut sum.traffic, point.traffic);
            add_to(&mut sum.depths, point.depths);
        }
    }

    /// Converts the points of the steps up to the last of the periods. Steps that begin before the first are left out,
    /// and so are the gaps of these shards.
    pub(crate) fn samples<'a>(
        &self,
        points: Vec<Point>,
        range: Range,
        periods: RangeInclusive<u64>,
        shards: impl IntoIterator<Item = &'a ShardId>,
    ) -> Vec<Sample> {
        let (per_step, (first, last)) = (range.periods_per_step(), periods.into_inner());
        let steps = range.steps(last).zip(self.total.points(range, last)).zip(points);
        let marks = shards.into_iter().filter_map(|shard| self.partial.get(shard));
        let marks = marks.flat_map(|it| range.steps(last).zip(it.points(range, last)));
        let gaps = BTreeSet::from_iter(marks.filter_map(|(step, it)| (it.periods > 0).then_some(step)));
        let known = steps.filter(|((step, total), _)| {
            total.periods > 0 && step * per_step >= first && !gaps.contains(step)
        });
        let samples = known.map(|((step, total), point)| Sample {
            at: Timestamp(((step + 1) * per_step).min(last + 1) * PERIOD_MS),
            rates: point
                .traffic
                .map(|count| count as f64 * 1e3 / (total.periods * PERIOD_MS) as f64),
            depths: point.depths,
            unroutable: None,
        });
        samples.collect()
    }
}

impl QueueHistory {
    /// The nodes of a B-tree may be half empty.
    fn bytes(&self) -> usize {
        2 * size_of::<(QueueId, Self)>() + self.series.heap_bytes()
    }
}

fn kept(traffic: &Traffic) -> [u64; 4] {
    [
        traffic.published,
        traffic.left,
        traffic.acked,
        traffic.redelivered,
    ]
    .map(u64::from)
}

pub(crate) fn zeros(range: Range, period: u64) -> Vec<Point> {
    range.steps(period).map(|_| Point::default()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000 / PERIOD_MS;
    /// A midnight in 2027, so that step numbers have their real size.
    const START: u64 = 21_000 * DAY;

    fn history(memory_max: usize) -> History {
        let mut history = History::default();
        history.fit(memory_max);
        history
    }

    /// Each queue, numbered from 0, has a rate per second and a depth.
    fn run(history: &mut History, periods: std::ops::Range<u64>, queues: &[(u32, u64)]) {
        let traffic = |(rate, _): &(u32, u64)| Traffic {
            published: rate * 5,
            left: rate * 5,
            acked: rate * 5,
            ..Traffic::default()
        };
        let all: Vec<_> = queues.iter().map(traffic).collect();
        for period in periods {
            for ((id, &(_, ready)), traffic) in (0..).zip(queues).zip(&all) {
                let counts = QueueCounts {
                    ready,
                    ..QueueCounts::default()
                };
                history.record(START + period, QueueId(id), traffic, &counts);
            }
            history.end_period(START + period, all.iter());
            assert!(history.bytes <= history.bytes_max);
        }
    }

    fn values(samples: &[Sample]) -> Vec<(f64, u64)> {
        samples.iter().map(|it| (it.rates[0], it.depths[0])).collect()
    }

    #[test]
    fn every_range_is_full_after_a_day_and_ten_thousand_busy_queues_fit() {
        let mut history = history(usize::MAX);
        run(&mut history, 0..DAY + 1_001, &[(20, 5_000), (0, 7), (0, 0)]);
        for (range, count) in [(Range::TenMinutes, 61), (Range::Hour, 61), (Range::Day, 97)] {
            assert_eq!(values(&history.of_total(range)), vec![(20.0, 5_007); count]);
            for (id, expected) in [(0, (20.0, 5_000)), (1, (0.0, 7)), (2, (0.0, 0))] {
                assert_eq!(
                    values(&history.of_queue(QueueId(id), range, &[])),
                    vec![expected; count]
                );
            }
        }
        let bytes: Vec<_> = history.queues.values().map(QueueHistory::bytes).collect();
        assert!(
            bytes.len() == 2 && bytes[0] <= BYTES_MAX / 10_000 && bytes[1] <= 450,
            "{bytes:?}"
        );
    }

    #[test]
    fn an_outage_is_a_gap_and_a_deleted_queue_stays_in_the_total() {
        let mut history = history(usize::MAX);
        run(&mut history, 0..2, &[(4, 1)]);
        run(&mut history, 6..7, &[]);
        let samples = history.of_total(Range::TenMinutes);
        assert_eq!(values(&samples), [(4.0, 1), (0.0, 0)]);
        assert_eq!((samples[1].at.since(samples[0].at).0, history.bytes), (25_000, 0));
    }

    #[test]
    fn only_the_total_has_the_rate_of_unroutable_messages() {
        let mut history = history(usize::MAX);
        run(&mut history, 0..2, &[(4, 1)]);
        history.record_unroutable(START + 2, 30);
        run(&mut history, 2..6, &[(4, 1)]);
        let rates = |samples: Vec<Sample>| Vec::from_iter(samples.iter().map(|it| it.unroutable));
        assert_eq!(
            rates(history.of_total(Range::TenMinutes)),
            [0.0, 3.0, 0.0].map(Some)
        );
        assert_eq!(
            rates(history.of_queue(QueueId(0), Range::TenMinutes, &[])),
            [None; 3]
        );
    }

    #[test]
    fn the_outage_of_a_shard_is_a_gap_for_its_queues_and_the_total() {
        let mut history = history(usize::MAX);
        run(&mut history, 0..6, &[(4, 1)]);
        history.mark_partial(START + 3, ShardId(1));
        let count = |shard| {
            history
                .of_queue(QueueId(0), Range::TenMinutes, &[ShardId(shard)])
                .len()
        };
        let total = history.of_total(Range::TenMinutes).len();
        assert_eq!((count(2), count(1), total), (3, 2, 2));
    }

    #[test]
    fn beyond_the_budget_quiet_queues_have_a_shorter_history_and_no_false_zeros() {
        let mut history = history(WATERMARK_SHARE * 10_000);
        let queues: Vec<_> = (1..=20).map(|rate| (rate, 1)).collect();
        run(&mut history, 0..120, &queues);
        let of = |id| values(&history.of_queue(QueueId(id), Range::TenMinutes, &[]));
        assert_eq!(of(19), [(20.0, 1); 60]);
        assert!(of(0).len() < 60 && of(0).iter().all(|it| *it == (1.0, 1)));
        assert_eq!(values(&history.of_total(Range::TenMinutes)), [(210.0, 20); 60]);
    }
}
