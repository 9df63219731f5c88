//! Converts values between AMQP 1.0 and the field tables of 0-9-1.

use amq_protocol::types::{AMQPValue, FieldTable};
use serde::Serialize as _;
use serde_amqp::Value;
use serde_amqp::primitives::{Timestamp, Uuid};
use serde_amqp::ser::Serializer;

use super::Item;
use crate::table::{self, string};

/// As in RabbitMQ, a longer string of 0-9-1 becomes a binary.
const STRING_BYTES_MAX: usize = 4096;
const BOOLEAN: u8 = 0x56;
const LIST32: u8 = 0xd0;
pub(super) const MAP32: u8 = 0xd1;
const UUID_PREFIX: &str = "urn:uuid:";

/// A string or a symbol.
#[must_use]
pub fn text(value: &Value) -> Option<&str> {
    match value {
        Value::String(text) => Some(text),
        Value::Symbol(symbol) => Some(&symbol.0),
        _ => None,
    }
}

/// The table of a map's entries, without those that 0-9-1 cannot express.
pub fn to_table<'a>(entries: impl IntoIterator<Item = (&'a Value, &'a Value)>) -> FieldTable {
    let named = entries.into_iter().filter_map(|(key, value)| {
        let name = text(key).filter(|name| name.len() <= u8::MAX.into())?;
        Some((name, to_field(value)?))
    });
    table::table(named)
}

/// A map whose keys are strings.
#[must_use]
pub fn from_table(table: &FieldTable) -> Value {
    let entries = table
        .into_iter()
        .map(|(name, value)| (name.as_str().into(), from_field(value)));
    Value::Map(entries.collect())
}

/// Changes a client's value into the nearest one that `serde_amqp` can encode. Every value that is sent back needs this, unless it is a scalar.
///
/// The encoder gives the elements of many arrays wrong lengths, so an array becomes a list. After a key that is a timestamp it takes the
/// entry's value for one too, and panics, so such a key becomes a long.
pub fn make_encodable(value: &mut Value) {
    match value {
        Value::Array(values) => {
            *value = Value::List(std::mem::take(&mut values.0));
            make_encodable(value);
        }
        Value::List(values) => values.iter_mut().for_each(make_encodable),
        Value::Map(entries) => {
            let changed = std::mem::take(entries).into_iter().map(|(mut key, mut value)| {
                make_key_encodable(&mut key);
                make_encodable(&mut value);
                (key, value)
            });
            *entries = changed.collect();
        }
        Value::Described(described) => make_encodable(&mut described.value),
        _ => {}
    }
}

fn make_key_encodable(key: &mut Value) {
    match key {
        Value::Timestamp(at) => *key = Value::Long(at.milliseconds()),
        Value::Described(described) => make_key_encodable(&mut described.value),
        _ => make_encodable(key),
    }
}

/// The header for the encoded value of an annotation.
pub(crate) fn header_of_annotation(mut encoded: &[u8]) -> Option<AMQPValue> {
    let values_max = encoded.len();
    let item = Item::take(&mut encoded).ok()?;
    item.scan(values_max).ok()?;
    to_field(&item.value().ok()?)
}

/// None for a decimal.
pub(super) fn to_field(value: &Value) -> Option<AMQPValue> {
    let array =
        |values: &[Value]| AMQPValue::FieldArray(Vec::from_iter(values.iter().filter_map(to_field)).into());
    Some(match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Ubyte(number) => AMQPValue::ShortShortUInt(*number),
        Value::Ushort(number) => AMQPValue::ShortUInt(*number),
        Value::Uint(number) => AMQPValue::LongUInt(*number),
        Value::Ulong(number) => AMQPValue::LongLongInt(number.cast_signed()),
        Value::Byte(number) => AMQPValue::ShortShortInt(*number),
        Value::Short(number) => AMQPValue::ShortInt(*number),
        Value::Int(number) => AMQPValue::LongInt(*number),
        Value::Long(number) => AMQPValue::LongLongInt(*number),
        Value::Float(number) => AMQPValue::Float(number.0),
        Value::Double(number) => AMQPValue::Double(number.0),
        Value::Timestamp(at) => AMQPValue::Timestamp(seconds(at)),
        Value::Char(letter) => string(&letter.to_string()),
        Value::Uuid(uuid) => string(&uuid_text(uuid)),
        Value::Binary(bytes) => AMQPValue::LongString(bytes.as_slice().into()),
        Value::String(text) => string(text),
        Value::Symbol(symbol) => string(&symbol.0),
        Value::List(values) => array(values),
        Value::Array(values) => array(values),
        Value::Map(entries) => AMQPValue::FieldTable(to_table(entries.iter())),
        Value::Described(described) => return to_field(&described.value),
        Value::Decimal32(_) | Value::Decimal64(_) | Value::Decimal128(_) => return None,
    })
}

