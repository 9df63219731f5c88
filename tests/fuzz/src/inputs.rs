//! The grammars of the formats, and the damage that is done to their inputs.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::{Map, Value, json};

type Input = BoxedStrategy<Vec<u8>>;

/// Names of arguments and headers. Without `x-`, they are keys of policies.
const KEYS: &str = "x-message-ttl x-expires x-max-length x-max-length-bytes x-overflow x-dead-letter-exchange \
    x-dead-letter-routing-key x-dead-letter-strategy x-delivery-limit x-max-priority x-queue-type x-queue-mode \
    x-single-active-consumer x-consumer-timeout x-retry-backoff x-retry-backoff-max x-dedup-window x-group-concurrency \
    x-rate-limit x-rate-burst x-group-rate-limit x-group-rate-burst x-max-leased x-delayed-retry-type x-delayed-retry-min \
    x-delayed-retry-max x-message-deduplication x-placement x-delayed-type x-match x-priority x-delay x-group x-dedup-id \
    x-death alternate-exchange hash-header hash-property CC BCC ha-params lease_ms group_weights max-queues \
    max-connections a é";
const WORDS: &str = "|a|b|/|root|amq.topic|amq.default|é\u{0}| a|classic|quorum|all|any|any-with-x|direct|headers|\
    drop-head|reject|reject-publish|reject-publish-dlx|at-least-once|failed|timestamp|true|5|-1|1e400|NaN|10/s|1/366d|0/0s|\
    1/18446744073709551615d|5 (number)|true (boolean)";
const NUMBERS: [i64; 12] = [
    0,
    1,
    -1,
    2,
    255,
    256,
    1_000,
    65_536,
    1 << 32,
    315_360_000_000,
    i64::MAX,
    i64::MIN,
];
/// Around the limits of AMQP, of requests, and of JSON parsers.
const DEPTHS: [usize; 10] = [1, 2, 31, 32, 33, 62, 64, 65, 123, 126];

