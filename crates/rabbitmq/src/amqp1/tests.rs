use amq_protocol::types::AMQPValue;
use bytes::Bytes;
use quorate_node::broker::{Publication, StreamMessage};
use quorate_node::content::Content;
use quorate_node::types::{Details, Millis, QueueName, Timestamp, UserName};
use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;

use super::address::Address;
use super::envelope::Envelope;
use super::*;
use crate::message::{NESTING_MAX, PropertyList, outbound_of_stream, stored_routing};
use crate::table::field;

/// `message-id` "id", with sizes and a descriptor that no encoder would choose.
const PROPERTIES: &[u8] = b"\x00\xa3\x14amqp:properties:list\xd0\0\0\0\x0b\0\0\0\x01\xb1\0\0\0\x02id";
/// `n`: 5
const APPLICATION_PROPERTIES: &[u8] = b"\x00\x53\x74\xc1\x06\x02\xa1\x01n\x54\x05";
const DATA: &[u8] = b"\x00\x53\x75\xa0\x02ab";
const LONG_DATA: &[u8] = b"\x00\x53\x75\xb0\0\0\0\x01c";
const VALUE: &[u8] = b"\x00\x53\x77\xa1\x02hi";
const FOOTER: &[u8] = b"\x00\x53\x78\xc1\x01\x00";

fn publish(sections: &[&[u8]]) -> Publication {
    let message = Sections::scan(sections.concat().into())
        .unwrap()
        .decode()
        .unwrap();
    let user = UserName::new("guest").unwrap();
    message
        .inbound("key".to_owned(), &user, || None, || false)
        .unwrap()
        .publication
}

/// As it is read back from storage.
fn stored(content: Content) -> (QueueName, StreamMessage) {
    let message = StreamMessage {
        offset: 7,
        content_bytes: 0,
        id: "1-0".parse().unwrap(),
        details: Details {
            entered_at: Timestamp(0),
            published_at: Timestamp(0),
            deliveries: 0,
            letter: None,
        },
        content: Content::decode(&content.encode().unwrap()).unwrap(),
    };
    (QueueName::new("jobs").unwrap(), message)
}

fn delivered(content: Content) -> Vec<u8> {
    let (queue, message) = stored(content);
    let Encoded { head, body, footer } = Encoded::of_stream(&queue, &message);
    [&head[..], &body, &footer].concat()
}

fn scan(mut encoded: &[u8]) -> Result<usize, Malformed> {
    Item::take(&mut encoded)?.scan(1_000)
}

#[test]
fn a_bare_message_is_delivered_byte_for_byte() {
    for body in [&[DATA][..], &[DATA, LONG_DATA, DATA], &[VALUE]] {
        let bare = [&[PROPERTIES, APPLICATION_PROPERTIES], body, &[FOOTER]].concat();
        let delivered = delivered(publish(&bare).content);
        assert!(delivered.ends_with(&bare.concat()), "{delivered:x?}");
        assert!(Sections::scan(delivered.into()).is_ok());
    }
}

#[test]
fn other_protocols_get_the_payloads_and_the_converted_properties() {
    let content = publish(&[PROPERTIES, APPLICATION_PROPERTIES, DATA, LONG_DATA]).content;
    assert_eq!((&content.body[..], &*content.headers["n"]), (&b"abc"[..], "5"));
    assert_eq!(stored_routing(&content, None).headers["n"], "5 (number)");
    let (queue, message) = stored(content);
    let properties = outbound_of_stream(&queue, message).properties;
    let headers = PropertyList::parse(&properties).unwrap().headers().unwrap();
    assert_eq!(field(&headers, "n"), Some(&AMQPValue::LongInt(5)));
}

