//! Splits a published message into its sections, and converts it to the properties of 0-9-1.

use std::ops::Range;

use amq_protocol::types::{AMQPValue, FieldTable};
use bytes::Bytes;
use quorate_node::access::Identity;
use quorate_node::broker::Publication;
use quorate_node::content::Content;
use quorate_node::memory::Decoding;
use quorate_node::types::{QueueName, Timestamp, UserName};
use serde_amqp::Value;
use serde_amqp::primitives::OrderedMap;

use super::envelope::Envelope;
use super::scan::Kind;
use super::value::{MAP32, put_elements, seconds, text, to_field, to_table, uuid_text};
use super::{
    BASIC_TYPE, CC, DEATHS, DELIVERY_TIME, ENCODED_BODY, Item, Malformed, Section, address, header, property,
};
use crate::message::{self, Error, Inbound, PERSISTENT, Property, PropertyList, REDELIVERY_COUNTS};
use crate::table::{self, field, short, string, table};

/// The most bytes of a message's sections besides its body. As properties of 0-9-1, they must also fit one frame of this size.
pub const SECTIONS_BYTES_MAX: usize = 128 * 1024;
/// The bytes of such a frame before and after the properties.
const FRAME_OVERHEAD_BYTES: usize = 20;
/// The most values in one section, or in the body of a management request.
const VALUES_MAX: usize = 16 * 1024;
/// A value is decoded, converted, encoded for 0-9-1, decoded again, and stored as text.
const VALUE_COPIES: usize = 4;

/// A scanned message, of which nothing is decoded.
pub struct Sections {
    encoded: Bytes,
    header: Range<usize>,
    annotations: Range<usize>,
    properties: Range<usize>,
    application_properties: Range<usize>,
    body: Range<usize>,
    /// The kind of the body's sections.
    body_kind: Option<Section>,
    footer: Range<usize>,
    values: usize,
    is_in_order: bool,
}

/// A published message.
pub struct Message {
    sections: Sections,
    header: Vec<Value>,
    annotations: OrderedMap<Value, Value>,
    properties: Vec<Value>,
    application_properties: OrderedMap<Value, Value>,
}

/// A message as it is stored.
struct Converted {
    /// Those of 0-9-1.
    properties: Bytes,
    body: Bytes,
    envelope: Vec<u8>,
}

impl Converted {
    /// Adds the envelope behind the content's final properties of 0-9-1.
    fn add_envelope(mut self, content: &mut Content) {
        self.envelope.splice(..0, content.amqp_properties.iter().copied());
        content.amqp_properties = self.envelope.into();
    }
}

/// Like [`message::imported`], for all sections of a delivery. `content` has its exchange and routing key.
pub fn imported(
    sections: Bytes,
    content: Content,
    has_delivery_count: bool,
    queue: &QueueName,
) -> message::Result<Publication> {
    let message = Sections::scan(sections).and_then(Sections::publishable);
    let message = (message.and_then(Sections::decode)).map_err(|it| Error::Invalid(it.0.to_owned()))?;
    let removed: &[&str] = if has_delivery_count {
        &REDELIVERY_COUNTS
    } else {
        &[]
    };
    let converted = message.converted(&message.sections.annotations_without(removed))?;
    let content = Content {
        amqp_properties: converted.properties.clone(),
        body: converted.body.clone(),
        ..content
    };
    let mut publication = message::imported(content, has_delivery_count, queue)?;
    converted.add_envelope(&mut publication.content);
    Ok(publication)
}

