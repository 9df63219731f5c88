//! The sections of a delivery. The broker writes the header and adds annotations. The bare message is as it was published, or is converted
//! from the properties of 0-9-1.

use std::collections::BTreeMap;

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use bytes::{BufMut as _, Bytes};
use quorate_node::broker::StreamMessage;
use quorate_node::content::Content;
use quorate_node::types::{DeadLetter, DeathRecords, LeaseDetails, Leased, QueueName};
use serde_amqp::Value;
use serde_amqp::primitives::OrderedMap;

use super::envelope::Envelope;
use super::filter::Fields;
use super::inbound::annotation_items;
use super::value::{
    MAP32, binary, from_field, parse_uuid, put, put_elements, string_or_binary, symbol, text, timestamp,
};
use super::{BASIC_TYPE, CC, DEATHS, ENCODED_BODY, Item, Section, Sections, address, property};
use crate::message::deaths::{self, Published};
use crate::message::{self, DELAY, PERSISTENT, Property, PropertyList};
use crate::streams::OFFSET;
use crate::table::{as_integer, as_str, field};

const ARRAY32: u8 = 0xf0;
const BINARY32: u8 = 0xb0;
const STRING32: u8 = 0xb1;

/// An encoded message, in parts so that its body is not copied.
#[derive(Debug, Default)]
#[allow(missing_docs, reason = "the bytes before, of and after the body")]
pub struct Encoded {
    pub head: Vec<u8>,
    pub body: Bytes,
    pub footer: Bytes,
}

/// What the broker knows of a delivery besides its content.
struct Delivery<'a> {
    queue: &'a QueueName,
    dead_letter: Option<&'a DeadLetter>,
    details: &'a LeaseDetails,
    is_redelivered: bool,
    failures: u32,
    offset: Option<u64>,
}

/// Annotations by name, each with its encoded value.
#[derive(Default)]
struct Added<'a>(BTreeMap<&'a str, Vec<u8>>);

impl Encoded {
    /// `details` are needed of a message that was redelivered or dead-lettered.
    #[must_use]
    pub fn of_lease(leased: &Leased, content: &Content, details: &LeaseDetails) -> Self {
        let delivery = Delivery {
            queue: &leased.queue,
            dead_letter: leased.dead_letter.as_deref(),
            details,
            is_redelivered: leased.redelivered,
            failures: leased.token.attempt.saturating_sub(1),
            offset: None,
        };
        delivery.encode(content)
    }

    /// A message of a stream, with its offset in an annotation.
    #[must_use]
    pub fn of_stream(queue: &QueueName, message: &StreamMessage) -> Self {
        let letter = message.details.letter.as_deref();
        let delivery = Delivery {
            queue,
            dead_letter: letter.map(|letter| &letter.dead_letter),
            details: &message::details_of_letter(letter),
            is_redelivered: false,
            failures: 0,
            offset: Some(message.offset),
        };
        delivery.encode(&message.content)
    }

    /// The reply to a management request with this id.
    #[must_use]
    pub fn reply(request_id: Value, status: u16, body: &Value) -> Self {
        let mut properties = vec![Value::Null; property::CORRELATION_ID + 1];
        properties[property::SUBJECT] = status.to_string().into();
        if let Value::Ulong(_) | Value::Uuid(_) | Value::Binary(_) | Value::String(_) = request_id {
            properties[property::CORRELATION_ID] = request_id;
        }
        let version = OrderedMap::from_iter([(Value::from("http:response"), Value::from("1.1"))]);
        let mut head = Vec::new();
        put_section(&mut head, Section::Properties, &Value::List(properties));
        put_section(&mut head, Section::ApplicationProperties, &Value::Map(version));
        put_section(&mut head, Section::Value, body);
        Self {
            head,
            ..Self::default()
        }
    }

    /// The bytes of all its parts.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.head.len() + self.body.len() + self.footer.len()
    }
}

