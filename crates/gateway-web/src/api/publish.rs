//! Publishes and transactions.

use std::collections::BTreeMap;

use axum::Json;
use axum::http::{HeaderMap, StatusCode, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_client::{Client, Message, Published, Reason, Target};
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::{Answer, Routes, changed};
use crate::caller::Caller;
use crate::input::{Input, Query, Raw, With as _, duration, header_pair};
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
    Caller(client): Caller,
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
    let message = publish.message(body);
    let published = match client.publish(&name, message.clone()).await {
        Err(error) if error.reason() == Some(Reason::QueueNotFound) => {
            match client.declare_queue(&name).send().await {
                Err(error) if error.reason() != Some(Reason::QueueConflict) => return Err(error.into()),
                _ => client.publish(&name, message).await?,
            }
        }
        published => published?,
    };
    Ok((StatusCode::CREATED, Json(answer(&published, "queue", &name))))
}

/// Publish a message to a queue or an exchange. `Idempotency-Key` may stand for `dedup_id`.
#[utoipa::path(post, path = "/api/v1/publish", request_body = Publish, responses((status = 201, description = "Confirmed.", body = Object)))]
async fn publish(
    Caller(client): Caller,
    headers: HeaderMap,
    Input(mut publish): Input<Publish>,
) -> Result<(StatusCode, Json<Value>)> {
    publish.dedup_id = publish.dedup_id.or(idempotency_key(&headers)?);
    Ok((StatusCode::CREATED, Json(publish.send(&client).await?)))
}

/// Ack leases and publish messages atomically.
#[utoipa::path(post, path = "/api/v1/transact", request_body = Transaction)]
async fn transact(Caller(client): Caller, Input(input): Input<Transaction>) -> Answer {
    let mut transaction = input.ack.iter().fold(client.transaction(), |transaction, token| {
        transaction.ack(token.as_str())
    });
    for publish in input.publish {
        let (target, message) = publish.into_parts()?;
        transaction = transaction.publish(target, message);
    }
    let done = transaction.commit().await?;
    let ids: Vec<_> = done
        .published
        .iter()
        .flat_map(|published| &published.message_ids)
        .collect();
    changed(
        json!({ "acked": done.settled.len(), "message_ids": ids }),
        &done.commit,
    )
}

impl Publish {
    pub(crate) async fn send(self, client: &Client) -> Result<Value> {
        let (kind, name) = match &self.queue {
            Some(queue) => ("queue", queue.clone()),
            None => ("exchange", self.exchange.clone().unwrap_or_default()),
        };
        let (target, message) = self.into_parts()?;
        Ok(answer(&client.publish(target, message).await?, kind, &name))
    }

    fn into_parts(mut self) -> Result<(Target, Message)> {
        let target = match (self.queue.take(), self.exchange.take()) {
            (Some(queue), None) => Target::queue(queue),
            (None, Some(exchange)) => Target::exchange(exchange).with_flag(self.mandatory, Target::mandatory),
            _ => return Err(Problem::invalid("give either a queue or an exchange")),
        };
        let body = match (self.body.take(), self.body_base64.take()) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(encoded)) => STANDARD
                .decode(encoded)
                .map_err(|error| Problem::invalid(format_args!("body_base64: {error}")))?,
            _ => return Err(Problem::invalid("give either a body or a body_base64")),
        };
        Ok((target, self.message(body.into())))
    }

    fn message(self, body: Bytes) -> Message {
        Message::new(body)
            .headers(self.headers)
            .with(self.routing_key, Message::routing_key)
            .with(duration(self.delay_ms), Message::delay)
            .with(self.deliver_at_ms, Message::deliver_at_ms)
            .with(duration(self.ttl_ms), Message::ttl)
            .with(self.priority, Message::priority)
            .with(self.group, Message::group)
            .with(self.dedup_id, Message::dedup_id)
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

fn answer(published: &Published, kind: &str, name: &str) -> Value {
    let mut value = quorate_json::published(published);
    value[kind] = name.into();
    value["message_id"] = published.message_id().into();
    quorate_json::with_commit(value, &published.commit)
}
