//! Metrics of queues and exchanges, individually and in total.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::browse::Obstacle;
use quorate_core::ids::{QueueId, QueueName, Timestamp};
use quorate_core::{Demand, QueueCounts, QueueProbe, QueueView};

use super::node::seconds;
use super::{Families, table as metric};
use crate::access::is_secret;
use crate::broker::Broker;
use crate::shard::stats::flow::{Copied, Counts, ENTRIES, RETURNS};
use crate::shard::stats::usage::{is_temporary, only_forwards};

/// Queues or schedules read per lock of the state.
pub(super) const PAGE: usize = 256;

pub(super) fn collect(broker: &Broker, families: &mut Families) {
    totals(broker, families);
    exchanges(broker, families);
    let flagged = findings(broker, families);
    losses(broker, families);
    let Copied {
        mut queues,
        mut others,
    } = broker.root().observers.flow.copy();
    let now = broker.cluster_time();
    for replica in broker.groups().replicas() {
        let copied = replica.shard().observers.flow.copy();
        replica
            .shard()
            .observers
            .flow
            .forget(&gone(broker, &copied.queues));
        others.add(&copied.others);
        for (id, (name, counts)) in copied.queues {
            queues
                .entry(id)
                .or_insert((name, Counts::default()))
                .1
                .add(&counts);
        }
    }
    for (mut queue, mut demand, mut reached) in listed(broker) {
        if queue.settings.placement.is_some() {
            broker.services().summaries.add_partitions(&mut queue);
            (demand.consumers, reached) = broker.services().summaries.demand_of_partitions(queue.id);
        }
        state(&queue, demand, now, families);
        limits(&queue, &reached, families);
        if queue.settings.is_stream() {
            readers(broker, &queue, families);
        }
        let counts = queues.remove(&queue.id).map_or_default(|(_, counts)| counts);
        flow(&queue_labels(&queue.name), &counts, families);
        if !flagged.contains(&queue.name) && needs_no_consumer(&queue, &counts) {
            families.count(metric::QUEUE_NEEDS_NO_CONSUMER, &queue_labels(&queue.name), 1);
        }
    }
    // The remaining counts belong to queues without their own series, or to deleted queues.
    let gone = gone(broker, &queues);
    broker.root().observers.flow.forget(&gone);
    gone.iter().for_each(|id| drop(queues.remove(id)));
    queues.values().for_each(|(_, counts)| others.add(counts));
    if others != Counts::default() {
        // No queue has this name.
        flow(&[("queue", "")], &others, families);
    }
}

pub(super) type Label<'a> = (&'static str, &'a str);

fn queue_labels(name: &QueueName) -> Vec<Label<'_>> {
    in_vhost(("queue", name.as_str()), name.vhost())
}

/// The series of the default vhost have no label for it.
pub(super) fn in_vhost<'a>(name: Label<'a>, vhost: &'a str) -> Vec<Label<'a>> {
    std::iter::once(name)
        .chain((vhost != "/").then_some(("vhost", vhost)))
        .collect()
}

pub(super) fn with<'a>(labels: &[Label<'a>], more: Label<'a>) -> Vec<Label<'a>> {
    [labels, &[more]].concat()
}

/// The queues that have series of their own, each with the limits that it has reached.
fn listed(broker: &Broker) -> impl Iterator<Item = (QueueView, Demand, Vec<Obstacle>)> + '_ {
    let mut left = broker.limits().metrics_queues_max;
    let mut after: Option<QueueName> = None;
    let pages = std::iter::from_fn(move || {
        let page = broker.root().consensus.with_state(|state| {
            let queues = state.queues(after.as_ref(), PAGE.min(left));
            let complete = |(queue, probe): (QueueView, QueueProbe<'_>)| {
                let demand = state.demand(&queue.name).unwrap_or_default();
                (queue, demand, probe.reached_limits().collect())
            };
            let queues = queues.into_iter().zip(state.probes(after.as_ref()));
            queues.map(complete).collect::<Vec<_>>()
        });
        left -= page.len();
        after = Some(page.last()?.0.name.clone());
        Some(page)
    });
    pages
        .flatten()
        .filter(|(queue, ..)| !is_secret(queue.name.as_str()))
}

/// Those of `queues` that were deleted.
fn gone(broker: &Broker, queues: &BTreeMap<QueueId, (QueueName, Counts)>) -> Vec<QueueId> {
    let all: Vec<_> = queues.iter().map(|(id, (name, _))| (*id, name)).collect();
    let gone = all.chunks(PAGE).flat_map(|page| {
        broker.root().consensus.with_state(|state| {
            let gone = page
                .iter()
                .filter(|(id, name)| state.queue_named(name) != Some(*id));
            gone.map(|(id, _)| *id).collect::<Vec<_>>()
        })
    });
    gone.collect()
}

