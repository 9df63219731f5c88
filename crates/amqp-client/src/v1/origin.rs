//! Tells a message that was published over AMQP 1.0 from one that RabbitMQ may have converted from 0-9-1.
//!
//! No delivery says how it was published, and the conversion drops the headers that are tables or arrays. But it makes only some
//! sections, properties and types. A message with anything else was published over 1.0.

use bytes::Buf as _;
use percent_encoding::percent_decode;

use super::message::{ANNOTATIONS, APPLICATION_PROPERTIES, DATA, NULL, PROPERTIES, value_of};
use super::{Delivery, frame};

/// The longest name or id of 0-9-1.
const SHORT_BYTES_MAX: usize = 255;
/// A longer text of 0-9-1 becomes a binary, as does one with a zero byte.
const STRING_BYTES_MAX: usize = 4_096;
const STRINGS: [u8; 2] = [0xa1, 0xb1];
const BINARIES: [u8; 2] = [0xa0, 0xb0];
const SYMBOLS: [u8; 2] = [0xa3, 0xb3];
/// A time further from 1970 is the overflow of a timestamp of 0-9-1 that was not in seconds.
const MILLIS_MAX: i64 = 1 << 48;
/// The lists and maps of an annotation are examined to this depth.
const DEPTH_MAX: usize = 32;

/// The version of AMQP over which a message was published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Certainly 1.0.
    Amqp1,
    /// Only 1.0 delivers all that is seen of it, but a client of 0-9-1 may have published it.
    Unclear,
    /// 0-9-1 delivers all of it.
    FitsBasic,
}

impl Delivery {
    /// `has_reply_addresses` says that the conversion turns `reply_to` into the address of a queue, as it does from RabbitMQ 4.2 on.
    #[must_use]
    pub fn origin(&self, has_reply_addresses: bool) -> Origin {
        // The body is encoded sections of 1.0 then, whichever version has carried them.
        if self
            .text_annotation("x-basic-type")
            .is_some_and(|kind| kind == "amqp-1.0")
        {
            return Origin::Unclear;
        }
        let (mut data_count, mut has_other_annotations) = (0, false);
        let is_converted = self.all_sections().all(|(code, section)| {
            let value = value_of(section).unwrap_or_default();
            match [0, 0x53, code] {
                ANNOTATIONS => {
                    has_other_annotations = !frame::entries(value).all(|it| self.is_converted_annotation(it));
                    true
                }
                PROPERTIES => (frame::elements(value).enumerate()).all(|(place, field)| {
                    field == NULL || is_converted_property(place, field, has_reply_addresses)
                }),
                APPLICATION_PROPERTIES => {
                    has_keys_of(value, STRINGS)
                        && frame::entries(value).all(|(key, value)| {
                            key.len() <= SHORT_BYTES_MAX
                                && !key.starts_with(b"x-")
                                && is_converted_scalar(value)
                        })
                }
                DATA => {
                    data_count += 1;
                    true
                }
                other => other < ANNOTATIONS,
            }
        });
        match (is_converted && data_count == 1, has_other_annotations) {
            (true, false) => Origin::FitsBasic,
            // A consumer of 1.0 may have added them.
            (true, true) if !self.is_first_acquirer() => Origin::Unclear,
            _ => Origin::Amqp1,
        }
    }

    fn is_converted_annotation(&self, (key, value): (&[u8], &[u8])) -> bool {
        match key {
            // RabbitMQ adds these to messages of both versions.
            b"x-opt-rabbitmq-received-time" => true,
            b"x-opt-deaths" => !self.is_first_acquirer(),
            _ => {
                key.starts_with(b"x-") && key.len() <= SHORT_BYTES_MAX && is_converted_value(value, DEPTH_MAX)
            }
        }
    }

    /// The names of the annotations and application properties that are binaries, and that no text of 0-9-1 converts to. Over 0-9-1,
    /// RabbitMQ delivers them as texts if they were published over 1.0.
    pub fn textlike_binaries(&self) -> impl Iterator<Item = &[u8]> {
        let is_map = |(code, _): &(u8, &[u8])| [ANNOTATIONS[2], APPLICATION_PROPERTIES[2]].contains(code);
        let maps = self.all_sections().filter(is_map);
        let entries = maps.flat_map(|(_, section)| frame::entries(value_of(section).unwrap_or_default()));
        entries.filter_map(|(name, value)| {
            let content = frame::text(value).filter(|_| BINARIES.contains(&value[0]))?;
            (stays_text(content) && str::from_utf8(content).is_ok()).then_some(name)
        })
    }

