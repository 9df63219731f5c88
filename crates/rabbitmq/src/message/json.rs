//! Message properties as the management API writes them.

use bytes::{Buf as _, Bytes};
use quorate_node::config::AMQP_HEADERS_BYTES_MAX;
use quorate_node::types::{EXTRA_KEYS_MAX, ROUTING_KEY_BYTES_MAX};
use serde_json::{Map, Value};

use super::{Error, Result};
use crate::table::{field_table, json_object};
use quorate_amqp_properties::{Property, PropertyList, SIZES, Size};

/// In the order of their encoding.
#[rustfmt::skip]
pub(super) const NAMES: [&str; SIZES.len()] = [
    "content_type", "content_encoding", "headers", "delivery_mode", "priority", "correlation_id", "reply_to",
    "expiration", "message_id", "timestamp", "type", "user_id", "app_id", "cluster_id",
];
const HEADERS: usize = Property::Headers as usize;
/// The text of an array or a table has this many bytes between its items, and in its brackets.
const SEPARATOR_BYTES: usize = 2;

/// Refuses headers that no message may have. A caller checks them before it copies or converts the properties.
pub fn check_headers(properties: &Map<String, Value>) -> Result<()> {
    /// The keys of `BCC` are not part of the text.
    const BCC_BYTES_MAX: usize = EXTRA_KEYS_MAX * (ROUTING_KEY_BYTES_MAX + SEPARATOR_BYTES);
    let headers = properties.get("headers").and_then(Value::as_object);
    let bytes = headers
        .into_iter()
        .flatten()
        .map(|(name, value)| match name.as_str() {
            "BCC" => text_bytes_min(value).saturating_sub(BCC_BYTES_MAX),
            _ => name.len().min(u8::MAX.into()) + text_bytes_min(value),
        });
    match bytes.sum() {
        ..=AMQP_HEADERS_BYTES_MAX => Ok(()),
        bytes => Err(Error::HeadersTooLarge(bytes)),
    }
}

/// A lower bound of the bytes of a header's [text](crate::table::text).
fn text_bytes_min(value: &Value) -> usize {
    let item = |value| SEPARATOR_BYTES + text_bytes_min(value);
    match value {
        Value::Null => 0,
        Value::Bool(_) | Value::Number(_) => 1,
        Value::String(text) => text.len(),
        Value::Array(values) => values.iter().map(item).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| name.len().min(u8::MAX.into()) + item(value))
            .sum(),
    }
}

/// Encodes properties. As in RabbitMQ, unknown names are ignored.
pub fn from_json(properties: &Map<String, Value>) -> Result<Bytes> {
    let mut list = PropertyList::default();
    for (place, name) in NAMES.into_iter().enumerate() {
        let Some(value) = properties.get(name).filter(|value| !value.is_null()) else {
            continue;
        };
        let expected = |what: &str| Error::Invalid(format!("the property {name} must be {what}"));
        match SIZES[place] {
            _ if place == HEADERS => {
                let headers = value.as_object().ok_or_else(|| expected("an object"))?;
                list.change_headers(&[], &field_table(headers))?;
            }
            Size::Fixed(bytes) => {
                let max = u64::MAX >> (64 - 8 * bytes);
                let number = value.as_u64().filter(|number| *number <= max);
                let number = number.ok_or_else(|| expected(&format!("an integer from 0 to {max}")))?;
                list.0[place] = Some(number.to_be_bytes()[8 - bytes..].to_vec().into());
            }
            Size::Prefixed(_) => {
                let text = value.as_str().filter(|text| text.len() <= u8::MAX.into());
                let text = text.ok_or_else(|| expected("a string of at most 255 bytes"))?;
                list.0[place] = Some(text.as_bytes().into());
            }
        }
    }
    Ok(list.encode())
}

/// Decodes properties. Bytes that are not UTF-8 are replaced.
pub fn to_json(encoded: &[u8]) -> Result<Map<String, Value>> {
    let (list, mut properties) = (PropertyList::parse(encoded)?, Map::new());
    for (place, name) in NAMES.into_iter().enumerate() {
        let Some(mut value) = list.0[place].as_deref() else {
            continue;
        };
        let value = match SIZES[place] {
            _ if place == HEADERS => json_object(&list.headers()?).into(),
            Size::Fixed(bytes) => value.get_uint(bytes).into(),
            Size::Prefixed(_) => String::from_utf8_lossy(value).into(),
        };
        properties.insert(name.to_owned(), value);
    }
    Ok(properties)
}
