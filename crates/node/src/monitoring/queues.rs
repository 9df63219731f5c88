//! The findings and the history of the queues of all Raft groups.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_core::QueueProbe;
use quorate_core::access::Role;
use quorate_core::ids::QueueName;
use quorate_core::outcome::Rejection;

use crate::access::{Action, is_secret};
use crate::broker::Broker;
use crate::common::error::BrokerError;
use crate::shard::stats::{PAGE_SIZE, QueueFinding, Range, Sample, zeros};

/// The findings for the queues of all vhosts that the caller may see: by severity, and then the most messages first.
/// Any node serves it, after it has caught up with the leader.
pub async fn findings(broker: &Broker) -> Result<Vec<QueueFinding>, BrokerError> {
    broker.root().check_not_diverged()?;
    broker.root().catch_up().await?;
    let rights = broker.rights()?;
    Box::pin(broker.services().summaries.read_all_shards()).await;
    let mut findings = with_partitions(broker, broker.root().survey().await);
    findings.retain(|finding| rights.allows(Action::Inspect, &finding.queue));
    Ok(findings)
}

/// Adds the findings of the shards and of named readers, as last read, to those of the root, and sorts them.
pub(crate) fn with_partitions(broker: &Broker, mut findings: Vec<QueueFinding>) -> Vec<QueueFinding> {
    let mut parts: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for finding in broker.services().summaries.findings_of_partitions() {
        parts.entry(finding.queue.clone()).or_default().push(finding);
    }
    let mut join = |queue: QueueProbe<'_>| {
        if queue.settings().placement.is_some() {
            let (mut counts, mut rates) = Default::default();
            broker
                .services()
                .summaries
                .add_partition_counts(queue.id(), &mut counts);
            broker
                .services()
                .summaries
                .add_partition_rates(queue.id(), &mut rates);
            let parts = parts.remove(queue.name()).unwrap_or_default();
            findings.extend(QueueFinding::joined(queue, parts, &counts, &rates));
        }
    };
    let mut after = None;
    while broker.groups().has_placements() && broker.root().probe_page(&mut after, &mut join) {}
    findings.extend(broker.services().readers.findings());
    let silent = BTreeSet::from_iter(broker.services().summaries.shards_without_current_read());
    for finding in findings.iter_mut().filter(|_| !silent.is_empty()) {
        let shards = broker.groups().shards_of_queue(&finding.queue);
        finding.is_partial = shards.iter().any(|shard| silent.contains(shard));
    }
    findings.retain(|finding| !is_secret(finding.queue.as_str()));
    findings.sort_by_key(|finding| (finding.kind, Reverse(finding.messages)));
    findings
}

/// This node's history of a queue, or the sum over the queues that the caller may see. Oldest first, and without the
/// steps in which the node took no sample or could not read a shard of those queues. It needs no leader.
pub async fn history(
    broker: &Broker,
    queue: Option<&QueueName>,
    range: Range,
) -> Result<Vec<Sample>, BrokerError> {
    broker.root().refresh().await;
    let (rights, history) = (broker.rights()?, &broker.root().observers.history);
    if let Some(name) = queue {
        rights.check(Action::Inspect, name)?;
        let id = broker
            .root()
            .consensus
            .with_state(|state| state.queue_named(name));
        let id = id.ok_or_else(|| Rejection::QueueNotFound(name.clone()))?;
        let shards = broker.groups().shards_of_queue(name);
        return Ok(history.lock().of_queue(id, range, &shards));
    }
    if rights.has_role(Role::Monitor) {
        return Ok(history.lock().of_total(range));
    }
    let mut queues = Vec::new();
    broker
        .root()
        .probe_queues(|queue: QueueProbe<'_>| queues.push((queue.id(), queue.name().clone())))
        .await;
    let period = history.lock().period;
    let (mut sums, mut shards) = (zeros(range, period), BTreeSet::new());
    for page in queues.chunks(PAGE_SIZE) {
        for (id, name) in page
            .iter()
            .filter(|(_, name)| rights.allows(Action::Inspect, name))
        {
            shards.extend(broker.groups().shards_of_queue(name));
            history.lock().add_queue(&mut sums, *id, range, period);
        }
        tokio::task::yield_now().await;
    }
    Ok(history.lock().samples(sums, range, 0..=period, &shards))
}

/// Records the history after each period of the meter.
pub(crate) async fn record_history(broker: Broker, memory_max: usize) {
    let (history, mut period) = (&broker.root().observers.history, 0);
    history.lock().fit(memory_max);
    loop {
        let mut traffic = broker.root().next_period(&mut period).await;
        if broker.groups().is_draining() {
            continue;
        }
        for shard in broker.services().summaries.shards_without_current_read() {
            history.lock().mark_partial(period, shard);
        }
        broker
            .services()
            .summaries
            .add_partition_traffic(period, &mut traffic);
        let record = |queue: QueueProbe<'_>| {
            let mut counts = queue.counts();
            broker
                .services()
                .summaries
                .add_partition_counts(queue.id(), &mut counts);
            // The depths are those of backlogs.
            if queue.settings().is_stream() {
                counts.ready = 0;
            }
            let traffic = traffic.queues.get(&queue.id()).copied().unwrap_or_default();
            history.lock().record(period, queue.id(), &traffic, &counts);
        };
        broker.root().probe_queues(record).await;
        history.lock().record_unroutable(period, traffic.unroutable);
        history.lock().end_period(period, traffic.queues.values());
    }
}
