//! Replays the messages of a history or a stream, one step in each request.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use futures_util::StreamExt as _;
use quorate_client::{Error, Replay, Replayed};
use quorate_node::wait;
use quorate_values::Rate;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use xxhash_rust::xxh3::xxh3_64;

use super::filter::Filter;
use crate::Web;
use crate::api::publish::idempotency_key;
use crate::api::{Answer, Routes, fields, routes};
use crate::caller::Caller;
use crate::input::{Input, With as _};
use crate::problem::Problem;

/// A step begins no further batch after this time, so that its caller sees progress and can stop.
const STEP_WITHIN: Duration = Duration::from_millis(900);

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ReplayInput {
    filter: Option<Filter>,
    /// The queue that gets the messages. The same queue if not given, which a stream must not be.
    to: Option<String>,
    /// Most messages of this step.
    max: Option<u64>,
    /// Messages per second. A text such as `10/min` is accepted too.
    #[serde(default, deserialize_with = "fields::rate")]
    #[schema(value_type = Option<u32>)]
    rate: Option<Rate>,
    /// Only count.
    #[serde(default)]
    dry_run: bool,
    /// That of the step before. Without it, the step only fixes the range of the replay.
    cursor: Option<String>,
}

/// One step of a replay.
#[derive(Serialize, ToSchema)]
struct ReplayStep {
    #[serde(flatten)]
    done: Replayed,
    /// The target is full, or a node is short of space. A further step tries again.
    waits_for: Option<Problem>,
    /// The problem that stopped this step early.
    stopped: Option<Problem>,
}

pub(super) fn routes() -> Routes {
    routes! {
        replay as REPLAY,
    }
}

/// Publish the messages of a history or a stream again, for about a second. Repeat it with the answer's `cursor` until that is null.
#[utoipa::path(
    post, path = "/api/v1/queues/{queue}/replay", request_body = ReplayInput,
    params(("Idempotency-Key" = Option<String>, Header, description = "A repeated step with the same key and cursor publishes nothing twice.")),
)]
async fn replay(
    State(web): State<Arc<Web>>,
    Caller(client): Caller,
    Path(queue): Path<String>,
    headers: HeaderMap,
    Input(input): Input<ReplayInput>,
) -> Answer<ReplayStep> {
    for (field, is_empty) in [
        ("max", input.max == Some(0)),
        ("to", input.to.as_deref() == Some("")),
        ("cursor", input.cursor.as_deref() == Some("")),
    ] {
        if is_empty {
            let problem = format!("`{field}` is zero or empty; give a value, or leave it out");
            return Err(Problem::of_field(field, problem));
        }
    }
    let (is_first, start) = (input.cursor.is_none(), Instant::now());
    let key = idempotency_key(&headers)?.zip(input.cursor.as_ref());
    let key = key.map(|(key, cursor)| xxh3_64(format!("{key} {cursor}").as_bytes()));
    let mut progress = client
        .replay(queue)
        .filter(input.filter.unwrap_or_default().checked()?.into())
        .with(input.to, Replay::to)
        .with(input.max, Replay::max)
        .with(input.rate, |replay, rate| {
            replay.rate_per(rate.count, rate.period)
        })
        .with(input.cursor, Replay::resume)
        .with(key, Replay::idempotency_key)
        .with_flag(input.dry_run, Replay::dry_run)
        .progress();
    let rate = input.rate.filter(|_| !input.dry_run);
    let time_for = |messages| rate.map_or(Duration::ZERO, |rate| rate.time_for(messages));
    let mut done = Replayed::default();
    while let Some(so_far) = progress.next().await {
        done = so_far;
        // The caller gets a cursor before anything is published.
        if is_first || start.elapsed().max(time_for(done.replayed)) >= STEP_WITHIN {
            break;
        }
    }
    if let Some(error) = done.stopped.take_if(|_| done.replayed == 0 && !done.has_missed) {
        return Err(error.into());
    }
    // The next step sends its first batch at once.
    if done.cursor.is_some() {
        wait::at_most(
            time_for(done.replayed).saturating_sub(start.elapsed()),
            web.stopping(),
        )
        .await;
    }
    Ok(Json(ReplayStep {
        done: done.clone(),
        waits_for: done.waits_for.map(|refusal| Error::from(refusal).into()),
        stopped: done.stopped.map(Problem::from),
    }))
}
