//! Converts the properties of published and delivered messages.
//!
//! They are stored as they came and delivered byte for byte, unless the broker has something to change in them. The
//! headers are also stored as text, which is what other protocols and `browse` see.

use amq_protocol::protocol::basic::AMQPProperties;
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use bytes::Bytes;
use quorate_node::broker::Publication;
use quorate_node::content::Content;
use quorate_node::types::{LeaseDetails, Leased, Millis, SPAN_MAX, UserName};
use quorate_rabbitmq::arguments;
use quorate_rabbitmq::exchanges::shown;
use quorate_rabbitmq::table::{as_integer, as_str, field, short, string, table, text, typed_text};

use crate::channel::Header;
use crate::error::{Code, Result};
use crate::topology::REPLY_TO;
use crate::{deaths, frame};

const DELAY: &str = "x-delay";
const GROUP: &str = "x-group";
const DEDUP_ID: &str = "x-dedup-id";
/// The name that RabbitMQ's deduplication plugin has for it.
const PLUGIN_DEDUP_ID: &str = "x-deduplication-header";
const PERSISTENT: u8 = 2;

/// A message as a publisher sent it.
pub(crate) struct Inbound {
    pub(crate) publication: Publication,
    /// From the headers `CC` and `BCC`.
    pub(crate) extra_keys: Vec<String>,
}

/// A message as a consumer gets it.
pub(crate) struct Outbound {
    pub(crate) exchange: ShortString,
    pub(crate) routing_key: ShortString,
    pub(crate) properties: Bytes,
    pub(crate) body: Bytes,
}

/// `reply_queue` is the queue of the channel's consumer of direct replies.
pub(crate) fn inbound(
    header: Header,
    body: Bytes,
    routing_key: String,
    user: &UserName,
    reply_queue: Option<&ShortString>,
) -> Result<Inbound> {
    let Header {
        properties, encoded, ..
    } = header;
    if let Some(claimed) = properties
        .user_id()
        .as_ref()
        .filter(|claimed| claimed.as_str() != user.as_str())
    {
        return Err(Code::PreconditionFailed.because(format_args!(
            "user_id property set to '{claimed}' but authenticated user was '{user}'"
        )));
    }
    let no_headers = FieldTable::default();
    let headers = properties.headers().as_ref().unwrap_or(&no_headers);
    let label = |name| {
        field(headers, name)
            .filter(|value| **value != AMQPValue::Void)
            .map(text)
    };
    let visible = || headers.into_iter().filter(|(name, _)| name.as_str() != "BCC");
    let delay = delay(headers);
    let extra_keys = [keys(headers, "CC")?, keys(headers, "BCC")?].concat();
    let mut publication = Publication {
        delay: Millis(delay.unsigned_abs()),
        ttl: properties
            .expiration()
            .as_ref()
            .map_or(Ok(Millis(0)), expiration)?,
        typed_headers: visible()
            .filter_map(|(name, value)| typed_text(value).map(|text| (name.to_string(), text)))
            .collect(),
        content: Content {
            headers: visible()
                .map(|(name, value)| (name.to_string(), text(value)))
                .collect(),
            body,
            routing_key,
            priority: properties.priority().unwrap_or(0),
            group: label(GROUP).unwrap_or_default(),
            dedup_id: label(DEDUP_ID)
                .or_else(|| label(PLUGIN_DEDUP_ID))
                .unwrap_or_default(),
            amqp_properties: encoded,
            ..Content::default()
        },
        ..Publication::default()
    };

    let changed_headers = (delay > 0 || headers.contains_key("BCC")).then(|| {
        let mut headers = table(visible().map(|(name, value)| (name.as_str(), value.clone())));
        if delay > 0 {
            // As the delayed-message plugin does, so that a consumer who publishes it again does not delay it again.
            headers.insert(DELAY.into(), AMQPValue::LongLongInt(-delay));
        }
        headers
    });
    let wants_direct_reply = properties
        .reply_to()
        .as_ref()
        .is_some_and(|to| to.as_str() == REPLY_TO);
    if changed_headers.is_some() || wants_direct_reply {
        let mut properties = properties;
        if let Some(headers) = changed_headers {
            properties = properties.with_headers(headers);
        }
        if wants_direct_reply {
            let queue = reply_queue
                .ok_or_else(|| Code::PreconditionFailed.because("fast reply consumer does not exist"))?;
            properties = properties.with_reply_to(queue.clone());
        }
        publication.content.amqp_properties = frame::encode_properties(&properties);
    }
    Ok(Inbound {
        publication,
        extra_keys,
    })
}