    /// Whether a property or a name is a text that is not UTF-8. The conversion makes those of the ids and names of 0-9-1.
    #[must_use]
    pub fn has_invalid_text(&self) -> bool {
        let is_invalid = |value: &[u8]| {
            (STRINGS.contains(&value[0]) || SYMBOLS.contains(&value[0]))
                && frame::text(value).is_some_and(|text| str::from_utf8(text).is_err())
        };
        let mut before_body = self.all_sections().take_while(|(code, _)| *code < DATA[2]);
        before_body.any(|(_, section)| frame::elements(value_of(section).unwrap_or_default()).any(is_invalid))
    }
}

fn is_converted_property(place: usize, field: &[u8], has_reply_addresses: bool) -> bool {
    const UUID: u8 = 0x98;
    let is_short = frame::text(field).is_some_and(|text| text.len() <= SHORT_BYTES_MAX);
    match place {
        // message-id and correlation-id
        0 | 5 => field[0] == UUID || STRINGS.contains(&field[0]) && is_short && !is_uuid_text(field),
        // user-id, content-type, content-encoding and group-id
        1 | 6 | 7 | 10 => is_short,
        // reply-to
        4 => frame::text(field).is_some_and(|to| is_queue_address(to) == has_reply_addresses),
        // creation-time
        9 => is_converted_scalar(field),
        _ => false,
    }
}

fn is_queue_address(address: &[u8]) -> bool {
    let is_unreserved = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~".contains(byte);
    let is_encoded = |name: &[u8]| {
        let has_escapes = (name.split(|byte| *byte == b'%').skip(1)).all(|part| {
            part.get(..2)
                .is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
        });
        has_escapes
            && name.iter().all(|byte| is_unreserved(byte) || *byte == b'%')
            && percent_decode(name).count() <= SHORT_BYTES_MAX
    };
    address.strip_prefix(b"/queues/").is_some_and(is_encoded)
}

