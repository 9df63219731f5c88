//! The format of a message's properties and body in the log and in storage.
//!
//! ```text
//! u32 little endian: length of the properties | properties (protobuf) | body
//! ```
//! The state machine knows only the lengths of the two parts, so a new property needs no new command. Decoding returns
//! both parts as slices of the stored bytes, without copying.

pub mod dedup;
mod headers;

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use quorate_core::command::{DEDUP_CANCEL_HEADER, RoutingFields, means_cancel};
use quorate_core::history::LeaseDetails;
use quorate_proto::internal::Properties;
use serde::{Deserialize, Serialize};

pub use self::headers::Headers;
use crate::common::error::BrokerError;

/// Maximum total bytes of a message's header names and values: 64 KiB.
pub const HEADERS_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of the headers of an AMQP message as text. They fit a frame of 128 KiB, in which a byte that is not
/// UTF-8 stands for three of the text.
pub const AMQP_HEADERS_BYTES_MAX: usize = 3 * 128 * 1024;

const LENGTH_BYTES: usize = 4;

/// A message as its publisher gave it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// Names and values; together up to 64 KiB, unless they are the text of `amqp_properties`.
    pub headers: Headers,
    /// Up to 16 MiB.
    pub body: Bytes,
    /// The exchange that it was published to; empty = straight to a queue.
    pub exchange: String,
    /// As it was published; may be empty.
    pub routing_key: String,
    /// Higher ones are leased first.
    pub priority: u8,
    /// Empty = none.
    pub group: String,
    /// Empty = none.
    pub dedup_id: String,
    /// The basic properties as they were on the wire, if it was published over AMQP. `headers` has its headers as text.
    /// Those of an AMQP 1.0 message are converted, and followed by its sections without the body.
    pub amqp_properties: Bytes,
    /// Whether this is a copy of a [pub/sub](crate::clients::pubsub) message that subscribers have already received.
    pub is_from_pubsub: bool,
    /// Whether a schedule published it. Its [headers](crate::controllers::schedule::HEADERS) are not in `amqp_properties`.
    pub is_scheduled: bool,
    /// The keys that it was published with beside `routing_key`. No consumer may see those of `BCC`.
    #[serde(skip)]
    pub extra_keys: Vec<String>,
    /// Not stored. A shard sends the details of a lease with its content: see [`Broker::lease_details`](crate::Broker::lease_details).
    pub lease_details: Option<Box<LeaseDetails>>,
}

/// What the AMQP properties of a content add to its routing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AmqpRouting {
    /// As [`Publication::typed_headers`](crate::broker::Publication::typed_headers).
    pub headers: BTreeMap<String, String>,
    /// Those of `CC`, for a content of release 0.3.0 or earlier.
    pub extra_keys: Vec<String>,
}

/// Finds the [`AmqpRouting`] of a dead letter, from its content and the annotations that its consumers have added.
pub type ReadAmqpRouting = fn(&Content, Option<&quorate_core::command::Annotations>) -> AmqpRouting;

impl Content {
    /// Checks the limit of the headers, and encodes the content for the log.
    pub fn encode(self) -> Result<Bytes, BrokerError> {
        self.encode_in(&mut BytesMut::new(), false)
    }

    /// As [`encode`](Self::encode), in the spare capacity of an empty buffer if that is enough. With `may_derive`, which needs machine
    /// version 7, the text of [AMQP headers](Headers) is left out.
    pub(crate) fn encode_in(self, buffer: &mut BytesMut, may_derive: bool) -> Result<Bytes, BrokerError> {
        self.check_headers()?;
        let derives_headers = may_derive && self.has_derivable_headers();
        let properties = Properties {
            headers: match derives_headers {
                true => self.headers.into_extensions(),
                false => self.headers.into(),
            },
            derives_headers,
            exchange: self.exchange,
            routing_key: self.routing_key,
            priority: self.priority.into(),
            group: self.group,
            dedup_id: self.dedup_id,
            amqp_properties: self.amqp_properties,
            is_from_pubsub: self.is_from_pubsub,
            is_scheduled: self.is_scheduled,
            extra_keys: self.extra_keys,
        };
        let length = properties.encoded_len();
        buffer.reserve(LENGTH_BYTES + length + self.body.len());
        buffer.put_u32_le(u32::try_from(length).expect("properties are bounded"));
        properties.encode(buffer).expect("BytesMut grows");
        buffer.put_slice(&self.body);
        Ok(buffer.split().freeze())
    }

    pub(crate) fn has_derivable_headers(&self) -> bool {
        self.headers.are_derivable_from(&self.amqp_properties)
    }

    /// An upper bound of the length of its encoding.
    pub(crate) fn encoded_bytes_max(&self) -> usize {
        /// The tags and lengths of the fields, and those of a header or a further key.
        const FIELDS_BYTES: usize = 36;
        const ITEM_BYTES: usize = 12;
        let texts = [&self.exchange, &self.routing_key, &self.group, &self.dedup_id]
            .into_iter()
            .chain(&self.extra_keys);
        let items = self.headers.len() + self.extra_keys.len();
        let bytes = self.amqp_properties.len() + self.body.len() + self.headers_bytes();
        FIELDS_BYTES + items * ITEM_BYTES + texts.map(String::len).sum::<usize>() + bytes
    }

