//! The last day's rates and depths, and cluster events. All nodes are asked, because each has only what it saw since its start.

use axum::Json;
use axum::extract::Path;
use quorate_client::monitoring::{EVENT_KINDS, Range};
use quorate_json::monitoring::{ClusterEvents, History};
use serde::Deserialize;
use utoipa::IntoParams;

use super::PAGE_SIZE_DEFAULT;
use crate::api::{Answer, Routes, routes};
use crate::caller::{Caller, ClusterCaller};
use crate::input::Query;
use crate::problem::{Problem, Result};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct HistoryInput {
    /// `10m` (the default), `1h` or `1d`.
    #[param(pattern = "^(10m|1h|1d|24h)$")]
    range: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct EventsInput {
    /// Some of `election`, `alarm`, `member`, `move`, `connection-closed` and `connection-ended`, separated by commas.
    kind: Option<String>,
    /// Most events: 100 if not given.
    limit: Option<usize>,
}

pub(super) fn routes() -> Routes {
    routes! {
        total_history as GET_HISTORY,
        queue_history as GET_HISTORY,
        list_cluster_events as LIST_EVENTS,
    }
}

/// Show rates and depths over time, summed over the queues of all vhosts that the caller may see. It needs no leader.
#[utoipa::path(get, path = "/api/v1/history", params(HistoryInput))]
async fn total_history(
    ClusterCaller(client): ClusterCaller,
    Query(input): Query<HistoryInput>,
) -> Answer<History> {
    Ok(Json(client.history(None, input.range()?).await?))
}

/// Show the rates and depths of a queue over time.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/history", params(HistoryInput))]
async fn queue_history(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Query(input): Query<HistoryInput>,
) -> Answer<History> {
    Ok(Json(client.history(Some(&queue), input.range()?).await?))
}

/// List elections, alarms, changes of members and closed connections, newest first. It needs no leader.
#[utoipa::path(get, path = "/api/v1/events", params(EventsInput))]
async fn list_cluster_events(
    ClusterCaller(client): ClusterCaller,
    Query(input): Query<EventsInput>,
) -> Answer<ClusterEvents> {
    let kinds: Vec<_> = input
        .kind
        .iter()
        .flat_map(|kinds| kinds.split(','))
        .map(str::to_owned)
        .collect();
    if !kinds.iter().all(|kind| EVENT_KINDS.contains(&kind.as_str())) {
        return Err(Problem::invalid(format_args!(
            "kind: give some of {}",
            EVENT_KINDS.join(", ")
        )));
    }
    let events = client
        .events(&kinds, input.limit.unwrap_or(PAGE_SIZE_DEFAULT))
        .await?;
    Ok(Json(events))
}

impl HistoryInput {
    fn range(&self) -> Result<Range> {
        let range = self.range.as_deref().map_or(Ok(Range::default()), str::parse);
        range.map_err(|problem| Problem::invalid(format_args!("range: {problem}")))
    }
}