pub(crate) fn amqp_table() -> Input {
    let sized = |kind: u8, bytes: &[u8]| [&[kind][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat();
    let fields = |value: Input| {
        let field = |(key, value): (&str, Vec<u8>)| [&[key.len() as u8], key.as_bytes(), &value].concat();
        joined((key(), value).prop_map(field).boxed(), 5)
    };
    let widths = [
        (b't', 1),
        (b'b', 1),
        (b'B', 1),
        (b's', 2),
        (b'u', 2),
        (b'I', 4),
        (b'i', 4),
        (b'l', 8),
        (b'f', 4),
        (b'd', 8),
        (b'D', 5),
        (b'T', 8),
        (b'V', 0),
    ];
    let scalar = prop_oneof![
        (select(widths.to_vec()), number()).prop_map(|((kind, width), number)| [
            &[kind],
            &number.to_be_bytes()[8 - width..]
        ]
        .concat()),
        word().prop_map(move |word| sized(b'S', word.as_bytes())),
        (select(&b"Sx"[..]), vec(any::<u8>(), 0..8)).prop_map(move |(kind, bytes)| sized(kind, &bytes)),
    ];
    let value = scalar.prop_recursive(3, 12, 3, move |inner| {
        prop_oneof![
            fields(inner.clone()).prop_map(move |table| sized(b'F', &table)),
            joined(inner.clone(), 4).prop_map(move |items| sized(b'A', &items)),
            (inner, select(&DEPTHS[..]))
                .prop_map(move |(value, depth)| (0..depth).fold(value, |value, _| sized(b'A', &value))),
        ]
    });
    damaged(fields(value.boxed()))
}

/// A performative with any fields. Most are null, or the decoder would refuse the first.
pub(crate) fn amqp1_performative() -> Input {
    let field =
        prop_oneof![4 => Just(vec![0x40]), 2 => Just(vec![0x43]), 1 => Just(vec![0x41]), 2 => amqp1_value()];
    let required: [(u8, &[&[u8]]); 7] = [
        (0x10, &[b"\xa1\x01c"]),
        (0x11, &[b"\x40", b"\x43", b"\x43", b"\x43"]),
        (0x12, &[b"\xa1\x01n", b"\x43", b"\x41", b"\x40", b"\x40"]),
        (0x13, &[b"\x43", b"\x43", b"\x43", b"\x43"]),
        (0x14, &[b"\x43"]),
        (0x15, &[b"\x41", b"\x43", b"\x40", b"\x41"]),
        (0x18, &[]),
    ];
    let performative =
        (select(required.to_vec()), vec(field, 0..10)).prop_map(|((code, required), others)| {
            let fields = Vec::from_iter(required.iter().map(|field| field.to_vec()).chain(others));
            [vec![0x00, 0x53, code], amqp1_compound(0xd0, &fields)].concat()
        });
    damaged(performative.boxed())
}

pub(crate) fn amqp1_message() -> Input {
    let list = || vec(amqp1_value(), 0..13).prop_map(|fields| amqp1_compound(0xd0, &fields));
    let map = |key_code: u8| {
        let name = prop_oneof![
            key(),
            one_of("x-cc x-opt-deaths x-opt-delivery-time x-basic-type", ' ')
        ];
        let entry = (name, amqp1_value())
            .prop_map(move |(name, value)| [amqp1_sized(key_code, name.as_bytes()), value]);
        vec(entry, 0..4).prop_map(|entries| amqp1_compound(0xd1, &entries.concat()))
    };
    let section = |code: u8, value: Input, count_max| {
        joined(
            value
                .prop_map(move |value| [vec![0x00, 0x53, code], value].concat())
                .boxed(),
            count_max,
        )
    };
    let data = word().prop_map(|word| amqp1_sized(0xb0, word.as_bytes()));
    let sections = [
        section(0x70, list().boxed(), 1),
        section(0x72, map(0xb3).boxed(), 1),
        section(0x73, list().boxed(), 1),
        section(0x74, map(0xb1).boxed(), 1),
        prop_oneof![section(0x75, data.boxed(), 3), section(0x77, amqp1_value(), 1)].boxed(),
        section(0x78, map(0xb3).boxed(), 1),
    ];
    damaged(sections.prop_map(|sections| sections.concat()).boxed())
}

fn amqp1_value() -> Input {
    let fixed = b"\x40\x41\x42\x43\x44\x45\x50\x51\x52\x53\x54\x55\x56\x60\x61\x70\x71\x72\x73\x74\x80\x81\x82\x83\x84\x94\x98";
    let scalar = prop_oneof![
        (select(&fixed[..]), number()).prop_map(|(code, number)| {
            let width = (1 << ((code >> 4) - 4)) / 2;
            [&[code], &i128::from(number).to_be_bytes()[16 - width..]].concat()
        }),
        (select(&[0xb0, 0xb1, 0xb3][..]), word()).prop_map(|(code, word)| amqp1_sized(code, word.as_bytes())),
    ];
    let value = scalar.prop_recursive(3, 16, 4, |inner| {
        // Those of termini, outcomes, errors and filters.
        let descriptor = select(&[0x28, 0x29, 0x24, 0x25, 0x27, 0x1d, 0x34, 0x01][..]);
        prop_oneof![
            (select(&[0xd0, 0xd1][..]), vec(inner.clone(), 0..5))
                .prop_map(|(code, values)| amqp1_compound(code, &values)),
            (descriptor, inner.clone()).prop_map(|(code, value)| [vec![0x00, 0x53, code], value].concat()),
            (inner.clone(), 0..3_u32).prop_map(|(value, count)| {
                let elements = [
                    &count.to_be_bytes(),
                    &value[..1],
                    &value[1..].repeat(count as usize),
                ]
                .concat();
                amqp1_sized(0xf0, &elements)
            }),
            (inner, select(&DEPTHS[..]))
                .prop_map(|(value, depth)| (0..depth).fold(value, |value, _| amqp1_compound(0xd0, &[value]))),
        ]
    });
    value.boxed()
}

fn amqp1_sized(code: u8, bytes: &[u8]) -> Vec<u8> {
    [&[code][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn amqp1_compound(code: u8, values: &[Vec<u8>]) -> Vec<u8> {
    amqp1_sized(
        code,
        &[&(values.len() as u32).to_be_bytes()[..], &values.concat()].concat(),
    )
}

pub(crate) fn definitions() -> Input {
    let value = prop_oneof![
        8 => number().prop_map(Value::from),
        8 => word().prop_map(Value::from),
        1 => any::<bool>().prop_map(Value::from),
        1 => any::<f64>().prop_map(Value::from),
        1 => (word(), number()).prop_map(|(key, number)| json!({ key: number })),
        1 => select(&DEPTHS[..]).prop_map(|depth| (0..depth).fold(Value::Null, |value, _| json!([value]))),
    ];
    let lists = "vhosts users permissions topic_permissions exchanges queues bindings policies quorate_policies parameters";
    let kinds = "direct fanout topic headers x-consistent-hash x-delayed-message quorum";
    let name = || prop_oneof![4 => select(&["a", "b"][..]).prop_map(str::to_owned), 1 => word()];
    let parts = (
        one_of(lists, ' '),
        name(),
        name(),
        one_of(kinds, ' '),
        any::<[bool; 3]>(),
        vec((key(), value), 0..4),
    );
    // Each list ignores the fields of the others.
    let item = parts.prop_map(|(list, name, other, kind, flags, arguments)| {
        let strip = |key: &str| key.trim_start_matches("x-").to_owned();
        let keys: Map<_, _> = arguments.iter().map(|(key, value)| (strip(key), value.clone())).collect();
        let arguments: Map<_, _> = arguments.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let item = json!({
            "name": name, "user": name, "source": name, "destination": other, "exchange": other, "routing_key": other,
            "vhost": if flags[0] && flags[1] { "a" } else { "/" }, "type": kind, "durable": flags[1], "operator": flags[2],
            "destination_type": if flags[2] { "queue" } else { "exchange" }, "tags": other, "pattern": other,
            "configure": other, "write": other, "read": other, "password_hash": other,
            "component": if flags[2] { "operator_policy" } else { "vhost-limits" },
            "value": if flags[2] { json!({ "pattern": other, "definition": keys }) } else { json!(keys) },
            "arguments": arguments, "definition": keys, "limits": keys,
        });
        (list, item)
    });
    let file = vec(item, 1..5).prop_map(|items| {
        let mut file = json!({ "exchanges": [{ "name": "a", "type": "headers" }], "queues": [{ "name": "b" }], "users": [{ "name": "a" }] });
        for (list, item) in items {
            match &mut file[list] {
                Value::Array(items) => items.push(item),
                missing => *missing = json!([item]),
            }
        }
        file.to_string().into_bytes()
    });
    damaged(file.boxed())
}

pub(crate) fn pattern() -> Input {
    let atoms =
        r"a b . ^ $ \. \w \d \b \1 \K \G é [a-z] [^a] [\w-.] [z-a] [ ] \ (?i) (?x) \k<n> \g<1> (?(1)a|b)";
    let repeats = r"* + ? *? ++ {2} {0} {0,} {2,5} {1000} {65536} {4294967295} {18446744073709551615}";
    let pattern = one_of(atoms, ' ')
        .prop_map(str::to_owned)
        .prop_recursive(5, 24, 4, move |inner| {
            prop_oneof![
                vec(inner.clone(), 0..5).prop_map(|parts| parts.concat()),
                vec(inner.clone(), 2..4).prop_map(|parts| parts.join("|")),
                (inner.clone(), one_of(repeats, ' ')).prop_map(|(part, repeat)| part + repeat),
                (one_of("( (?: (?= (?! (?<= (?<! (?> (?<n>", ' '), inner)
                    .prop_map(|(open, part)| format!("{open}{part})")),
            ]
        });
    damaged(pattern.prop_map(String::into_bytes).boxed())
}

pub(crate) fn resp() -> Input {
    let bulk = body().prop_map(|body| [format!("${}\r\n", body.len()).as_bytes(), &body, b"\r\n"].concat());
    let array = vec(bulk, 0..4)
        .prop_map(|bulks| [format!("*{}\r\n", bulks.len()).into_bytes(), bulks.concat()].concat());
    let pieces =
        "*|$|\r\n|\n| |\"|'|\\|\\x4|\\xff|PING|0|1|-1|10001|18446744073709551615|Host:|HTTP/1.1|\u{b}";
    damaged(joined(prop_oneof![array, text_of(pieces)].boxed(), 5))
}

pub(crate) fn zmtp() -> Input {
    let ready = body().prop_map(|value| {
        [
            &b"\x05READY\x0bSocket-Type"[..],
            &(value.len() as u32).to_be_bytes(),
            &value,
        ]
        .concat()
    });
    let frame = (
        0..8_u8,
        prop_oneof![body(), ready],
        proptest::option::weighted(0.1, number()),
    )
        .prop_map(|(flags, body, length)| {
            let length = length.unwrap_or(body.len() as i64).to_be_bytes();
            [&[flags], &length[if flags & 2 == 0 { 7 } else { 0 }..], &body].concat()
        });
    damaged(joined(frame.boxed(), 5))
}

pub(crate) fn line() -> Input {
    let publish = (word(), body(), one_of("|\n|\r\n", '|')).prop_map(|(id, body, end)| {
        [
            format!("PUBLISH q {id} {}\n", body.len()).as_bytes(),
            &body,
            end.as_bytes(),
        ]
        .concat()
    });
    let pieces = "PUBLISH |SUBSCRIBE |ACK |nack |AUTH |VERBOSE|PING|QUIT|q |- |%|%ff|%20|0|1 |65536|18446744073709551615| |\t|\r|\n|\r\n|\u{c}|HTTP/1.1";
    let request = text_of(pieces).prop_map(|text| [&text[..], b"\n"].concat());
    damaged(joined(prop_oneof![publish, request].boxed(), 5))
}

/// Leaves half of the inputs whole. In the others it replaces, inserts, removes, cuts and repeats bytes.
fn damaged(inputs: Input) -> Input {
    let edits = prop_oneof![
        Just(Vec::new()),
        vec((0..5_u8, any::<Index>(), any::<u8>()), 1..4)
    ];
    let apply = |(mut input, edits): (Vec<u8>, Vec<(u8, Index, u8)>)| {
        for (edit, place, byte) in edits {
            let place = place.index(input.len() + 1);
            let next = place..input.len().min(place + 1);
            match edit {
                0 => drop(input.splice(next, [byte])),
                1 => input.insert(place, byte),
                2 => drop(input.drain(next)),
                3 => input.truncate(place),
                _ => {
                    let part = input[place..input.len().min(place + 20)].repeat(byte.into());
                    input.splice(place..place, part);
                }
            }
        }
        input
    };
    (inputs, edits).prop_map(apply).boxed()
}

fn joined(parts: Input, count_max: usize) -> Input {
    vec(parts, 0..=count_max).prop_map(|parts| parts.concat()).boxed()
}

fn one_of(choices: &'static str, separator: char) -> BoxedStrategy<&'static str> {
    select(Vec::from_iter(choices.split(separator))).boxed()
}

fn text_of(pieces: &'static str) -> Input {
    joined(one_of(pieces, '|').prop_map(Vec::from).boxed(), 8)
}

fn key() -> BoxedStrategy<&'static str> {
    one_of(KEYS, ' ')
}

fn word() -> BoxedStrategy<String> {
    let nested = |depth| format!("{}{} (number)", "[".repeat(depth), "]".repeat(depth));
    prop_oneof![
        20 => one_of(WORDS, '|').prop_map(str::to_owned),
        1 => (126..130_usize).prop_map(|count| "é".repeat(count)),
        1 => select(&DEPTHS[..]).prop_map(nested),
    ]
    .boxed()
}

fn number() -> BoxedStrategy<i64> {
    prop_oneof![4 => select(&NUMBERS[..]), 1 => any::<i64>()].boxed()
}

fn body() -> Input {
    prop_oneof![8 => vec(any::<u8>(), 0..8), 1 => (250..310_usize).prop_map(|count| vec![b'a'; count])]
        .boxed()
}
