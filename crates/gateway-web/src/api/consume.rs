//! Leases, their settlements, and deliveries as server-sent events.

use axum::Json;
use axum::extract::Path;
use axum::http::Method;
use axum::response::Response;
use bytes::Bytes;
use quorate_json::{Outcome, Properties, messages as json};
use quorate_node::broker::LeaseOptions;
use quorate_node::config::MESSAGES_PER_REQUEST_MAX;
use quorate_node::connection::{Availability, Connection};
use quorate_node::content::Content;
use quorate_node::memory::Use;
use quorate_node::session::{self, Event, Leases};
use quorate_node::types::{ConsumerId, DeadLetter, Leased, Millis, Rejection, Settled, Settlement, Verdict};
use quorate_node::{Broker, BrokerError};
use quorate_rabbitmq::message::json_of_delivery;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};

use super::event_stream::{self, COMMENT, COMMENT_EVERY, encode};
use super::{Answer, Routes, routes};
use crate::SEND_WITHIN;
use crate::caller::{Messenger, Settler, Visitor};
use crate::input::{Input, Query};
use crate::problem::{Problem, Result};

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

#[derive(Clone, Copy, PartialEq)]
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

/// Leased messages.
#[derive(Serialize, ToSchema)]
struct Deliveries {
    /// Empty if no message became ready in time.
    deliveries: Vec<json::Delivery>,
}

/// The results of settling leases.
#[derive(Serialize, ToSchema)]
pub(crate) struct Settlements {
    /// In the order of the tokens.
    results: Vec<json::Settlement>,
}