fn totals(broker: &Broker, families: &mut Families) {
    let mut totals = broker
        .root()
        .consensus
        .with_state(quorate_core::StateMachine::totals);
    broker
        .services()
        .summaries
        .add_all_partition_counts(&mut totals.counts);
    families.count(metric::QUEUES, &[], totals.queues);
    families.count(
        metric::QUEUES_WITHOUT,
        &[],
        totals
            .queues
            .saturating_sub(broker.limits().metrics_queues_max as u64),
    );
    families.count(metric::EXCHANGES, &[], totals.exchanges);
    families.count(metric::BINDINGS, &[], totals.bindings);
    families.count(metric::SESSIONS, &[], totals.sessions);
    families.count(metric::WAITING_LEASES, &[], totals.waiters);
    if !broker.services().summaries.has_read_all_shards() {
        return;
    }
    totals.counts.ready -= totals.streamed;
    let mut leave_out = |queue: QueueProbe<'_>| {
        if queue.settings().is_stream() && queue.settings().placement.is_some() {
            let mut counts = QueueCounts::default();
            broker
                .services()
                .summaries
                .add_partition_counts(queue.id(), &mut counts);
            totals.counts.ready = totals.counts.ready.saturating_sub(counts.ready);
        }
    };
    let mut after = None;
    while broker.groups().has_placements() && broker.root().probe_page(&mut after, &mut leave_out) {}
    families.count(metric::MESSAGE_BYTES, &[], totals.counts.bytes);
    for (state, count) in by_state(&totals.counts) {
        families.count(metric::MESSAGES, &[("state", state)], count);
    }
}

/// Metrics of the first exchanges by name, with the same limit as for queues.
fn exchanges(broker: &Broker, families: &mut Families) {
    let counts = broker
        .root()
        .consensus
        .with_state(|state| state.exchange_counts(None, broker.limits().metrics_queues_max));
    for mut exchange in counts {
        broker.services().summaries.add_exchange_counts(
            &exchange.name,
            [
                &mut exchange.received,
                &mut exchange.unroutable,
                &mut exchange.duplicates,
            ],
        );
        let labels = in_vhost(("exchange", exchange.name.as_str()), exchange.name.vhost());
        families.count(metric::EXCHANGE_RECEIVED, &labels, exchange.received);
        families.count(metric::EXCHANGE_UNROUTABLE, &labels, exchange.unroutable);
        families.count(metric::EXCHANGE_DUPLICATES, &labels, exchange.duplicates);
    }
}

/// The most severe findings, also of queues that have no other series. Returns the queues that have any.
fn findings(broker: &Broker, families: &mut Families) -> BTreeSet<QueueName> {
    let findings = crate::monitoring::with_partitions(broker, broker.root().survey_blocking());
    for finding in findings.iter().take(broker.limits().metrics_queues_max) {
        let labels = with(&queue_labels(&finding.queue), ("kind", finding.kind.name()));
        families.count(metric::QUEUE_FINDING, &labels, 1);
    }
    findings.into_iter().map(|finding| finding.queue).collect()
}

/// The findings of exchanges and schedules, with that limit for each kind.
fn losses(broker: &Broker, families: &mut Families) {
    let losses = crate::monitoring::all_losses(broker);
    let kinds = losses.chunk_by(|one, next| one.kind == next.kind);
    for loss in kinds.flat_map(|kind| kind.iter().take(broker.limits().metrics_queues_max)) {
        let exchange = loss
            .exchange()
            .map(|name| (metric::EXCHANGE_FINDING, ("exchange", name)));
        let schedule = loss
            .schedule()
            .map(|name| (metric::SCHEDULE_FINDING, ("schedule", name)));
        if let Some((metric, name)) = exchange.or(schedule) {
            let labels = with(&in_vhost(name, &loss.vhost), ("kind", loss.kind.name()));
            families.count(metric, &labels, 1);
        }
    }
}

/// Of a queue without a finding. One that only forwards has a finding while it holds messages that do not expire.
fn needs_no_consumer(queue: &QueueView, flow: &Counts) -> bool {
    // A worker that has rejected everything has acked nothing.
    let leased = flow.to_lease.to_histogram().counts.iter().sum();
    let counts = QueueCounts {
        acked: queue.counts.acked.max(leased),
        ..queue.counts
    };
    let is_delay_queue = counts.published > 0 && only_forwards(&queue.settings, &counts);
    is_delay_queue || counts.consumers == 0 && is_temporary(&queue.settings)
}

