//! What is run on an input, and what must hold. Each target returns whether the parser accepted anything.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::performatives::Performative;
use quorate_node::broker::StreamMessage;
use quorate_node::types::{
    Binding, Destination, Details, ExchangeKind, ExchangeName, Pattern, QueueName, Settings, Timestamp,
    UserName, VhostName,
};
use quorate_rabbitmq::amqp1::filter::Fields;
use quorate_rabbitmq::amqp1::{Encoded, Item, Sections, make_encodable};
use quorate_rabbitmq::arguments::{self, ExchangeFlags};
use quorate_rabbitmq::definitions::reexport;
use quorate_rabbitmq::table::field_table;
use quorate_rabbitmq::{declared, message};
use serde_json::{Value, json};

/// Small, so that inputs reach it.
const BYTES_MAX: usize = 300;

/// A table as arguments and as headers. Whatever is accepted can be shown as JSON that parses.
pub(crate) fn amqp_table(input: &[u8]) -> bool {
    let user = UserName::new("guest").expect("a valid name");
    let as_headers = [&[0x20, 0][..], &(input.len() as u32).to_be_bytes(), input].concat();
    for properties in [as_headers, input.to_vec()].map(Bytes::from) {
        if let Ok(inbound) = message::inbound(
            &properties,
            Bytes::new(),
            String::new(),
            &user,
            || None,
            None,
            || true,
        ) {
            let shown = message::to_json(&inbound.publication.content.amqp_properties);
            assert_parses(&shown.expect("accepted properties are shown").into());
        }
    }
    let Ok(table) = message::parse_table(input, 0) else {
        return false;
    };
    let vhost = VhostName::default();
    if let Ok(patch) = arguments::queue_settings(&vhost, &table) {
        assert_parses(&declared::queue_arguments(&Settings::default().patched(&patch)).into());
    }
    let _ = arguments::consumer(&table);
    let _ = arguments::exchange_kind("x-delayed-message", &table);
    let flags = ExchangeFlags {
        durable: true,
        auto_delete: false,
        internal: false,
    };
    for kind in ExchangeKind::ALL {
        let _ = arguments::exchange_settings(&vhost, kind, flags, &table);
        let Ok(headers) = arguments::header_match(&table, Some(kind)) else {
            continue;
        };
        let binding = Binding {
            source: ExchangeName::in_vhost(&vhost, "e").expect("a valid name"),
            destination: Destination::Queue(QueueName::in_vhost(&vhost, "q").expect("a valid name")),
            routing_key: String::new(),
            headers,
        };
        let shown = declared::binding_arguments(&binding, kind, None);
        arguments::header_match(&field_table(&shown), Some(kind)).expect("shown arguments are accepted");
        assert_parses(&shown.into());
    }
    true
}

/// Whatever the scanner lets through can be decoded without a panic. Its values can be encoded again, as the filters of an attach are.
pub(crate) fn amqp1_performative(input: &[u8]) -> bool {
    let Ok(item) = Item::take(&mut { input }) else {
        return false;
    };
    if let Ok(mut value) = item.scan(2048).and_then(|_| item.value()) {
        make_encodable(&mut value);
        let encoded = serde_amqp::to_vec(&value).expect("it can be encoded");
        assert_eq!(Item::take(&mut &encoded[..]).and_then(Item::value), Ok(value));
    }
    item.decode::<Performative>(input, 2048).is_ok()
}

