//! What a stream or a history holds, and its trimming.

use axum::Json;
use axum::extract::Path;
use quorate_client::StreamStart;
use quorate_json::{StreamInfo, Trimmed};
use quorate_node::types::Start;
use serde::Deserialize;
use utoipa::ToSchema;

use super::{Answer, Routes, read, routes};
use crate::caller::Caller;
use crate::input::Input;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Trim {
    before: StreamPlace,
}

/// An offset, `last`, a time such as `2026-12-24T18:00:00Z`, or an age such as `2h`. `next` is after all messages, and is the only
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
    let before = match trim.before {
        StreamPlace::Offset(offset) => Start::Offset(offset),
        StreamPlace::Text(text) => read::start("before", &text)?,
    };
    let before = match before {
        Start::First => StreamStart::First,
        Start::Last => StreamStart::Last,
        Start::Next => StreamStart::Next,
        Start::Offset(offset) => StreamStart::Offset(offset),
        Start::At(at) => StreamStart::AtMs(at.0),
    };
    Ok(Json(client.trim_stream(queue, before).await?.into()))
}