impl Sections {
    /// Finds the sections. Those of the body are not looked into.
    pub fn scan(encoded: Bytes) -> Result<Self, Malformed> {
        let mut sections = Self {
            encoded: encoded.clone(),
            header: 0..0,
            annotations: 0..0,
            properties: 0..0,
            application_properties: 0..0,
            body: 0..0,
            body_kind: None,
            footer: 0..0,
            values: 0,
            is_in_order: true,
        };
        let (mut rest, mut seen) = (&encoded[..], Vec::new());
        while !rest.is_empty() {
            let start = encoded.len() - rest.len();
            let (section, value) = Section::take(&mut rest)?;
            let range = start..encoded.len() - rest.len();
            let may_repeat =
                matches!(section, Section::Data | Section::Sequence) && seen.last() == Some(&section);
            if !may_repeat {
                if seen.contains(&section) {
                    return Err(Malformed("a message has a section twice"));
                }
                seen.push(section);
            }
            let has_its_kind = match section {
                Section::Header | Section::Properties | Section::Sequence => value.kind() == Kind::List,
                Section::Data => value.kind() == Kind::Binary,
                Section::Value => true,
                _ => matches!(value.kind(), Kind::Map | Kind::Null),
            };
            if !has_its_kind {
                return Err(Malformed("a section has a value of the wrong type"));
            }
            match section {
                Section::Data | Section::Sequence | Section::Value => {
                    match sections.body_kind.replace(section) {
                        None => sections.body = range,
                        Some(earlier) if earlier == section => sections.body.end = range.end,
                        Some(_) => return Err(Malformed("a body has sections of different kinds")),
                    }
                    continue;
                }
                // They are for one hop.
                Section::DeliveryAnnotations => continue,
                Section::Header => sections.header = range,
                Section::Annotations => sections.annotations = range,
                Section::Properties => sections.properties = range,
                Section::ApplicationProperties => sections.application_properties = range,
                Section::Footer => sections.footer = range,
            }
            sections.values += value.scan(VALUES_MAX)?;
        }
        sections.is_in_order = seen.is_sorted();
        Ok(sections)
    }

    /// The memory that [decoding](Self::decode) and publishing it take.
    #[must_use]
    pub fn decoding(&self) -> Decoding {
        let other_bytes = self.encoded.len() - self.body.len();
        Decoding::fields(self.values * VALUE_COPIES)
            + Decoding::bytes(2 * self.body.len() + 2 * VALUE_COPIES * other_bytes)
    }

    /// The same for a management request, whose [body is decoded](Message::body_value) too.
    pub fn decoding_with_body(&self) -> Result<Decoding, Malformed> {
        let values = self.body_item()?.map_or(Ok(0), |body| body.scan(VALUES_MAX))?;
        Ok(self.decoding()
            + Decoding::fields(values * VALUE_COPIES)
            + Decoding::bytes(VALUE_COPIES * self.body.len()))
    }

    /// Decodes the sections before the body.
    pub fn decode(self) -> Result<Message, Malformed> {
        let value = |range: &Range<usize>| match range.is_empty() {
            true => Ok(Value::Null),
            false => Section::take(&mut &self.encoded[range.clone()])?.1.value(),
        };
        let list = |range| match value(range)? {
            Value::List(fields) => Ok(fields),
            _ => Ok::<_, Malformed>(Vec::new()),
        };
        let map = |range| match value(range)? {
            Value::Map(entries) => Ok(entries),
            _ => Ok::<_, Malformed>(OrderedMap::new()),
        };
        Ok(Message {
            header: list(&self.header)?,
            annotations: map(&self.annotations)?,
            properties: list(&self.properties)?,
            application_properties: map(&self.application_properties)?,
            sections: self,
        })
    }

    /// Refuses a message that cannot be published. A management request is less strict: RabbitMQ's Python client sends its body first.
    pub fn publishable(self) -> Result<Self, Malformed> {
        match (self.body_kind, self.is_in_order) {
            (None, _) => Err(Malformed(
                "a message needs a body, which may be an empty data section",
            )),
            (_, false) => Err(Malformed("the sections of a message are out of order")),
            _ => Ok(self),
        }
    }

    /// Whether it has a body, and nothing else but a footer.
    pub(super) fn is_body(&self) -> bool {
        self.body_kind.is_some() && self.body.start == 0 && self.is_in_order
    }

