use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_amqp::primitives::Timestamp;

use super::*;

const PROPERTIES: u64 = 0x173;
const APPLICATION_PROPERTIES: u64 = 0x174;
const SQL: u64 = 0x120;
const SEED: u64 = 1;

#[test]
fn descriptors_are_known_by_code_and_by_name() {
    for (code, name, value) in [
        (
            PROPERTIES,
            "amqp:properties-filter",
            map([(symbol("subject"), "order.new".into())]),
        ),
        (
            APPLICATION_PROPERTIES,
            "amqp:application-properties-filter",
            map([("n".into(), Value::Int(7))]),
        ),
        (SQL, "amqp:sql-filter", "n = 7".into()),
    ] {
        for descriptor in [Descriptor::Code(code), Descriptor::Name(name.into())] {
            assert!(
                Filter::parse(&descriptor, &value)
                    .unwrap()
                    .unwrap()
                    .matches(&message()),
                "{name}"
            );
            assert!(
                Filter::parse(&descriptor, &Value::Null).unwrap().is_err(),
                "{name}"
            );
        }
    }
    assert!(Filter::parse(&Descriptor::Code(0x175), &Value::Null).is_none());
    assert!(Filter::parse(&Descriptor::Name("rabbitmq:stream-filter".into()), &Value::Null).is_none());
}

#[test]
fn a_property_filter_compares_its_fields() {
    for (code, key, reference, expected) in [
        (PROPERTIES, symbol("message-id"), Value::Ulong(12), true),
        (PROPERTIES, symbol("message-id"), "12".into(), false),
        (PROPERTIES, symbol("subject"), "&p:order".into(), true),
        (PROPERTIES, symbol("subject"), "&s:.new".into(), true),
        (PROPERTIES, symbol("subject"), "&s:order".into(), false),
        (PROPERTIES, symbol("to"), "&p:".into(), false),
        (PROPERTIES, symbol("group-sequence"), Value::Uint(0), false),
        (APPLICATION_PROPERTIES, "n".into(), 7.0.into(), true),
        (APPLICATION_PROPERTIES, "n".into(), "&p:7".into(), false),
        (APPLICATION_PROPERTIES, "n".into(), Value::Null, true),
        (APPLICATION_PROPERTIES, "absent".into(), Value::Null, false),
        (APPLICATION_PROPERTIES, "nothing".into(), Value::Null, true),
        (APPLICATION_PROPERTIES, "color".into(), symbol("grün"), true),
        (APPLICATION_PROPERTIES, "a [b]".into(), "&&it's 5%".into(), true),
    ] {
        let filter = parse(code, map([(key, reference)])).unwrap();
        assert_eq!(filter.matches(&message()), expected, "{filter:?}");
    }
    let one_of_two = map([("n".into(), Value::Int(7)), ("yes".into(), false.into())]);
    assert!(
        !parse(APPLICATION_PROPERTIES, one_of_two)
            .unwrap()
            .matches(&message())
    );
}

