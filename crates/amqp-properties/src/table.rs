//! Reading and building field tables.

use amq_protocol::types::{AMQPValue, FieldTable, MAX_SHORT_STRING_LENGTH, ShortString};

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
