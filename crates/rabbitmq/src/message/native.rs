//! AMQP properties in the gRPC and HTTP APIs, which use the JSON of the management API for them.

use std::mem::take;

use quorate_node::Broker;
use quorate_node::broker::{BrowsedMessage, Publication, StreamMessage};
use quorate_node::config::AMQP_HEADERS_BYTES_MAX;
use quorate_node::content::Content;
use quorate_node::types::{DeadLetter, GUEST, LeaseDetails, Leased, QueueName, UserName};
use serde_json::{Map, Value};

use super::json::NAMES;
use super::properties::{of_native, outbound_from, outbound_of_stream};
use super::{Error, Inbound, Result, check_headers, from_json, inbound, to_json};
use crate::amqp1::own_properties;
use crate::arguments::PROPERTY_PREFIX;
use crate::table::{field, field_table, text};
use quorate_amqp_properties::{Property, PropertyList};

/// The properties that identify a message.
const IDS: [(&str, Property); 2] = [
    ("message_id", Property::MessageId),
    ("correlation_id", Property::CorrelationId),
];

/// The properties that an AMQP consumer would get, as JSON text. Empty for a message that has no properties of its own
/// and is not a dead letter.
pub fn json_of_delivery(broker: &Broker, leased: &Leased, content: &Content) -> String {
    let dead_letter = leased.dead_letter.as_deref();
    let needs_details = dead_letter.is_some() || (leased.redelivered && !content.amqp_properties.is_empty());
    let details = needs_details
        .then(|| broker.lease_details(leased.token, content))
        .flatten();
    json(
        &leased.queue,
        dead_letter,
        leased.redelivered,
        content,
        &details.unwrap_or_default(),
    )
}

/// As [`json_of_delivery`], but without `x-delivery-count`. Empty if the content was not read.
pub fn json_of_browsed(message: &BrowsedMessage) -> String {
    let view = &message.view;
    let of_content = |content| {
        json(
            &view.queue,
            view.dead_letter.as_ref(),
            false,
            content,
            &message.details,
        )
    };
    message.content.as_ref().map_or_default(of_content)
}

/// As [`json_of_delivery`], for a message that is read from a stream.
#[must_use]
pub fn json_of_stream_message(queue: &QueueName, message: &StreamMessage) -> String {
    if message.content.amqp_properties.is_empty() && message.details.letter.is_none() {
        return String::new();
    }
    json_text(&outbound_of_stream(queue, message.clone()).properties)
}

fn json(
    queue: &QueueName,
    dead_letter: Option<&DeadLetter>,
    redelivered: bool,
    content: &Content,
    details: &LeaseDetails,
) -> String {
    if content.amqp_properties.is_empty() && dead_letter.is_none() {
        return String::new();
    }
    let (_, _, properties) = outbound_from(queue, dead_letter, redelivered, content, details);
    json_text(&properties)
}

fn json_text(properties: &[u8]) -> String {
    to_json(properties).map_or_default(|properties| Value::from(properties).to_string())
}

/// Whether a header, the `message_id`, the `correlation_id` or a property that only AMQP 1.0 has, has this value, and this name if one is given.
pub fn has_field(content: &Content, name: Option<&str>, value: &str) -> bool {
    let is_named = |own: &str| name.is_none_or(|name| name == own);
    let has_id = |list: PropertyList<'_>| {
        IDS.into_iter()
            .any(|(name, id)| is_named(name) && list.get(id) == Some(value.as_bytes()))
    };
    content
        .headers
        .iter()
        .any(|(name, own)| own == value && is_named(name))
        || PropertyList::parse_stored(&content.amqp_properties).is_ok_and(|(list, _)| has_id(list))
        || (own_properties(content).iter()).any(|(name, own)| is_named(name) && own == value)
}

/// Adds properties to a message, with the effects that they have in an AMQP publish. Refuses those that contradict the
/// message's own fields, and further routing keys.
pub fn set_properties(
    broker: &Broker,
    message: &mut Publication,
    mut properties: Map<String, Value>,
) -> Result<()> {
    if let Some(name) = properties.keys().find(|name| !NAMES.contains(&name.as_str())) {
        let known = NAMES.join(", ");
        return Err(Error::Invalid(format!("{name:?} is not one of {known}")));
    }
    let content = &mut message.content;
    check_headers(&properties)?;
    if content.headers_bytes() > AMQP_HEADERS_BYTES_MAX {
        return Err(Error::HeadersTooLarge(content.headers_bytes()));
    }
    // A message that was read back has each typed header as text too.
    if let Some(Value::Object(typed)) = properties.get("headers") {
        let typed = field_table(typed);
        content
            .headers
            .retain(|name, own| field(&typed, name).is_none_or(|value| text(value) != *own));
    }
    if content.headers.keys().any(|name| name.len() > u8::MAX.into()) {
        return Err(Error::Invalid(
            "with properties, a header name has at most 255 bytes".to_owned(),
        ));
    }
    let mut own = to_json(&of_native(content)?.encode())?;
    if properties.contains_key("delivery_mode") {
        own.remove("delivery_mode");
    }
    merge(&mut properties, own)?;
    // `inbound` makes both again.
    content.headers.clear();
    let encoded = from_json(&take(&mut properties))?;
    let user = broker
        .user()
        .cloned()
        .unwrap_or_else(|| UserName::new(GUEST).expect("it is a valid name"));
    let Inbound {
        publication,
        extra_keys,
    } = inbound(
        &encoded,
        take(&mut content.body),
        take(&mut content.routing_key),
        &user,
        || broker.identity(),
        None,
        || broker.routes_by_header(PROPERTY_PREFIX),
    )?;
    if !extra_keys.is_empty() {
        return Err(Error::Invalid(
            "properties.headers: CC and BCC are only for AMQP; publish a message for each routing key"
                .to_owned(),
        ));
    }
    *message = Publication {
        delay: either("the delay", message.delay, publication.delay)?,
        ttl: either("the TTL", message.ttl, publication.ttl)?,
        deliver_at: message.deliver_at.max(publication.deliver_at),
        ..publication
    };
    Ok(())
}

/// Gives a message without properties a content type and an encoding. Its headers get no AMQP meaning.
pub fn set_content_type(
    content: &mut Content,
    content_type: Option<&[u8]>,
    encoding: Option<&[u8]>,
) -> Result<()> {
    let mut properties = of_native(content)?;
    for (property, value) in [
        (Property::ContentType, content_type),
        (Property::ContentEncoding, encoding),
    ] {
        if value.is_some_and(|value| value.len() > u8::MAX.into()) {
            return Err(Error::Invalid(
                "a content type or encoding has at most 255 bytes".to_owned(),
            ));
        }
        properties.set(property, value.map(<[u8]>::to_vec));
    }
    content.amqp_properties = properties.encode();
    Ok(())
}

fn merge(into: &mut Map<String, Value>, from: Map<String, Value>) -> Result<()> {
    for (name, value) in from {
        match (into.entry(&name).or_insert(Value::Null), value) {
            (Value::Object(into), Value::Object(from)) => merge(into, from)?,
            (given, value) => *given = either(&name, given.take(), value)?,
        }
    }
    Ok(())
}

/// The one of two values that is set.
fn either<T: Default + PartialEq>(name: &str, one: T, other: T) -> Result<T> {
    if one == T::default() {
        Ok(other)
    } else if other == T::default() || other == one {
        Ok(one)
    } else {
        Err(Error::Invalid(format!(
            "{name} has different values inside and outside the properties; give it once"
        )))
    }
}
