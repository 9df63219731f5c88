//! Publish and get. As in RabbitMQ, each uses a connection of its own, and so behaves as it does over AMQP.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_node::BrokerError;
use quorate_node::activity::Count;
use quorate_node::broker::Publish;
use quorate_node::connection::{Availability, Connection};
use quorate_node::memory::Use;
use quorate_node::types::{QueueCounts, QueueName, Rejection, Reply, Settlement, Target, Verdict, VhostName};
use quorate_rabbitmq::arguments::PROPERTY_PREFIX;
use quorate_rabbitmq::message::{self, Inbound, Outbound};
use quorate_rabbitmq::requeue::Requeue;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::answer::{Answer, json_text, merged};
use super::call::missing;
use super::{Call, exchanges};
use crate::problem::{Problem, Result};
use crate::trace_context::TraceContext;

/// A get takes no further message once it has this many, or this many bytes of JSON, or has run for this long.
const GET_COUNT_MAX: usize = 1_000;
const GET_BYTES_MAX: usize = 16 << 20;
const GET_WITHIN: Duration = Duration::from_secs(10);
/// As JSON, a message has at most this many times its bytes, because a control character takes six, plus its further fields.
const JSON_FACTOR: u64 = 6;
const JSON_FIELDS_BYTES: u64 = 1 << 10;
/// A connection's commands wait for a leader without a limit of their own.
const CALL_WITHIN: Duration = Duration::from_secs(15);

struct Get {
    queue: QueueName,
    count: usize,
    is_base64: bool,
    payload_bytes_max: usize,
    verdict: Verdict,
    /// The verdict leaves the messages in their queue.
    requeues: bool,
}

pub(super) async fn publish(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let (name, payload) = (call.exchange(&vhost)?, call.required_text("payload")?);
    let body = match call.required_text("payload_encoding")? {
        "string" => payload.into(),
        "base64" => decode_lines(payload)?,
        _ => return Err(Problem::invalid("payload_encoding must be string or base64")),
    };
    let properties = properties(call)?;
    let connection = connect(call, &vhost).await?;
    let Inbound {
        publication,
        extra_keys,
    } = message::inbound(
        &properties,
        body.into(),
        call.required_text("routing_key")?.to_owned(),
        &connection.client().user,
        || connection.identity(),
        None,
        || connection.routes_by_header(PROPERTY_PREFIX),
    )
    .map_err(Problem::invalid)?;
    if let Availability::Blocked(why) = &*connection.availability().borrow() {
        return Err(connection.blocked_error(why).into());
    }
    let publish = Publish {
        id: None,
        target: Target::ExchangeWithKeys {
            name: name.clone(),
            extra_keys,
        },
        messages: vec![publication],
    };
    connection.share_partition_with_host();
    let offered = timeout(CALL_WITHIN, async { connection.offer(publish).await?.await });
    let reply = offered.await.map_err(|_| no_answer())?;
    // RabbitMQ publishes it as a mandatory message in confirm mode.
    let counter = connection.counter();
    counter.add(Count::Received, 1);
    counter.add(Count::ReceivedForConfirm, 1);
    if let Ok(Reply::Published(published)) = &reply {
        counter.add(Count::Confirmed, 1);
        if !published.unroutable.is_empty() {
            counter.unroutable(&vhost, Some(&name), true);
        }
    }
    match reply {
        Ok(Reply::Published(published)) if !published.duplicates.is_empty() => {
            call.show(json!({ "routed": published.unroutable.is_empty(), "duplicate": true }))
        }
        Ok(Reply::Published(published)) => call.show(json!({ "routed": published.unroutable.is_empty() })),
        Ok(_) | Err(BrokerError::Rejected(Rejection::QueueFull { .. })) => {
            Err(Problem::invalid("Unable to publish message. Check queue limits."))
        }
        Err(error) => Err(error.into()),
    }
}

/// Base64 that may have line breaks.
fn decode_lines(payload: &str) -> Result<Vec<u8>> {
    let decoded = match payload.contains('\n') || payload.contains('\r') {
        true => STANDARD.decode(payload.replace(['\r', '\n'], "")),
        false => STANDARD.decode(payload),
    };
    decoded.map_err(|error| Problem::invalid(format_args!("payload: {error}")))
}

/// The encoded properties of a publish.
fn properties(call: &Call) -> Result<Bytes> {
    if let Some(Value::Object(properties)) = call.body.get("properties") {
        message::check_headers(properties).map_err(|error| error.into_refusal(Problem::invalid))?;
    }
    let mut properties = call.object("properties")?;
    TraceContext::of(&call.head.headers).add_to_properties(&mut properties);
    message::from_json(&properties).map_err(Problem::invalid)
}