    fn part(&self, range: &Range<usize>) -> &[u8] {
        &self.encoded[range.clone()]
    }

    /// The section of the annotations, without those of these names.
    fn annotations_without(&self, names: &[&str]) -> Vec<u8> {
        let items = annotation_items(self.part(&self.annotations));
        let is_kept = |[key, _]: &&[Item<'_>; 2]| !names.iter().any(|name| key.is_symbol(name));
        let mut section = [&Section::Annotations.descriptor()[..], &[MAP32]].concat();
        put_elements(&mut section, |output| {
            let kept = items.as_chunks().0.iter().filter(is_kept).flatten();
            kept.map(|item| item.put(output)).count()
        });
        section
    }

    /// The value of the body's first section.
    fn body_item(&self) -> Result<Option<Item<'_>>, Malformed> {
        let body = self
            .body_kind
            .map(|_| Section::take(&mut &self.encoded[self.body.clone()]));
        Ok(body.transpose()?.map(|(_, value)| value))
    }

    /// The body as it is stored, and the [prefixes](Envelope::data_prefixes) of its data sections.
    fn split_body(&self) -> message::Result<(Bytes, Vec<u8>)> {
        if self.body_kind != Some(Section::Data) {
            return Ok((self.encoded.slice(self.body.start..), Vec::new()));
        }
        let (mut rest, mut prefixes, mut payloads) =
            (&self.encoded[self.body.clone()], Vec::new(), Vec::new());
        while !rest.is_empty() {
            let start = rest;
            let (_, data) = Section::take(&mut rest).map_err(|_| message::Undecodable::Malformed)?;
            prefixes.extend_from_slice(&start[..start.len() - rest.len() - data.payload().len()]);
            check_sections(prefixes.len())?;
            payloads.push(data.payload());
        }
        Ok(match payloads[..] {
            [only] => (self.encoded.slice_ref(only), prefixes),
            _ => (payloads.concat().into(), prefixes),
        })
    }
}

impl Message {
    /// Its property `to`.
    #[must_use]
    pub fn to(&self) -> Option<&str> {
        text(self.property(property::TO))
    }

    /// Its property `subject`.
    #[must_use]
    pub fn subject(&self) -> Option<&str> {
        text(self.property(property::SUBJECT))
    }

    /// Its property `message-id`, or null.
    #[must_use]
    pub fn id(&self) -> &Value {
        self.property(property::MESSAGE_ID)
    }

    /// Its body as a value, for a management request. It is null without one.
    pub fn body_value(&self) -> Result<Value, Malformed> {
        let Some(body) = self.sections.body_item()? else {
            return Ok(Value::Null);
        };
        body.scan(VALUES_MAX)?;
        body.value()
    }

    /// The message to publish. The arguments are those of [`message::inbound`].
    pub fn inbound(
        &self,
        routing_key: String,
        user: &UserName,
        identity: impl FnOnce() -> Option<Identity>,
        is_hashed: impl FnOnce() -> bool,
    ) -> message::Result<Inbound> {
        let converted = self.converted(self.sections.part(&self.sections.annotations))?;
        let (encoded, body) = (&converted.properties, converted.body.clone());
        let mut inbound = message::inbound(encoded, body, routing_key, user, identity, None, is_hashed)?;
        converted.add_envelope(&mut inbound.publication.content);
        // Another type is ignored, as in RabbitMQ and over 0-9-1.
        if let Some(at) = self.annotation(DELIVERY_TIME).filter(|at| millis(at).is_some()) {
            inbound.publication.deliver_at = delivery_time(at).map_err(Error::Invalid)?;
        }
        Ok(inbound)
    }