/// The conversion makes a UUID of such an id.
fn is_uuid_text(id: &[u8]) -> bool {
    let uuid = frame::text(id).and_then(|text| text.strip_prefix(b"urn:uuid:"));
    let is_in_place = |(place, byte): (usize, &u8)| match place {
        8 | 13 | 18 | 23 => *byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    uuid.is_some_and(|uuid| uuid.len() == 36 && uuid.iter().enumerate().all(is_in_place))
}

/// Also for lists and maps.
fn is_converted_value(value: &[u8], depth: usize) -> bool {
    let is_converted = |inner: &[u8]| depth == 0 || is_converted_value(inner, depth - 1);
    match value[0] {
        0x45 | 0xc0 | 0xd0 => frame::elements(value).all(is_converted),
        0xc1 | 0xd1 => {
            has_keys_of(value, SYMBOLS) && frame::elements(value).skip(1).step_by(2).all(is_converted)
        }
        _ => is_converted_scalar(value),
    }
}

fn has_keys_of(map: &[u8], codes: [u8; 2]) -> bool {
    frame::elements(map).step_by(2).all(|key| codes.contains(&key[0]))
}

/// Whether 0-9-1 has this type, and all of the value.
fn is_converted_scalar(value: &[u8]) -> bool {
    let mut content = &value[1..];
    match value[0] {
        // A timestamp of 0-9-1 has whole seconds since 1970.
        0x83 => (content.try_get_i64())
            .is_ok_and(|millis| millis >= 0 && millis % 1_000 == 0 || !(-MILLIS_MAX..MILLIS_MAX).contains(&millis)),
        0x72 => content.try_get_f32().is_ok_and(f32::is_finite),
        0x82 => content.try_get_f64().is_ok_and(f64::is_finite),
        code if STRINGS.contains(&code) => frame::text(value).is_some_and(stays_text),
        // null and booleans
        0x40..=0x42 | 0x56
        // All integers but ulong
        | 0x43 | 0x50..=0x52 | 0x54 | 0x55 | 0x60 | 0x61 | 0x70 | 0x71 | 0x81
        // binaries
        | 0xa0 | 0xb0 => true,
        _ => false,
    }
}

fn stays_text(text: &[u8]) -> bool {
    text.len() <= STRING_BYTES_MAX && !text.contains(&0)
}

#[cfg(test)]
mod tests {
    use super::super::Link;
    use super::*;

    const FIRST_ACQUIRER: &[u8] = b"\0\x53\x70\xc0\x05\x04\x40\x40\x40\x41";
    const BODY: &[u8] = b"\0\x53\x75\xa0\x02hi";

    fn delivery(sections: &[&[u8]]) -> Delivery {
        Delivery {
            link: Link(0),
            id: 0,
            is_settled: false,
            exceeds_credit: false,
            sections: sections.concat().into(),
        }
    }

    fn section(descriptor: [u8; 3], values: &[&[u8]]) -> Vec<u8> {
        let (code, content) = (
            if descriptor == PROPERTIES { 0xc0 } else { 0xc1 },
            values.concat(),
        );
        [
            &descriptor[..],
            &[code, content.len() as u8 + 1, values.len() as u8],
            &content,
        ]
        .concat()
    }

    #[test]
    fn only_what_no_conversion_makes_is_native() {
        let uuid = &[0x98; 17][..];
        let table = &b"\xc1\x08\x02\xa3\x01a\xc0\x02\x01\x41"[..];
        for (descriptor, values, is_native) in [
            (
                PROPERTIES,
                &[uuid, b"\xa0\x01u", NULL, NULL, b"\xa1\x09/queues/q"][..],
                false,
            ),
            (PROPERTIES, &[NULL, NULL, NULL, b"\xa1\x01s"], true),
            (PROPERTIES, &[NULL, NULL, NULL, NULL, b"\xa1\x01q"], true),
            (PROPERTIES, &[b"\x53\x07"], true),
            (PROPERTIES, &[NULL, NULL, NULL, NULL, b"\xa1\x0a/queues/1%"], true),
            (APPLICATION_PROPERTIES, &[b"\xa3\x01k", NULL], true),
            (ANNOTATIONS, &[b"\xa3\x03x-k", b"\xc1\x04\x02\x55\x01\x40"], true),
            (ANNOTATIONS, &[b"\xa3\x0cx-opt-deaths", NULL], true),
            (
                PROPERTIES,
                &[NULL, NULL, NULL, NULL, b"\xa1\x0b/queues/a/b"],
                true,
            ),
            (APPLICATION_PROPERTIES, &[b"\xa1\x01k", b"\xa1\x01\0"], true),
            (APPLICATION_PROPERTIES, &[b"\xa1\x01k", b"\x72\x7f\x80\0\0"], true),
            (
                PROPERTIES,
                &[b"\xa1\x2durn:uuid:00000000-0000-0000-0000-00000000000a"],
                true,
            ),
            (APPLICATION_PROPERTIES, &[b"\xa1\x01k", b"\x55\x07"], false),
            (APPLICATION_PROPERTIES, &[b"\xa1\x01k", uuid], true),
            (
                APPLICATION_PROPERTIES,
                &[b"\xa1\x01k", b"\x83\0\0\0\0\0\0\0\x01"],
                true,
            ),
            (APPLICATION_PROPERTIES, &[b"\xa1\x03x-k", NULL], true),
            (ANNOTATIONS, &[b"\xa3\x03x-k", table], false),
            (
                ANNOTATIONS,
                &[b"\xa3\x03x-k", &[b"\xc0\x12\x01", uuid].concat()],
                true,
            ),
            (ANNOTATIONS, &[b"\xa3\x01k", NULL], true),
        ] {
            let message = delivery(&[FIRST_ACQUIRER, &section(descriptor, values), BODY]);
            assert_eq!(message.origin(true) == Origin::Amqp1, is_native, "{values:x?}");
            for bytes in 0..message.sections.len() {
                assert_eq!(
                    delivery(&[&message.sections[..bytes]]).origin(true),
                    Origin::Amqp1
                );
            }
        }
        let (value, footer) = (b"\0\x53\x77\xa1\x02hi", b"\0\x53\x78\x40");
        for (body, payload) in [
            (&[BODY, BODY][..], &b"hihi"[..]),
            (&[BODY, footer], b"hi"),
            (&[value], value),
        ] {
            assert_eq!(delivery(body).origin(true), Origin::Amqp1);
            assert_eq!(delivery(body).payload(), payload);
        }
    }

    #[test]
    fn an_annotation_that_a_consumer_may_have_added_proves_nothing() {
        let annotations = section(ANNOTATIONS, &[b"\xa3\x03x-k", &[0x98; 17]]);
        assert_eq!(delivery(&[&annotations, BODY]).origin(true), Origin::Unclear);
    }

    #[test]
    fn a_copy_has_no_user_id_of_another_user() {
        let message = delivery(&[&section(PROPERTIES, &[b"\xa1\x01m", b"\xa0\x03ann"]), BODY]);
        assert_eq!(message.sections_for("ann"), message.sections);
        let anonymous = b"\0\x53\x73\xd0\0\0\0\x08\0\0\0\x02\xa1\x01m\x40";
        assert_eq!(message.sections_for("bob"), [anonymous, BODY].concat());
    }
}
