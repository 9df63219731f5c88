//! Field tables, and their values as labels, as routing fields and as JSON.

use amq_protocol::types::{AMQPValue, FieldTable};
pub use quorate_amqp_properties::table::{as_integer, as_str, field, short, string, table, text};
use quorate_node::types::LABEL_BYTES_MAX;
use serde_json::{Map, Value};
use xxhash_rust::xxh3::xxh3_128;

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