/// A message that is accepted is delivered well-formed, over 1.0 with its body and over 0-9-1 with properties that parse.
pub(crate) fn amqp1_message(input: &[u8]) -> bool {
    let Ok(message) = Sections::scan(Bytes::copy_from_slice(input))
        .and_then(Sections::publishable)
        .and_then(Sections::decode)
    else {
        return false;
    };
    let _ = message.body_value();
    let user = UserName::new("guest").expect("a valid name");
    let Ok(inbound) = message.inbound(String::new(), &user, || None, || true) else {
        return false;
    };
    let queue = QueueName::new("q").expect("a valid name");
    let stored = StreamMessage {
        offset: 0,
        content_bytes: 0,
        id: "1-0".parse().expect("a valid id"),
        details: Details {
            entered_at: Timestamp(0),
            published_at: Timestamp(0),
            deliveries: 0,
            letter: None,
        },
        content: inbound.publication.content,
    };
    let encoded = Encoded::of_stream(&queue, &stored);
    let _ = Fields::of(&queue, &stored.content);
    assert!(input.ends_with(&encoded.footer) && stored.content.body.ends_with(&encoded.body));
    let delivered = [&encoded.head[..], &encoded.body, &encoded.footer].concat();
    Sections::scan(delivered.into())
        .and_then(Sections::publishable)
        .and_then(Sections::decode)
        .expect("a delivery is well-formed");
    message::to_json(&message::outbound_of_stream(&queue, stored).properties)
        .expect("converted properties parse");
    true
}

/// The export of whatever was imported can be imported whole.
pub(crate) fn definitions(input: &[u8]) -> bool {
    let Ok((exported, _)) = reexport(&String::from_utf8_lossy(input)) else {
        return false;
    };
    let (_, skipped) = reexport(&exported.json).expect("an export is a valid file");
    assert!(skipped.is_empty(), "an import of the export skips {skipped:?}");
    true
}

/// The pattern of a policy or a permission.
pub(crate) fn pattern(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let Ok(pattern) = Pattern::new(&text) else {
        return false;
    };
    for name in ["", "amq.gen-é", &"a".repeat(255), &"ab.".repeat(85), &text] {
        let _ = pattern.is_match(name);
    }
    true
}

/// The pattern of a Redis subscription.
pub(crate) fn glob(input: &[u8]) -> bool {
    let channels = [&b""[..], b"a", &[b'a'; 64], &[b'a'; 1024], input];
    let matchers = channels.into_iter().filter_map(crate::glob::Matcher::new);
    matchers.filter(|matcher| matcher.matches(input)).count() > 0
}

pub(crate) fn resp(input: &[u8]) -> bool {
    stream(input, |parser: &mut crate::resp::Parser, input| {
        let command = parser.take(input, BYTES_MAX).map_err(drop)?;
        assert!(command.as_ref().is_none_or(|command| !command.is_empty()));
        Ok(command)
    })
}

pub(crate) fn zmtp(input: &[u8]) -> bool {
    stream(input, |(): &mut (), input| {
        let frame = crate::zmtp::take(input, BYTES_MAX).map_err(drop)?;
        if let Some(crate::zmtp::Frame::Command { data, .. }) = &frame {
            crate::zmtp::property(data.clone(), "Socket-Type");
        }
        Ok(frame)
    })
}

pub(crate) fn line(input: &[u8]) -> bool {
    stream(input, |parser: &mut crate::line::Parser, input| {
        match parser.take(input, BYTES_MAX) {
            Ok(request) => Ok(request.map(Some)),
            Err(mistake) if mistake.is_fatal => Err(()),
            Err(_) => Ok(Some(None)),
        }
    })
}

/// A parser finds the same items, however the input is split. An error is final.
fn stream<P: Default, T: PartialEq + Debug>(
    input: &[u8],
    take: fn(&mut P, &mut BytesMut) -> Result<Option<T>, ()>,
) -> bool {
    let [whole, in_sevens, bytewise] = [input.len().max(1), 7, 1].map(|size| {
        let (mut parser, mut buffer, mut items) = (P::default(), BytesMut::new(), Vec::new());
        // A parser may search its buffer again after each byte, so long inputs come in larger parts.
        for part in input.chunks(size.max(input.len() / 256)) {
            buffer.extend_from_slice(part);
            loop {
                match take(&mut parser, &mut buffer) {
                    Ok(Some(item)) => items.push(item),
                    Ok(None) => break,
                    Err(()) => return items,
                }
                assert!(items.len() <= input.len(), "it takes items without input");
            }
        }
        items
    });
    assert_eq!(whole, in_sevens);
    assert_eq!(whole, bytewise);
    !whole.is_empty()
}

/// Within the levels that an export or a page adds.
fn assert_parses(value: &Value) {
    json!([[[[value]]]])
        .to_string()
        .parse::<Value>()
        .expect("it is shown as JSON that parses");
}