fn by_state(counts: &QueueCounts) -> [(&'static str, u64); 4] {
    [
        ("ready", counts.ready),
        ("delayed", counts.delayed),
        ("leased", counts.leased),
        ("dead", counts.dead),
    ]
}

/// A queue's metrics from the replicated state.
fn state(queue: &QueueView, demand: Demand, now: Timestamp, families: &mut Families) {
    let (counts, labels) = (&queue.counts, queue_labels(&queue.name));
    families.count(metric::QUEUE_PAUSED, &labels, u64::from(queue.paused));
    families.count(metric::QUEUE_CONSUMERS, &labels, counts.consumers);
    if let Some(partial) = queue.partial {
        let age = partial.age_ms();
        families.number(
            metric::QUEUE_PARTIAL_AGE,
            &labels,
            age.map_or(f64::INFINITY, seconds),
        );
        if age.is_none() {
            return;
        }
    }
    // Alerts take ready messages for a backlog.
    if queue.settings.is_stream() {
        families.count(metric::QUEUE_STREAM_MESSAGES, &labels, counts.ready);
    } else {
        for (state, count) in by_state(counts) {
            families.count(metric::QUEUE_MESSAGES, &with(&labels, ("state", state)), count);
        }
    }
    families.count(metric::QUEUE_BYTES, &labels, counts.bytes);
    families.count(metric::QUEUE_BACKLOG, &labels, counts.dead_letter_backlog);
    families.count(metric::QUEUE_GROUPS, &labels, counts.groups);
    families.count(metric::QUEUE_CONSUMERS_FREE, &labels, demand.consumers);
    families.count(metric::QUEUE_WAITING, &labels, demand.leases);
    if let Some(at) = queue.oldest.ready_due {
        families.number(metric::QUEUE_OLDEST_READY, &labels, seconds(now.since(at).0));
    }
    if let Some(at) = queue.oldest.leased_due {
        families.number(metric::QUEUE_OLDEST_LEASED, &labels, seconds(now.since(at).0));
    }
    families.count(metric::QUEUE_PUBLISHED, &labels, counts.published);
    families.count(metric::QUEUE_REDELIVERED, &labels, counts.redelivered);
    families.count(metric::QUEUE_DUPLICATES, &labels, counts.duplicates);
    for (reason, count) in [
        ("acked", counts.acked),
        ("expired", counts.expired),
        ("dead_lettered", counts.dead_lettered),
        ("dropped", counts.dropped),
        ("deleted", counts.deleted),
        ("moved", counts.moved),
        ("replaced", counts.replaced),
    ] {
        families.count(metric::QUEUE_LEFT, &with(&labels, ("reason", reason)), count);
    }
}

/// The readers of a stream on this node, and its stored offsets.
fn readers(broker: &Broker, queue: &QueueView, families: &mut Families) {
    let ((count, lag), labels) = (
        broker.services().readers.count_and_lag(queue.id),
        queue_labels(&queue.name),
    );
    families.count(metric::QUEUE_READERS, &labels, count as u64);
    if let Some(lag) = lag {
        families.count(metric::QUEUE_READER_LAG, &labels, lag);
    }
    for reader in broker.services().readers.named(queue.id) {
        let labels = with(&labels, ("reader", &reader.name));
        families.count(metric::NAMED_READER_ACTIVE, &labels, reader.is_active.into());
        families.count(metric::NAMED_READER_LAG, &labels, reader.backlog.lag);
    }
}

/// The limits on a queue's deliveries. A limit that is not set has no series.
fn limits(queue: &QueueView, reached: &[Obstacle], families: &mut Families) {
    let (settings, labels) = (&queue.settings, queue_labels(&queue.name));
    for (scope, limit) in [
        ("queue", settings.queue_limit()),
        ("group", settings.group_limit()),
    ] {
        if let Some(limit) = limit {
            let labels = with(&labels, ("scope", scope));
            families.number(metric::QUEUE_RATE_LIMIT, &labels, limit.rate.per_second());
            families.count(metric::QUEUE_RATE_BURST, &labels, limit.burst);
        }
    }
    let mut throttled = |limit, is_limit: fn(&Obstacle) -> bool| {
        let is_reached = reached.iter().any(is_limit);
        families.count(
            metric::QUEUE_THROTTLED,
            &with(&labels, ("limit", limit)),
            is_reached.into(),
        );
    };
    if settings.rate_limit.is_some() {
        throttled("rate-limit", |it| matches!(it, Obstacle::RateLimit { .. }));
    }
    if settings.group_rate_limit.is_some() {
        throttled("group-rate-limit", |it| {
            matches!(it, Obstacle::GroupRateLimit { .. })
        });
    }
    if settings.leased_max != 0 {
        throttled("max-leased", |it| matches!(it, Obstacle::MaxLeased { .. }));
        families.count(metric::QUEUE_MAX_LEASED, &labels, settings.leased_max.into());
    }
}

/// A queue's metrics from the events that this process applied.
fn flow(labels: &[Label<'_>], counts: &Counts, families: &mut Families) {
    for (reason, count) in ENTRIES.iter().zip(counts.entered) {
        families.count(metric::QUEUE_ENTERED, &with(labels, ("reason", reason)), count);
    }
    for (reason, count) in RETURNS.iter().zip(counts.returned) {
        families.count(metric::QUEUE_RETURNED, &with(labels, ("reason", reason)), count);
    }
    if !counts.to_lease.is_empty() {
        families.histogram(metric::QUEUE_TO_LEASE, labels, counts.to_lease.to_histogram());
    }
    if !counts.to_ack.is_empty() {
        families.histogram(metric::QUEUE_TO_ACK, labels, counts.to_ack.to_histogram());
    }
}
