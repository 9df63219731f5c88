//! A message of AMQP 1.0 as people are shown it. Its conversion to 0-9-1 lacks some properties, and has the encoding in its body.

use std::collections::BTreeMap;

use quorate_node::content::Content;
use serde_amqp::Value;

use super::envelope::Envelope;
use super::scan::Kind;
use super::value::{text, to_field};
use super::{ENCODED_BODY, Section};
use crate::message::{Property, PropertyList};
use crate::table;

/// A browse has the text beside the body, so a larger body has none. Neither has one with more values.
const TEXT_BYTES_MAX: usize = 1 << 20;
const VALUES_MAX: usize = 1_024;

/// The properties that 0-9-1 has no place for, by their places in their section.
const OWN_PROPERTIES: [(usize, &str); 5] = [
    (2, "to"),
    (3, "subject"),
    (8, "absolute_expiry_time"),
    (11, "group_sequence"),
    (12, "reply_to_group_id"),
];

/// The [`OWN_PROPERTIES`] that a message has, as text. Empty for a message of another protocol.
#[must_use]
pub fn own_properties(content: &Content) -> BTreeMap<String, String> {
    let fields = || {
        let (_, stored) = PropertyList::parse_stored(&content.amqp_properties).ok()?;
        match Section::take(&mut Envelope::parse(stored)?.properties).ok()? {
            // The publish has scanned it.
            (Section::Properties, list) if let Ok(Value::List(fields)) = list.value() => Some(fields),
            _ => None,
        }
    };
    let fields = fields().unwrap_or_default();
    let shown = |value: &Value| match value {
        Value::Uint(number) => Some(number.to_string()),
        Value::Timestamp(at) => Some(at.milliseconds().to_string()),
        other => text(other).map(str::to_owned),
    };
    let named = |(place, name): (usize, &str)| Some((name.to_owned(), shown(fields.get(place)?)?));
    OWN_PROPERTIES.into_iter().filter_map(named).collect()
}

/// The body as text, if it is one encoded value. A list or a map becomes JSON.
#[must_use]
pub fn body_text(content: &Content) -> Option<String> {
    let (list, _) = PropertyList::parse_stored(&content.amqp_properties).ok()?;
    if list.get(Property::Type) != Some(ENCODED_BODY) || content.body.len() > TEXT_BYTES_MAX {
        return None;
    }
    match Section::take(&mut &content.body[..]).ok()? {
        (Section::Value, item) if item.kind() == Kind::Binary || item.text().is_some() => {
            String::from_utf8(item.payload().to_vec()).ok()
        }
        (Section::Value, item) => {
            item.scan(VALUES_MAX).ok()?;
            Some(table::text(&to_field(&item.value().ok()?)?))
        }
        _ => None,
    }
}
