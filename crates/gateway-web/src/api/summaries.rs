//! Totals, findings and queue lists for the dashboard.
//!
//! They are computed from this node's state, so a page that polls them costs the leader only a read index.

mod history;

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::Path;
use quorate_json::monitoring::{Activity, Finding, Findings};
use quorate_node::Broker;
use quorate_node::monitoring::{self, FindingKind, Loss, QueueFinding};
use quorate_node::types::{Partial, QueueCounts, QueueType, QueueView, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Answer, Routes, routes};
use crate::caller::{Messenger, Visitor};
use crate::input::{Query, VhostFilter};
use crate::page::{Order, Page};
use crate::problem::{Problem, Result};

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;
/// Findings of each kind in the overview.
const OVERVIEW_FINDINGS_MAX: usize = 10;
/// Queues that [`FlaggedQueues`] names.
const FLAGGED_MAX: usize = 3;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ListInput {
    /// A part of the name, in either case.
    #[serde(default)]
    search: String,
    /// `name`, `age`, `in`, `out`, `drain` or one of the counts. A leading `-` reverses the order.
    sort: Option<String>,
    /// Queues to skip.
    offset: Option<usize>,
    /// Most queues: up to 1,000, and 100 if not given.
    limit: Option<usize>,
}

/// The totals of the queues that the caller may see, and up to 10 findings of each kind.
#[derive(Serialize, ToSchema)]
struct Overview {
    #[serde(flatten)]
    totals: Totals,
    /// The totals of each vhost.
    vhosts: BTreeMap<String, Totals>,
    #[serde(flatten)]
    findings: Findings,
    /// The queues with the finding `no-consumer`.
    without_consumers: FlaggedQueues,
    /// The queues with the finding `dead-letters`.
    with_dead_letters: FlaggedQueues,
}

/// Sums over queues.
#[derive(Serialize, ToSchema)]
struct Totals {
    /// The number of queues.
    queues: usize,
    /// The sums of their counts. The messages of streams are no backlog, and do not count as ready.
    counts: SummaryCounts,
    /// The messages of the streams among them.
    stream_messages: u64,
    /// Present if the counts of a queue are not current.
    #[serde(skip_serializing_if = "Option::is_none")]
    partial: Option<quorate_json::Partial>,
}

/// The queues that have one kind of finding.
#[derive(Serialize, ToSchema)]
struct FlaggedQueues {
    /// How many there are.
    count: usize,
    /// The messages affected in all of them.
    messages: u64,
    /// The three with the most messages affected.
    queues: Vec<QueueSummary>,
}

/// A page of queues.
#[derive(Serialize, ToSchema)]
struct QueueSummaries {
    /// The queues that match, on all pages.
    total: usize,
    /// Those on this page.
    queues: Vec<QueueHealth>,
}

/// The counts and rates of a queue.
#[derive(Clone, Serialize, ToSchema)]
struct QueueSummary {
    /// Its vhost.
    vhost: String,
    /// Its name.
    name: String,
    /// Whether delivery is paused.
    paused: bool,
    /// `quorum`, `classic` or `stream`. All are replicated.
    queue_type: &'static str,
    /// Its placement.
    placement: Option<String>,
    /// The policy that applies to it.
    policy: Option<String>,
    /// The operator policy that applies to it.
    operator_policy: Option<String>,
    /// Its counts.
    counts: SummaryCounts,
    /// The publish time of the next ready message or of the longest leased one, whichever is earlier.
    oldest_published_at_ms: Option<u64>,
    /// Present if a partition does not answer. The counts then have its last read, and the rates leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    partial: Option<quorate_json::Partial>,
    #[serde(flatten)]
    activity: Activity,
}

/// The counts, rates and findings of a queue.
#[derive(Serialize, ToSchema)]
struct QueueHealth {
    #[serde(flatten)]
    summary: QueueSummary,
    /// The most severe first.
    findings: Vec<Finding>,
}

