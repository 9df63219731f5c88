//! Publishes and transactions.

use axum::Json;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;
use quorate_json::{Position, messages as json};
use quorate_node::broker::{self, Published};
use quorate_node::content::Content;
use quorate_node::types::{Settlement, Target, Verdict};
use quorate_node::{Broker, Reason};
use quorate_rabbitmq::message::set_content_type;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::new_message::{NewMessage, Publish, of_request};
use super::{Answer, Routes, position, routes};
use crate::caller::Messenger;
use crate::input::{Input, Query, Raw, header_pairs};
use crate::problem::{Problem, Result};
use crate::trace_context::TraceContext;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Options {
    /// `name=value`
    #[serde(default)]
    header: Vec<String>,
    delay_ms: Option<u64>,
    deliver_at_ms: Option<u64>,
    ttl_ms: Option<u64>,
    /// 0 to 9.
    priority: Option<u32>,
    group: Option<String>,
    /// The dedup id, if it is not the `Idempotency-Key`.
    dedup_id: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Transaction {
    /// Tokens of leases.
    #[serde(default)]
    ack: Vec<String>,
    #[serde(default)]
    publish: Vec<Publish>,
}

/// The confirm of a publish. A message in `duplicates` or `unroutable` was dropped.
#[derive(Serialize, ToSchema)]
pub(crate) struct Confirm {
    #[serde(flatten)]
    position: Position,
    /// The exchange, if the request named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    exchange: Option<String>,
    /// The first of `message_ids`.
    message_id: String,
    #[serde(flatten)]
    published: json::Published,
    /// The queue, if the request named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<String>,
}

pub(super) fn routes() -> Routes {
    routes! {
        to_topic as PUBLISH untyped,
        publish as PUBLISH untyped,
        transact as TRANSACT,
    }
}

/// Publish the body as it is to a queue, which is created unless a queue or an exchange has its name.
#[utoipa::path(
    post,
    path = "/topics/{name}",
    params(Options, ("Idempotency-Key" = Option<String>, Header, description = "Makes the request safe to repeat. It is the dedup id, unless `dedup_id` is given.")),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 201, description = "Confirmed.", body = Confirm))
)]
async fn to_topic(
    messenger: Messenger,
    uri: Uri,
    headers: HeaderMap,
    Query(options): Query<Options>,
    Raw(body): Raw,
) -> Result<(StatusCode, Json<Confirm>)> {
    let name = percent_decode_str(uri.path().strip_prefix("/topics/").unwrap_or_default()).decode_utf8();
    let name = name
        .map_err(|_| Problem::invalid("a name is UTF-8"))?
        .into_owned();
    let key = idempotency_key(&headers)?;
    let mut message = NewMessage {
        headers: header_pairs(&options.header)?,
        delay_ms: options.delay_ms,
        deliver_at_ms: options.deliver_at_ms,
        ttl_ms: options.ttl_ms,
        priority: options.priority,
        group: options.group,
        dedup_id: options.dedup_id.or_else(|| key.clone()),
        ..NewMessage::default()
    };
    TraceContext::of(&headers).add_to(&mut message.headers, None);
    let (broker, queue) = (&messenger.broker, messenger.queue(&name)?);
    let mut message = of_request(message.into_publication(broker, body)?, key.as_deref());
    keep_content_type(&headers, &mut message.content)?;
    let publish = broker::Publish {
        id: None,
        target: Target::Queue(queue.clone()),
        messages: vec![message],
    };
    let (at, published) = match broker.publish(publish.clone()).await {
        Err(error) if error.reason() == Reason::QueueNotFound => {
            broker.declare_queue_on_use(&queue).await?;
            broker.publish(publish).await?
        }
        published => published?,
    };
    Ok((
        StatusCode::CREATED,
        Json(Confirm::new(position(at, broker), &published, Some(name))),
    ))
}

/// Publish a message, or a batch, to a queue or an exchange.
#[utoipa::path(
    post,
    path = "/api/v1/publish",
    params(("Idempotency-Key" = Option<String>, Header, description = "Makes the request safe to repeat. It is the dedup id of messages that have none.")),
    request_body = Publish,
    responses((status = 201, description = "Confirmed.", body = Confirm))
)]
async fn publish(
    messenger: Messenger,
    headers: HeaderMap,
    Input(publish): Input<Publish>,
) -> Result<(StatusCode, Json<Confirm>)> {
    let confirm = publish
        .traced(&TraceContext::of(&headers))
        .send(&messenger, idempotency_key(&headers)?.as_deref())
        .await?;
    Ok((StatusCode::CREATED, Json(confirm)))
}

