//! Delete, move, reschedule and redrive messages.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use quorate_client::{OperateResponse, Redrive, Schedule, Selector};
use quorate_json::{Operated, Undone};
use quorate_values::Rate;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::filter::Filter;
use crate::Web;
use crate::api::{Answer, Routes, fields, routes};
use crate::caller::Caller;
use crate::input::{Input, With as _, duration};
use crate::problem::Problem;

/// Up to 4,096 messages.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MessagesToDelete {
    /// Message ids or copy ids. Of several copies, a message id selects the one that entered last.
    #[serde(default)]
    message_ids: Vec<String>,
    #[serde(default, deserialize_with = "fields::labels")]
    dedup_ids: Vec<String>,
}

/// Up to 4,096 messages.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MessagesToMove {
    /// Message ids or copy ids. Of several copies, a message id selects the one that entered last.
    #[serde(default)]
    message_ids: Vec<String>,
    #[serde(default, deserialize_with = "fields::labels")]
    dedup_ids: Vec<String>,
    /// The destination queue.
    to: String,
}

/// Up to 4,096 messages.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MessagesToReschedule {
    /// Message ids or copy ids. Of several copies, a message id selects the one that entered last.
    #[serde(default)]
    message_ids: Vec<String>,
    #[serde(default, deserialize_with = "fields::labels")]
    dedup_ids: Vec<String>,
    /// Without this and `deliver_at_ms`, they are ready at once.
    delay_ms: Option<u64>,
    deliver_at_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RedriveInput {
    filter: Option<Filter>,
    /// The queue that each came from if not given.
    to: Option<String>,
    /// Most messages.
    max: Option<u64>,
    /// Messages per second. A text such as `10/min` is accepted too.
    #[serde(default, deserialize_with = "fields::redrive_rate")]
    #[schema(value_type = Option<u32>)]
    rate: Option<Rate>,
    /// The `redrive` of the part before. One undo then covers all parts.
    continues: Option<u64>,
    /// The `next` of the part before.
    from: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Undo {
    /// As the redrive has answered.
    redrive: u64,
}

/// Each message succeeds or fails independently.
#[derive(Serialize, ToSchema)]
struct OperateResults {
    /// In the order of `message_ids`, and then of `dedup_ids`.
    results: Vec<Operated>,
}

#[derive(Serialize, ToSchema)]
struct RedriveResult {
    /// The queue that held the dead letters.
    queue: String,
    /// Messages that are ready again.
    redriven: u64,
    /// Messages that stay, because their destination is full or missing.
    refused: u64,
    /// The first 1,000 of those.
    refusals: Vec<Operated>,
    /// The id for an undo. Null if no message was selected.
    redrive: Option<u64>,
    /// The queues that received messages.
    queues: Vec<String>,
    /// If it ended at `max` before the end of the queue: the `from` of a further part.
    next: Option<u64>,
    /// The problem that stopped the redrive early.
    stopped: Option<Problem>,
}

#[derive(Serialize, ToSchema)]
struct UndoResult {
    #[serde(flatten)]
    undone: Undone,
    /// The problem that stopped the undo early.
    stopped: Option<Problem>,
}

pub(super) fn routes() -> Routes {
    routes! {
        delete_messages as OPERATE_MESSAGES,
        move_messages as OPERATE_MESSAGES,
        reschedule_messages as OPERATE_MESSAGES,
        redrive as REDRIVE,
        undo_redrive as UNDO_REDRIVE,
    }
}

/// Delete messages that are not leased.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/delete-messages", request_body = MessagesToDelete)]
async fn delete_messages(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(chosen): Input<MessagesToDelete>,
) -> Answer<OperateResults> {
    let messages = selectors(&chosen.message_ids, &chosen.dedup_ids);
    let operated = client.delete_messages(queue, messages).await?;
    Ok(results(&operated, "deleted"))
}

/// Move messages that are not leased to another queue.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/move-messages", request_body = MessagesToMove)]
async fn move_messages(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(chosen): Input<MessagesToMove>,
) -> Answer<OperateResults> {
    let messages = selectors(&chosen.message_ids, &chosen.dedup_ids);
    let operated = client.move_messages(queue, messages, chosen.to).await?;
    Ok(results(&operated, "moved"))
}

/// Change when messages are delivered.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/reschedule-messages", request_body = MessagesToReschedule)]
async fn reschedule_messages(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(chosen): Input<MessagesToReschedule>,
) -> Answer<OperateResults> {
    let schedule = match (duration(chosen.delay_ms), chosen.deliver_at_ms) {
        (None, None) => Schedule::Now,
        (Some(delay), None) => Schedule::After(delay),
        (None, Some(at_ms)) => Schedule::AtMs(at_ms),
        (Some(_), Some(_)) => return Err(Problem::invalid("give either delay_ms or deliver_at_ms")),
    };
    let messages = selectors(&chosen.message_ids, &chosen.dedup_ids);
    let operated = client.reschedule_messages(queue, messages, schedule).await?;
    Ok(results(&operated, "rescheduled"))
}

/// Make dead letters ready again. If it fails midway, `stopped` has the problem.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/redrive", request_body = RedriveInput)]
async fn redrive(
    State(web): State<Arc<Web>>,
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(input): Input<RedriveInput>,
) -> Answer<RedriveResult> {
    let filter = input.filter.unwrap_or_default();
    let call = client
        .redrive(&queue)
        .filter(filter.checked()?.into())
        .with(input.to, Redrive::to)
        .with(input.max, Redrive::max)
        .with(input.rate, |redrive, rate| {
            redrive.rate_per(rate.count, rate.period)
        });
    let call = match (input.continues, input.from) {
        (None, None) => call,
        (Some(redrive), Some(from)) => call.resume(redrive, from),
        _ => return Err(Problem::invalid("give both continues and from, or neither")),
    };
    let (done, next) = call.send_until(web.stopping()).await?;
    Ok(Json(RedriveResult {
        queue,
        redriven: done.redriven,
        refused: done.refused,
        refusals: Operated::all(&done.refusals, "redriven"),
        redrive: done.redrive,
        queues: done.queues.into_iter().collect(),
        next,
        stopped: done.stopped.map(Problem::from),
    }))
}

/// Undo a redrive for its messages that still wait in this queue. If it fails midway, `stopped` has the problem.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/undo-redrive", request_body = Undo)]
async fn undo_redrive(
    State(web): State<Arc<Web>>,
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(undo): Input<Undo>,
) -> Answer<UndoResult> {
    let report = client
        .undo_redrive_until(&queue, undo.redrive, web.stopping())
        .await?;
    Ok(Json(UndoResult {
        undone: Undone::new(&queue, undo.redrive, &report),
        stopped: report.stopped.map(Problem::from),
    }))
}

fn selectors(message_ids: &[String], dedup_ids: &[String]) -> Vec<Selector> {
    let by_id = message_ids.iter().map(Selector::message_id);
    by_id.chain(dedup_ids.iter().map(Selector::dedup_id)).collect()
}

fn results(operated: &OperateResponse, done: &str) -> Json<OperateResults> {
    Json(OperateResults {
        results: Operated::all(&operated.results, done),
    })
}
