//! Publishes and transactions.

use std::collections::BTreeMap;

use axum::Json;
use axum::http::{HeaderMap, StatusCode, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_json::messages as json;
use quorate_node::Reason;
use quorate_node::broker::{self, Position, Publication, Published};
use quorate_node::content::Content;
use quorate_node::types::{Millis, SettingsPatch, Settlement, Target, Timestamp, Verdict};
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::{Answer, Routes, at};
use crate::caller::Messenger;
use crate::input::{Input, Query, Raw, header_pair};
use crate::problem::{Problem, Result};

/// One message for a `queue` or an `exchange`, with a `body` or a `body_base64`.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Publish {
    queue: Option<String>,
    exchange: Option<String>,
    routing_key: Option<String>,
    /// Refuse it if the exchange routes it to no queue.
    #[serde(default)]
    mandatory: bool,
    body: Option<String>,
    body_base64: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    delay_ms: Option<u64>,
    deliver_at_ms: Option<u64>,
    ttl_ms: Option<u64>,
    /// 0 to 9.
    priority: Option<u32>,
    group: Option<String>,
    dedup_id: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Options {
    /// `name=value`
    #[serde(default)]
    header: Vec<String>,
    delay_ms: Option<u64>,
    deliver_at_ms: Option<u64>,
    ttl_ms: Option<u64>,
    /// 0 to 9.
    priority: Option<u32>,
    group: Option<String>,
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

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(to_topic))
        .routes(routes!(publish))
        .routes(routes!(transact))
}

/// Publish the body as it is to a queue, which is created if there is none.
#[utoipa::path(
    post,
    path = "/topics/{name}",
    params(Options, ("Idempotency-Key" = Option<String>, Header, description = "The dedup id.")),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 201, description = "Confirmed.", body = Object))
)]
pub(super) async fn to_topic(
    messenger: Messenger,
    uri: Uri,
    headers: HeaderMap,
    Query(options): Query<Options>,
    Raw(body): Raw,
) -> Result<(StatusCode, Json<Value>)> {
    let name = percent_decode_str(uri.path().strip_prefix("/topics/").unwrap_or_default()).decode_utf8();
    let name = name
        .map_err(|_| Problem::invalid("a name is UTF-8"))?
        .into_owned();
    let publish = Publish {
        headers: options
            .header
            .iter()
            .map(|pair| header_pair(pair))
            .collect::<Result<_>>()?,
        delay_ms: options.delay_ms,
        deliver_at_ms: options.deliver_at_ms,
        ttl_ms: options.ttl_ms,
        priority: options.priority,
        group: options.group,
        dedup_id: idempotency_key(&headers)?,
        ..Publish::default()
    };
    let (broker, queue) = (&messenger.broker, messenger.queue(&name)?);
    let publish = publish.into_request(Target::Queue(queue.clone()), body)?;
    let (position, published) = match broker.publish(publish.clone()).await {
        Err(error) if error.reason() == Reason::QueueNotFound => {
            match broker.declare_queue(None, queue, SettingsPatch::default()).await {
                Err(error) if error.reason() != Reason::QueueConflict => return Err(error.into()),
                _ => broker.publish(publish).await?,
            }
        }
        published => published?,
    };
    Ok((
        StatusCode::CREATED,
        Json(answer(position, &published, "queue", &name)),
    ))
}

/// Publish a message to a queue or an exchange. `Idempotency-Key` may stand for `dedup_id`.
#[utoipa::path(post, path = "/api/v1/publish", request_body = Publish, responses((status = 201, description = "Confirmed.", body = Object)))]
async fn publish(
    messenger: Messenger,
    headers: HeaderMap,
    Input(mut publish): Input<Publish>,
) -> Result<(StatusCode, Json<Value>)> {
    publish.dedup_id = publish.dedup_id.or(idempotency_key(&headers)?);
    Ok((StatusCode::CREATED, Json(publish.send(&messenger).await?)))
}

