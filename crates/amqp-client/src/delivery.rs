//! A delivered message, with its names and properties as they were on the wire.

use std::ops::Range;
use std::time::Duration;

use amq_protocol::types::parsing::parse_value;
use bytes::{Buf as _, Bytes};

/// The argument of a consumer that says where it begins in a stream, and the header that has the offset of a delivery.
pub const STREAM_OFFSET: &str = "x-stream-offset";

/// The class and method ids of `basic.deliver` and `basic.get-ok`.
const DELIVER: [u8; 4] = [0, 60, 0, 60];
const GET_OK: [u8; 4] = [0, 60, 0, 71];

/// The places of properties in their list.
const HEADERS: usize = 2;
const DELIVERY_MODE: usize = 3;
const PRIORITY: usize = 4;
const EXPIRATION: usize = 7;
const MESSAGE_ID: usize = 8;
const TIMESTAMP: usize = 9;
const USER_ID: usize = 11;

/// A `basic.deliver` or a `basic.get-ok` with its content.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "named as in AMQP")]
pub struct Delivery {
    pub delivery_tag: u64,
    pub redelivered: bool,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    /// The property flags and the property list.
    pub properties: Bytes,
    pub body: Bytes,
}

impl Delivery {
    /// Parses a method. None for any other method, and for a malformed one.
    pub(crate) fn of_method(payload: &Bytes) -> Option<Self> {
        let (id, mut fields) = (payload.first_chunk()?, payload.get(4..)?);
        match *id {
            DELIVER => drop(short_string(&mut fields)?),
            GET_OK => {}
            _ => return None,
        }
        Some(Self {
            delivery_tag: fields.try_get_u64().ok()?,
            redelivered: fields.try_get_u8().ok()? & 1 == 1,
            exchange: payload.slice_ref(short_string(&mut fields)?),
            routing_key: payload.slice_ref(short_string(&mut fields)?),
            ..Self::default()
        })
    }

    /// The property of that name.
    #[must_use]
    pub fn message_id(&self) -> Option<&[u8]> {
        self.properties.get(self.find(MESSAGE_ID)?)?.get(1..)
    }

    /// The property of that name: the message's own TTL.
    #[must_use]
    pub fn expiration(&self) -> Option<Duration> {
        let text = self.properties.get(self.find(EXPIRATION)?)?.get(1..)?;
        Some(Duration::from_millis(str::from_utf8(text).ok()?.parse().ok()?))
    }

    /// The header `x-delivery-count`, as RabbitMQ writes it. If another header contains one too, this is the largest.
    #[must_use]
    pub fn delivery_count(&self) -> Option<u64> {
        const FIELD: &[u8] = b"\x10x-delivery-countl";
        let fields = self.properties.get(self.find(HEADERS)?)?.windows(FIELD.len() + 8);
        let counts = fields.filter_map(|field| field.strip_prefix(FIELD)?.try_get_u64().ok());
        counts.max()
    }

    /// The header [`STREAM_OFFSET`].
    #[must_use]
    pub fn stream_offset(&self) -> Option<u64> {
        let (_, at) = self
            .headers()
            .find(|(name, _)| *name == STREAM_OFFSET.as_bytes())?;
        self.properties[at..].strip_prefix(b"l")?.try_get_u64().ok()
    }

    /// Changes the selected headers from texts to byte arrays.
    pub fn mark_binaries(&mut self, is_selected: impl Fn(&[u8]) -> bool) {
        let mut properties = self.properties.to_vec();
        for (name, at) in self.headers() {
            if properties[at] == b'S' && is_selected(name) {
                properties[at] = b'x';
            }
        }
        self.properties = properties.into();
    }

    /// The properties with which `user` may publish the message. A broker refuses the `user_id` of another user.
    #[must_use]
    pub fn properties_for(&self, user: &str) -> Vec<u8> {
        let mut properties = self.properties.to_vec();
        if let Some(range) = self.find(USER_ID)
            && properties[range.start + 1..range.end] != *user.as_bytes()
        {
            properties.drain(range);
            properties[1] &= !flag(USER_ID).to_be_bytes()[1];
        }
        properties
    }

