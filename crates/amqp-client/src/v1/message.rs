//! The sections of a message.

use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use fe2o3_amqp_types::messaging::Header;
use serde_amqp::Value;
use serde_amqp::primitives::{OrderedMap, Symbol};

use super::{Link, frame};

/// The descriptors of sections. Both brokers write them as small numbers.
const HEADER: [u8; 3] = [0, 0x53, 0x70];
pub(super) const ANNOTATIONS: [u8; 3] = [0, 0x53, 0x72];
pub(super) const PROPERTIES: [u8; 3] = [0, 0x53, 0x73];
pub(super) const APPLICATION_PROPERTIES: [u8; 3] = [0, 0x53, 0x74];
pub(super) const DATA: [u8; 3] = [0, 0x53, 0x75];
/// The places of fields in the header and in the properties.
const TTL: usize = 2;
const FIRST_ACQUIRER: usize = 3;
const DELIVERY_COUNT: usize = 4;
const MESSAGE_ID: usize = 0;
const USER_ID: usize = 1;
pub(super) const NULL: &[u8] = &[0x40];
const TRUE: [&[u8]; 2] = [&[0x41], &[0x56, 1]];
const LIST: u8 = 0xd0;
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
        let content = frame::take_content(&mut self.section(DATA)?)?;
        Some(self.sections.slice_ref(content))
    }

    /// The body that a consumer of AMQP 0-9-1 gets: the contents of the data sections, or else the encoded body and footer.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        let body = || self.all_sections().skip_while(|(code, _)| *code < DATA[2]);
        let data = body().filter(|(code, _)| *code == DATA[2]);
        let contents = data.filter_map(|(_, section)| frame::text(value_of(section)?));
        match Vec::from_iter(contents)[..] {
            [] => {
                let bytes: usize = body().map(|(_, section)| section.len()).sum();
                self.sections.slice(self.sections.len() - bytes..)
            }
            [only] => self.sections.slice_ref(only),
            ref several => several.concat().into(),
        }
    }

    /// The header section.
    #[must_use]
    pub fn header(&self) -> Option<Header> {
        let (_, section) = self.all_sections().find(|(code, _)| *code == HEADER[2])?;
        serde_amqp::from_slice(section).ok()
    }

    /// The field of the header: the message's own TTL.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        frame::number(self.field(HEADER, TTL)?).map(Duration::from_millis)
    }

    /// The field of the header. It is false for a redelivery and for a dead letter.
    #[must_use]
    pub fn is_first_acquirer(&self) -> bool {
        self.field(HEADER, FIRST_ACQUIRER)
            .is_some_and(|value| TRUE.contains(&value))
    }

    /// The field of the header.
    #[must_use]
    pub fn delivery_count(&self) -> Option<u64> {
        frame::number(self.field(HEADER, DELIVERY_COUNT)?)
    }

    /// The property, if it is a string or a binary.
    #[must_use]
    pub fn message_id(&self) -> Option<&[u8]> {
        frame::text(self.field(PROPERTIES, MESSAGE_ID)?)
    }

    /// The message annotation of that name.
    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<Value> {
        serde_amqp::from_slice(self.encoded_annotation(name)?).ok()
    }

    /// The message annotation of that name, if it is a string, a symbol or a binary. It need not be UTF-8.
    #[must_use]
    pub fn text_annotation(&self, name: &str) -> Option<Bytes> {
        Some(
            self.sections
                .slice_ref(frame::text(self.encoded_annotation(name)?)?),
        )
    }

    /// The message annotation of that name, if it is an integer that is not negative.
    #[must_use]
    pub fn number_annotation(&self, name: &str) -> Option<u64> {
        frame::number(self.encoded_annotation(name)?)
    }

    /// The sections with which `user` may publish the message. A broker refuses the `user-id` of another user.
    #[must_use]
    pub fn sections_for(&self, user: &str) -> Vec<u8> {
        let claimed = self.field(PROPERTIES, USER_ID).and_then(frame::text);
        let mut sections = Vec::with_capacity(self.sections.len());
        for (code, section) in self.all_sections() {
            if code != PROPERTIES[2] || claimed.is_none_or(|it| it == user.as_bytes()) {
                sections.put_slice(section);
                continue;
            }
            let mut fields = Vec::from_iter(frame::elements(value_of(section).unwrap_or_default()));
            if let Some(claimed) = fields.get_mut(USER_ID) {
                *claimed = NULL;
            }
            let content = fields.concat();
            sections.put_slice(&PROPERTIES);
            sections.put_u8(LIST);
            sections.put_u32(4 + content.len() as u32);
            sections.put_u32(fields.len() as u32);
            sections.put_slice(&content);
        }
        sections
    }

    fn encoded_annotation(&self, name: &str) -> Option<&[u8]> {
        let found = frame::entries(self.section(ANNOTATIONS)?).find(|(key, _)| *key == name.as_bytes());
        found.map(|(_, value)| value)
    }

    fn field(&self, descriptor: [u8; 3], place: usize) -> Option<&[u8]> {
        frame::elements(self.section(descriptor)?).nth(place)
    }

    /// The encoded value of the first section of this kind.
    fn section(&self, descriptor: [u8; 3]) -> Option<&[u8]> {
        let (_, section) = self.all_sections().find(|(code, _)| *code == descriptor[2])?;
        value_of(section)
    }

    /// Each whole section, with the number of its kind.
    pub(super) fn all_sections(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let mut rest = &self.sections[..];
        std::iter::from_fn(move || {
            let section = frame::take_value(&mut rest)?;
            Some((code_of(frame::take_value(&mut section.get(1..)?)?)?, section))
        })
    }
}

/// The number of a section's descriptor. A publisher may also write it in full, or as a name.
fn code_of(descriptor: &[u8]) -> Option<u8> {
    const NAMES: [&str; 9] = [
        "amqp:header:list",
        "amqp:delivery-annotations:map",
        "amqp:message-annotations:map",
        "amqp:properties:list",
        "amqp:application-properties:map",
        "amqp:data:binary",
        "amqp:amqp-sequence:list",
        "amqp:amqp-value:*",
        "amqp:footer:map",
    ];
    match frame::text(descriptor) {
        Some(given) => (HEADER[2]..)
            .zip(NAMES)
            .find_map(|(code, name)| (name.as_bytes() == given).then_some(code)),
        None => frame::number(descriptor)?.try_into().ok(),
    }
}

/// The encoded value of a section.
pub(super) fn value_of(section: &[u8]) -> Option<&[u8]> {
    let mut value = section.get(1..)?;
    frame::take_content(&mut value)?;
    Some(value)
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
