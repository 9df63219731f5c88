//! The message counts and rates of one queue, or their sums over several.

use quorate_node::Broker;
use quorate_node::rates::Rates;
use quorate_node::types::{Partial, QueueCounts, QueueView};
use serde_json::{Value, json};

use super::answer::merged;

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

    /// Delayed and dead messages are left out: more workers would not get them. An unknown length is absent, as on RabbitMQ.
    pub(super) fn lengths(&self) -> Value {
        let messages = self.counts.ready + self.counts.leased;
        let lengths = json!({
            "messages": messages,
            "messages_ready": self.counts.ready,
            "messages_unacknowledged": self.counts.leased,
        });
        let marker = |partial: Partial| json!({ "partial": { "age_ms": partial.age_ms() } });
        match self.partial {
            None => lengths,
            Some(Partial::Incomplete) if messages == 0 => marker(Partial::Incomplete),
            Some(partial) => merged(lengths, marker(partial)),
        }
    }

    pub(super) fn message_stats(&self) -> Value {
        let (counts, rates, mut stats) = (&self.counts, &self.rates, Value::Null);
        for (name, total, rate) in [
            ("publish", counts.published, rates.published),
            ("ack", counts.acked, rates.acked),
            ("redeliver", counts.redelivered, rates.redelivered),
            // The state does not count deliveries. This lower bound never decreases.
            ("deliver_get", counts.acked + counts.redelivered, rates.delivered),
        ] {
            stats[name] = total.into();
            stats[format!("{name}_details")] = json!({ "rate": (rate * 10.0).round() / 10.0 });
        }
        stats
    }
}