    /// The name of each header, and where its type is in `properties`.
    fn headers(&self) -> impl Iterator<Item = (&[u8], usize)> {
        let table = self.find(HEADERS).unwrap_or_default();
        let mut fields = self.properties[table.clone()].get(4..).unwrap_or_default();
        std::iter::from_fn(move || {
            let (name, mut value) = (short_string(&mut fields)?, fields);
            let at = table.end - fields.len();
            fields = match value.try_get_u8().ok()? {
                // These are skipped by their length, because the parser recurses.
                b'A' | b'F' | b'S' | b'x' => {
                    let bytes = value.try_get_u32().ok()?;
                    value.get(bytes as usize..)?
                }
                _ => parse_value(fields).ok()?.0,
            };
            Some((name, at))
        })
    }

    /// Where a property is in `properties`, with its length prefix.
    fn find(&self, wanted: usize) -> Option<Range<usize>> {
        let mut rest = &self.properties[..];
        let flags = rest.try_get_u16().ok()?;
        for place in (0..=wanted).filter(|place| flags & flag(*place) != 0) {
            let start = self.properties.len() - rest.len();
            let bytes = match place {
                HEADERS => rest.try_get_u32().ok()? as usize,
                DELIVERY_MODE | PRIORITY => 1,
                TIMESTAMP => 8,
                _ => rest.try_get_u8().ok()?.into(),
            };
            rest.split_off(..bytes)?;
            if place == wanted {
                return Some(start..self.properties.len() - rest.len());
            }
        }
        None
    }
}

fn flag(place: usize) -> u16 {
    0x8000 >> place
}

fn short_string<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.try_get_u8().ok()?;
    input.split_off(..usize::from(length))
}

#[cfg(test)]
mod tests {
    use amq_protocol::frame::WriteContext;
    use amq_protocol::protocol::basic::{AMQPProperties, gen_properties};
    use amq_protocol::types::{AMQPValue, FieldTable};

    use super::*;

    fn encoded(properties: &AMQPProperties) -> Vec<u8> {
        gen_properties(properties)(WriteContext::from(Vec::new()))
            .unwrap()
            .write
    }

    #[test]
    fn properties_are_found_and_a_cut_list_has_none() {
        let mut headers = FieldTable::default();
        headers.insert("x-delivery-count".into(), AMQPValue::LongLongInt(7));
        let anonymous = AMQPProperties::default()
            .with_content_type("text/plain".into())
            .with_headers(headers)
            .with_priority(3)
            .with_expiration("1500".into())
            .with_message_id("m-1".into())
            .with_timestamp(9)
            .with_app_id("shop".into());
        let whole = encoded(&anonymous.clone().with_user_id("app".into()));
        let of = |properties: &[u8]| Delivery {
            properties: Bytes::copy_from_slice(properties),
            ..Delivery::default()
        };
        assert_eq!(of(&whole).message_id(), Some(&b"m-1"[..]));
        assert_eq!(of(&whole).delivery_count(), Some(7));
        assert_eq!(of(&whole).expiration(), Some(Duration::from_millis(1500)));
        assert_eq!(of(&whole).properties_for("app"), whole);
        assert_eq!(of(&whole).properties_for("admin"), encoded(&anonymous));
        for cut in (0..40).map(|bytes| of(&whole[..bytes])) {
            assert_eq!((cut.message_id(), cut.delivery_count()), (None, None));
            assert_eq!(cut.properties_for("admin"), cut.properties);
        }
    }

    #[test]
    fn a_routing_key_need_not_be_text() {
        let method = Bytes::from_static(b"\0\x3c\0\x3c\x01c\0\0\0\0\0\0\0\x05\x01\x01x\x02\xff\xfe");
        let delivery = Delivery::of_method(&method).unwrap();
        assert_eq!((delivery.delivery_tag, delivery.redelivered), (5, true));
        assert_eq!(
            [delivery.exchange, delivery.routing_key],
            [&b"x"[..], b"\xff\xfe"]
        );
        assert!((0..method.len()).all(|bytes| Delivery::of_method(&method.slice(..bytes)).is_none()));
    }
}