impl Fields {
    /// What a filter reads of a message, as a consumer would get it. That takes much less than to encode the message.
    #[must_use]
    pub fn of(queue: &QueueName, content: &Content) -> Self {
        let priority = |list: &PropertyList<'_>| list.get(Property::Priority).map(|priority| priority[0]);
        let Some((list, envelope)) = stored_sections(content) else {
            let encoded = message::basic_properties(queue, content);
            // Discarded: the publish has checked them.
            let list = PropertyList::parse(&encoded).unwrap_or_default();
            let headers = list.headers().unwrap_or_default();
            let named = application_properties(&headers).map(|(name, value)| (name.to_owned(), value));
            return Self {
                priority: priority(&list),
                properties: converted_properties(&list),
                application_properties: named.collect(),
            };
        };
        let mut fields = Self {
            priority: priority(&list),
            ..Self::default()
        };
        let mut rest = envelope.properties;
        while let Ok((section, item)) = Section::take(&mut rest) {
            match (section, item.value()) {
                (Section::Properties, Ok(Value::List(properties))) => fields.properties = properties,
                (Section::ApplicationProperties, Ok(Value::Map(entries))) => {
                    let named = entries
                        .into_iter()
                        .filter_map(|(key, value)| Some((text(&key)?.to_owned(), value)));
                    fields.application_properties = named.collect();
                }
                _ => {}
            }
        }
        fields
    }
}

