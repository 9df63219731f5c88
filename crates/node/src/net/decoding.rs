//! Upper bounds of the memory that a request takes once it is decoded, found without decoding it.
//!
//! A field of two bytes can take a hundred, and a handler copies it. So a gateway states a [`Decoding`] of each request,
//! and [reserves](super::memory::Account::reserve_decoded) it first.

use std::ops::Add;

use super::memory::ALLOWANCE_BYTES;
use crate::common::error::BrokerError;

/// Bytes of a decoded field, list item or map entry, with its copies.
const FIELD_BYTES: usize = 256;
/// Maximum fields of one request. It bounds the one request that is decoded outside the budget.
const FIELDS_MAX: usize = 500_000;
/// The same on the smallest node, which then still takes a full batch of messages with a few headers each.
const FIELDS_ON_SMALL_NODE_MAX: usize = 131_072;
/// The same on a socket that needs a login.
const FIELDS_BEFORE_LOGIN_MAX: usize = ALLOWANCE_BYTES / FIELD_BYTES;
/// The fields that a JSON value and a JSON object count for. An object allocates space for several values.
const VALUE_FIELDS: usize = 2;
const OBJECT_FIELDS: usize = 16;
/// Copies of a JSON text's strings that exist together: parsed, decoded from base64, and encoded for the log.
const JSON_COPIES: usize = 3;
/// A parser's error quotes one string, with up to six bytes for each of its bytes, and is copied.
const QUOTED_COPIES: usize = 24;
/// Maximum bytes of a JSON string that is not the body of a message. It bounds such an error.
const STRING_BYTES_MAX: usize = 1 << 20;
/// The keys of the bodies of messages. They are strings wherever they occur, so no error quotes them.
const BODY_KEYS: [&str; 3] = ["body", "body_base64", "payload"];
/// Bytes of a field in a definitions file. Most are parsed into structs, and are not copied.
const FILE_FIELD_BYTES: usize = 48;
/// A definition has about this many members. Those beyond are in maps, and count as in a request.
const DEFINITION_MEMBERS: usize = 6;

/// An upper bound of the memory that a request takes beyond its own bytes, from its decoding until its response.
#[derive(Clone, Copy, Debug, Default)]
pub struct Decoding {
    fields: usize,
    pub(super) bytes: usize,
    pub(super) is_urgent: bool,
}

/// What one pass over a JSON text finds.
#[derive(Default)]
struct Shape {
    values: usize,
    objects: usize,
    members: usize,
    /// Bytes of the longest string that is not the body of a message.
    string_bytes_max: usize,
}

impl Decoding {
    /// Of copies, and of values whose size the gateway knows.
    #[must_use]
    pub fn bytes(bytes: usize) -> Self {
        Self {
            bytes,
            ..Self::default()
        }
    }

    /// Of this many fields, list items and map entries.
    #[must_use]
    pub fn fields(fields: usize) -> Self {
        Self {
            fields,
            ..Self::bytes(fields * FIELD_BYTES)
        }
    }

    /// Of a JSON request.
    ///
    /// # Errors
    ///
    /// If a string is longer than any that a request may have.
    pub fn json(text: &[u8]) -> Result<Self, BrokerError> {
        let shape = Shape::of(text);
        if shape.string_bytes_max > STRING_BYTES_MAX {
            return Err(invalid(format!(
                "only the body of a message may be a string of more than {STRING_BYTES_MAX} bytes"
            )));
        }
        Ok(Self::fields(shape.fields()) + Self::bytes(shape.text_bytes(text)))
    }

    /// Of a definitions file, which may have more fields than a request.
    ///
    /// # Errors
    ///
    /// If that is more than `bytes_max`, which is [`Limits::file_bytes`](crate::common::config::Limits::file_bytes).
    pub fn file(text: &[u8], bytes_max: usize) -> Result<Self, BrokerError> {
        let shape = Shape::of(text);
        let in_maps = shape.members.saturating_sub(DEFINITION_MEMBERS * shape.objects);
        let bytes = shape.fields() * FILE_FIELD_BYTES + in_maps * FIELD_BYTES + shape.text_bytes(text);
        if bytes > bytes_max {
            return Err(invalid(format!(
                "the parsed file may take {} MiB of memory, and this node allows {} MiB; \
                 import it in smaller parts, or raise --memory-max",
                bytes.div_ceil(1 << 20),
                bytes_max >> 20
            )));
        }
        Ok(Self::bytes(bytes))
    }

    /// Marks a request for which others that hold memory may be waiting: a settlement, or a relayed call.
    #[must_use]
    pub fn urgent(self, is_urgent: bool) -> Self {
        Self { is_urgent, ..self }
    }

