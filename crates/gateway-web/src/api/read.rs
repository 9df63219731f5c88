//! Reads a stream as server-sent events. A reader's state between two requests is its last event id, or its stored offset.

use axum::body::to_bytes;
use axum::extract::{Path, Request};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use quorate_json::{Missed, Properties};
use quorate_node::broker::{ReadOptions, StreamFilter, StreamMessage, StreamReader, StreamTag};
use quorate_node::connection::{Availability, Connection};
use quorate_node::memory::{ALLOWANCE_BYTES, Use};
use quorate_node::types::{QueueName, Start, Timestamp};
use quorate_node::{Broker, Reason};
use quorate_rabbitmq::message::json_of_stream_message;
use quorate_values::{StreamPlace, stream_place};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;
use utoipa::IntoParams;

use super::consume::{dead_letter_of, given};
use super::event_id::EventId;
use super::event_stream::{self, COMMENT, COMMENT_EVERY, encode};
use super::{Routes, routes};
use crate::SEND_WITHIN;
use crate::caller::Visitor;
use crate::input::Query;
use crate::problem::{Problem, Result};

pub(super) const PATH: &str = "/api/v1/queues/{queue}/read";

/// Tells an `EventSource` to wait this many milliseconds before it connects again.
const RETRY: &str = "retry: 1000\n";
/// Events are written when they have this many bytes. JSON can be six times as large as its page.
const WRITE_BYTES: usize = ALLOWANCE_BYTES / 2;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ReadInput {
    /// `first`, `last`, `next` (the default), an offset, a time such as `2026-12-24T18:00:00Z`, or an age such as `2h`. The header
    /// `Last-Event-ID` overrides it.
    from: Option<String>,
    /// Resume after the event with this id, for a client that cannot set `Last-Event-ID`, which overrides it.
    #[serde(default)]
    last_event_id: String,
    /// Only the messages whose header `x-stream-filter-value` is one of these.
    #[serde(default)]
    filter: Vec<String>,
    /// With `filter`: also the messages without that header.
    #[serde(default)]
    match_unfiltered: bool,
    /// For listings.
    #[serde(default)]
    name: String,
    /// The name of a stored offset. The reader begins there, whatever `Last-Event-ID` says, and `from` applies only to a new name.
    reader: Option<String>,
    /// A token, for a client that cannot set `Authorization`, which it overrides. Proxies may log it.
    access_token: Option<String>,
}

pub(super) fn routes() -> Routes {
    routes! {
        read_stream as READ_STREAM untyped,
    }
}

