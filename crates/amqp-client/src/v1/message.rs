//! The sections of a message.

use bytes::{BufMut as _, Bytes};
use fe2o3_amqp_types::messaging::Header;
use serde_amqp::Value;
use serde_amqp::primitives::{OrderedMap, Symbol};

use super::{Link, frame};

/// The descriptors of sections. Both brokers write them as small numbers.
const HEADER: [u8; 3] = [0, 0x53, 0x70];
const ANNOTATIONS: [u8; 3] = [0, 0x53, 0x72];
const DATA: [u8; 3] = [0, 0x53, 0x75];
/// A header's list with only `durable`.
const DURABLE: [u8; 4] = [0xc0, 2, 1, 0x41];
/// The format code of a binary with a size of four bytes.
const BINARY: u8 = 0xb0;

/// A durable message with one data section.
#[derive(Clone, Copy, Debug, Default)]
pub struct Message<'a> {
    /// Message annotations, by name.
    pub annotations: &'a [(&'a str, &'a str)],
    /// The content of the data section.
    pub body: &'a [u8],
}

/// A received message.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Its receiver.
    pub link: Link,
    /// The delivery id, which a disposition names.
    pub id: u32,
    /// The broker expects no disposition.
    pub is_settled: bool,
    /// The broker has sent it beyond all credit that the receiver has given, also before that was lowered.
    pub exceeds_credit: bool,
    /// All sections, as they were on the wire.
    pub sections: Bytes,
}

impl<'a> Message<'a> {
    /// A message without annotations.
    #[must_use]
    pub fn new(body: &'a [u8]) -> Self {
        Self {
            annotations: &[],
            body,
        }
    }

    /// The encoded bytes before the body.
    pub(super) fn head(&self) -> Vec<u8> {
        let mut head = Vec::with_capacity(64);
        head.put_slice(&HEADER);
        head.put_slice(&DURABLE);
        if !self.annotations.is_empty() {
            let pairs = self
                .annotations
                .iter()
                .map(|(name, value)| (Symbol::from(*name), *value));
            head.put_slice(&ANNOTATIONS);
            frame::put_value(&mut head, &OrderedMap::from_iter(pairs));
        }
        head.put_slice(&DATA);
        head.put_u8(BINARY);
        head.put_u32(self.body.len() as u32);
        head
    }
}

impl Delivery {
    /// The content of the first data section.
    #[must_use]
    pub fn body(&self) -> Option<Bytes> {
        let content = frame::take_content(&mut &self.section(DATA)?[DATA.len()..])?;
        Some(self.sections.slice_ref(content))
    }

    /// The header section.
    #[must_use]
    pub fn header(&self) -> Option<Header> {
        serde_amqp::from_slice(self.section(HEADER)?).ok()
    }

    /// The message annotation of that name.
    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<Value> {
        let map = &self.section(ANNOTATIONS)?[ANNOTATIONS.len()..];
        let annotations: OrderedMap<Value, Value> = serde_amqp::from_slice(map).ok()?;
        annotations.get(&Value::Symbol(name.into())).cloned()
    }

    fn section(&self, descriptor: [u8; 3]) -> Option<&[u8]> {
        let mut rest = &self.sections[..];
        std::iter::from_fn(|| frame::take_value(&mut rest)).find(|section| section.starts_with(&descriptor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_these_bytes_and_is_read_back() {
        let message = Message {
            annotations: &[("x-a", "b")],
            body: b"hi",
        };
        let sections = Bytes::from([&message.head(), message.body].concat());
        let expected =
            b"\0\x53\x70\xc0\x02\x01\x41\0\x53\x72\xc1\x09\x02\xa3\x03x-a\xa1\x01b\0\x53\x75\xb0\0\0\0\x02hi";
        assert_eq!(sections, expected[..]);
        let of = |sections| Delivery {
            link: Link(0),
            id: 0,
            is_settled: false,
            exceeds_credit: false,
            sections,
        };
        let delivery = of(sections.clone());
        assert_eq!(delivery.body().unwrap(), message.body);
        assert_eq!(delivery.annotation("x-a"), Some("b".into()));
        assert!(delivery.header().unwrap().durable);
        assert!((0..sections.len()).all(|bytes| of(sections.slice(..bytes)).body().is_none()));
    }
}
