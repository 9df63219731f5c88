//! What is read of one partition: the counts, rates and findings of its queues and exchanges.

use std::collections::BTreeMap;

use quorate_core::browse::Obstacle;
use quorate_core::ids::{ExchangeName, QueueId, QueueName, ShardId};
use quorate_core::{Oldest, QueueCounts};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Requester;
use crate::common::error::BrokerError;
use crate::groups::wire::Encoding;
use crate::shard::stats::{Dropped, PAGE_SIZE, PeriodTraffic, QueueFinding, Rates};

/// What to read of a shard.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Scope {
    /// These queues.
    Queues(Vec<QueueName>),
    /// All exchanges.
    Exchanges,
    /// All queues and exchanges, and the findings.
    All,
}

/// What was read of a shard.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ShardSummary {
    pub(crate) queues: BTreeMap<QueueId, QueueSummary>,
    pub(crate) exchanges: BTreeMap<ExchangeName, ExchangeSummary>,
    pub(crate) findings: Vec<QueueFinding>,
    /// The last period of the meter that has ended, and its traffic.
    pub(crate) period: u64,
    pub(crate) traffic: PeriodTraffic,
    /// What the exchanges have dropped lately.
    pub(crate) unroutable: Vec<Dropped>,
    /// It includes a read of all queues.
    #[serde(skip)]
    pub(crate) is_complete: bool,
    /// The last read has failed.
    #[serde(skip)]
    pub(crate) is_outdated: bool,
}

/// Every node reads one for each placed queue in each period, so empty fields are left out.
#[derive(Serialize, Deserialize)]
pub(crate) struct QueueSummary {
    /// The log index of the read. Concurrent reads may arrive in any order.
    pub(crate) index: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) counts: QueueCounts,
    /// The count of replaced messages, which the encoding of `counts` leaves out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) replaced: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) oldest: Oldest,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) active_consumer: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) free_consumers: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) reached_limits: Vec<Obstacle>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) rates: Rates,
    /// On the node that asked.
    #[serde(skip, default = "Instant::now")]
    pub(crate) read_at: Instant,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The messages that an exchange has routed in one shard.
#[derive(Serialize, Deserialize)]
pub(crate) struct ExchangeSummary {
    pub(crate) received: u64,
    pub(crate) unroutable: u64,
    pub(crate) duplicates: u64,
}

impl Requester {
    /// Reads a shard.
    pub(crate) async fn read_summary(
        &self,
        shard: ShardId,
        scope: Scope,
    ) -> Result<ShardSummary, BrokerError> {
        let mut summary = match self.groups().encoding() {
            Encoding::Named => self.query_summary(shard, scope).await?,
            Encoding::Positional => self.read_floor_summary(shard, scope).await?,
        };
        for queue in summary.queues.values_mut() {
            queue.counts.replaced = queue.replaced;
        }
        Ok(summary)
    }

    /// Reads the shard that its member leads.
    pub(super) async fn summarize(&self, scope: &Scope) -> Result<ShardSummary, BrokerError> {
        let (meter, mut summary) = (&self.shard().observers.meter, ShardSummary::default());
        let names = self.member.read_state(|state| match scope {
            Scope::Queues(names) => names.clone(),
            Scope::Exchanges => Vec::new(),
            Scope::All => state.probes(None).map(|queue| queue.name().clone()).collect(),
        });
        for page in names.await?.chunks(PAGE_SIZE) {
            self.consensus().with_state(|state| {
                for queue in page.iter().filter_map(|name| state.queue(name)) {
                    let read = QueueSummary {
                        index: state.index(),
                        counts: queue.counts,
                        replaced: queue.counts.replaced,
                        oldest: queue.oldest,
                        active_consumer: queue.active_consumer,
                        free_consumers: state.demand(&queue.name).unwrap_or_default().consumers,
                        reached_limits: state
                            .probe(&queue.name)
                            .into_iter()
                            .flat_map(quorate_core::QueueProbe::reached_limits)
                            .collect(),
                        rates: meter.rates(queue.id),
                        read_at: Instant::now(),
                    };
                    summary.queues.insert(queue.id, read);
                }
            });
            tokio::task::yield_now().await;
        }
        if !matches!(scope, Scope::Queues(_)) {
            let exchanges = self
                .consensus()
                .with_state(|state| state.exchange_counts(None, usize::MAX));
            let counts = exchanges.into_iter().map(|exchange| {
                let counts = ExchangeSummary {
                    received: exchange.received,
                    unroutable: exchange.unroutable,
                    duplicates: exchange.duplicates,
                };
                (exchange.name, counts)
            });
            summary.exchanges = counts.collect();
        }
        if matches!(scope, Scope::All) {
            summary.findings = self.shard().survey().await;
            (summary.period, summary.traffic) = meter.last_period();
            summary.unroutable = self.shard().observers.unroutable.current(meter.now());
        }
        Ok(summary)
    }
}

pub(crate) fn stored(counts: &QueueCounts) -> u64 {
    counts.ready + counts.delayed + counts.leased + counts.dead
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_of_a_queue_sends_only_what_is_not_empty() {
        let mut summary = QueueSummary {
            index: 7,
            counts: QueueCounts::default(),
            replaced: 0,
            oldest: Oldest::default(),
            active_consumer: None,
            free_consumers: 0,
            reached_limits: Vec::new(),
            rates: Rates::default(),
            read_at: Instant::now(),
        };
        assert_eq!(Encoding::Named.encode(&summary), b"\x81\xa5index\x07"[..]);

        (summary.counts.ready, summary.free_consumers) = (3, 2);
        let read: QueueSummary = Encoding::Named.decode(&Encoding::Named.encode(&summary)).unwrap();
        assert_eq!(
            (read.counts, read.free_consumers, read.rates),
            (summary.counts, 2, Rates::default())
        );
    }
}