    /// Whether it fits the allowance. A connection that decodes one request at a time then needs no reservation.
    #[must_use]
    pub fn is_small(self) -> bool {
        self.bytes <= ALLOWANCE_BYTES
    }

    /// The fields of one request may take twice the budget of all connections, which is half of `--memory-max`.
    pub(super) fn check_fields(self, needs_login: bool, budget_bytes: usize) -> Result<(), BrokerError> {
        let fields_max = (2 * (budget_bytes / FIELD_BYTES)).clamp(FIELDS_ON_SMALL_NODE_MAX, FIELDS_MAX);
        let problem = match self.fields {
            fields if needs_login && fields > FIELDS_BEFORE_LOGIN_MAX => {
                "it has too many fields and list items for a connection without a login; log in first"
            }
            fields if fields > fields_max => {
                "it has too many fields and list items; send it in smaller parts"
            }
            _ => return Ok(()),
        };
        Err(invalid(problem.to_owned()))
    }
}

impl Add for Decoding {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            fields: self.fields + other.fields,
            bytes: self.bytes + other.bytes,
            is_urgent: self.is_urgent || other.is_urgent,
        }
    }
}

impl Shape {
    /// A malformed text counts as far as a parser would read it, or further.
    fn of(mut text: &[u8]) -> Self {
        let mut shape = Self::default();
        // The last string, and the key of the value that comes next.
        let (mut last, mut key): (&[u8], &[u8]) = (&[], &[]);
        while let [byte, rest @ ..] = text {
            match byte {
                b'"' => {
                    (last, text) = text.split_at(string_bytes(text));
                    if last.len() > shape.string_bytes_max && !is_body_key(key) {
                        shape.string_bytes_max = last.len();
                    }
                    key = &[];
                    continue;
                }
                b':' => (key, shape.members) = (last, shape.members + 1),
                b',' | b'[' => (key, shape.values) = (&[], shape.values + 1),
                b'{' => (key, shape.objects) = (&[], shape.objects + 1),
                _ => {}
            }
            text = rest;
        }
        shape
    }

    fn fields(&self) -> usize {
        self.values * VALUE_FIELDS + self.objects * OBJECT_FIELDS
    }

    fn text_bytes(&self, text: &[u8]) -> usize {
        JSON_COPIES * text.len() + QUOTED_COPIES * self.string_bytes_max
    }
}

/// The bytes of the string at the start of a text, with its quotes.
fn string_bytes(text: &[u8]) -> usize {
    let mut at = 1;
    while at < text.len() {
        match text[at] {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    text.len()
}

/// `quoted` is as the text has it.
fn is_body_key(quoted: &[u8]) -> bool {
    /// The longest of the keys, if each of its characters is escaped.
    const QUOTED_BYTES_MAX: usize = 2 + 6 * "body_base64".len();
    match quoted {
        _ if quoted.len() > QUOTED_BYTES_MAX => false,
        [_, key @ .., _] if !key.contains(&b'\\') => BODY_KEYS.iter().any(|known| known.as_bytes() == key),
        [] => false,
        _ => serde_json::from_slice::<String>(quoted).is_ok_and(|key| BODY_KEYS.contains(&&*key)),
    }
}

fn invalid(problem: String) -> BrokerError {
    BrokerError::Invalid {
        field: "request",
        problem,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_outside_strings_counts_as_fields() {
        let json = br#"{"body":"{[,\"{[,\\","tokens":["a","b"]}"#;
        assert_eq!(Decoding::json(json).unwrap().fields, 16 + 3 * 2);
    }

    #[test]
    fn a_small_node_decodes_fewer_fields() {
        let fits = |fields, mib: usize| Decoding::fields(fields).check_fields(false, mib << 20).is_ok();
        assert!(fits(500_000, 128) && !fits(500_001, 128));
        assert!(fits(262_144, 32) && !fits(262_145, 32));
        assert!(fits(131_072, 1) && !fits(131_073, 1));
    }

    #[test]
    fn only_the_body_of_a_message_may_be_a_long_string() {
        let long = "x".repeat(STRING_BYTES_MAX);
        let is_valid = |text: &str| Decoding::json(text.replace('*', &long).as_bytes()).is_ok();
        assert!(is_valid(
            r#"{"messages":[{"body" : "*"},{"b\u006fdy_base64":"*"}]}"#
        ));
        for text in [
            r#"{"ttl_ms":"*"}"#,
            r#"{"body":1,"*":1}"#,
            r#"["body","*"]"#,
            r#"{"body":["*"#,
        ] {
            assert!(!is_valid(text), "{text}");
        }
    }
}