/// Ack leases and publish messages atomically.
#[utoipa::path(
    post,
    path = "/api/v1/transact",
    params(("Idempotency-Key" = Option<String>, Header, description = "Makes the request safe to repeat. It is the dedup id of messages that have none.")),
    request_body = Transaction
)]
async fn transact(
    messenger: Messenger,
    headers: HeaderMap,
    Input(input): Input<Transaction>,
) -> Answer<json::Transacted> {
    let broker = &messenger.broker;
    let ack = |token: &String| {
        Ok(Settlement {
            token: broker.parse_token(token)?,
            verdict: Verdict::Ack,
        })
    };
    let acks = input.ack.iter().map(ack).collect::<Result<_>>()?;
    let (key, trace) = (idempotency_key(&headers)?, TraceContext::of(&headers));
    let publishes = input.publish.into_iter().enumerate().map(|(place, publish)| {
        let key = key.as_ref().map(|key| format!("{key}#{place}"));
        publish
            .traced(&trace)
            .resolve(&messenger, key.as_deref())
            .map_err(|problem| problem.within("publish", place))
    });
    let publishes = publishes.collect::<Result<_>>()?;
    let (at, done) = broker.transact(None, acks, publishes).await?;
    Ok(Json(json::Transacted {
        acked: done.settled.len(),
        position: position(at, broker),
        published: done.published.iter().map(results).collect(),
    }))
}

impl Publish {
    pub(crate) async fn send(self, messenger: &Messenger, key: Option<&str>) -> Result<Confirm> {
        let names = self.names();
        let answer = messenger.broker.publish(self.resolve(messenger, key)?).await?;
        Ok(names.confirm(&answer, &messenger.broker))
    }

    pub(crate) fn names(&self) -> TargetNames {
        TargetNames {
            queue: self.queue.clone(),
            exchange: self.exchange.clone(),
        }
    }
}

/// The target of a publish as its request names it.
pub(crate) struct TargetNames {
    queue: Option<String>,
    exchange: Option<String>,
}

impl TargetNames {
    pub(crate) fn confirm(self, (at, published): &(broker::Position, Published), broker: &Broker) -> Confirm {
        Confirm {
            exchange: self.exchange,
            ..Confirm::new(position(*at, broker), published, self.queue)
        }
    }
}

impl Confirm {
    fn new(position: Position, published: &Published, queue: Option<String>) -> Self {
        let published = results(published);
        Self {
            position,
            exchange: None,
            message_id: published.message_ids.first().cloned().unwrap_or_default(),
            published,
            queue,
        }
    }
}

/// `curl -d` calls every body a form, so that type is not kept. Nor is a value that does not fit an AMQP property.
fn keep_content_type(headers: &HeaderMap, content: &mut Content) -> Result<()> {
    let is_kept =
        |value: &&[u8]| matches!(value.len(), 1..=255) && *value != b"application/x-www-form-urlencoded";
    match [header::CONTENT_TYPE, header::CONTENT_ENCODING]
        .map(|name| headers.get(name).map(HeaderValue::as_bytes).filter(is_kept))
    {
        [None, None] => Ok(()),
        [content_type, encoding] => {
            set_content_type(content, content_type, encoding).map_err(Problem::invalid)
        }
    }
}

/// The standard has the key in quotes, and most clients leave them out.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>> {
    let Some(key) = headers.get("idempotency-key") else {
        return Ok(None);
    };
    let key = str::from_utf8(key.as_bytes()).map_err(|_| Problem::invalid("Idempotency-Key is UTF-8"))?;
    let key = key.strip_circumfix('"', '"').unwrap_or(key);
    Ok((!key.is_empty()).then(|| key.to_owned()))
}

fn results(published: &Published) -> json::Published {
    let duplicates = published.duplicates.iter().map(|duplicate| json::Duplicate {
        place: duplicate.place as usize,
        state: duplicate.state.as_str(),
    });
    let replacements = published
        .replacements
        .iter()
        .map(|replacement| json::Replacement {
            place: replacement.place as usize,
            replaced_message_id: replacement.replaced.to_string(),
        });
    json::Published {
        duplicates: duplicates.collect(),
        replacements: replacements.collect(),
        message_ids: published.ids.iter().map(ToString::to_string).collect(),
        unroutable: published.unroutable.iter().map(|place| *place as usize).collect(),
    }
}
