//! Message properties as the management API writes them.

use bytes::{Buf as _, Bytes};
use serde_json::{Map, Value};

use super::property_list::{Property, PropertyList, SIZES, Size};
use super::{Error, Result};
use crate::table::{field_table, json_object};

/// In the order of their encoding.
#[rustfmt::skip]
pub(super) const NAMES: [&str; SIZES.len()] = [
    "content_type", "content_encoding", "headers", "delivery_mode", "priority", "correlation_id", "reply_to",
    "expiration", "message_id", "timestamp", "type", "user_id", "app_id", "cluster_id",
];
const HEADERS: usize = Property::Headers as usize;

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