/// The main counts of a queue, or their sums.
#[derive(Clone, Serialize, ToSchema)]
struct SummaryCounts {
    /// Ready messages. Of a stream: all its messages.
    ready: u64,
    /// Delayed messages.
    delayed: u64,
    /// Leased messages.
    leased: u64,
    /// Dead messages.
    dead: u64,
    /// The size of those messages.
    bytes: u64,
    /// Consumers of all protocols.
    consumers: u64,
    /// Messages that entered since the declare.
    published: u64,
    /// Messages acked since the declare.
    acked: u64,
    /// Repeated deliveries since the declare.
    redelivered: u64,
}

pub(super) fn routes() -> Routes {
    routes! {
        overview as LIST_QUEUES,
        list_findings as LIST_FINDINGS,
        list_summaries as LIST_QUEUES,
        queue_summary as LIST,
    }
    .merge(history::routes())
}

/// Show the totals of all vhosts that the caller may use, and what needs attention.
#[utoipa::path(get, path = "/api/v1/overview", params(VhostFilter))]
async fn overview(visitor: Visitor, only: VhostFilter) -> Answer<Overview> {
    let broker = visitor.broker().await?;
    let findings = findings_in(&broker, &only).await?;
    let of_kind = |kind| findings.iter().filter(move |finding| finding.kind == kind);
    let kinds = [FindingKind::NoConsumer, FindingKind::DeadLetters];
    let named = kinds.into_iter().flat_map(|kind| of_kind(kind).take(FLAGGED_MAX));
    let mut named: BTreeMap<_, _> = named.map(|finding| (&finding.queue, None)).collect();
    let mut all = (0, QueueCounts::default(), 0, None);
    let names = visitor.login().await?.list_vhosts().await?.into_iter();
    let mut vhosts: BTreeMap<_, _> = names
        .filter(|name| only.matches(name))
        .map(|name| (name, all))
        .collect();
    let add = |queue: QueueView| {
        let Some(of_vhost) = vhosts.get_mut(queue.name.vhost()) else {
            return;
        };
        for (queues, counts, in_streams, partial) in [of_vhost, &mut all] {
            (*queues, *partial) = (*queues + 1, queue.partial.max(*partial));
            counts.add(&queue.counts);
            if queue.settings.is_stream() {
                counts.ready -= queue.counts.ready;
                *in_streams += queue.counts.ready;
            }
        }
        if let Some(summary) = named.get_mut(&queue.name) {
            *summary = Some(QueueSummary::new(&broker, &queue));
        }
    };
    broker.visit_queues(add).await?;
    let [without_consumers, with_dead_letters] = kinds.map(|kind| FlaggedQueues {
        count: of_kind(kind).count(),
        messages: of_kind(kind).map(|finding| finding.messages).sum(),
        queues: of_kind(kind)
            .take(FLAGGED_MAX)
            .filter_map(|finding| named[&finding.queue].clone())
            .collect(),
    });
    let totals =
        |(queues, counts, stream_messages, partial): (usize, QueueCounts, u64, Option<Partial>)| Totals {
            queues,
            stream_messages,
            partial: partial.map(marker),
            counts: (&counts).into(),
        };
    Ok(Json(Overview {
        totals: totals(all),
        vhosts: vhosts
            .into_iter()
            .map(|(name, sums)| (name, totals(sums)))
            .collect(),
        findings: first_of_each_kind(&losses_in(&broker, &only)?, &findings, OVERVIEW_FINDINGS_MAX),
        without_consumers,
        with_dead_letters,
    }))
}

/// List the queues, exchanges and schedules that need attention, in all vhosts that the caller may use: up to 1,000 for each kind of finding.
#[utoipa::path(get, path = "/api/v1/findings", params(VhostFilter))]
async fn list_findings(visitor: Visitor, only: VhostFilter) -> Answer<Findings> {
    let broker = visitor.broker().await?;
    let (findings, losses) = (findings_in(&broker, &only).await?, losses_in(&broker, &only)?);
    Ok(Json(first_of_each_kind(&losses, &findings, PAGE_SIZE_MAX)))
}