/// Read a stream as server-sent events: `start`, then a `message` whose id names its offset and its stream, a `gap` for missed offsets, and a
/// `problem` at the end. A named reader gets `active` with its token when it has the name, and `waiting` when another has.
#[utoipa::path(
    get,
    path = "/api/v1/queues/{queue}/read",
    params(ReadInput),
    responses((status = 200, description = "The events.", body = String, content_type = "text/event-stream"))
)]
async fn read_stream(
    visitor: Visitor,
    method: Method,
    headers: HeaderMap,
    Path(queue): Path<String>,
    Query(input): Query<ReadInput>,
) -> Result<Response> {
    let from = input.from.map_or(Ok(Start::Next), |text| start("from", &text))?;
    let resumed = EventId::of(&headers)?.or(EventId::parse("last_event_id", &input.last_event_id)?);
    let resumed = resumed.filter(|_| input.reader.is_none());
    if input.match_unfiltered && input.filter.is_empty() {
        let problem = "match_unfiltered has no effect without filter; give both, or neither";
        return Err(Problem::of_field("match_unfiltered", problem));
    }
    let visitor = visitor.with_token(input.access_token);
    let login = visitor.logged_in().await?;
    // The connection counts against the quotas, and an operator can close it. Its own reader would wait through an outage.
    let connection = visitor.connect(&login).await?;
    let (queue, broker) = (connection.queue_name(&queue)?, login.broker.clone());
    let options = |start| ReadOptions {
        queue: queue.clone(),
        start,
        stream_id: None,
        filter: StreamFilter {
            values: input.filter.iter().cloned().collect(),
            match_unfiltered: input.match_unfiltered,
        },
        name: input.name.clone(),
        reader: input.reader.clone(),
    };
    let begin = resumed.map_or(from, |id| Start::Offset(id.next_offset));
    let mut reader = broker.read_stream(options(begin)).await?;
    let is_restarted = match resumed.and_then(|id| id.stream) {
        Some(stream) => !reader.continues(stream),
        // Offsets only grow, so an id beyond the end is of an earlier stream with this name, unless `from` has asked for it.
        None => begin != from && reader.offset() > reader.extent().next_offset,
    };
    if is_restarted {
        reader = broker.read_stream(options(Start::First)).await?;
    }
    let (events, response) = event_stream::open();
    if method != Method::HEAD {
        let start = json!({
            "stream_id": reader.stream_id().0,
            "offset": reader.offset(),
            "first_offset": reader.extent().first_offset,
            "next_offset": reader.extent().next_offset,
            "restarted": is_restarted,
        });
        let mut output = Output {
            broker,
            queue,
            stream: input.reader.is_none().then(|| reader.tag()),
            events,
            unsent: Vec::new(),
            sent_at: Instant::now(),
        };
        let fields = format!("{RETRY}event: start\n{}", output.id_before(reader.offset()));
        output.unsent = encode(&fields, &start);
        quorate_node::panics::spawn(forward(connection, reader, output));
    }
    Ok(response)
}

/// A layer around the route. An `EventSource` gives up for good after any status but 200, so it gets a passing problem as the only
/// event of a response, and connects again.
pub(super) async fn keep_retrying(request: Request, next: Next) -> Response {
    let accepted = request.headers().get(header::ACCEPT).map(HeaderValue::as_bytes);
    let is_event_source =
        request.method() == Method::GET && accepted == Some(event_stream::CONTENT_TYPE.as_bytes());
    // By the standard, an event without an id would clear the last one.
    let id = EventId::of(request.headers()).ok().flatten().map(EventId::line);
    let response = next.run(request).await;
    if !is_event_source || response.status().is_success() {
        return response;
    }
    let (head, body) = response.into_parts();
    // Discarded: the body is a problem that this node has built in memory.
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
    let reason = problem["reason"].as_str().and_then(Reason::named);
    if !reason.is_some_and(|it| it.class().is_passing()) {
        return Response::from_parts(head, body.into());
    }
    let fields = format!("{RETRY}event: problem\n{}", id.unwrap_or_default());
    // A load balancer may then choose another node.
    let headers = [
        ("content-type", event_stream::CONTENT_TYPE),
        ("connection", "close"),
    ];
    (headers, encode(&fields, &problem)).into_response()
}

/// Parses a place in a stream. A plain number is an offset.
pub(super) fn start(field: &str, text: &str) -> Result<Start> {
    let invalid = |problem| Problem::of_field(field, format_args!("{field}: {problem}"));
    Ok(match stream_place(text).map_err(invalid)? {
        StreamPlace::First => Start::First,
        StreamPlace::Last => Start::Last,
        StreamPlace::Next => Start::Next,
        StreamPlace::Offset(offset) => Start::Offset(offset),
        StreamPlace::AtMs(at) => Start::At(Timestamp(at)),
    })
}

/// The events on their way to a client.
struct Output {
    broker: Broker,
    queue: QueueName,
    /// For the event ids.
    stream: Option<StreamTag>,
    events: mpsc::Sender<Bytes>,
    unsent: Vec<u8>,
    sent_at: Instant,
}

