//! Reading and building field tables.

use amq_protocol::types::{AMQPValue, FieldTable, MAX_SHORT_STRING_LENGTH, ShortString};
use quorate_node::types::LABEL_BYTES_MAX;
use serde_json::{Map, Value};
use xxhash_rust::xxh3::xxh3_128;

/// A short string of as much of a text as fits.
pub fn short(text: &str) -> ShortString {
    let end = (0..=text.len().min(MAX_SHORT_STRING_LENGTH)).rfind(|end| text.is_char_boundary(*end));
    text[..end.unwrap_or(0)].into()
}

/// A long string.
pub fn string(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// A table of these fields.
pub fn table<'a>(fields: impl IntoIterator<Item = (&'a str, AMQPValue)>) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in fields {
        table.insert(short(name), value);
    }
    table
}

/// The value of one field.
pub fn field<'a>(table: &'a FieldTable, name: &str) -> Option<&'a AMQPValue> {
    table.inner().get(name)
}

/// A long string that is UTF-8.
pub fn as_str(value: &AMQPValue) -> Option<&str> {
    str::from_utf8(value.as_long_string()?.as_bytes()).ok()
}

/// An integer of any width. JavaScript clients send large whole numbers as doubles.
pub fn as_integer(value: &AMQPValue) -> Option<i64> {
    match *value {
        AMQPValue::ShortShortInt(number) => Some(number.into()),
        AMQPValue::ShortShortUInt(number) => Some(number.into()),
        AMQPValue::ShortInt(number) => Some(number.into()),
        AMQPValue::ShortUInt(number) => Some(number.into()),
        AMQPValue::LongInt(number) => Some(number.into()),
        AMQPValue::LongUInt(number) => Some(number.into()),
        AMQPValue::LongLongInt(number) => Some(number),
        AMQPValue::Double(number) if number.fract() == 0.0 && number.abs() > f64::from(i32::MAX) => {
            Some(number as i64)
        }
        _ => None,
    }
}

/// A value as text, as other protocols see a header.
pub fn text(value: &AMQPValue) -> String {
    let joined = |parts: &mut dyn Iterator<Item = String>| parts.collect::<Vec<_>>().join(", ");
    match value {
        AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into_owned(),
        AMQPValue::ByteArray(bytes) => String::from_utf8_lossy(bytes.as_slice()).into_owned(),
        AMQPValue::ShortString(text) => text.to_string(),
        AMQPValue::Boolean(value) => value.to_string(),
        AMQPValue::Float(number) => number.to_string(),
        AMQPValue::Double(number) => number.to_string(),
        AMQPValue::Timestamp(seconds) => seconds.to_string(),
        AMQPValue::DecimalValue(decimal) => format!("{}e-{}", decimal.value, decimal.scale),
        AMQPValue::FieldArray(values) => format!("[{}]", joined(&mut values.as_slice().iter().map(text))),
        AMQPValue::FieldTable(table) => {
            let mut fields = table
                .into_iter()
                .map(|(name, value)| format!("{name}: {}", text(value)));
            format!("{{{}}}", joined(&mut fields))
        }
        other => as_integer(other).map_or_default(|number| number.to_string()),
    }
}

/// A value as a group or a dedup id. One that is binary or too long is replaced by its digest, so that different values
/// stay different.
pub fn label(value: &AMQPValue) -> String {
    let text = text(value);
    let bytes = match value {
        AMQPValue::LongString(text) => text.as_bytes(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice(),
        _ => text.as_bytes(),
    };
    if bytes == text.as_bytes() && bytes.len() <= LABEL_BYTES_MAX {
        return text;
    }
    format!("xxh3:{}", digest(bytes))
}

/// 32 hexadecimal digits that stand for these bytes.
#[must_use]
pub fn digest(bytes: &[u8]) -> String {
    format!("{:032x}", xxh3_128(bytes))
}

/// What a headers exchange compares of a value that is not a string, so that 5 does not match "5".
pub fn typed_text(value: &AMQPValue) -> Option<String> {
    let kind = match value {
        AMQPValue::LongString(_) | AMQPValue::ShortString(_) | AMQPValue::ByteArray(_) => return None,
        AMQPValue::Boolean(_) => "boolean",
        AMQPValue::FieldArray(_) => "array",
        AMQPValue::FieldTable(_) => "table",
        AMQPValue::Void => "void",
        _ => "number",
    };
    Some(format!("{} ({kind})", text(value)))
}

/// The table that an AMQP client would send.
#[must_use]
pub fn field_table(arguments: &Map<String, Value>) -> FieldTable {
    table(
        arguments
            .iter()
            .map(|(name, value)| (name.as_str(), field_value(value))),
    )
}

fn field_value(value: &Value) -> AMQPValue {
    match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match (
            number.as_i64(),
            number.as_u64(),
            number.as_f64().unwrap_or_default(),
        ) {
            (Some(whole), ..) => AMQPValue::LongLongInt(whole),
            // No other type holds such a number.
            (_, Some(large), _) => AMQPValue::Timestamp(large),
            // Some tools write 5 as 5.0.
            (.., real) if (real as i64) as f64 == real => AMQPValue::LongLongInt(real as i64),
            (.., real) => AMQPValue::Double(real),
        },
        Value::String(text) => string(text),
        Value::Array(values) => {
            AMQPValue::FieldArray(values.iter().map(field_value).collect::<Vec<_>>().into())
        }
        Value::Object(fields) => AMQPValue::FieldTable(field_table(fields)),
    }
}

/// A table as the management API shows it.
#[must_use]
pub fn json_object(table: &FieldTable) -> Map<String, Value> {
    table
        .into_iter()
        .map(|(name, value)| (name.to_string(), json_value(value)))
        .collect()
}

fn json_value(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(flag) => (*flag).into(),
        AMQPValue::Float(number) => (*number).into(),
        AMQPValue::Double(number) => (*number).into(),
        AMQPValue::Timestamp(seconds) => (*seconds).into(),
        AMQPValue::FieldArray(values) => values.as_slice().iter().map(json_value).collect(),
        AMQPValue::FieldTable(table) => json_object(table).into(),
        other => as_integer(other).map_or_else(|| text(other).into(), Value::from),
    }
}
