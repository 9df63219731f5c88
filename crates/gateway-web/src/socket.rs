//! The WebSocket: publish, subscribe and settle from a browser.
//!
//! Each message is a JSON object. A request has an `op`, the fields of the same HTTP operation, and an `id` if its sender
//! wants to recognize the answer. Requests are executed one after the other.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use futures_util::future::join_all;
use futures_util::{SinkExt as _, StreamExt as _};
use quorate_client::{Consumer, Reason};
use quorate_node::access::{Credentials, LOGIN_WITHIN};
use quorate_node::types::{Role, Secret};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::SEND_WITHIN;
use crate::api::consume::{Action, Settle, Subscription};
use crate::api::publish::Publish;
use crate::caller::{OwnClient, Visitor};
use crate::input::JSON_BYTES_MAX;
use crate::problem::{Problem, Result};

const SUBSCRIPTIONS_MAX: usize = 100;
/// A ping keeps proxies from closing an idle connection, and finds a client that has gone.
const PING_EVERY: Duration = Duration::from_secs(20);

struct Connection {
    visitor: Visitor,
    /// None until it has logged in. It is dropped before the consumers.
    client: Option<OwnClient>,
    consumers: BTreeMap<String, Consumer>,
}

/// A `user` with a `password`, or a `token`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Login {
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
}

/// Open a WebSocket to publish, subscribe and settle.
#[utoipa::path(get, path = "/api/v1/ws", operation_id = "websocket", responses((status = 101, description = "The WebSocket.")))]
pub(crate) async fn open(visitor: Visitor, upgrade: WebSocketUpgrade) -> Result<Response> {
    // A page cannot set headers on a WebSocket, so it may log in with its first message.
    let logs_in_later = matches!(visitor.credentials, Credentials::None)
        && visitor.web.broker.require_role(Role::User).is_err();
    let client = if logs_in_later {
        None
    } else {
        Some(visitor.login_alone().await?)
    };
    let connection = Connection {
        visitor,
        client,
        consumers: BTreeMap::new(),
    };
    let upgrade = upgrade
        .read_buffer_size(4096)
        .max_frame_size(JSON_BYTES_MAX)
        .max_message_size(JSON_BYTES_MAX);
    Ok(upgrade.on_upgrade(|socket| Box::pin(connection.run(socket))))
}

impl Connection {
    async fn run(mut self, mut socket: WebSocket) {
        let start = tokio::time::Instant::now();
        let mut pings = tokio::time::interval_at(start + PING_EVERY, PING_EVERY);
        let mut stopping = Box::pin(self.visitor.web.stopping());
        loop {
            let outgoing = tokio::select! {
                incoming = socket.recv() => match incoming {
                    Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
                    Some(Ok(Message::Close(_))) => break,
                    Some(Ok(request)) => Message::text(Box::pin(self.answer(&request.into_data())).await.to_string()),
                    None | Some(Err(_)) => return,
                },
                event = next_event(&mut self.consumers) => Message::text(event.to_string()),
                _ = pings.tick() => Message::Ping(Default::default()),
                () = tokio::time::sleep_until(start + LOGIN_WITHIN), if self.client.is_none() => break,
                () = &mut stopping => break,
            };
            if !matches!(
                tokio::time::timeout(SEND_WITHIN, socket.send(outgoing)).await,
                Ok(Ok(()))
            ) {
                return;
            }
        }
        join_all(
            std::mem::take(&mut self.consumers)
                .into_values()
                .map(Consumer::close),
        )
        .await;
        let _ = tokio::time::timeout(Duration::from_secs(1), socket.close()).await;
    }

    async fn answer(&mut self, request: &[u8]) -> Value {
        let (id, result) = match serde_json::from_slice::<Map<String, Value>>(request) {
            Ok(mut fields) => (fields.remove("id"), self.execute(fields).await),
            Err(error) => (
                None,
                Err(Problem::invalid(format_args!(
                    "a request is a JSON object: {error}"
                ))),
            ),
        };
        match result {
            Ok(result) => json!({ "id": id, "result": result }),
            Err(problem) => json!({ "id": id, "problem": problem }),
        }
    }