    /// `annotations` is the encoded section that is stored.
    fn converted(&self, annotations: &[u8]) -> message::Result<Converted> {
        let sections = &self.sections;
        let (body, data_prefixes) = sections.split_body()?;
        let bare = [&sections.properties, &sections.application_properties].map(|range| sections.part(range));
        let parts = Envelope {
            annotations,
            properties: &bare.concat(),
            data_prefixes: &data_prefixes,
            footer: if data_prefixes.is_empty() {
                &[]
            } else {
                sections.part(&sections.footer)
            },
        };
        check_sections(parts.bytes())?;
        let properties = self.basic_properties()?.encode();
        check_sections(frame_bytes(&properties))?;
        // Enough for the properties too, which come before it.
        let mut envelope = Vec::with_capacity(properties.len() + parts.bytes());
        parts.put(&mut envelope);
        Ok(Converted {
            properties,
            body,
            envelope,
        })
    }

    fn property(&self, place: usize) -> &Value {
        self.properties.get(place).unwrap_or(&Value::Null)
    }

    fn annotation(&self, name: &str) -> Option<&Value> {
        let found = self.annotations.iter().find(|(key, _)| text(key) == Some(name));
        found.map(|(_, value)| value)
    }

    fn basic_properties(&self) -> message::Result<PropertyList<'static>> {
        let (mut list, mut headers) = (PropertyList::default(), self.headers()?);
        let header = |place: usize| self.header.get(place).unwrap_or(&Value::Null);
        if *header(header::DURABLE) == Value::Bool(true) {
            list.set(Property::DeliveryMode, Some(vec![PERSISTENT]));
        }
        if let Value::Ubyte(priority) = header(header::PRIORITY) {
            list.set(Property::Priority, Some(vec![*priority]));
        }
        if let Value::Uint(ttl) = header(header::TTL) {
            list.set(Property::Expiration, Some(ttl.to_string().into()));
        }
        if let Value::Timestamp(at) = self.property(property::CREATION_TIME) {
            list.set(Property::Timestamp, Some(seconds(at).to_be_bytes().into()));
        }
        if let Value::Binary(user) = self.property(property::USER_ID)
            && !user.is_empty()
        {
            // No user has a longer name, so what fits is refused as well.
            list.set(
                Property::UserId,
                Some(user.iter().copied().take(u8::MAX.into()).collect()),
            );
        }
        let fits = |text: &str| text.len() <= u8::MAX.into();
        for (place, id, header) in [
            (property::MESSAGE_ID, Property::MessageId, "x-message-id"),
            (
                property::CORRELATION_ID,
                Property::CorrelationId,
                "x-correlation-id",
            ),
        ] {
            match self.property(place) {
                Value::String(text) if fits(text) => list.set(id, Some(text.as_str().into())),
                Value::Uuid(uuid) => list.set(id, Some(uuid_text(uuid).into())),
                Value::Ulong(number) => list.set(id, Some(number.to_string().into())),
                Value::String(text) => _ = headers.insert(header.into(), string(text)),
                Value::Binary(bytes) => {
                    _ = headers.insert(header.into(), AMQPValue::ByteArray(bytes.to_vec().into()));
                }
                _ => {}
            }
        }
        let reply_to = text(self.property(property::REPLY_TO));
        let reply_queue = reply_to.and_then(address::queue_of);
        let kind = match self.sections.body_kind {
            Some(Section::Data) => self.annotation(BASIC_TYPE).and_then(text),
            _ => str::from_utf8(ENCODED_BODY).ok(),
        };
        for (property, value) in [
            (Property::ContentType, text(self.property(property::CONTENT_TYPE))),
            (
                Property::ContentEncoding,
                text(self.property(property::CONTENT_ENCODING)),
            ),
            (Property::AppId, text(self.property(property::GROUP_ID))),
            (Property::ReplyTo, reply_queue.as_deref().or(reply_to)),
            (Property::Type, kind),
        ] {
            list.set(property, value.filter(|text| fits(text)).map(Vec::from));
        }
        if !headers.inner().is_empty() {
            list.change_headers(&[], &headers)?;
        }
        Ok(list)
    }

    fn headers(&self) -> message::Result<FieldTable> {
        let is_header = |name: &str| {
            name.starts_with("x-")
                && !name.starts_with("x-basic-")
                && !["x-exchange", "x-routing-key", "x-death", CC, DEATHS].contains(&name)
        };
        let annotations = self
            .annotations
            .iter()
            .filter(|(key, _)| text(key).is_some_and(is_header));
        // In 0-9-1 these two headers are routing keys.
        let is_data = |(key, _): &(&Value, &Value)| !matches!(text(key), Some("CC" | "BCC"));
        let mut headers = to_table(
            self.application_properties
                .iter()
                .filter(is_data)
                .chain(annotations),
        );
        match self.annotation(CC) {
            None => {}
            Some(keys @ Value::List(list)) if list.iter().all(|key| text(key).is_some()) => {
                headers.insert("CC".into(), to_field(keys).unwrap_or(AMQPValue::Void));
            }
            Some(_) => {
                return Err(Error::Invalid(format!(
                    "the annotation {CC} must be a list of routing keys"
                )));
            }
        }
        if let Some(AMQPValue::FieldArray(deaths)) = self.annotation(DEATHS).and_then(to_field) {
            let deaths = deaths
                .as_slice()
                .iter()
                .filter_map(AMQPValue::as_field_table)
                .map(basic_death);
            headers.insert(
                "x-death".into(),
                AMQPValue::FieldArray(Vec::from_iter(deaths).into()),
            );
        }
        Ok(headers)
    }
}

