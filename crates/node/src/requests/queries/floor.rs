//! The summary of a shard as release 0.6.0 sends it. It serves the rolling upgrade, and goes when the floor of machine
//! versions rises.

use std::collections::BTreeMap;

use quorate_core::browse::Obstacle;
use quorate_core::ids::{ExchangeName, QueueId, ShardId};
use quorate_core::{Oldest, QueueCounts};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::common::error::BrokerError;
use crate::requests::Requester;
use crate::requests::summary::{ExchangeSummary, QueueSummary, Scope, ShardSummary};
use crate::shard::stats::{PeriodTraffic, QueueFinding, Rates, Traffic};

/// The key under which the traffic has the unroutable messages, as `delivered`.
const UNROUTABLE: QueueId = QueueId(u64::MAX);

#[derive(Serialize, Deserialize)]
pub(crate) struct Summary {
    queues: BTreeMap<QueueId, Queue>,
    exchanges: BTreeMap<ExchangeName, ExchangeSummary>,
    findings: Vec<QueueFinding>,
    period: u64,
    traffic: BTreeMap<QueueId, Traffic>,
}

#[derive(Serialize, Deserialize)]
struct Queue {
    index: u64,
    counts: QueueCounts,
    oldest: Oldest,
    active_consumer: Option<String>,
    free_consumers: u64,
    reached_limits: Vec<Obstacle>,
    rates: Rates,
}

impl Requester {
    /// Puts a summary together from the two queries that the last release has for it.
    pub(crate) async fn read_floor_summary(
        &self,
        shard: ShardId,
        scope: Scope,
    ) -> Result<ShardSummary, BrokerError> {
        let unroutable = match scope {
            Scope::All => self.query_floor_unroutable(shard).await?,
            Scope::Queues(_) | Scope::Exchanges => Vec::new(),
        };
        let (summary, replaced) = self.query_floor_summary_and_replaced(shard, scope).await?;
        Ok(ShardSummary {
            unroutable,
            ..summary.into_current(&replaced)
        })
    }
}

/// A summary, and its counts of replaced messages that are not 0.
pub(super) fn with_replaced(summary: ShardSummary) -> (Summary, BTreeMap<QueueId, u64>) {
    let replaced = summary.queues.iter().map(|(id, queue)| (*id, queue.replaced));
    let replaced = replaced.filter(|(_, count)| *count > 0).collect();
    (summary.into(), replaced)
}

impl From<ShardSummary> for Summary {
    fn from(summary: ShardSummary) -> Self {
        let queues = summary.queues.into_iter().map(|(id, queue)| {
            let queue = Queue {
                index: queue.index,
                counts: queue.counts,
                oldest: queue.oldest,
                active_consumer: queue.active_consumer,
                free_consumers: queue.free_consumers,
                reached_limits: queue.reached_limits,
                rates: queue.rates,
            };
            (id, queue)
        });
        let mut traffic = summary.traffic.queues;
        traffic.entry(UNROUTABLE).or_default().delivered = summary.traffic.unroutable;
        Self {
            queues: queues.collect(),
            exchanges: summary.exchanges,
            findings: summary.findings,
            period: summary.period,
            traffic,
        }
    }
}

impl Summary {
    fn into_current(mut self, replaced: &BTreeMap<QueueId, u64>) -> ShardSummary {
        let queues = self.queues.into_iter().map(|(id, queue)| {
            let queue = QueueSummary {
                index: queue.index,
                counts: queue.counts,
                replaced: replaced.get(&id).copied().unwrap_or(0),
                oldest: queue.oldest,
                active_consumer: queue.active_consumer,
                free_consumers: queue.free_consumers,
                reached_limits: queue.reached_limits,
                rates: queue.rates,
                read_at: Instant::now(),
            };
            (id, queue)
        });
        let unroutable = self
            .traffic
            .remove(&UNROUTABLE)
            .map_or(0, |traffic| traffic.delivered);
        ShardSummary {
            queues: queues.collect(),
            exchanges: self.exchanges,
            findings: self.findings,
            period: self.period,
            traffic: PeriodTraffic {
                queues: self.traffic,
                unroutable,
            },
            ..ShardSummary::default()
        }
    }
}