/// Search, sort and page the queues of a vhost.
#[utoipa::path(get, path = "/api/v1/queue-summaries", params(ListInput))]
async fn list_summaries(visitor: Visitor, Query(input): Query<ListInput>) -> Answer<QueueSummaries> {
    let broker = visitor.broker().await?;
    let vhost = crate::caller::existing_vhost(&broker, &visitor.vhost).await?;
    let (search, sort) = (
        input.search.trim().to_lowercase(),
        input.sort.as_deref().unwrap_or("name"),
    );
    let descending = sort.strip_prefix('-');
    let key = sort_key(descending.unwrap_or(sort))?;
    // Queues arrive in the order of their names, and equal ones stay in it.
    let order = match sort {
        "name" => Order::Arrival,
        "-name" => Order::Reversed,
        _ => Order::ByKey,
    };
    let limit = input.limit.unwrap_or(PAGE_SIZE_DEFAULT).min(PAGE_SIZE_MAX);
    let mut page = Page::new(input.offset.unwrap_or(0), limit, order);
    let collect = |queue: QueueView| {
        if queue.name.vhost() == vhost.as_str() && queue.name.as_str().to_lowercase().contains(&search) {
            let queue = QueueSummary::new(&broker, &queue);
            page.add(
                if descending.is_some() {
                    !key(&queue)
                } else {
                    key(&queue)
                },
                || queue,
            );
        }
    };
    broker.visit_queues(collect).await?;
    let (total, queues) = page.finish();
    let queues = with_findings(&broker, queues).await?;
    Ok(Json(QueueSummaries { total, queues }))
}

/// Show the rates, the time to drain and the findings of a queue.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/summary")]
async fn queue_summary(caller: Messenger, Path(queue): Path<String>) -> Answer<QueueHealth> {
    let queue = caller.broker.queue_on_any_node(&caller.queue(&queue)?).await?;
    let summary = vec![QueueSummary::new(&caller.broker, &queue)];
    Ok(Json(with_findings(&caller.broker, summary).await?.remove(0)))
}

async fn with_findings(broker: &Broker, queues: Vec<QueueSummary>) -> Result<Vec<QueueHealth>> {
    let (all, mut by_queue) = (monitoring::findings(broker).await?, BTreeMap::<_, Vec<_>>::new());
    for found in &all {
        let name = (found.queue.vhost(), found.queue.as_str());
        by_queue.entry(name).or_default().push(found);
    }
    let health = |summary: QueueSummary| {
        let own = by_queue.get(&(summary.vhost.as_str(), summary.name.as_str()));
        let findings = own.into_iter().flatten().map(|it| finding(it)).collect();
        QueueHealth { summary, findings }
    };
    Ok(queues.into_iter().map(health).collect())
}

fn sort_key(name: &str) -> Result<fn(&QueueSummary) -> u64> {
    Ok(match name {
        "name" => |_| 0,
        "ready" => QueueSummary::backlog,
        "delayed" => |queue| queue.counts.delayed,
        "leased" => |queue| queue.counts.leased,
        "dead" => |queue| queue.counts.dead,
        "bytes" => |queue| queue.counts.bytes,
        "consumers" => |queue| queue.counts.consumers,
        "published" => |queue| queue.counts.published,
        "acked" => |queue| queue.counts.acked,
        "redelivered" => |queue| queue.counts.redelivered,
        "age" => |queue| queue.activity.oldest_due_at_ms.map_or(0, |at| !at),
        // Floats that are not negative have the order of their bits.
        "in" => |queue| queue.activity.in_per_second.to_bits(),
        "out" => |queue| queue.activity.out_per_second.to_bits(),
        "drain" => |queue| {
            let never = if queue.backlog() > 0 { u64::MAX } else { 0 };
            queue.activity.drain_ms.unwrap_or(never)
        },
        _ => {
            return Err(Problem::invalid(
                "sort: give name, age, in, out, drain or one of the counts, such as -ready",
            ));
        }
    })
}

async fn findings_in(broker: &Broker, only: &VhostFilter) -> Result<Vec<QueueFinding>> {
    let mut findings = monitoring::findings(broker).await?;
    findings.retain(|finding| only.matches(finding.queue.vhost()));
    Ok(findings)
}