impl Delivery<'_> {
    fn encode(&self, content: &Content) -> Encoded {
        if let Some((list, envelope)) = stored_sections(content) {
            return self.as_published(content, &list, &envelope);
        }
        let encoded = message::basic_properties(self.queue, content);
        // Discarded: the publish has checked them.
        self.converted(content, &PropertyList::parse(&encoded).unwrap_or_default())
    }

    fn as_published(&self, content: &Content, list: &PropertyList<'_>, envelope: &Envelope<'_>) -> Encoded {
        let own = annotation_items(envelope.annotations);
        let mut added = Added::default();
        // The stored header is negative once the delay is over, so that a consumer can publish the message again.
        if own.iter().step_by(2).any(|key| key.is_symbol(DELAY))
            && let Some(delay) =
                (list.headers().ok()).and_then(|headers| field(&headers, DELAY).and_then(as_integer))
        {
            added.insert(DELAY, &Value::Long(delay));
        }
        for (name, value) in message::added_headers(content) {
            added.insert(name, &value.into());
        }
        let mut head = self.head(content, list, &own, added);
        head.extend_from_slice(envelope.properties);
        let mut body = content.body.clone();
        // The payload of the last data section is not copied.
        let mut sections = envelope.data_sections().peekable();
        while let Some((prefix, payload_bytes)) = sections.next() {
            head.extend_from_slice(prefix);
            if sections.peek().is_some() {
                head.extend_from_slice(&body.split_to(payload_bytes.min(body.len())));
            }
        }
        let footer = Bytes::copy_from_slice(envelope.footer);
        Encoded { head, body, footer }
    }

    fn converted(&self, content: &Content, list: &PropertyList<'_>) -> Encoded {
        // Discarded: the publish has checked them.
        let headers = list.headers().unwrap_or_default();
        let mut added = Added::default();
        for (name, value) in &headers {
            match (name.as_str(), value) {
                ("CC", AMQPValue::FieldArray(_)) => added.insert(CC, &from_field(value)),
                (name, _) if name.starts_with("x-") => added.insert(name, &from_field(value)),
                _ => {}
            }
        }
        let application = application_properties(&headers).map(|(name, value)| (name.into(), value));
        let application = OrderedMap::from_iter(application);
        if let Some(kind) = list.get(Property::Type) {
            added.insert(BASIC_TYPE, &string_or_binary(kind));
        }
        let mut head = self.head(content, list, &[], added);
        let properties = converted_properties(list);
        if !properties.is_empty() {
            put_section(&mut head, Section::Properties, &Value::List(properties));
        }
        if !application.is_empty() {
            put_section(
                &mut head,
                Section::ApplicationProperties,
                &Value::Map(application),
            );
        }
        let body = content.body.clone();
        let is_encoded = list.get(Property::Type) == Some(ENCODED_BODY)
            && Sections::scan(body.clone()).is_ok_and(|sections| sections.is_body());
        if !is_encoded {
            head.extend_from_slice(&Section::Data.descriptor());
            head.push(BINARY32);
            head.put_u32(body.len() as u32);
        }
        Encoded {
            head,
            body,
            footer: Bytes::new(),
        }
    }

    /// The header and the annotations. `own` are the keys and values of the publisher's annotations, which those `added` replace.
    fn head<'a>(
        &'a self,
        content: &Content,
        list: &PropertyList<'_>,
        own: &[Item<'_>],
        mut added: Added<'a>,
    ) -> Vec<u8> {
        let history = deaths::history(self.dead_letter, self.details);
        let is_dead_letter = !history.deaths.is_empty();
        let ttl = list.get(Property::Expiration).and_then(ttl);
        let header = vec![
            Value::Bool(list.get(Property::DeliveryMode) == Some(&[PERSISTENT])),
            list.get(Property::Priority)
                .map_or(Value::Null, |priority| Value::Ubyte(priority[0])),
            ttl.filter(|_| !is_dead_letter).unwrap_or_default(),
            Value::Bool(!self.is_redelivered && !is_dead_letter),
            Value::Uint(self.failures),
        ];
        let mut head = Vec::with_capacity(128 + content.amqp_properties.len());
        put_section(&mut head, Section::Header, &Value::List(header));

        let modified = self.details.annotations.iter();
        added
            .0
            .extend(modified.map(|(name, value)| (name.as_str(), value.to_vec())));
        let published = Published::of(self.queue, self.dead_letter, &history, content);
        let (exchange, routing_key) = published.after(&history.route);
        added.insert("x-exchange", &exchange.into());
        added.insert("x-routing-key", &routing_key.into());
        if self.is_redelivered && self.details.is_durable {
            for (name, count) in message::redelivery_counts(self.details) {
                added.insert(name, &Value::Long(count));
            }
        }
        if let Some(offset) = self.offset {
            added.insert(OFFSET, &Value::Long(offset.cast_signed()));
        }
        if is_dead_letter {
            self.describe_deaths(&mut added, list, &history, &published);
        }
        head.extend_from_slice(&Section::Annotations.descriptor());
        head.push(MAP32);
        put_elements(&mut head, |output| {
            let is_kept = |[key, _]: &&[Item<'_>; 2]| !added.0.keys().any(|name| key.is_symbol(name));
            let kept = own.as_chunks().0.iter().filter(is_kept).flatten();
            let count = kept.map(|item| item.put(output)).count();
            for (name, value) in &added.0 {
                put(output, &symbol(name));
                output.extend_from_slice(value);
            }
            count + 2 * added.0.len()
        });
        head
    }

    fn describe_deaths(
        &self,
        added: &mut Added<'_>,
        list: &PropertyList<'_>,
        history: &DeathRecords,
        published: &Published<'_>,
    ) {
        // Discarded: the publish has checked them.
        let headers = list.headers().unwrap_or_default();
        for (name, value) in deaths::summary(&headers, history, published) {
            added.insert(name, &value.into());
        }
        let entries = deaths::entries(&headers, list.get(Property::Expiration), history, published);
        // Only the first time of each death is kept, and the time of the last one.
        let mut last_at = self
            .dead_letter
            .map(|letter| self.details.wall_offset.to_wall(letter.at).0);
        let mut array = vec![ARRAY32];
        put_elements(&mut array, |output| {
            output.push(MAP32);
            for entry in &entries {
                let last_at = last_at.take().unwrap_or(entry.at_ms);
                put_elements(output, |output| put_death(output, entry, last_at));
            }
            entries.len()
        });
        added.0.insert(DEATHS, array);
    }
}

impl<'a> Added<'a> {
    fn insert(&mut self, name: &'a str, value: &Value) {
        let mut encoded = Vec::new();
        put(&mut encoded, value);
        self.0.insert(name, encoded);
    }
}

