//! The read-only part of RabbitMQ's management API that autoscalers and Flower use.
//!
//! As in RabbitMQ, unknown query parameters are ignored. `docs/rabbitmq.md` lists the fields.

use std::sync::Arc;

use axum::extract::Path;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use quorate_node::BrokerError;
use quorate_node::types::{QueueCounts, QueueName, QueueView};
use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Web;
use crate::caller::{Visitor, existing_vhost};
use crate::problem::{Problem, Result};

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
/// Most bytes of a compiled name filter.
const REGEX_BYTES_MAX: usize = 16 * 1024;

/// With `page`, a list is an object with `items`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Paging {
    page: Option<usize>,
    page_size: Option<usize>,
    name: String,
    use_regex: bool,
}

#[derive(Serialize)]
struct Queue {
    name: String,
    vhost: String,
    durable: bool,
    auto_delete: bool,
    exclusive: bool,
    state: &'static str,
    consumers: u64,
    message_bytes: u64,
    #[serde(flatten)]
    messages: Messages,
    message_stats: Stats,
}

/// Delayed and dead messages are left out: more workers would not get them.
#[derive(Serialize)]
struct Messages {
    messages: u64,
    messages_ready: u64,
    messages_unacknowledged: u64,
}

#[derive(Serialize)]
struct Stats {
    publish: u64,
    ack: u64,
    redeliver: u64,
}

pub(crate) fn router() -> Router<Arc<Web>> {
    Router::new()
        .route("/api/overview", get(overview))
        .route(
            "/api/queues",
            get(async |visitor, uri| list(visitor, None, uri).await),
        )
        .route(
            "/api/queues/",
            get(async |visitor, uri| list(visitor, None, uri).await),
        )
        .route(
            "/api/queues/{vhost}",
            get(async |visitor, Path(vhost), uri| list(visitor, Some(vhost), uri).await),
        )
        .route("/api/queues/{vhost}/{name}", get(show))
        .route("/api/health/checks/alarms", get(alarms))
}

async fn overview(visitor: Visitor) -> Result<Json<Value>> {
    let (mut queues, mut sum) = (0_u64, QueueCounts::default());
    let add = |queue: QueueView| {
        queues += 1;
        sum.add(&queue.counts);
    };
    visitor.broker().await?.visit_queues(add).await?;
    Ok(Json(json!({
        "product_name": "Quorate",
        "product_version": env!("CARGO_PKG_VERSION"),
        "object_totals": { "queues": queues, "consumers": sum.consumers },
        "queue_totals": Messages::of(&sum),
        "message_stats": Stats::of(&sum),
    })))
}

async fn list(visitor: Visitor, vhost: Option<String>, uri: Uri) -> Result<Response> {
    let broker = visitor.broker().await?;
    if let Some(vhost) = &vhost {
        existing_vhost(&broker, vhost).await?;
    }
    let paging: Paging =
        serde_html_form::from_str(uri.query().unwrap_or_default()).map_err(Problem::invalid)?;
    let (filter, mut total, mut found) = (paging.filter()?, 0_u64, Vec::new());
    let collect = |queue: QueueView| {
        if vhost.as_ref().is_none_or(|vhost| vhost == queue.name.vhost()) {
            total += 1;
            found.extend(filter.is_match(queue.name.as_str()).then(|| Queue::from(queue)));
        }
    };
    broker.visit_queues(collect).await?;
    let Some(page) = paging.page else {
        // Writing 100,000 queues on the runtime would delay heartbeats.
        let written = tokio::task::spawn_blocking(|| Json(found).into_response()).await;
        return Ok(written.map_err(|_| BrokerError::ShuttingDown)?);
    };
    let size = paging.page_size.unwrap_or(PAGE_SIZE_DEFAULT);
    if page == 0 || !(1..=PAGE_SIZE_MAX).contains(&size) {
        return Err(Problem::invalid(format_args!(
            "page starts at 1, and page_size is 1 to {PAGE_SIZE_MAX}"
        )));
    }
    let items = found.chunks(size).nth(page - 1).unwrap_or_default();
    let answer = json!({
        "items": items,
        "item_count": items.len(),
        "filtered_count": found.len(),
        "total_count": total,
        "page": page,
        "page_size": size,
        "page_count": found.len().div_ceil(size),
    });
    Ok(Json(answer).into_response())
}

async fn show(visitor: Visitor, Path((vhost, name)): Path<(String, String)>) -> Result<Json<Queue>> {
    let broker = visitor.broker().await?;
    let name =
        QueueName::in_vhost(&existing_vhost(&broker, &vhost).await?, &name).map_err(Problem::invalid)?;
    Ok(Json(broker.queue_on_any_node(&name).await?.into()))
}

/// Like RabbitMQ, it answers 503 if any node has an alarm.
async fn alarms(visitor: Visitor) -> Result<(StatusCode, Json<Value>)> {
    let nodes = visitor.login().await?.cluster().details_all().await;
    let alarm = |(address, answer): &(String, quorate_client::Result<quorate_client::NodeDetails>)| {
        Some(json!({ "node": address, "resource": answer.as_ref().ok()?.alarm.as_ref()? }))
    };
    let alarms: Vec<_> = nodes.iter().filter_map(alarm).collect();
    Ok(match nodes.first() {
        Some((_, Err(error))) if nodes.iter().all(|(_, answer)| answer.is_err()) => {
            return Err(error.clone().into());
        }
        _ if alarms.is_empty() => (StatusCode::OK, Json(json!({ "status": "ok" }))),
        _ => (
            StatusCode::SERVICE_UNAVAILABLE,
            Json(json!({ "status": "failed", "reason": "resource alarm(s) in effect", "alarms": alarms })),
        ),
    })
}

impl Paging {
    fn filter(&self) -> Result<Regex> {
        let pattern = if self.use_regex {
            self.name.clone()
        } else {
            regex_lite::escape(&self.name)
        };
        let built = RegexBuilder::new(&pattern)
            .case_insensitive(true)
            .size_limit(REGEX_BYTES_MAX)
            .build();
        built.map_err(|error| Problem::invalid(format_args!("name: {error}")))
    }
}

impl Messages {
    fn of(counts: &QueueCounts) -> Self {
        Self {
            messages: counts.ready + counts.leased,
            messages_ready: counts.ready,
            messages_unacknowledged: counts.leased,
        }
    }
}

impl Stats {
    fn of(counts: &QueueCounts) -> Self {
        Self {
            publish: counts.published,
            ack: counts.acked,
            redeliver: counts.redelivered,
        }
    }
}

impl From<QueueView> for Queue {
    fn from(
        QueueView {
            name,
            settings,
            counts,
            paused,
            ..
        }: QueueView,
    ) -> Self {
        Self {
            name: name.to_string(),
            vhost: name.vhost().to_owned(),
            durable: !settings.transient,
            auto_delete: settings.auto_delete,
            exclusive: settings.owner.is_some(),
            state: if paused { "paused" } else { "running" },
            consumers: counts.consumers,
            message_bytes: counts.bytes,
            messages: Messages::of(&counts),
            message_stats: Stats::of(&counts),
        }
    }
}