/// The keys and values in an encoded section of annotations, which has been scanned.
pub(super) fn annotation_items(mut section: &[u8]) -> Vec<Item<'_>> {
    let items = Section::take(&mut section).and_then(|(_, map)| map.elements());
    Vec::from_iter(items.into_iter().flatten().map_while(Result::ok))
}

/// The wall time in a value of [`DELIVERY_TIME`]. The error says what is wrong with it.
pub(super) fn delivery_time(value: &Value) -> Result<Timestamp, String> {
    let at = millis(value).map(|millis| Timestamp(millis.max(0).cast_unsigned()));
    let at = at.ok_or_else(|| {
        format!("the annotation {DELIVERY_TIME} must be a timestamp, or milliseconds since 1970")
    })?;
    quorate_node::check_time(DELIVERY_TIME, at).map_err(|error| error.to_string())
}

fn millis(value: &Value) -> Option<i64> {
    match value {
        Value::Timestamp(at) => Some(at.milliseconds()),
        other => to_field(other).as_ref().and_then(table::as_integer),
    }
}

/// An entry of `x-death` for one of [`DEATHS`], which a consumer has published again.
fn basic_death(death: &FieldTable) -> AMQPValue {
    let kept = ["count", "reason", "queue", "exchange", "routing-keys"].map(|name| (name, name));
    let renamed = kept.into_iter().chain([("first-time", "time")]);
    let mut entry = table(renamed.filter_map(|(from, to)| Some((to, field(death, from)?.clone()))));
    if let Some(ttl) = field(death, "ttl") {
        entry.insert(short("original-expiration"), string(&table::text(ttl)));
    }
    AMQPValue::FieldTable(entry)
}

fn frame_bytes(properties: &[u8]) -> usize {
    properties.len() + FRAME_OVERHEAD_BYTES
}

/// Whether encoded properties of this length fit the largest frame of AMQP 0-9-1.
pub(crate) fn fits_frame(properties_bytes: usize) -> bool {
    properties_bytes + FRAME_OVERHEAD_BYTES <= SECTIONS_BYTES_MAX
}

fn check_sections(bytes: usize) -> message::Result<()> {
    match bytes <= SECTIONS_BYTES_MAX {
        true => Ok(()),
        false => Err(Error::Invalid(format!(
            "the sections of a message besides its body have at most {SECTIONS_BYTES_MAX} bytes, also as headers of AMQP 0-9-1"
        ))),
    }
}