/// In milliseconds. The plugin reads numbers and numeric strings, and takes anything else for no delay.
fn delay(headers: &FieldTable) -> i64 {
    let delay = field(headers, DELAY)
        .and_then(|value| as_integer(value).or_else(|| Some(text(value).trim().parse::<f64>().ok()? as i64)));
    delay.unwrap_or(0).max(0)
}

fn expiration(text: &ShortString) -> Result<Millis> {
    let span = text
        .as_str()
        .parse()
        .ok()
        .map(Millis)
        .filter(|span| *span <= SPAN_MAX);
    let invalid = || {
        Code::PreconditionFailed.because(format_args!(
            "invalid expiration '{text}': expected milliseconds from 0 to {}",
            SPAN_MAX.0
        ))
    };
    span.map(arguments::ttl).ok_or_else(invalid)
}

/// The strings in an array of routing keys.
pub(crate) fn keys(headers: &FieldTable, name: &str) -> Result<Vec<String>> {
    match field(headers, name) {
        None => Ok(Vec::new()),
        Some(AMQPValue::FieldArray(keys)) => Ok(keys
            .as_slice()
            .iter()
            .filter_map(as_str)
            .map(str::to_owned)
            .collect()),
        Some(_) => Err(Code::PreconditionFailed
            .because(format_args!("the {name} header must be an array of routing keys"))),
    }
}

/// `details` are needed of a message that was redelivered or dead-lettered.
pub(crate) fn outbound(leased: &Leased, content: Content, details: &LeaseDetails) -> Outbound {
    let published_to = leased
        .dead_letter
        .as_ref()
        .map_or(&leased.queue, |letter| &letter.origin);
    let published = deaths::Published {
        exchange: shown(&content.exchange),
        // A native publish to a queue is one through the default exchange.
        routing_key: match (content.exchange.as_str(), content.routing_key.as_str()) {
            ("", "") => published_to.as_str(),
            (_, key) => key,
        },
    };
    let history = deaths::history(leased, details);
    let (exchange, routing_key) = published.after(&history.route);
    let counts_deliveries = leased.redelivered && details.is_durable;
    let is_native = content.amqp_properties.is_empty();
    let properties = if is_native || counts_deliveries || !history.deaths.is_empty() {
        let mut properties =
            frame::properties(&content.amqp_properties).unwrap_or_else(|_| of_native(&content));
        if !history.deaths.is_empty() {
            properties = deaths::describe(&properties, &history, &published);
        }
        if counts_deliveries {
            let mut headers = properties.headers().clone().unwrap_or_default();
            headers.insert(
                "x-delivery-count".into(),
                AMQPValue::LongLongInt(i64::from(details.deliveries) - 1),
            );
            properties = properties.with_headers(headers);
        }
        frame::encode_properties(&properties)
    } else {
        content.amqp_properties.clone()
    };
    Outbound {
        exchange: short(exchange),
        routing_key: short(routing_key),
        properties,
        body: content.body,
    }
}

/// The properties of a message that another protocol published.
fn of_native(content: &Content) -> AMQPProperties {
    let labels = [(GROUP, &content.group), (DEDUP_ID, &content.dedup_id)]
        .into_iter()
        .filter(|(_, value)| !value.is_empty());
    let headers = content
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value))
        .chain(labels);
    let headers = table(headers.map(|(name, value)| (name, string(value))));
    let mut properties = AMQPProperties::default().with_delivery_mode(PERSISTENT);
    if content.priority > 0 {
        properties = properties.with_priority(content.priority);
    }
    if headers.inner().is_empty() {
        properties
    } else {
        properties.with_headers(headers)
    }
}