pub(super) async fn get(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let (_, queue) = call.broker.queue(&call.queue(&vhost)?).await?;
    let size = |name| {
        let size = call.integer(name)?.map(usize::try_from).transpose();
        size.map_err(|_| Problem::invalid(format_args!("{name} must not be negative")))
    };
    let ack_mode = call.required_text("ackmode")?;
    let version = call.broker.machine_version();
    let get = Get {
        requeues: ack_mode.ends_with("requeue_true"),
        count: size("count")?.ok_or_else(|| missing("count"))?.min(GET_COUNT_MAX),
        payload_bytes_max: size("truncate")?.unwrap_or(usize::MAX),
        is_base64: match call.required_text("encoding")? {
            "auto" => false,
            "base64" => true,
            _ => return Err(Problem::invalid("encoding must be auto or base64")),
        },
        verdict: match ack_mode {
            "ack_requeue_false" => Verdict::Ack,
            "ack_requeue_true" => Requeue::Recover.verdict(&queue.settings, version, None),
            "reject_requeue_true" => Requeue::Reject.verdict(&queue.settings, version, None),
            "reject_requeue_false" => Verdict::rejection(version, String::new()),
            _ => {
                return Err(Problem::invalid(
                    "ackmode must be ack_requeue_true, ack_requeue_false, reject_requeue_true or reject_requeue_false",
                ));
            }
        },
        queue: queue.name,
    };
    let mut connection = connect(call, &vhost).await?;
    let answer = async {
        match get.take(call, &mut connection).await {
            Ok((text, settlements)) if !get.requeues && !settlements.is_empty() => {
                let (visitor, mut response) = (&call.visitor, json_text(text)?);
                let receipt =
                    (visitor.web.settling).after_response(&visitor.peer.socket, connection, settlements);
                response.extensions_mut().insert(receipt);
                Ok(response)
            }
            taken => {
                if let Ok((_, requeues)) = &taken {
                    connection.settle(requeues);
                }
                connection.close().await;
                json_text(taken?.0)
            }
        }
    };
    timeout(GET_WITHIN + CALL_WITHIN, answer)
        .await
        .map_err(|_| no_answer())?
}

impl Get {
    /// Returns the body of the response, and the settlements of its messages.
    async fn take(&self, call: &Call, connection: &mut Connection) -> Result<(String, Vec<Settlement>)> {
        let (mut messages, mut settlements, start) = (Vec::new(), Vec::new(), Instant::now());
        let mut memory = call.broker.account().charge(Use::Work, 0);
        while messages.len() < self.count && memory.bytes() < GET_BYTES_MAX && start.elapsed() < GET_WITHIN {
            let fitting = self.fitting(connection, GET_BYTES_MAX - memory.bytes()).await;
            let count = fitting.clamp(1, self.count - messages.len());
            let leases = connection.get_up_to(count, &self.queue, !self.requeues).await?;
            // Fewer than `count` is not the end: several gets may have met the same small partition.
            if leases.is_empty() {
                break;
            }
            let mut left = self.counts(connection).await.ready + leases.len() as u64;
            for leased in leases {
                let token = leased.token;
                left -= 1;
                if memory.bytes() >= GET_BYTES_MAX {
                    let verdict = Verdict::Release;
                    connection.settle(&[Settlement { token, verdict }]);
                } else if let Some(content) = connection.content(&leased).await? {
                    let details = connection.lease_details(token, &content).unwrap_or_default();
                    let delivery = json!({ "redelivered": leased.redelivered, "message_count": left });
                    let message = self.json(&message::outbound(&leased, content, &details))?;
                    let text = merged(message, delivery).to_string();
                    memory.set(memory.bytes() + text.len());
                    messages.push(text);
                    connection.counter().delivery(&leased, Count::Got);
                    let verdict = self.verdict.clone();
                    settlements.push(Settlement { token, verdict });
                }
            }
        }
        Ok((format!("[{}]", messages.join(",")), settlements))
    }

    /// How many ready messages would fit into `bytes_max` if each were the largest of the queue. A surplus would be marked as redelivered.
    async fn fitting(&self, connection: &Connection, bytes_max: usize) -> usize {
        let counts = self.counts(connection).await;
        let largest = connection
            .largest_message_bytes(&self.queue)
            .unwrap_or(counts.bytes);
        let fitting = match JSON_FACTOR * counts.bytes + JSON_FIELDS_BYTES * counts.ready <= bytes_max as u64
        {
            true => counts.ready,
            false => bytes_max as u64 / (JSON_FACTOR * largest + JSON_FIELDS_BYTES),
        };
        fitting.min(counts.ready) as usize
    }

    async fn counts(&self, connection: &Connection) -> QueueCounts {
        // Discarded: the queue has no counts only if it was deleted meanwhile.
        connection.queue_counts(&self.queue).await.unwrap_or_default()
    }

    fn json(&self, message: &Outbound) -> Result<Value> {
        let payload = message
            .body
            .get(..self.payload_bytes_max)
            .unwrap_or(&message.body);
        let (payload, encoding) = match str::from_utf8(payload) {
            Ok(text) if !self.is_base64 => (text.to_owned(), "string"),
            _ => (STANDARD.encode(payload), "base64"),
        };
        Ok(json!({
            "exchange": message.exchange.as_str(),
            "routing_key": message.routing_key.as_str(),
            "properties": message::to_json(&message.properties).map_err(Problem::invalid)?,
            "payload": payload,
            "payload_bytes": message.body.len(),
            "payload_encoding": encoding,
        }))
    }
}

async fn connect(call: &Call, vhost: &VhostName) -> Result<Connection> {
    let connection = Connection::open(&call.broker, vhost.clone(), String::new()).await?;
    exchanges::declare_standard(call, vhost).await?;
    Ok(connection)
}

fn no_answer() -> BrokerError {
    BrokerError::Unknown("no answer in time".to_owned())
}
