//! Metrics of a node, its queues and its schedules.
//!
//! [`METRICS`] is the only table of names, kinds and help texts; a test checks that `docs/metrics.md` matches
//! it. Values come from four sources: the kernel; the status of consensus and storage; the replicated state,
//! which is equal on all nodes at one index, so its counters survive restarts and failover; and the events
//! that this process applies (`flow`: histograms, and counters that restart at zero with the process).
//!
//! A scrape copies queues from the state one page at a time, so it holds the state's lock only briefly. Only
//! the first `metrics_queues_max` queues by name have their own series, and `quorate_queues_without_series` counts
//! the rest. Exchanges and schedules have the same limit.

mod node;
mod queues;
mod schedules;
mod shards;
mod share;
mod table;
#[cfg(test)]
mod tests;

pub use self::share::Share;
pub use self::table::METRICS;
use crate::broker::Broker;
pub use crate::net::Usage;
pub use crate::shard::stats::histogram::Histogram;

/// How a metric behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Goes up and down.
    Gauge,
    /// Only grows, except when it is reset to zero.
    Counter,
    /// Counts values in buckets.
    Histogram,
}

/// One line of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct Metric {
    /// Prometheus name, with unit.
    pub name: &'static str,
    /// How it behaves.
    pub kind: Kind,
    /// One line of help text.
    pub help: &'static str,
}

/// A metric with its values.
#[derive(Clone, Debug)]
pub struct Family {
    /// The metric.
    pub metric: &'static Metric,
    /// One sample per label set.
    pub samples: Vec<Sample>,
}

/// One value of a metric.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Names and values.
    pub labels: Vec<(&'static str, String)>,
    /// The value.
    pub value: Value,
}

/// The value of a sample.
#[derive(Clone, Debug)]
pub enum Value {
    /// Of a gauge or a counter.
    Number(f64),
    /// Of a histogram.
    Histogram(Histogram),
}

/// Families under construction, in the order of the table.
struct Families(Vec<Family>);

impl Families {
    fn new() -> Self {
        let family = |metric| Family {
            metric,
            samples: Vec::new(),
        };
        Self(METRICS.iter().copied().map(family).collect())
    }

    fn number(&mut self, metric: &'static Metric, labels: &[(&'static str, &str)], value: f64) {
        self.put(metric, labels, Value::Number(value));
    }

    /// Counts and sizes; beyond 2^53 the last digits are lost.
    fn count(&mut self, metric: &'static Metric, labels: &[(&'static str, &str)], value: u64) {
        self.number(metric, labels, value as f64);
    }

    fn histogram(&mut self, metric: &'static Metric, labels: &[(&'static str, &str)], value: Histogram) {
        self.put(metric, labels, Value::Histogram(value));
    }

    fn put(&mut self, metric: &'static Metric, labels: &[(&'static str, &str)], value: Value) {
        let labels = labels
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect();
        let place = self
            .0
            .binary_search_by_key(&metric.name, |family| family.metric.name);
        let family = place.expect("every metric is in the table, which is sorted");
        self.0[family].samples.push(Sample { labels, value });
    }
}

/// All metrics that have a value, sorted by name. Iterates over all queues in pages, so do not call it
/// from an async task.
#[must_use]
pub fn collect(broker: &Broker) -> Vec<Family> {
    let mut families = Families::new();
    node::collect(broker, &mut families);
    node::collect_process(&mut families);
    queues::collect(broker, &mut families);
    schedules::collect(broker, &mut families);
    shards::collect(broker, &mut families);
    families.0.retain(|family| !family.samples.is_empty());
    families.0
}
