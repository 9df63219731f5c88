//! Messages as an operator sees them: browse, dead-letter groups and trace.

mod filter;
mod operate;
mod replay;

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use quorate_client::{Browse, GetMessage, MessageFilter, MessageState, Selector, TraceQuery};
use quorate_json::{DeadLetterGroup, Message, TraceWithKept};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};

use self::filter::Filter;
use super::{Answer, Routes, routes};
use crate::caller::Caller;
use crate::input::{Query, With as _, header_pair, header_pairs};
use crate::problem::{Problem, Result};

/// A browse skips empty pages for this long, and a trace looks for contents for this long.
const SEARCH_WITHIN: Duration = Duration::from_secs(3);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct BrowseInput {
    /// `ready`, `delayed`, `leased` or `dead`; or only `acked`, for the history, where the times are those of the acks.
    #[serde(default)]
    state: Vec<String>,
    /// `name=value`
    #[serde(default)]
    header: Vec<String>,
    #[serde(default)]
    message_id: Vec<String>,
    group: Option<String>,
    dedup_id: Option<String>,
    /// Why they were dead-lettered, such as `max-deliveries`.
    reason: Option<String>,
    /// The queue in which they failed.
    origin_queue: Option<String>,
    /// Dead letters whose error differs from this at most in its numbers.
    error: Option<String>,
    published_from_ms: Option<u64>,
    published_before_ms: Option<u64>,
    /// Dead letters without an error.
    without_error: Option<bool>,
    /// Those that this redrive has moved.
    redrive: Option<u64>,
    /// With headers and bodies.
    body: Option<bool>,
    /// Most messages: up to 1,000.
    limit: Option<u32>,
    /// The `next` of the page before.
    from: Option<u64>,
    /// The `queue_id` of the page before. The request fails if the queue was deleted and declared again since.
    queue_id: Option<u64>,
    /// As this node has them, also without a leader.
    local: Option<bool>,
    /// Leave out the partitions that do not answer, rather than fail.
    #[serde(default)]
    skip_unavailable: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct View {
    /// As this node has it, also without a leader.
    local: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct GroupsInput {
    /// The queue in which they failed.
    origin_queue: Option<String>,
    /// Why they were dead-lettered, such as `max-deliveries`.
    reason: Option<String>,
    /// Most groups. Up to 10,000 if not given; with `from`, 100 if not given and at most 1,000.
    limit: Option<u32>,
    /// Group only one part of the queue: 0 for the first, and then the `next` of the part before.
    from: Option<u64>,
    /// Leave out the partitions that do not answer, rather than fail.
    #[serde(default)]
    skip_unavailable: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct TraceInput {
    /// Any id of the message, a header's value, or `name=value`.
    search: Option<String>,
    /// The broker's id, or else the AMQP property.
    message_id: Option<String>,
    /// The AMQP property.
    correlation_id: Option<String>,
    dedup_id: Option<String>,
    /// `name=value`
    header: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct MessagePage {
    /// In queue order. A page can be short, or even empty, although more follow.
    messages: Vec<Message>,
    /// The `from` of the next page. Null on the last page. In a history it can exceed 2^53.
    next: Option<u64>,
    /// The queue that `next` is a position in. It is text, because it can exceed 2^53.
    queue_id: String,
    /// The page reflects the log up to this index.
    read_index: u64,
    /// With `skip_unavailable`: the shards that were passed without being read. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    skipped_shards: Vec<u32>,
}

#[derive(Serialize, ToSchema)]
struct DeadLetterGroups {
    /// Largest first.
    groups: Vec<DeadLetterGroup>,
    /// All matching dead letters, including those of groups beyond the limit. With `from`, those of this part.
    total: u64,
    /// The `from` of the next part. Null at the end of the queue.
    next: Option<u64>,
    /// With `skip_unavailable`: the shards that were passed without being read. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    skipped_shards: Vec<u32>,
}

pub(super) fn routes() -> Routes {
    routes! {
        browse as BROWSE,
        get_message as GET_MESSAGE,
        dead_letter_groups as BROWSE,
        trace as TRACE,
    }
    .merge(operate::routes())
    .merge(replay::routes())
}

/// List a page of a queue's messages without leasing them.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/messages", params(BrowseInput))]
async fn browse(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Query(input): Query<BrowseInput>,
) -> Answer<MessagePage> {
    let states = input
        .state
        .iter()
        .flat_map(|states| states.split(','))
        .map(str::parse);
    let states: Vec<MessageState> = states.collect::<Result<_, _>>()?;
    let error = match (input.error, input.without_error) {
        (Some(_), Some(true)) => return Err(Problem::invalid("give either error or without_error")),
        (None, Some(true)) => Some(String::new()),
        (error, _) => error,
    };
    let filter = MessageFilter::from(Filter {
        headers: header_pairs(&input.header)?,
        message_ids: Some(input.message_id),
        origin_queue: input.origin_queue,
        error,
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
        .with_flag(input.skip_unavailable, Browse::skip_unavailable)
        .with(input.limit, Browse::page_size)
        .with(input.from, Browse::from)
        .with(input.queue_id, Browse::queue_id);
    let start = Instant::now();
    let mut page = browse.clone().detailed_page().await?;
    let mut skipped_shards = std::mem::take(&mut page.skipped_shards);
    while let Some(next) = page.next
        && page.messages.is_empty()
        && start.elapsed() < SEARCH_WITHIN
    {
        page = browse
            .clone()
            .from(next)
            .queue_id(page.queue_id)
            .detailed_page()
            .await?;
        skipped_shards.append(&mut page.skipped_shards);
    }
    Ok(Json(MessagePage {
        messages: page.messages.iter().map(Message::from).collect(),
        next: page.next,
        queue_id: page.queue_id.to_string(),
        read_index: page.read_index,
        skipped_shards,
    }))
}

/// Show one message by its id or copy id, with its properties and its body.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/messages/{message_id}", params(View))]
async fn get_message(
    Caller(client): Caller,
    Path((queue, id)): Path<(String, String)>,
    Query(view): Query<View>,
) -> Answer<Message> {
    let call = client
        .get_message(queue, Selector::MessageId(id))
        .with_content()
        .with_flag(view.local == Some(true), GetMessage::local);
    Ok(Json(Message::from(&call.details().await?)))
}

/// Group a queue's dead letters by origin, reason and error. Leased ones are left out, as in a redrive.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/dead-letters", params(GroupsInput))]
async fn dead_letter_groups(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Query(input): Query<GroupsInput>,
) -> Answer<DeadLetterGroups> {
    let filter = MessageFilter::new()
        .with(input.origin_queue, MessageFilter::origin_queue)
        .with(input.reason, MessageFilter::reason);
    let browse = client.browse(queue).filter(filter);
    let browse = browse.with_flag(input.skip_unavailable, Browse::skip_unavailable);
    let found = match input.from {
        Some(from) => {
            (browse.from(from).with(input.limit, Browse::page_size))
                .dead_letter_group_page()
                .await?
        }
        None => browse.dead_letter_groups().await?,
    };
    let limit = input.limit.map_or(usize::MAX, |limit| limit as usize);
    Ok(Json(DeadLetterGroups {
        groups: found.groups.iter().take(limit).cloned().collect(),
        total: found.total,
        next: found.next,
        skipped_shards: found.skipped_shards,
    }))
}

/// Show the history of the messages that one parameter selects. Properties and headers are searched in the queues and
/// in the recent log. `kept` has the contents that a history or a stream still holds.
#[utoipa::path(get, path = "/api/v1/trace", params(TraceInput))]
async fn trace(Caller(client): Caller, Query(input): Query<TraceInput>) -> Answer<TraceWithKept> {
    let by_id = |id: String| match id
        .split('@')
        .next()
        .is_some_and(|id| id.parse::<quorate_node::types::MessageId>().is_ok())
    {
        true => TraceQuery::MessageId(id),
        false => TraceQuery::header("message_id", id),
    };
    let header = input.header.as_deref().map(header_pair).transpose()?;
    let queries = [
        input.message_id.map(by_id),
        input
            .correlation_id
            .map(|id| TraceQuery::header("correlation_id", id)),
        input.dedup_id.map(TraceQuery::DedupId),
        header.map(|(name, value)| TraceQuery::Header { name, value }),
    ];
    let mut queries = queries.into_iter().flatten();
    let trace = match (input.search, queries.next(), queries.next()) {
        (Some(text), None, _) => client.search_trace(&text).await?,
        (None, Some(query), None) => client.trace(query).await?,
        _ => {
            return Err(Problem::invalid(
                "give one of search, message_id, correlation_id, dedup_id and header",
            ));
        }
    };
    // A trace needs no leader, and the contents do.
    let kept = tokio::time::timeout(SEARCH_WITHIN, client.kept_messages(&trace)).await;
    let kept = kept.ok().and_then(Result::ok);
    Ok(Json(TraceWithKept::new(trace, kept.as_deref())))
}
