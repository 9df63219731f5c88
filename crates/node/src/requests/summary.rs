//! What is read of one partition: the counts, rates and findings of its queues and exchanges.

use std::collections::BTreeMap;

use quorate_core::browse::Obstacle;
use quorate_core::ids::{ExchangeName, QueueId, QueueName, ShardId};
use quorate_core::{MachineVersion, Oldest, QueueCounts};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Requester;
use crate::common::error::BrokerError;
use crate::shard::stats::{Dropped, PAGE_SIZE, QueueFinding, Rates, Traffic};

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
    /// Received, unroutable and duplicate messages.
    pub(crate) exchanges: BTreeMap<ExchangeName, [u64; 3]>,
    pub(crate) findings: Vec<QueueFinding>,
    /// The last period of the meter that has ended, and its traffic.
    pub(crate) period: u64,
    pub(crate) traffic: BTreeMap<QueueId, Traffic>,
    /// From a query of its own, which release 0.3.0 does not have.
    #[serde(skip)]
    pub(crate) unroutable: Vec<Dropped>,
    /// It includes a read of all queues.
    #[serde(skip)]
    pub(crate) is_complete: bool,
    /// The last read has failed.
    #[serde(skip)]
    pub(crate) is_outdated: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct QueueSummary {
    /// The log index of the read. Concurrent reads may arrive in any order.
    pub(crate) index: u64,
    pub(crate) counts: QueueCounts,
    pub(crate) oldest: Oldest,
    pub(crate) active_consumer: Option<String>,
    pub(crate) free_consumers: u64,
    pub(crate) reached_limits: Vec<Obstacle>,
    pub(crate) rates: Rates,
    /// On the node that asked.
    #[serde(skip, default = "Instant::now")]
    pub(crate) read_at: Instant,
}

impl Requester {
    /// Reads a shard, with the counts that release 0.5.0 does not send.
    pub(crate) async fn read_summary(
        &self,
        shard: ShardId,
        scope: Scope,
    ) -> Result<ShardSummary, BrokerError> {
        let (mut summary, replaced) = self.query_summary_and_replaced(shard, scope).await?;
        for (id, queue) in &mut summary.queues {
            queue.counts.replaced = replaced.get(id).copied().unwrap_or(0);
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
            let counts = exchanges
                .into_iter()
                .map(|it| (it.name, [it.received, it.unroutable, it.duplicates]));
            summary.exchanges = counts.collect();
        }
        if matches!(scope, Scope::All) {
            summary.findings = self.shard().survey().await;
            (summary.period, summary.traffic) = meter.last_period();
        }
        Ok(summary)
    }
}

pub(crate) fn stored(counts: &QueueCounts) -> u64 {
    counts.ready + counts.delayed + counts.leased + counts.dead
}
