//! Totals and queue lists for the dashboard.
//!
//! They are computed from this node's state, so a page that polls them costs the leader only a read index.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::Json;
use quorate_node::types::{QueueCounts, QueueName, QueueView, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::{Answer, Routes};
use crate::caller::Visitor;
use crate::input::Query;
use crate::problem::Problem;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;
/// Queues that the overview names for each problem.
const FLAGGED_MAX: usize = 3;

type Count = fn(&QueueCounts) -> u64;

const COUNTS: [(&str, Count); 9] = [
    ("ready", |counts| counts.ready),
    ("delayed", |counts| counts.delayed),
    ("leased", |counts| counts.leased),
    ("dead", |counts| counts.dead),
    ("bytes", |counts| counts.bytes),
    ("consumers", |counts| counts.consumers),
    ("published", |counts| counts.published),
    ("acked", |counts| counts.acked),
    ("redelivered", |counts| counts.redelivered),
];

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ListInput {
    /// A part of the name, in either case.
    #[serde(default)]
    search: String,
    /// `name`, `age` or one of the counts. A leading `-` reverses the order.
    sort: Option<String>,
    /// Queues to skip.
    offset: Option<usize>,
    /// Most queues: up to 1,000, and 100 if not given.
    limit: Option<usize>,
}

struct Summary {
    name: QueueName,
    paused: bool,
    counts: QueueCounts,
    /// The publish time of the next ready message or of the longest leased one, whichever is earlier.
    oldest: Option<Timestamp>,
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(overview))
        .routes(routes!(list_summaries))
}

/// Show the totals of all vhosts that the caller may use, and the queues that need attention.
#[utoipa::path(get, path = "/api/v1/overview")]
async fn overview(visitor: Visitor) -> Answer {
    let (broker, mut all) = (visitor.broker().await?, Vec::new());
    broker
        .visit_queues(|queue| all.push(Summary::from(queue)))
        .await?;
    let mut vhosts: BTreeMap<_, _> = visitor
        .login()
        .await?
        .list_vhosts()
        .await?
        .into_iter()
        .map(|name| (name, totals(&[])))
        .collect();
    let by_vhost = all.chunk_by(|one, other| one.name.vhost() == other.name.vhost());
    vhosts.extend(by_vhost.map(|queues| (queues[0].name.vhost().to_owned(), totals(queues))));
    let mut answer = totals(&all);
    answer["vhosts"] = json!(vhosts);
    answer["without_consumers"] = flagged(&all, |counts| {
        if counts.consumers + counts.leased == 0 {
            counts.ready
        } else {
            0
        }
    });
    answer["with_dead_letters"] = flagged(&all, |counts| counts.dead);
    Ok(Json(answer))
}

/// Search, sort and page the queues of a vhost.
#[utoipa::path(get, path = "/api/v1/queue-summaries", params(ListInput))]
async fn list_summaries(visitor: Visitor, Query(input): Query<ListInput>) -> Answer {
    let (broker, mut found) = (visitor.broker().await?, Vec::new());
    let vhost = crate::caller::existing_vhost(&broker, &visitor.vhost).await?;
    let search = input.search.trim().to_lowercase();
    let collect = |queue: QueueView| {
        if queue.name.vhost() == vhost.as_str() && queue.name.as_str().to_lowercase().contains(&search) {
            found.push(Summary::from(queue));
        }
    };
    broker.visit_queues(collect).await?;
    let sort = input.sort.as_deref().unwrap_or("name");
    let key = sort.strip_prefix('-').unwrap_or(sort);
    // The sorts are stable, so equal queues stay in the order of their names.
    let directed = |value: u64| if key == sort { value } else { !value };
    match (key, COUNTS.iter().find(|(name, _)| *name == key)) {
        ("name", _) if key == sort => {}
        ("name", _) => found.reverse(),
        ("age", _) => found.sort_by_cached_key(|queue| directed(queue.oldest.map_or(0, |at| !at.0))),
        (_, Some((_, count))) => found.sort_by_cached_key(|queue| directed(count(&queue.counts))),
        (_, None) => {
            return Err(Problem::invalid(
                "sort: give name, age or one of the counts, such as -ready",
            ));
        }
    }
    let limit = input.limit.unwrap_or(PAGE_SIZE_DEFAULT).min(PAGE_SIZE_MAX);
    let page: Vec<_> = found
        .iter()
        .skip(input.offset.unwrap_or(0))
        .take(limit)
        .map(Summary::json)
        .collect();
    Ok(Json(json!({ "total": found.len(), "queues": page })))
}

fn totals(queues: &[Summary]) -> Value {
    let counts =
        COUNTS.map(|(name, count)| (name, queues.iter().map(|queue| count(&queue.counts)).sum::<u64>()));
    json!({ "queues": queues.len(), "counts": BTreeMap::from(counts) })
}

/// How many queues have affected messages, and those with the most.
fn flagged(queues: &[Summary], affected: Count) -> Value {
    let mut found: Vec<_> = queues
        .iter()
        .filter(|queue| affected(&queue.counts) > 0)
        .collect();
    found.sort_by_cached_key(|queue| Reverse(affected(&queue.counts)));
    let named: Vec<_> = found.iter().take(FLAGGED_MAX).map(|queue| queue.json()).collect();
    json!({ "count": found.len(), "queues": named })
}

impl Summary {
    fn json(&self) -> Value {
        json!({
            "vhost": self.name.vhost(),
            "name": self.name.as_str(),
            "paused": self.paused,
            "counts": BTreeMap::from(COUNTS.map(|(name, count)| (name, count(&self.counts)))),
            "oldest_published_at_ms": self.oldest.map(|at| at.0),
        })
    }
}

impl From<QueueView> for Summary {
    fn from(queue: QueueView) -> Self {
        Self {
            name: queue.name,
            paused: queue.paused,
            counts: queue.counts,
            oldest: queue.oldest_ready.into_iter().chain(queue.oldest_leased).min(),
        }
    }
}