pub(super) fn from_field(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(flag) => Value::Bool(*flag),
        AMQPValue::ShortShortUInt(number) => Value::Ubyte(*number),
        AMQPValue::ShortUInt(number) => Value::Ushort(*number),
        AMQPValue::LongUInt(number) => Value::Uint(*number),
        AMQPValue::ShortShortInt(number) => Value::Byte(*number),
        AMQPValue::ShortInt(number) => Value::Short(*number),
        AMQPValue::LongInt(number) => Value::Int(*number),
        AMQPValue::LongLongInt(number) => Value::Long(*number),
        AMQPValue::Float(number) => Value::Float((*number).into()),
        AMQPValue::Double(number) => Value::Double((*number).into()),
        AMQPValue::Timestamp(seconds) => timestamp(seconds.saturating_mul(1_000)),
        AMQPValue::LongString(bytes) => string_or_binary(bytes.as_bytes()),
        AMQPValue::ByteArray(bytes) => binary(bytes.as_slice()),
        AMQPValue::ShortString(_) | AMQPValue::DecimalValue(_) => Value::String(table::text(value)),
        AMQPValue::FieldArray(values) => Value::List(values.as_slice().iter().map(from_field).collect()),
        AMQPValue::FieldTable(table) => {
            let entries = table
                .into_iter()
                .map(|(name, value)| (symbol(name.as_str()), from_field(value)));
            Value::Map(entries.collect())
        }
    }
}

pub(super) fn string_or_binary(bytes: &[u8]) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) if text.len() <= STRING_BYTES_MAX && !text.contains('\0') => text.into(),
        _ => binary(bytes),
    }
}

pub(super) fn binary(bytes: &[u8]) -> Value {
    Value::Binary(bytes.to_vec().into())
}

pub(super) fn symbol(name: &str) -> Value {
    Value::Symbol(name.into())
}

pub(super) fn timestamp(millis: u64) -> Value {
    Value::Timestamp(i64::try_from(millis).unwrap_or(i64::MAX).into())
}

/// A time before 1970 becomes 0.
pub(super) fn seconds(at: &Timestamp) -> u64 {
    (at.milliseconds() / 1_000).max(0).cast_unsigned()
}

pub(super) fn uuid_text(uuid: &Uuid) -> String {
    let digits = format!("{:032x}", u128::from_be_bytes(*uuid.as_inner()));
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &digits[range]);
    format!("{UUID_PREFIX}{}", groups.join("-"))
}

/// The inverse of [`uuid_text`].
pub(super) fn parse_uuid(text: &[u8]) -> Option<Uuid> {
    let text = str::from_utf8(text).ok()?;
    let digits = text.strip_prefix(UUID_PREFIX)?.replace('-', "");
    let uuid = Uuid::from(u128::from_str_radix(&digits, 16).ok()?.to_be_bytes());
    uuid_text(&uuid).eq_ignore_ascii_case(text).then_some(uuid)
}

/// `serde_amqp` gets arrays wrong, unless they have numbers or ASCII strings, so a client's value must be [encodable](make_encodable).
/// It also reserves the size of a list's first element for each of the others, so lists and maps are written here.
pub(super) fn put(output: &mut Vec<u8>, value: &Value) {
    match value {
        Value::List(values) if !values.is_empty() => {
            output.push(LIST32);
            put_elements(output, |output| {
                values.iter().map(|value| put(output, value)).count()
            });
        }
        Value::Map(entries) => {
            output.push(MAP32);
            put_elements(output, |output| {
                for (key, value) in entries {
                    put(output, key);
                    match value {
                        // As RabbitMQ writes it. Its JavaScript client takes the shorter form for false.
                        Value::Bool(flag) => output.extend([BOOLEAN, u8::from(*flag)]),
                        _ => put(output, value),
                    }
                }
                2 * entries.len()
            });
        }
        _ => {
            (value.serialize(&mut Serializer::new(output))).expect("memory takes a value of less than 4 GiB");
        }
    }
}

/// Appends the size and the count of a map32 or an array32, and then its elements. `elements` returns their count.
pub(super) fn put_elements(output: &mut Vec<u8>, elements: impl FnOnce(&mut Vec<u8>) -> usize) {
    let start = output.len();
    output.extend_from_slice(&[0; 8]);
    let count = elements(output) as u32;
    let size = (output.len() - start - 4) as u32;
    output[start..][..4].copy_from_slice(&size.to_be_bytes());
    output[start + 4..][..4].copy_from_slice(&count.to_be_bytes());
}