/// The settlements differ only in their verdict.
macro_rules! settlements {
    ($(#[doc = $summary:literal] $name:ident $path:literal $action:ident,)*) => {$(
        #[doc = $summary]
        #[utoipa::path(post, path = $path, request_body = Settle)]
        async fn $name(Settler(messenger): Settler, Input(settle): Input<Settle>) -> Answer<Settlements> {
            let settling = settle.resolve(Action::$action, &messenger.broker)?;
            settling.send(&messenger.broker).await.map(Json)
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
    routes! {
        lease as LEASE,
        events as CONSUME untyped,
        ack as SETTLE,
        nack as SETTLE,
        release as SETTLE,
        dead_letter as SETTLE,
        extend as SETTLE,
    }
}

/// Lease messages, to be settled by their tokens on any node.
#[utoipa::path(post, path = "/api/v1/queues/{queue}/lease", request_body = LeaseInput)]
async fn lease(
    messenger: Messenger,
    Path(queue): Path<String>,
    Input(input): Input<LeaseInput>,
) -> Answer<Deliveries> {
    let options = LeaseOptions {
        queue: messenger.queue(&queue)?,
        count_max: input.max.unwrap_or(1),
        lease: lease_of(input.lease_ms),
        wait: Millis(input.wait_ms.unwrap_or(0)),
    };
    let (broker, mut deliveries) = (&messenger.broker, Vec::new());
    for leased in broker.lease(None, options).await?.1.leased {
        let content = broker.content(&leased).await;
        deliveries.extend(content.map(|content| delivery(broker, leased, content)));
    }
    Ok(Json(Deliveries { deliveries }))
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
    method: Method,
    Path(queue): Path<String>,
    Query(subscription): Query<Subscription>,
) -> Result<Response> {
    let login = visitor.logged_in().await?;
    let (sender, response) = event_stream::open();
    if method == Method::HEAD {
        // It is a safe method, so it leases nothing.
        let messenger = visitor.enter().await?;
        messenger
            .broker
            .queue_on_any_node(&messenger.queue(&queue)?)
            .await?;
    } else {
        let mut connection = visitor.connect(&login).await?;
        subscription.open(&mut connection, ConsumerId(1), &queue).await?;
        quorate_node::panics::spawn(forward(login.broker.clone(), connection, sender));
    }
    Ok(response)
}

/// A task, because a response is not polled while its client does not read, and its session must stay attached. If the
/// client goes, the connection is dropped, and its leases count as failed attempts.
async fn forward(broker: Broker, mut connection: Connection, events: mpsc::Sender<Bytes>) {
    let mut availability = connection.availability();
    let (mut permit, mut sent_at) = (None, Instant::now());
    let problem = loop {
        if let Availability::Closed(reason, text) = availability.borrow_and_update().clone() {
            break Problem::new(reason, text);
        }
        let can_deliver = permit.is_some();
        let mut next = None;
        tokio::select! {
            reserved = events.reserve(), if !can_deliver => match reserved {
                Ok(reserved) => permit = Some(reserved),
                Err(_) => return,
            },
            () = events.closed() => return,
            () = connection.wait_for_event(can_deliver) => next = can_deliver.then(|| connection.next_event()).flatten(),
            _ = availability.changed() => {}
            () = tokio::time::sleep_until(sent_at + if can_deliver { COMMENT_EVERY } else { SEND_WITHIN }) => match permit.take() {
                Some(permit) => {
                    sent_at = Instant::now();
                    permit.send(Bytes::from_static(COMMENT));
                }
                None => return,
            },
        }
        match next {
            Some(Event::Deliver { leased, content, .. }) => {
                let event = Bytes::from(encode("", &delivery(&broker, leased, content)));
                let event = broker
                    .account()
                    .charge(Use::Output, event.len())
                    .attached_to(event);
                permit.take().expect("it can deliver").send(event);
                sent_at = Instant::now();
            }
            Some(Event::Cancelled { queue, .. }) => break BrokerError::ConsumerCancelled(queue).into(),
            None => {}
        }
    };
    drop(permit);
    let told = event_stream::end(&events, &problem);
    tokio::join!(told, quorate_node::wait::at_most(SEND_WITHIN, connection.close()));
}

/// Zero is the queue's lease, as in the native API.
fn lease_of(lease_ms: Option<u64>) -> Option<Millis> {
    lease_ms.filter(|ms| *ms > 0).map(Millis)
}

pub(crate) fn delivery(broker: &Broker, leased: Leased, content: Content) -> json::Delivery {
    let offset = broker.wall_offset();
    json::Delivery {
        properties: Properties::parse(&json_of_delivery(broker, &leased, &content)),
        message_id: leased.message.to_string(),
        queue: leased.queue.as_str().to_owned(),
        token: broker.token_text(leased.token),
        fence: leased.token.grant,
        attempt: leased.token.attempt,
        redelivered: leased.redelivered,
        leased_until_ms: offset.show(leased.leased_until),
        published_at_ms: offset.show(leased.published_at),
        publish_stamp: leased.publish_stamp(),
        headers: content.headers.into(),
        exchange: given(content.exchange),
        routing_key: given(content.routing_key),
        priority: content.priority.into(),
        group: given(content.group),
        dedup_id: given(content.dedup_id),
        last_error: given(leased.last_error),
        dead_letter: leased
            .dead_letter
            .map(|dead| dead_letter_of(offset.show(dead.at), *dead)),
        body: content.body.into(),
    }
}

/// `at_ms` is its time as a wall time.
pub(super) fn dead_letter_of(at_ms: u64, dead: DeadLetter) -> json::DeadLetter {
    let mut shown = json::DeadLetter::default();
    dead.origin.as_str().clone_into(&mut shown.origin_queue);
    dead.reason.name().clone_into(&mut shown.reason);
    shown.attempts = dead.attempts;
    shown.first_error = given(dead.first_error);
    shown.last_error = given(dead.last_error);
    shown.at_ms = at_ms;
    shown
}

pub(super) fn given(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl Subscription {
    pub(crate) async fn open(
        self,
        connection: &mut Connection,
        consumer: ConsumerId,
        queue: &str,
    ) -> Result<()> {
        let prefetch = self.prefetch.unwrap_or(1);
        if !(1..=PREFETCH_MAX).contains(&prefetch) {
            return Err(Problem::invalid(format_args!(
                "prefetch: 1 to {PREFETCH_MAX}, not {prefetch}"
            )));
        }
        let subscription = session::Subscription {
            consumer,
            queue: connection.queue_name(queue)?,
            credit: prefetch,
            leases: Leases::Timed(lease_of(self.lease_ms)),
            name: self.name.unwrap_or_default(),
            priority: self.priority.unwrap_or(0),
        };
        Ok(connection.subscribe(subscription).await?)
    }
}

impl Settle {
    pub(crate) fn resolve(self, action: Action, broker: &Broker) -> Result<Settling> {
        self.check(action)?;
        let (reason, delay, lease) = (self.reason, self.delay_ms.map(Millis), lease_of(self.lease_ms));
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
        if tokens.len() > MESSAGES_PER_REQUEST_MAX {
            return Err(Problem::invalid(format_args!(
                "at most {MESSAGES_PER_REQUEST_MAX} tokens"
            )));
        }
        // Each settlement has a copy of the reason.
        let verdict = verdict.shortened();
        let settlement = |token: &String| {
            Ok(Settlement {
                token: broker.parse_token(token)?,
                verdict: verdict.clone(),
            })
        };
        Ok(Settling {
            settlements: tokens.iter().map(settlement).collect::<Result<_>>()?,
            tokens,
            done,
        })
    }

    /// Refuses a field that would have no effect.
    fn check(&self, action: Action) -> Result<()> {
        let (field, operations) = if self.delay_ms.unwrap_or(0) > 0 && action != Action::Nack {
            ("delay_ms", "nack")
        } else if self.lease_ms.unwrap_or(0) > 0 && action != Action::Extend {
            ("lease_ms", "extend")
        } else if !self.reason.is_empty() && !matches!(action, Action::Nack | Action::DeadLetter) {
            ("reason", "nack and dead-letter")
        } else {
            return Ok(());
        };
        Err(Problem::of_field(
            field,
            format_args!("`{field}` is only for {operations}"),
        ))
    }
}

/// A valid request to settle leases.
pub(crate) struct Settling {
    pub(crate) settlements: Vec<Settlement>,
    tokens: Vec<String>,
    /// The outcome of a lease that is settled.
    done: &'static str,
}

impl Settling {
    pub(crate) async fn send(mut self, broker: &Broker) -> Result<Settlements> {
        let (_, results) = broker.settle(None, std::mem::take(&mut self.settlements)).await?;
        self.answer(results, broker)
    }

    /// Each lease has a result of its own. If none was settled, the first error is the answer.
    pub(crate) fn answer(
        self,
        results: Vec<Result<Settled, Rejection>>,
        broker: &Broker,
    ) -> Result<Settlements> {
        if let Some(Err(rejection)) = results.first().filter(|_| results.iter().all(Result::is_err)) {
            return Err(BrokerError::from(rejection.clone()).into());
        }
        let results = self.tokens.into_iter().zip(results).map(|(token, result)| {
            let (leased_until_ms, outcome) = match result.map_err(BrokerError::from) {
                Ok(settled) => (
                    Some(
                        settled
                            .leased_until
                            .map(|at| broker.wall_offset().show(at))
                            .into(),
                    ),
                    Outcome::done(self.done),
                ),
                Err(error) => (None, Outcome::refused(error.reason().name(), &error.to_string())),
            };
            json::Settlement {
                leased_until_ms,
                outcome,
                token,
            }
        });
        Ok(Settlements {
            results: results.collect(),
        })
    }
}