/// A task, because a response is not polled while its client does not read, and the reader must then end.
async fn forward(connection: Connection, reader: StreamReader, output: Output) {
    let (events, mut availability) = (output.events.clone(), connection.availability());
    let closed = async {
        loop {
            if let Availability::Closed(reason, text) = availability.borrow_and_update().clone() {
                return Some(Problem::new(reason, text));
            }
            // Discarded: the connection has ended.
            availability.changed().await.ok()?;
        }
    };
    let problem = tokio::select! {
        problem = output.send_pages(reader) => problem,
        problem = closed => problem,
        () = events.closed() => None,
    };
    drop(connection);
    if let Some(problem) = problem {
        event_stream::end(&events, &problem).await;
    }
}

impl Output {
    /// Returns why the reader has failed. None if the client does not read.
    async fn send_pages(mut self, mut reader: StreamReader) -> Option<Problem> {
        self.announce_claim(&reader);
        self.flush().await?;
        loop {
            let token = reader.token();
            // The offset that the client would resume at.
            let mut resumes_at = reader.offset();
            // The page counts against the memory budget until all of it is written.
            let page = match reader.next_page().await {
                Ok(page) => page,
                Err(error) => return Some(error.into()),
            };
            if reader.token() != token {
                resumes_at = reader.offset();
                self.announce_claim(&reader);
            }
            if let Some(missed) = &page.missed {
                resumes_at = missed.end;
                let gap = Missed::from(missed.clone());
                let fields = format!("event: gap\n{}", self.id_before(resumes_at));
                self.unsent.extend(encode(&fields, &gap));
            }
            for message in &page.messages {
                resumes_at = message.offset + 1;
                let data = message_json(&self.queue, message);
                self.unsent.extend(encode(&self.id_before(resumes_at), &data));
                if self.unsent.len() >= WRITE_BYTES {
                    self.flush().await?;
                    reader.progress().reach(resumes_at);
                }
            }
            if page.next_offset > resumes_at {
                self.unsent
                    .extend((self.id_before(page.next_offset) + "\n").bytes());
            }
            if self.unsent.is_empty() && self.sent_at.elapsed() >= COMMENT_EVERY {
                self.unsent.extend(COMMENT);
            }
            self.flush().await?;
        }
    }

    fn id_before(&self, next_offset: u64) -> String {
        let stream = self.stream;
        EventId { next_offset, stream }.line()
    }

    fn announce_claim(&mut self, reader: &StreamReader) {
        let (event, data) = match reader.token() {
            None => return,
            Some(0) => ("waiting", json!({})),
            Some(token) => (
                "active",
                json!({ "token": token.to_string(), "offset": reader.offset() }),
            ),
        };
        let fields = format!("event: {event}\n{}", self.id_before(reader.offset()));
        self.unsent.extend(encode(&fields, &data));
    }

    async fn flush(&mut self) -> Option<()> {
        if !self.unsent.is_empty() {
            let events = Bytes::from(std::mem::take(&mut self.unsent));
            let charge = self.broker.account().charge(Use::Output, events.len());
            let sent = self.events.send_timeout(charge.attached_to(events), SEND_WITHIN);
            // Discarded: the client does not read, which ends the stream.
            sent.await.ok()?;
            self.sent_at = Instant::now();
        }
        Some(())
    }
}

/// The times of a stream's message are wall times already.
fn message_json(queue: &QueueName, message: &StreamMessage) -> quorate_json::StreamMessage {
    let (details, content) = (&message.details, message.content.clone());
    let letter = details.letter.as_ref().map(|it| it.dead_letter.clone());
    quorate_json::StreamMessage {
        offset: message.offset,
        message_id: message.id.to_string(),
        properties: Properties::parse(&json_of_stream_message(queue, message)),
        published_at_ms: details.published_at.0,
        entered_at_ms: details.entered_at.0,
        dead_letter: letter.map(|it| dead_letter_of(it.at.0, it)),
        headers: content.headers.into(),
        exchange: given(content.exchange),
        routing_key: given(content.routing_key),
        priority: content.priority.into(),
        group: given(content.group),
        dedup_id: given(content.dedup_id),
        body: content.body.into(),
    }
}