#[test]
fn an_invalid_property_filter_is_an_error() {
    let entries = |count| map((0..count).map(|key: u8| (key.to_string().into(), Value::Null)));
    assert!(parse(APPLICATION_PROPERTIES, entries(16)).is_ok());
    for (code, value, expected) in [
        (APPLICATION_PROPERTIES, entries(0), "0 entries"),
        (APPLICATION_PROPERTIES, entries(17), "17 entries"),
        (
            APPLICATION_PROPERTIES,
            map([(symbol("n"), Value::Null)]),
            "entry 1: the key is not a string",
        ),
        (
            APPLICATION_PROPERTIES,
            map([("n".into(), "&é".into())]),
            "unknown modifier",
        ),
        (
            PROPERTIES,
            map([("to".into(), "x".into())]),
            "the key is not a symbol",
        ),
        (
            PROPERTIES,
            map([(symbol("group_id"), "x".into())]),
            "`group_id` is not a property",
        ),
        (
            PROPERTIES,
            map([(symbol("subject"), Value::Null)]),
            "send a string",
        ),
        (
            PROPERTIES,
            map([(symbol("content-type"), "x".into())]),
            "send a symbol",
        ),
    ] {
        let error = parse(code, value).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn expressions_are_true_false_or_unknown() {
    let true_cases = [
        "yes",
        "h.priority = 4 AND header.priority = 4.0",
        "p.message_id = 12 AND properties.subject = \"order.new\" AND p.to IS NULL",
        "p.creation_time = 1000 AND p.creation_time < UTC()",
        "a.n = application_properties.n AND [n] != 8 AND [a [[b]]] = '&it''s 5%'",
        "nothing IS NULL AND absent IS NULL AND n IS NOT NULL",
        "1 + 2 * 3 = n AND 10 - 2 - 1 = +n AND n / 2 = 3.5 AND -n % 4 = -3",
        "1.5E+2 = 150 AND 0x4142 = 'AB' AND 'B' < 'a' AND n <= 7 AND n >= 7",
        "9007199254740993 > 9007199254740992.0",
        "170141183460469231731687303715884105727 * 2 > 1.0E38",
        "TRUE OR FALSE AND FALSE",
        "absent OR yes",
        "n <> '7'",
        "n IN ('x', 3 + 4) AND n NOT IN (absent)",
        "color LIKE 'gr_n' AND color LIKE 'g%n' AND color LIKE '%%ü%' AND color NOT LIKE 'gr'",
        "[a [[b]]] LIKE '%5!%' ESCAPE '!'",
        "'a\nb' LIKE 'a%b' AND 'a\nb' LIKE 'a_b' AND 0xFF LIKE '%'",
    ];
    let false_cases = [
        "absent AND FALSE",
        "NOT FALSE AND FALSE",
        "NOT n = 7",
        "n = '7'",
        "n < 'x'",
        "TRUE > FALSE",
        "color LIKE 'gr__n'",
        "'aba' LIKE 'ab%ba'",
        "'ab\n' LIKE 'a_'",
    ];
    let unknown_cases = [
        "n",
        "absent = absent",
        "absent AND yes",
        "absent OR FALSE",
        "absent IN (1)",
        "n LIKE '7'",
        "0xFF LIKE '_'",
        "n / 0 = 1",
        "n % 0 = 1",
        "n % 2.0 = 1",
        "+color = color",
        "1.0E308 * 10 > 0",
    ];
    for (cases, expected) in [
        (&true_cases[..], Some(true)),
        (&false_cases, Some(false)),
        (&unknown_cases, None),
    ] {
        for text in cases {
            let passes = |text: String| parse(SQL, text).unwrap().matches(&message());
            assert_eq!(passes(text.to_string()), expected == Some(true), "{text}");
            assert_eq!(
                passes(format!("NOT ({text})")),
                expected == Some(false),
                "NOT ({text})"
            );
        }
    }
}

#[test]
fn an_invalid_expression_is_an_error_with_its_position() {
    for (text, expected) in [
        ("", "ends too early"),
        ("(n = 1", "add `)`"),
        ("'é' = é", "character 7: 'é' is not valid"),
        ("n = 1 and yes", "character 7: `and` is reserved"),
        ("n = 1 = 2", "character 7: unexpected token"),
        ("n = NULL", "character 5: unexpected token"),
        ("n = 1E5", "character 6: unexpected token"),
        ("(n) IS NULL", "character 5: unexpected token"),
        ("n NOT 1", "write IN or LIKE"),
        ("n IN ()", "character 7"),
        ("n = 'x", "the string does not end"),
        ("[n", "the name does not end"),
        ("[a[b]", "single `[`"),
        ("[a\tb]", "control character"),
        ("n = 0xABC", "pairs"),
        ("n = 1.0E999", "too large"),
        ("h.ttl = 1", "use `priority`"),
        ("p.group-id = 1", "`group` is not a property"),
        ("m.key = 1", "section `m`"),
        (
            "n LIKE 'a!' ESCAPE '!'",
            "character 8: the pattern ends with the escape character",
        ),
        ("n LIKE 'a' ESCAPE '!!'", "one character"),
        ("n LIKE 'a\t'", "control character"),
    ] {
        let error = parse(SQL, text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn an_expression_may_reach_the_limits_but_not_exceed_them() {
    let characters = |count: usize| format!("n <> '{}'", "é".repeat(count - 7));
    assert!(parse(SQL, characters(4096)).is_ok());
    assert!(
        parse(SQL, characters(4097))
            .unwrap_err()
            .contains("4097 characters")
    );
    assert!(
        parse(SQL, "NOT ".repeat(199) + "FALSE")
            .unwrap()
            .matches(&message())
    );
    assert!(
        parse(SQL, "NOT ".repeat(200) + "FALSE")
            .unwrap_err()
            .contains("201 tokens")
    );
    assert!(
        parse(SQL, "(".repeat(200))
            .unwrap_err()
            .contains("ends too early")
    );
}

#[test]
fn like_does_not_backtrack() {
    let mut fields = Fields::default();
    fields
        .application_properties
        .insert("long".into(), "a".repeat(128 * 1024).into());
    let pattern = "%a_".repeat(50);
    assert!(
        parse(SQL, format!("long LIKE '{pattern}'"))
            .unwrap()
            .matches(&fields)
    );
    assert!(
        !parse(SQL, format!("long LIKE '{pattern}b%'"))
            .unwrap()
            .matches(&fields)
    );
}

#[test]
fn like_matches_patterns_of_several_words() {
    for len in [62, 63, 64, 65, 127, 128, 129] {
        let value: String = "abé".chars().cycle().take(len).collect();
        let like = |pattern: String| {
            parse(SQL, format!("'{value}' LIKE '{pattern}'"))
                .unwrap()
                .matches(&message())
        };
        assert!(
            like(value.replace('b', "_")) && like(value.replace('b', "%")),
            "{len}"
        );
        assert!(
            !like("_".repeat(len - 1)) && !like(format!("%{value}_%")),
            "{len}"
        );
    }
}

#[test]
fn random_token_sequences_never_panic() {
    eprintln!("seed {SEED}; rerun with `cargo test random_token_sequences_never_panic`");
    let split = |tokens: &'static str| tokens.split(' ').collect::<Vec<_>>();
    let operands = split(
        "n yes color absent p.subject UTC() 0 -1 0.0 1.0E308 170141183460469231731687303715884105727 \
         (-170141183460469231731687303715884105727-1) 'é_%' '%' '' 0xFF (n) TRUE",
    );
    let operators = split("+ - * / % = <> < >= AND OR LIKE ESCAPE IN");
    let others = split("NOT IS NULL ( ) , ' \" [ ] . p. 0x 1. 1.0E é 😎 \0 \n");
    let mut random = StdRng::seed_from_u64(SEED);
    let fields = message();
    let mut valid = 0;
    for _ in 0..10_000 {
        let mut text = String::new();
        for index in 0..random.random_range(1..10) {
            let alternating = if index % 2 == 0 { &operands } else { &operators };
            let tokens = if random.random_bool(0.15) {
                &others
            } else {
                alternating
            };
            text += tokens[random.random_range(0..tokens.len())];
            text += if random.random_bool(0.9) { " " } else { "" };
        }
        if let Ok(filter) = parse(SQL, text) {
            filter.matches(&fields);
            valid += 1;
        }
    }
    assert!(valid > 1_000, "only {valid} expressions were evaluated");
}

fn message() -> Fields {
    let mut properties = vec![Value::Null; 10];
    properties[0] = Value::Ulong(12);
    properties[3] = "order.new".into();
    properties[9] = Value::Timestamp(Timestamp::from_milliseconds(1000));
    let application_properties = [
        ("n", Value::Short(7)),
        ("yes", true.into()),
        ("color", "grün".into()),
        ("nothing", Value::Null),
        ("a [b]", "&it's 5%".into()),
    ];
    let application_properties = application_properties
        .map(|(key, value)| (key.into(), value))
        .into();
    Fields {
        priority: None,
        properties,
        application_properties,
    }
}

fn parse(code: u64, value: impl Into<Value>) -> Result<Filter, String> {
    Filter::parse(&Descriptor::Code(code), &value.into()).expect("the descriptor is that of a filter")
}

fn map(entries: impl IntoIterator<Item = (Value, Value)>) -> Value {
    Value::Map(entries.into_iter().collect())
}

fn symbol(name: &str) -> Value {
    Value::Symbol(name.into())
}
