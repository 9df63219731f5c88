//! The message counts and rates of one queue, or their sums over several.
//!
//! Some are in the replicated state. The others are [counted](quorate_node::activity) by each node since it started.

use quorate_node::Broker;
use quorate_node::activity::{Count, Counted};
use quorate_node::rates::Rates;
use quorate_node::types::{Partial, QueueCounts, QueueView};
use serde_json::{Value, json};

use super::answer::merged;

/// The ways in which a message is passed to an AMQP client.
const DELIVERIES: [(&str, Count); 4] = [
    ("deliver", Count::Delivered),
    ("deliver_no_ack", Count::DeliveredNoAck),
    ("get", Count::Got),
    ("get_no_ack", Count::GotNoAck),
];

#[derive(Default)]
pub(super) struct Stats {
    pub(super) queues: u64,
    pub(super) counts: QueueCounts,
    rates: Rates,
    partial: Option<Partial>,
}

impl Stats {
    pub(super) fn add(&mut self, broker: &Broker, queue: &QueueView) {
        self.queues += 1;
        self.partial = self.partial.max(queue.partial);
        self.counts.add(&queue.counts);
        self.rates.add(&broker.rates(queue));
    }

    pub(super) fn json(&self) -> Value {
        merged(self.lengths(), json!({ "message_stats": self.message_stats() }))
    }

    /// Dead messages are left out. An unknown length is absent, as on RabbitMQ.
    pub(super) fn lengths(&self) -> Value {
        let messages = self.counts.ready + self.counts.leased + self.counts.delayed;
        let lengths = json!({
            "messages": messages,
            "messages_ready": self.counts.ready,
            "messages_unacknowledged": self.counts.leased,
            "messages_delayed": self.counts.delayed,
        });
        let marker = |partial: Partial| json!({ "partial": { "age_ms": partial.age_ms() } });
        match self.partial {
            None => merged(
                lengths,
                json!({ "messages_details": details(self.rates.published - self.rates.left) }),
            ),
            Some(Partial::Incomplete) if messages == 0 => marker(Partial::Incomplete),
            Some(partial) => merged(lengths, marker(partial)),
        }
    }

    /// While a partition does not answer, a rate of 0 is unknown and absent, and so is a total of 0 that leaves it out.
    pub(super) fn message_stats(&self) -> Value {
        let (counts, rates, mut stats) = (&self.counts, &self.rates, json!({}));
        for (name, total, rate) in [
            ("publish", counts.published, rates.published),
            ("ack", counts.acked, rates.acked),
            ("redeliver", counts.redelivered, rates.redelivered),
            // The state does not count deliveries. This lower bound never decreases.
            ("deliver_get", counts.acked + counts.redelivered, rates.delivered),
        ] {
            if total > 0 || self.partial != Some(Partial::Incomplete) {
                stats[name] = total.into();
            }
            if rate > 0.0 || self.partial.is_none() {
                stats[format!("{name}_details")] = details(rate);
            }
        }
        stats
    }
}

/// Adds the deliveries to AMQP clients to `message_stats`.
pub(super) fn with_deliveries(stats: Value, counted: &Counted) -> Value {
    let mut stats = merged(stats, fields(counted, &DELIVERIES));
    raise(
        &mut stats,
        "deliver_get",
        DELIVERIES.iter().map(|(_, count)| counted.total(*count)).sum(),
    );
    merged(stats, fields(counted, &[("get_empty", Count::GotEmpty)]))
}

/// Each count under its name, with its rate.
pub(super) fn fields(counted: &Counted, names: &[(&str, Count)]) -> Value {
    let mut fields = json!({});
    for &(name, count) in names {
        fields[name] = counted.total(count).into();
        fields[format!("{name}_details")] = details(counted.rate(count));
    }
    fields
}

/// Keeps the greater of two lower bounds of a total.
pub(super) fn raise(stats: &mut Value, name: &str, bound: u64) {
    if stats[name].as_u64().unwrap_or(0) < bound {
        stats[name] = bound.into();
    }
}

pub(super) fn details(rate: f64) -> Value {
    // The addition turns -0.0 into 0.0.
    json!({ "rate": (rate * 10.0).round() / 10.0 + 0.0 })
}