    async fn execute(&mut self, mut fields: Map<String, Value>) -> Result<Value> {
        let op = text(&mut fields, "op")?;
        if op == "login" {
            if !self.consumers.is_empty() {
                return Err(Problem::invalid("login comes before subscribe"));
            }
            self.visitor.credentials = match parse(fields)? {
                Login {
                    user: Some(user),
                    password: Some(password),
                    token: None,
                } => Credentials::Password(user, Secret(password.into())),
                Login {
                    user: None,
                    password: None,
                    token: Some(token),
                } => Credentials::Token(Secret(token.into())),
                _ => return Err(Problem::invalid("give a user and a password, or a token")),
            };
            self.client = Some(self.visitor.login_alone().await?);
            return Ok(json!({}));
        }
        let OwnClient { client, .. } = self
            .client
            .as_ref()
            .ok_or_else(|| Problem::new(Reason::LoginRefused, "send the op login first"))?;
        let action = match op.as_str() {
            "publish" => return parse::<Publish>(fields)?.send(client).await,
            "subscribe" => {
                let queue = text(&mut fields, "queue")?;
                if self.consumers.contains_key(&queue) || self.consumers.len() == SUBSCRIPTIONS_MAX {
                    let limit = format!(
                        "a WebSocket subscribes to at most {SUBSCRIPTIONS_MAX} queues, and to each once"
                    );
                    return Err(Problem::new(Reason::LimitExceeded, limit));
                }
                let consumer = parse::<Subscription>(fields)?.open(client, queue.clone()).await?;
                self.consumers.insert(queue.clone(), consumer);
                return Ok(json!({ "queue": queue }));
            }
            "unsubscribe" => {
                let queue = text(&mut fields, "queue")?;
                if let Some(consumer) = self.consumers.remove(&queue) {
                    consumer.close().await;
                }
                return Ok(json!({ "queue": queue }));
            }
            "ack" => Action::Ack,
            "nack" => Action::Nack,
            "release" => Action::Release,
            "dead-letter" => Action::DeadLetter,
            "extend" => Action::Extend,
            _ => {
                return Err(Problem::invalid(
                    "op: one of login, publish, subscribe, unsubscribe, ack, nack, release, dead-letter and extend",
                ));
            }
        };
        parse::<Settle>(fields)?.send(action, client).await
    }
}

/// A delivery, or the end of a subscription. Cancel-safe. Of several queues that have one, the first by name is taken.
async fn next_event(consumers: &mut BTreeMap<String, Consumer>) -> Value {
    let (queue, next) = poll_fn(|context| {
        let ready =
            consumers
                .iter_mut()
                .find_map(|(queue, consumer)| match consumer.poll_next_unpin(context) {
                    Poll::Ready(next) => Some((queue.clone(), next)),
                    Poll::Pending => None,
                });
        ready.map_or(Poll::Pending, Poll::Ready)
    })
    .await;
    let problem = match next {
        Some(Ok(delivery)) => return json!({ "delivery": quorate_json::delivery(&delivery) }),
        Some(Err(error)) => error.into(),
        None => Problem::new(Reason::ConsumerCancelled, "the subscription has ended"),
    };
    consumers.remove(&queue);
    json!({ "unsubscribed": queue, "problem": problem })
}

fn text(fields: &mut Map<String, Value>, name: &str) -> Result<String> {
    match fields.remove(name) {
        Some(Value::String(text)) => Ok(text),
        _ => Err(Problem::invalid(format_args!(
            "the request needs a string {name:?}"
        ))),
    }
}

fn parse<T: DeserializeOwned>(fields: Map<String, Value>) -> Result<T> {
    serde_json::from_value(fields.into()).map_err(Problem::invalid)
}
