//! Leases, their settlements, and deliveries as server-sent events.

use std::convert::Infallible;

use axum::Json;
use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures_util::{StreamExt as _, stream};
use quorate_client::{Client, Consume, Consumer, Lease, Verdict};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::{Answer, Routes, listed};
use crate::SEND_WITHIN;
use crate::caller::{Caller, OwnClient, Visitor};
use crate::input::{Input, Query, With as _, duration};
use crate::problem::{Problem, Result};

/// Deliveries wait in this node's memory for a client that does not read.
const PREFETCH_MAX: u32 = 1_000;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LeaseInput {
    /// Most messages: 1 to 1,000; 1 if not given.
    max: Option<u32>,
    /// Wait this long for a first message: up to 60,000.
    wait_ms: Option<u64>,
    /// The queue's if not given.
    lease_ms: Option<u64>,
}

/// One `token`, or several `tokens`.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settle {
    token: Option<String>,
    tokens: Vec<String>,
    /// For `nack`: ready again after this; the queue's backoff if not given.
    delay_ms: Option<u64>,
    /// For `nack` and `dead-letter`.
    reason: String,
    /// For `extend`: the leases end this long from now; the queue's lease if not given.
    lease_ms: Option<u64>,
}

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Ack,
    Nack,
    Release,
    DeadLetter,
    Extend,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Subscription {
    /// Most deliveries that are not settled: 1 to 1,000; 1 if not given.
    prefetch: Option<u32>,
    /// The queue's if not given.
    lease_ms: Option<u64>,
    /// For listings.
    name: Option<String>,
    /// It gets nothing while a consumer of a higher priority can take it.
    priority: Option<i32>,
}

/// The settlements differ only in their verdict.
macro_rules! settlements {
    ($(#[doc = $summary:literal] $name:ident $path:literal $action:ident,)*) => {$(
        #[doc = $summary]
        #[utoipa::path(post, path = $path, request_body = Settle)]
        async fn $name(Caller(client): Caller, Input(settle): Input<Settle>) -> Answer {
            settle.send(Action::$action, &client).await.map(Json)
        }
    )*};
}

settlements! {
    /// End leases, and remove their messages.
    ack "/api/v1/ack" Ack,
    /// End leases as failed attempts. The messages are redelivered.
    nack "/api/v1/nack" Nack,
    /// End leases without counting an attempt.
    release "/api/v1/release" Release,
    /// End leases, and make their messages dead letters.
    dead_letter "/api/v1/dead-letter" DeadLetter,
    /// Prolong leases.
    extend "/api/v1/extend" Extend,
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(lease))
        .routes(routes!(events))
        .routes(routes!(ack))
        .routes(routes!(nack))
        .routes(routes!(release))
        .routes(routes!(dead_letter))
        .routes(routes!(extend))
}

/// Lease messages, to be settled by their tokens on any node.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/lease", request_body = LeaseInput)]
async fn lease(Caller(client): Caller, Path(queue): Path<String>, Input(input): Input<LeaseInput>) -> Answer {
    let call = client
        .lease(queue)
        .with(input.max, Lease::max)
        .with(duration(input.wait_ms), Lease::wait)
        .with(duration(input.lease_ms), Lease::lease);
    listed(
        "deliveries",
        call.send().await?.iter().map(quorate_json::delivery),
    )
}

/// Consume a queue as server-sent events: a `message` for each delivery, and a `problem` if the stream fails.
#[utoipa::path(
    get,
    path = "/api/v1/queues/{queue}/events",
    params(Subscription),
    responses((status = 200, description = "The stream.", body = String, content_type = "text/event-stream"))
)]
async fn events(
    visitor: Visitor,
    headers: HeaderMap,
    Path(queue): Path<String>,
    Query(subscription): Query<Subscription>,
) -> Result<impl IntoResponse> {
    visitor.web.sites.check_known_page(&headers)?;
    let own = visitor.login_alone().await?;
    let consumer = subscription.open(&own.client, queue).await?;
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(forward(own, consumer, sender, visitor.web.stopping()));
    let events = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok::<_, Infallible>);
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// A task, because a response is not polled while its client does not read, and deliveries would pile up unnoticed.
async fn forward(
    own: OwnClient,
    mut consumer: Consumer,
    events: mpsc::Sender<Event>,
    stopping: impl Future<Output = ()>,
) {
    tokio::pin!(stopping);
    loop {
        let next = tokio::select! {
            next = consumer.next() => next,
            () = &mut stopping => None,
            () = events.closed() => break,
        };
        let event = match next {
            Some(Ok(delivery)) => Event::default().data(quorate_json::delivery(&delivery).to_string()),
            Some(Err(error)) => Event::default()
                .event("problem")
                .data(json!(Problem::from(error)).to_string()),
            None => return consumer.close().await,
        };
        if events.send_timeout(event, SEND_WITHIN).await.is_err() {
            break;
        }
    }
    // Before the consumer, so that its session counts as broken.
    drop(own);
}

impl Subscription {
    pub(crate) async fn open(self, client: &Client, queue: String) -> Result<Consumer> {
        let prefetch = self.prefetch.unwrap_or(1);
        if !(1..=PREFETCH_MAX).contains(&prefetch) {
            return Err(Problem::invalid(format_args!(
                "prefetch: 1 to {PREFETCH_MAX}, not {prefetch}"
            )));
        }
        let consume = client
            .consume(queue)
            .prefetch(prefetch)
            .with(duration(self.lease_ms), Consume::lease)
            .with(self.name, Consume::name)
            .with(self.priority, Consume::priority);
        Ok(Box::pin(consume.open()).await?)
    }
}

impl Settle {
    /// Each lease has a result of its own. If none was settled, the first error is the answer.
    pub(crate) async fn send(self, action: Action, client: &Client) -> Result<Value> {
        let (reason, delay, lease) = (self.reason, duration(self.delay_ms), duration(self.lease_ms));
        let (verdict, done) = match action {
            Action::Ack => (Verdict::Ack, "acked"),
            Action::Nack => (Verdict::Nack { delay, reason }, "nacked"),
            Action::Release => (Verdict::Release, "released"),
            Action::DeadLetter => (Verdict::DeadLetter { reason }, "dead-lettered"),
            Action::Extend => (Verdict::Extend { lease }, "extended"),
        };
        let tokens: Vec<String> = self.token.into_iter().chain(self.tokens).collect();
        if tokens.is_empty() {
            return Err(Problem::invalid("give a token, or tokens"));
        }
        let results = client
            .settle(
                tokens
                    .iter()
                    .map(|token| (token.clone(), verdict.clone()))
                    .collect::<Vec<_>>(),
            )
            .await?;
        let results: Vec<_> = results.into_iter().collect();
        if let Some(Err(error)) = results.first().filter(|_| results.iter().all(Result::is_err)) {
            return Err(error.clone().into());
        }
        let results = tokens
            .iter()
            .zip(&results)
            .map(|(token, result)| quorate_json::settlement(token, done, result));
        Ok(json!({ "results": results.collect::<Vec<_>>() }))
    }
}
