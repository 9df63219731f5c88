//! The responses with server-sent events: their format, and their end.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use tokio::sync::mpsc;

use crate::SEND_WITHIN;
use crate::problem::Problem;

pub(super) const CONTENT_TYPE: &str = "text/event-stream";

/// An idle event stream gets a comment this often, which keeps proxies from closing it.
pub(super) const COMMENT_EVERY: Duration = Duration::from_secs(15);
pub(super) const COMMENT: &[u8] = b":\n\n";

/// A response that lasts until the sender is dropped. The channel is full while the client does not read.
pub(super) fn open() -> (mpsc::Sender<Bytes>, Response) {
    let (sender, mut receiver) = mpsc::channel(1);
    let events = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok::<_, Infallible>);
    // nginx would otherwise hold events back.
    let headers = [("content-type", CONTENT_TYPE), ("x-accel-buffering", "no")];
    (sender, (headers, Body::from_stream(events)).into_response())
}

/// An event with these lines before its data. JSON escapes line breaks, so the data is one line.
pub(super) fn encode(fields: &str, data: &impl Serialize) -> Vec<u8> {
    let mut event = format!("{fields}data: ").into_bytes();
    serde_json::to_writer(&mut event, data).expect("its keys are strings");
    event.extend(b"\n\n");
    event
}

/// Sends the last event, if the client still reads.
pub(super) async fn end(events: &mpsc::Sender<Bytes>, problem: &Problem) {
    let event = encode("event: problem\n", problem).into();
    #[expect(clippy::let_underscore_must_use, reason = "the client does not read")]
    let _ = events.send_timeout(event, SEND_WITHIN).await;
}