/// Ack leases and publish messages atomically.
#[utoipa::path(post, path = "/api/v1/transact", request_body = Transaction)]
async fn transact(messenger: Messenger, Input(input): Input<Transaction>) -> Answer {
    let broker = &messenger.broker;
    let ack = |token: &String| {
        Ok(Settlement {
            token: broker.parse_token(token)?,
            verdict: Verdict::Ack,
        })
    };
    let acks = input.ack.iter().map(ack).collect::<Result<_>>()?;
    let publishes = input
        .publish
        .into_iter()
        .map(|publish| publish.resolve(&messenger));
    let (position, done) = broker
        .transact(None, acks, publishes.collect::<Result<_>>()?)
        .await?;
    let ids: Vec<_> = done
        .published
        .iter()
        .flat_map(|published| &published.ids)
        .map(ToString::to_string)
        .collect();
    Ok(Json(at(
        json!({ "acked": done.settled.len(), "message_ids": ids }),
        position,
    )))
}

impl Publish {
    pub(crate) async fn send(self, messenger: &Messenger) -> Result<Value> {
        let (kind, name) = match &self.queue {
            Some(queue) => ("queue", queue.clone()),
            None => ("exchange", self.exchange.clone().unwrap_or_default()),
        };
        let (position, published) = messenger.broker.publish(self.resolve(messenger)?).await?;
        Ok(answer(position, &published, kind, &name))
    }

    fn resolve(mut self, messenger: &Messenger) -> Result<broker::Publish> {
        let target = match (self.queue.take(), self.exchange.take()) {
            (Some(queue), None) => Target::Queue(messenger.queue(&queue)?),
            (None, Some(exchange)) => Target::Exchange {
                name: messenger.exchange(&exchange)?,
                mandatory: self.mandatory,
            },
            _ => return Err(Problem::invalid("give either a queue or an exchange")),
        };
        let body = match (self.body.take(), self.body_base64.take()) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(encoded)) => STANDARD
                .decode(encoded)
                .map_err(|error| Problem::invalid(format_args!("body_base64: {error}")))?,
            _ => return Err(Problem::invalid("give either a body or a body_base64")),
        };
        self.into_request(target, body.into())
    }

    fn into_request(self, target: Target, body: Bytes) -> Result<broker::Publish> {
        let content = Content {
            headers: self.headers,
            body,
            routing_key: self.routing_key.unwrap_or_default(),
            priority: Publication::priority(self.priority.unwrap_or(0))?,
            group: self.group.unwrap_or_default(),
            dedup_id: self.dedup_id.unwrap_or_default(),
            ..Content::default()
        };
        let message = Publication {
            content,
            delay: Millis(self.delay_ms.unwrap_or(0)),
            deliver_at: Timestamp(self.deliver_at_ms.unwrap_or(0)),
            // Zero would mean the queue's TTL.
            ttl: Millis(self.ttl_ms.map_or(0, |ttl| ttl.max(1))),
            ..Publication::default()
        };
        Ok(broker::Publish {
            id: None,
            target,
            messages: vec![message],
        })
    }
}

/// The standard has the key in quotes, and most clients leave them out.
fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>> {
    let Some(key) = headers.get("idempotency-key") else {
        return Ok(None);
    };
    let key = str::from_utf8(key.as_bytes()).map_err(|_| Problem::invalid("Idempotency-Key is UTF-8"))?;
    Ok(Some(
        key.strip_prefix('"')
            .and_then(|key| key.strip_suffix('"'))
            .unwrap_or(key)
            .to_owned(),
    ))
}

fn answer(position: Position, published: &Published, kind: &str, name: &str) -> Value {
    let ids: Vec<_> = published.ids.iter().map(ToString::to_string).collect();
    let unroutable: Vec<_> = published.unroutable.iter().map(|place| *place as usize).collect();
    let duplicates = published.duplicates.iter().map(|duplicate| json::Duplicate {
        place: duplicate.place as usize,
        state: duplicate.state.as_str(),
    });
    let published = json::Published {
        message_ids: &ids,
        unroutable: &unroutable,
        duplicates: duplicates.collect(),
    };
    let mut value = json!(published);
    value[kind] = name.into();
    value["message_id"] = json!(ids.first());
    at(value, position)
}