#[test]
fn the_stored_sections_keep_their_bytes() {
    let stored = publish(&[APPLICATION_PROPERTIES, DATA]).content.amqp_properties;
    let expected: [&[u8]; 4] = [
        b"\x20\0\0\0\0\x07\x01nI\0\0\0\x05",
        b"\x01\0\0\0\0\0\0\0\x0b",
        APPLICATION_PROPERTIES,
        b"\0\0\0\x05\x00\x53\x75\xa0\x02\0\0\0\0",
    ];
    assert_eq!(stored, expected.concat());
    assert!(Envelope::parse(PropertyList::parse_stored(&stored).unwrap().1).is_some());
    // A client of 0-9-1 cannot send them.
    assert!(PropertyList::parse(&stored).is_err());
}

#[test]
fn annotations_have_the_effects_of_headers() {
    let annotations = b"\x00\x53\x72\xc1\x18\x04\xa3\x07x-delay\x54\x64\xa3\x07x-group\xa1\x01g";
    let publication = publish(&[annotations, DATA]);
    assert_eq!(
        (publication.delay, &*publication.content.group),
        (Millis(100), "g")
    );
    // A consumer that publishes it again does not delay it again.
    let again = Sections::scan(delivered(publication.content).into())
        .unwrap()
        .decode()
        .unwrap();
    let user = UserName::new("guest").unwrap();
    let again = again
        .inbound(String::new(), &user, || None, || false)
        .unwrap()
        .publication;
    assert_eq!((again.delay, &*again.content.group), (Millis(0), "g"));
}

#[test]
fn a_native_message_is_converted() {
    let content = Content {
        headers: [("colour".to_owned(), "red".to_owned())].into_iter().collect(),
        body: Bytes::from_static(b"body"),
        priority: 3,
        ..Content::default()
    };
    let (queue, message) = stored(content);
    let fields = filter::Fields::of(&queue, &message.content);
    assert_eq!(fields.priority, Some(3));
    assert_eq!(fields.application_properties["colour"], Value::from("red"));
}

#[test]
fn sections_out_of_order_are_refused() {
    for sections in [[DATA, PROPERTIES], [VALUE, VALUE], [DATA, VALUE], [DATA, b"\x40"]] {
        assert!(
            Sections::scan(sections.concat().into())
                .and_then(Sections::publishable)
                .is_err(),
            "{sections:x?}"
        );
    }
}

#[test]
fn the_scan_bounds_depth_sizes_and_counts() {
    let nested = |depth| {
        (0..depth).fold(vec![0x40], |inner, _| {
            [&[0xc0, inner.len() as u8 + 1, 1], &inner[..]].concat()
        })
    };
    assert_eq!(scan(&nested(NESTING_MAX)), Ok(NESTING_MAX + 1));
    let described = [b"\x00\x44".repeat(100), vec![0x40]].concat();
    for refused in [
        &nested(NESTING_MAX + 1)[..],
        &described,
        // A string that is longer than its list, four billion nulls, a key without a value, and a byte after the last element.
        b"\xc0\x06\x01\xb1\xff\xff\xff\xff",
        b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40",
        b"\xc1\x02\x01\x40",
        b"\xc0\x03\x01\x40\x40",
    ] {
        assert!(scan(refused).is_err(), "{refused:x?}");
    }
}

#[test]
fn an_attach_loses_only_an_expiry_policy_that_is_not_defined() {
    let composite = |code, fields| {
        Value::Described(Box::new(Described {
            descriptor: Descriptor::Code(code),
            value: Value::List(fields),
        }))
    };
    let attach = |policies: [&Value; 2]| {
        let terminus = |code, policy: &Value| {
            composite(code, vec!["a".into(), Value::Null, policy.clone(), 1u32.into()])
        };
        let termini = vec![terminus(0x28, policies[0]), terminus(0x29, policies[1])];
        composite(0x12, [vec![Value::Null; 5], termini].concat())
    };
    let decoded = |value: Value| {
        let encoded = serde_amqp::to_vec(&value).unwrap();
        Item::take(&mut &encoded[..])?.decode::<Value>(&encoded, 100)
    };
    let [defined, misspelt] = ["link-detach", "LINK_DETACH"].map(|name| Value::Symbol(name.into()));
    assert_eq!(
        decoded(attach([&misspelt, &defined])),
        Ok(attach([&Value::Null, &defined]))
    );
    assert_eq!(
        decoded(attach([&misspelt, &misspelt])),
        Ok(attach([&Value::Null; 2]))
    );
}