    /// Decodes the output of [`encode`](Self::encode).
    pub fn decode(laid_out: &Bytes) -> Result<Self, BrokerError> {
        let damaged = |what: &str| BrokerError::Internal(format!("the stored content is damaged: {what}"));
        let (length, _) = laid_out
            .split_first_chunk::<LENGTH_BYTES>()
            .ok_or_else(|| damaged("too short"))?;
        let end = LENGTH_BYTES + u32::from_le_bytes(*length) as usize;
        if end > laid_out.len() {
            return Err(damaged("properties past its end"));
        }
        let properties = if end == LENGTH_BYTES {
            Properties::default()
        } else {
            Properties::decode(laid_out.slice(LENGTH_BYTES..end))
                .map_err(|error| damaged(&error.to_string()))?
        };
        Ok(Self {
            headers: match properties.derives_headers {
                true => Headers::derived(properties.headers, properties.amqp_properties.clone()),
                false => properties.headers.into(),
            },
            body: laid_out.slice(end..),
            exchange: properties.exchange,
            routing_key: properties.routing_key,
            priority: u8::try_from(properties.priority).map_err(|error| damaged(&error.to_string()))?,
            group: properties.group,
            dedup_id: properties.dedup_id,
            amqp_properties: properties.amqp_properties,
            is_from_pubsub: properties.is_from_pubsub,
            is_scheduled: properties.is_scheduled,
            extra_keys: properties.extra_keys,
            lease_details: None,
        })
    }

    /// Bytes of names and values of the headers.
    #[must_use]
    pub fn headers_bytes(&self) -> usize {
        let headers = self.headers.iter();
        headers.map(|(name, value)| name.len() + value.len()).sum()
    }

    pub(crate) fn check_headers(&self) -> Result<(), BrokerError> {
        let bytes = self.headers_bytes();
        let limit = if self.amqp_properties.is_empty() {
            HEADERS_BYTES_MAX
        } else {
            AMQP_HEADERS_BYTES_MAX
        };
        if bytes > limit {
            return Err(BrokerError::HeadersTooLarge { bytes, limit });
        }
        Ok(())
    }
}

impl Content {
    /// Whether it has the header of a cancel.
    pub(crate) fn is_cancel(&self) -> bool {
        (self.headers.get(DEDUP_CANCEL_HEADER)).is_some_and(|value| means_cancel(value))
    }

    /// The routing fields that the state machine needs, or None if all are empty.
    pub(crate) fn routing_fields(&self, with_headers: bool) -> Option<Box<RoutingFields>> {
        let with_headers = with_headers && !self.headers.is_empty();
        let texts = [&self.routing_key, &self.group, &self.dedup_id];
        if !with_headers && texts.iter().all(|text| text.is_empty()) {
            return None;
        }
        Some(Box::new(RoutingFields {
            routing_key: self.routing_key.clone(),
            group: self.group.clone(),
            dedup_id: self.dedup_id.clone(),
            headers: if with_headers {
                BTreeMap::clone(&self.headers)
            } else {
                Default::default()
            },
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        for body in [
            Bytes::new(),
            Bytes::from_static(b"x"),
            Bytes::from(vec![7; 100_000]),
        ] {
            for headers in [
                BTreeMap::new(),
                BTreeMap::from([("a".to_owned(), "b".to_owned())]),
            ] {
                let content = Content {
                    headers: headers.into(),
                    body: body.clone(),
                    ..Content::default()
                };
                let laid_out = content.clone().encode().unwrap();
                assert_eq!(Content::decode(&laid_out).unwrap(), content);
            }
        }
    }

    #[test]
    fn round_trip_of_every_property() {
        let content = Content {
            lease_details: None,
            amqp_properties: Bytes::from_static(&[0, 0]),
            is_from_pubsub: true,
            is_scheduled: true,
            extra_keys: vec!["cc".to_owned()],
            headers: Headers::from_iter([("a".to_owned(), "b".to_owned())]),
            body: Bytes::from_static(b"x"),
            exchange: "orders".to_owned(),
            routing_key: "eu.new".to_owned(),
            priority: 9,
            group: "tenant".to_owned(),
            dedup_id: "id".to_owned(),
        };
        let laid_out = content.clone().encode().unwrap();
        assert_eq!(Content::decode(&laid_out).unwrap(), content);
        assert!(laid_out.len() <= content.encoded_bytes_max());
    }

    #[test]
    fn layout_is_as_documented() {
        let content = Content {
            body: Bytes::from_static(b"hi"),
            ..Content::default()
        };
        assert_eq!(&content.encode().unwrap()[..], b"\0\0\0\0hi");
    }

    #[test]
    fn limits_are_named_in_the_error() {
        let headers = Headers::from_iter([("n".to_owned(), "v".repeat(HEADERS_BYTES_MAX))]);
        let error = Content {
            headers,
            ..Content::default()
        }
        .encode()
        .unwrap_err();
        assert!(error.to_string().contains("65536"), "{error}");
    }

    #[test]
    fn damaged_bytes_are_an_error() {
        for bytes in [
            &b""[..],
            b"\x01",
            b"\x09\0\0\0x",
            b"\x02\0\0\0\xff\xff",
            b"\x03\0\0\0\x20\x80\x02",
        ] {
            assert!(
                Content::decode(&Bytes::copy_from_slice(bytes)).is_err(),
                "{bytes:?}"
            );
        }
    }
}
