//! What a stream or a history holds, its trimming, and the stored offsets of a stream.

use axum::Json;
use axum::extract::Path;
use quorate_client::StreamStart;
use quorate_json::{Position, ReaderReset, StreamInfo, Trimmed};
use quorate_node::types::Start;
use serde::Deserialize;
use utoipa::ToSchema;

use super::{Answer, Routes, read, routes};
use crate::caller::Caller;
use crate::input::Input;
use crate::problem::{Problem, Result};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Trim {
    before: StreamPlace,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ResetReader {
    to: StreamPlace,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct StoreOffset {
    /// From the event `active`.
    token: String,
    /// The offset after the messages that are done: the last event id plus 1.
    offset: u64,
}

/// An offset, `first`, `last`, a time such as `2026-12-24T18:00:00Z`, or an age such as `2h`. `next` is after all messages, and is the only
/// place in a history.
#[derive(Deserialize, ToSchema)]
#[serde(untagged, expecting = "give an offset, or text such as next or 2h")]
enum StreamPlace {
    Offset(u64),
    Text(String),
}

pub(super) fn routes() -> Routes {
    routes! {
        show_stream as GET_STREAM,
        trim_stream as TRIM_STREAM,
        store_offset as STORE_OFFSET,
        reset_reader as RESET_READER,
        delete_reader as DELETE_READER,
    }
}

/// Show the offsets, the size and the readers of a stream, or the size of a queue's history.
#[utoipa::path(get, path = "/api/v1/queues/{queue}/stream")]
async fn show_stream(Caller(client): Caller, Path(queue): Path<String>) -> Answer<StreamInfo> {
    Ok(Json(client.stream_info(queue).await?))
}

/// Remove the messages of a stream before a place, or all of a history.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/trim", request_body = Trim)]
async fn trim_stream(
    Caller(client): Caller,
    Path(queue): Path<String>,
    Input(trim): Input<Trim>,
) -> Answer<Trimmed> {
    let before = trim.before.parse("before")?;
    Ok(Json(client.trim_stream(queue, before).await?.into()))
}

/// Raise the stored offset of a named reader.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/readers/{reader}/offset", request_body = StoreOffset)]
async fn store_offset(
    Caller(client): Caller,
    Path((queue, reader)): Path<(String, String)>,
    Input(store): Input<StoreOffset>,
) -> Answer<Position> {
    let invalid = |_| Problem::of_field("token", "token: give the token of the event `active`");
    let token = store.token.trim().parse().map_err(invalid)?;
    Ok(Json(
        client.store_offset(queue, reader, token, store.offset).await?,
    ))
}

/// Set the stored offset of a named reader, also of a new one. An active reader continues there.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/readers/{reader}/reset", request_body = ResetReader)]
async fn reset_reader(
    Caller(client): Caller,
    Path((queue, reader)): Path<(String, String)>,
    Input(reset): Input<ResetReader>,
) -> Answer<ReaderReset> {
    Ok(Json(
        client.reset_reader(queue, reader, reset.to.parse("to")?).await?,
    ))
}

/// Delete the stored offset of a named reader that is not active.
#[utoipa::path(delete, path = "/api/v1/queues/{queue}/readers/{reader}")]
async fn delete_reader(
    Caller(client): Caller,
    Path((queue, reader)): Path<(String, String)>,
) -> Answer<Position> {
    Ok(Json(client.delete_reader(queue, reader).await?))
}

impl StreamPlace {
    fn parse(self, field: &str) -> Result<StreamStart> {
        let start = match self {
            Self::Offset(offset) => Start::Offset(offset),
            Self::Text(text) => read::start(field, &text)?,
        };
        Ok(match start {
            Start::First => StreamStart::First,
            Start::Last => StreamStart::Last,
            Start::Next => StreamStart::Next,
            Start::Offset(offset) => StreamStart::Offset(offset),
            Start::At(at) => StreamStart::AtMs(at.0),
        })
    }
}