/// None unless the message was published over AMQP 1.0.
fn stored_sections(content: &Content) -> Option<(PropertyList<'_>, Envelope<'_>)> {
    let (list, envelope) = PropertyList::parse_stored(&content.amqp_properties).ok()?;
    Some((list, Envelope::parse(envelope)?))
}

/// The headers of 0-9-1 that become application properties.
fn application_properties(headers: &FieldTable) -> impl Iterator<Item = (&str, Value)> {
    headers.into_iter().filter_map(|(name, value)| match value {
        _ if name.as_str().starts_with("x-") => None,
        AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_) => None,
        _ => Some((name.as_str(), from_field(value))),
    })
}

/// The fields of the properties section, without the absent ones at its end.
fn converted_properties(list: &PropertyList<'_>) -> Vec<Value> {
    let id = |id: &[u8]| parse_uuid(id).map_or_else(|| string_or_binary(id), Value::Uuid);
    let as_symbol = |text: &[u8]| symbol(&String::from_utf8_lossy(text));
    let seconds = |bytes: &[u8]| bytes.try_into().map_or(0, u64::from_be_bytes);
    type Convert<'a> = &'a dyn Fn(&[u8]) -> Value;
    let conversions: [(usize, Property, Convert<'_>); 8] = [
        (property::MESSAGE_ID, Property::MessageId, &id),
        (property::USER_ID, Property::UserId, &binary),
        (property::REPLY_TO, Property::ReplyTo, &|queue| {
            address::of_queue(queue).into()
        }),
        (property::CORRELATION_ID, Property::CorrelationId, &id),
        (property::CONTENT_TYPE, Property::ContentType, &as_symbol),
        (property::CONTENT_ENCODING, Property::ContentEncoding, &as_symbol),
        (property::CREATION_TIME, Property::Timestamp, &|at| {
            timestamp(seconds(at).saturating_mul(1_000))
        }),
        (property::GROUP_ID, Property::AppId, &|id| {
            String::from_utf8_lossy(id).into_owned().into()
        }),
    ];
    let mut fields = Vec::new();
    for (place, property, convert) in conversions {
        if let Some(value) = list.get(property) {
            fields.resize(place, Value::Null);
            fields.push(convert(value));
        }
    }
    fields
}

fn ttl(expiration: &[u8]) -> Option<Value> {
    let millis: u64 = str::from_utf8(expiration).ok()?.parse().ok()?;
    Some(Value::Uint(u32::try_from(millis).unwrap_or(u32::MAX)))
}

/// Writes the keys and values of an entry of [`DEATHS`], and returns their number.
fn put_death(output: &mut Vec<u8>, entry: &deaths::Entry, last_at_ms: u64) -> usize {
    // Discarded: a client may have published an entry without it.
    let text_of = |name| field(&entry.fields, name).and_then(as_str).unwrap_or_default();
    let ttl = ttl(text_of("original-expiration").as_bytes()).map(|ttl| ("ttl", ttl));
    let fields = ttl.into_iter().chain([
        ("queue", text_of("queue").into()),
        ("reason", symbol(text_of("reason"))),
        ("count", Value::Ulong(entry.count().max(0).cast_unsigned())),
        ("first-time", timestamp(entry.at_ms)),
        ("last-time", timestamp(last_at_ms)),
        ("exchange", text_of("exchange").into()),
    ]);
    let values = fields.flat_map(|(name, value)| [symbol(name), value]);
    let count = values.map(|value| put(output, &value)).count();

    let keys = field(&entry.fields, "routing-keys").and_then(AMQPValue::as_array);
    let keys = Vec::from_iter(keys.into_iter().flat_map(FieldArray::as_slice).filter_map(as_str));
    put(output, &symbol("routing-keys"));
    output.push(ARRAY32);
    put_elements(output, |output| {
        output.push(STRING32);
        for key in &keys {
            output.put_u32(key.len() as u32);
            output.extend_from_slice(key.as_bytes());
        }
        keys.len()
    });
    count + 2
}

fn put_section(output: &mut Vec<u8>, section: Section, value: &Value) {
    output.extend_from_slice(&section.descriptor());
    put(output, value);
}
