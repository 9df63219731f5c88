//! Messages as an operator sees them: browse, change, redrive and trace.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::Path;
use quorate_client::{
    Browse, GetMessage, MessageFilter, MessageState, OperateResponse, Redrive, Schedule, Selector, TraceQuery,
};
use serde::Deserialize;
use serde_json::json;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::{Answer, Routes, changed, listed};
use crate::caller::Caller;
use crate::input::{Input, Query, With as _, duration, header_pair};
use crate::problem::{Problem, Result};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct BrowseInput {
    /// `ready`, `delayed`, `leased` or `dead`.
    #[serde(default)]
    state: Vec<String>,
    /// `name=value`
    #[serde(default)]
    header: Vec<String>,
    #[serde(default)]
    message_id: Vec<String>,
    group: Option<String>,
    dedup_id: Option<String>,
    /// Why they died, such as `max-deliveries`.
    reason: Option<String>,
    published_from_ms: Option<u64>,
    published_before_ms: Option<u64>,
    /// Those that this redrive has moved.
    redrive: Option<u64>,
    /// With headers and bodies.
    body: Option<bool>,
    /// Most messages: up to 1,000.
    limit: Option<u32>,
    /// The `next` of the page before.
    from: Option<u64>,
    /// As this node has them, also without a leader.
    local: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct View {
    /// As this node has it, also without a leader.
    local: Option<bool>,
}

/// Up to 4,096 messages.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct Chosen {
    message_ids: Vec<String>,
    dedup_ids: Vec<String>,
    /// For `move`: the queue.
    to: String,
    /// For `reschedule`. Without this and `deliver_at_ms`, they are ready at once.
    delay_ms: Option<u64>,
    /// For `reschedule`.
    deliver_at_ms: Option<u64>,
}