fn losses_in(broker: &Broker, only: &VhostFilter) -> Result<Vec<Loss>> {
    let mut losses = monitoring::losses(broker)?;
    losses.retain(|loss| only.matches(&loss.vhost));
    Ok(losses)
}

fn first_of_each_kind(losses: &[Loss], of_queues: &[QueueFinding], count_max: usize) -> Findings {
    let mut first = Findings::default();
    for kind in losses.chunk_by(|one, next| one.kind == next.kind) {
        first.findings.extend(kind.iter().take(count_max).map(loss));
    }
    for kind in of_queues.chunk_by(|one, next| one.kind == next.kind) {
        first.findings.extend(kind.iter().take(count_max).map(finding));
    }
    first.omitted = (losses.len() + of_queues.len() - first.findings.len()) as u64;
    first
}

fn marker(partial: Partial) -> quorate_json::Partial {
    let mut marker = quorate_json::Partial::default();
    marker.age = partial.age_ms().map(std::time::Duration::from_millis);
    marker
}

fn finding(found: &QueueFinding) -> Finding {
    let mut finding = Finding::default();
    found.queue.vhost().clone_into(&mut finding.vhost);
    found.queue.as_str().clone_into(&mut finding.queue);
    found.kind.name().clone_into(&mut finding.kind);
    found.kind.repair().clone_into(&mut finding.repair);
    (finding.messages, finding.problem) = (found.messages, found.problem());
    finding
}

fn loss(found: &Loss) -> Finding {
    let mut finding = Finding::default();
    finding.exchange = found.exchange().map(str::to_owned);
    finding.schedule = found.schedule().map(str::to_owned);
    found.kind.name().clone_into(&mut finding.kind);
    found.repair().clone_into(&mut finding.repair);
    (finding.vhost, finding.problem) = (found.vhost.clone(), found.problem.clone());
    finding.messages = found.messages;
    finding
}

impl QueueSummary {
    fn new(broker: &Broker, queue: &QueueView) -> Self {
        let is_stream = queue.settings.is_stream();
        let earliest = |times: [Option<Timestamp>; 2]| {
            times
                .into_iter()
                .flatten()
                .min()
                .filter(|_| !is_stream)
                .map(|at| broker.wall_offset().show(at))
        };
        let rates = broker.rates(queue);
        Self {
            vhost: queue.name.vhost().to_owned(),
            name: queue.name.as_str().to_owned(),
            paused: queue.paused,
            queue_type: queue.settings.type_of_queue().name(),
            placement: queue.settings.placement.as_ref().map(ToString::to_string),
            policy: queue.policies.regular.as_ref().map(|it| it.id.name.to_string()),
            operator_policy: queue.policies.operator.as_ref().map(|it| it.id.name.to_string()),
            partial: queue.partial.map(marker),
            counts: (&queue.counts).into(),
            oldest_published_at_ms: earliest([queue.oldest.ready, queue.oldest.leased]),
            activity: Activity {
                in_per_second: rates.published,
                out_per_second: rates.left,
                drain_ms: rates
                    .time_to_drain(queue)
                    .filter(|_| !is_stream)
                    .map(quorate_json::millis),
                oldest_due_at_ms: earliest([queue.oldest.ready_due, queue.oldest.leased_due]),
            },
        }
    }

    /// The ready messages that wait for a consumer.
    fn backlog(&self) -> u64 {
        match self.queue_type == QueueType::Stream.name() {
            true => 0,
            false => self.counts.ready,
        }
    }
}

impl From<&QueueCounts> for SummaryCounts {
    fn from(counts: &QueueCounts) -> Self {
        Self {
            ready: counts.ready,
            delayed: counts.delayed,
            leased: counts.leased,
            dead: counts.dead,
            bytes: counts.bytes,
            consumers: counts.consumers,
            published: counts.published,
            acked: counts.acked,
            redelivered: counts.redelivered,
        }
    }
}