#[test]
fn the_decoder_gets_no_array_that_it_misreads() {
    let decode = |encoded: &[u8]| Item::take(&mut { encoded })?.decode::<Value>(encoded, 100);
    let empty_array_and_true = b"\xc0\x06\x02\xe0\x02\x00\xb3\x41";
    assert_eq!(
        decode(empty_array_and_true),
        Ok(Value::List(vec![Value::Null, Value::Bool(true)]))
    );
    let array_of_maps = b"\xe0\x04\x01\xc1\x01\x00";
    assert!(scan(array_of_maps).is_ok() && decode(array_of_maps).is_err());
}

#[test]
fn the_annotations_of_modified_keep_their_bytes() {
    let list =
        |code: u8, count: u8, elements: &[u8]| [&[code, elements.len() as u8 + 1, count], elements].concat();
    // An array of "é", an array of a map, and an empty array.
    for value in [
        &b"\xe0\x05\x01\xa1\x02\xc3\xa9"[..],
        b"\xe0\x04\x01\xc1\x01\x00",
        b"\xe0\x02\x00\xb3",
    ] {
        let annotations = list(0xc1, 2, &[b"\xa3\x03x-a", value].concat());
        let modified = list(0xc0, 3, &[b"\x40\x40", &annotations[..]].concat());
        let fields = list(
            0xc0,
            5,
            &[b"\x41\x43\x40\x41\x00\x53\x27", &modified[..]].concat(),
        );
        let encoded = [b"\x00\x53\x15", &fields[..]].concat();
        let disposition = Item::take(&mut &encoded[..]).unwrap();
        let kept = Disposition::parse(disposition)
            .unwrap()
            .unwrap()
            .details
            .annotations;
        assert_eq!(kept["x-a"], value.to_vec());
    }
}

#[test]
fn addresses_of_both_versions_are_parsed() {
    let exchange = |name: &str, key: Option<&str>| Address::Exchange {
        name: name.to_owned(),
        routing_key: key.map(str::to_owned),
    };
    for (text, address) in [
        ("/queues/a%20b%2F%C3%A9", Address::Queue("a b/é".to_owned())),
        ("/exchanges/logs", exchange("logs", Some(""))),
        ("/exchanges/logs/a.%23", exchange("logs", Some("a.#"))),
        ("/amq/queue/jobs", Address::Queue("jobs".to_owned())),
        ("jobs", Address::DeclaredQueue("jobs".to_owned())),
        ("/exchange/logs", exchange("logs", None)),
    ] {
        assert_eq!(Address::parse(text), Ok(address));
    }
    for text in [
        "",
        "/queues/",
        "/queues/%FF",
        "/exchanges/",
        "/exchanges/amq.default",
        "/exchanges/a/b/c",
        "/other",
        "queues/jobs",
    ] {
        assert!(Address::parse(text).is_err(), "{text}");
    }
}

#[test]
fn an_encodable_value_is_decoded_as_it_was_encoded() {
    let described = |value| {
        let descriptor = Descriptor::Code(1);
        Value::Described(Box::new(Described { descriptor, value }))
    };
    let map = |key, value| Value::Map([(key, value)].into_iter().collect());
    let (time, array) = (Value::Timestamp(1.into()), |values: Vec<Value>| {
        Value::Array(values.into())
    });
    let values = [
        "é".into(),
        Value::Long(1),
        Value::Binary(vec![1].into()),
        Value::List(vec![Value::Null, true.into()]),
        array(vec!["é".into()]),
        array(vec![map(time.clone(), "v".into())]),
        described(time.clone()),
        time,
    ];
    for key in &values {
        for value in &values {
            let mut entry = map(key.clone(), value.clone());
            make_encodable(&mut entry);
            let encoded = serde_amqp::to_vec(&entry).unwrap();
            assert_eq!(Item::take(&mut &encoded[..]).and_then(Item::value), Ok(entry));
        }
    }
}