/// The messages that meet all conditions.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct Filter {
    headers: BTreeMap<String, String>,
    message_ids: Vec<String>,
    group: Option<String>,
    dedup_id: Option<String>,
    /// Why they died, such as `max-deliveries`.
    reason: Option<String>,
    published_from_ms: Option<u64>,
    published_before_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RedriveInput {
    filter: Option<Filter>,
    /// The queue that each came from if not given.
    to: Option<String>,
    /// Most messages.
    max: Option<u64>,
    /// Messages per second.
    rate: Option<u32>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Undo {
    /// As the redrive has answered.
    redrive: u64,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct TraceInput {
    message_id: Option<String>,
    dedup_id: Option<String>,
    /// `name=value`
    header: Option<String>,
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(browse))
        .routes(routes!(get_message))
        .routes(routes!(delete_messages))
        .routes(routes!(move_messages))
        .routes(routes!(reschedule_messages))
        .routes(routes!(redrive))
        .routes(routes!(undo_redrive))
        .routes(routes!(trace))
}

/// List a page of a queue's messages without leasing them.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/messages", params(BrowseInput))]
async fn browse(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Query(input): Query<BrowseInput>,
) -> Answer {
    let states = input
        .state
        .iter()
        .flat_map(|states| states.split(','))
        .map(str::parse);
    let states: Vec<MessageState> = states.collect::<Result<_, _>>()?;
    let filter = MessageFilter::from(Filter {
        headers: input
            .header
            .iter()
            .map(|pair| header_pair(pair))
            .collect::<Result<_>>()?,
        message_ids: input.message_id,
        group: input.group,
        dedup_id: input.dedup_id,
        reason: input.reason,
        published_from_ms: input.published_from_ms,
        published_before_ms: input.published_before_ms,
    });
    let browse = client
        .browse(queue)
        .filter(filter.states(states).with(input.redrive, MessageFilter::redrive))
        .with_flag(input.body == Some(true), Browse::with_content)
        .with_flag(input.local == Some(true), Browse::local)
        .with(input.limit, Browse::page_size)
        .with(input.from, Browse::from);
    let page = browse.page().await?;
    let messages: Vec<_> = page.messages.iter().map(quorate_json::message).collect();
    Ok(Json(
        json!({ "messages": messages, "next": page.next, "read_index": page.read_index }),
    ))
}

/// Show one message, with its headers and its body.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/messages/{message_id}", params(View))]
async fn get_message(
    Caller(client): Caller,
    Path((queue, id)): Path<(String, String)>,
    Query(view): Query<View>,
) -> Answer {
    let call = client
        .get_message(queue, Selector::MessageId(id))
        .with_content()
        .with_flag(view.local == Some(true), GetMessage::local);
    Ok(Json(quorate_json::message(&call.send().await?)))
}

/// Delete messages that are not leased.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/delete-messages", request_body = Chosen)]
async fn delete_messages(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(chosen): Input<Chosen>,
) -> Answer {
    results(
        &client.delete_messages(&queue, chosen.selectors()).await?,
        "deleted",
    )
}

/// Move messages that are not leased to another queue.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/move-messages", request_body = Chosen)]
async fn move_messages(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(chosen): Input<Chosen>,
) -> Answer {
    results(
        &client
            .move_messages(&queue, chosen.selectors(), &chosen.to)
            .await?,
        "moved",
    )
}

/// Change when messages are delivered.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/reschedule-messages", request_body = Chosen)]
async fn reschedule_messages(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(chosen): Input<Chosen>,
) -> Answer {
    let schedule = match (duration(chosen.delay_ms), chosen.deliver_at_ms) {
        (None, None) => Schedule::Now,
        (Some(delay), None) => Schedule::After(delay),
        (None, Some(at_ms)) => Schedule::AtMs(at_ms),
        (Some(_), Some(_)) => return Err(Problem::invalid("give either delay_ms or deliver_at_ms")),
    };
    results(
        &client
            .reschedule_messages(&queue, chosen.selectors(), schedule)
            .await?,
        "rescheduled",
    )
}

/// Make dead letters ready again. If it fails midway, `stopped` has the problem.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/redrive", request_body = RedriveInput)]
async fn redrive(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(input): Input<RedriveInput>,
) -> Answer {
    let call = client
        .redrive(&queue)
        .filter(input.filter.unwrap_or_default().into())
        .with(input.to, Redrive::to)
        .with(input.max, Redrive::max)
        .with(input.rate, Redrive::rate);
    let done = call.send().await?;
    let refusals: Vec<_> = done
        .refusals
        .iter()
        .map(|refusal| quorate_json::operated(refusal, "redriven"))
        .collect();
    Ok(Json(json!({
        "queue": queue,
        "redriven": done.redriven,
        "refused": done.refused,
        "refusals": refusals,
        "redrive": done.redrive,
        "queues": done.queues,
        "stopped": done.stopped.map(Problem::from),
    })))
}

/// Undo a redrive for its messages that still wait in this queue.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/undo-redrive", request_body = Undo)]
async fn undo_redrive(Caller(client): Caller, Path(queue): Path<String>, Input(undo): Input<Undo>) -> Answer {
    let undone = client.undo_redrive(&queue, undo.redrive).await?;
    changed(
        json!({ "queue": queue, "redrive": undo.redrive, "undone": undone.count }),
        &undone.commit,
    )
}

/// Show the history of a message, found by one of its id, its dedup id or a header.
#[utoipa::path(get, path = "/api/v1/trace", params(TraceInput))]
async fn trace(Caller(client): Caller, Query(input): Query<TraceInput>) -> Answer {
    let traced = match (input.message_id, input.dedup_id, input.header) {
        (Some(id), None, None) => TraceQuery::MessageId(id),
        (None, Some(id), None) => TraceQuery::DedupId(id),
        (None, None, Some(pair)) => {
            header_pair(&pair).map(|(name, value)| TraceQuery::Header { name, value })?
        }
        _ => return Err(Problem::invalid("give one of message_id, dedup_id and header")),
    };
    Ok(Json(quorate_json::trace(&client.trace(traced).await?)))
}

fn results(operated: &OperateResponse, done: &str) -> Answer {
    listed(
        "results",
        operated
            .results
            .iter()
            .map(|result| quorate_json::operated(result, done)),
    )
}

impl Chosen {
    fn selectors(&self) -> Vec<Selector> {
        self.message_ids
            .iter()
            .map(Selector::message_id)
            .chain(self.dedup_ids.iter().map(Selector::dedup_id))
            .collect()
    }
}

impl From<Filter> for MessageFilter {
    fn from(input: Filter) -> Self {
        input
            .headers
            .into_iter()
            .fold(Self::new(), |filter, (name, value)| filter.header(name, value))
            .message_ids(input.message_ids)
            .with(input.group, Self::group)
            .with(input.dedup_id, Self::dedup_id)
            .with(input.reason, Self::reason)
            .with(input.published_from_ms, Self::published_from_ms)
            .with(input.published_before_ms, Self::published_before_ms)
    }
}
