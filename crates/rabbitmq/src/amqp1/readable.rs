//! A message of AMQP 1.0 as people are shown it. Its conversion to 0-9-1 lacks some properties, and has the encoding in its body.

use bytes::Bytes;
use quorate_node::content::Content;
use serde_amqp::Value;

use super::envelope::Envelope;
use super::scan::Kind;
use super::value::{text, to_field};
use super::{ENCODED_BODY, Section};
use crate::message::{Property, PropertyList};
use crate::table;

/// The properties that 0-9-1 has no place for, by their places in their section.
pub(crate) const OWN_PROPERTIES: [(usize, &str); 5] = [
    (2, "to"),
    (3, "subject"),
    (8, "absolute_expiry_time"),
    (11, "group_sequence"),
    (12, "reply_to_group_id"),
];
/// A body with more values stays encoded.
const VALUES_MAX: usize = 1_024;

/// The [`OWN_PROPERTIES`] that a message has, as JSON. Empty for a message of another protocol.
pub(crate) fn own_properties(content: &Content) -> Vec<(&'static str, serde_json::Value)> {
    let fields = || {
        let (_, stored) = PropertyList::parse_stored(&content.amqp_properties).ok()?;
        match Section::take(&mut Envelope::parse(stored)?.properties).ok()? {
            // The publish has scanned it.
            (Section::Properties, list) if let Ok(Value::List(fields)) = list.value() => Some(fields),
            _ => None,
        }
    };
    let fields = fields().unwrap_or_default();
    let json = |value: &Value| match value {
        Value::Uint(number) => Some((*number).into()),
        Value::Timestamp(at) => Some(at.milliseconds().into()),
        other => text(other).map(Into::into),
    };
    Vec::from_iter(
        OWN_PROPERTIES
            .into_iter()
            .filter_map(|(place, name)| Some((name, json(fields.get(place)?)?))),
    )
}

/// The body without its encoding, if it is one value. A text or a binary may be cut off.
pub(crate) fn plain_body(content: &Content) -> Option<Bytes> {
    let (list, _) = PropertyList::parse_stored(&content.amqp_properties).ok()?;
    list.get(Property::Type).filter(|kind| *kind == ENCODED_BODY)?;
    let body = &content.body;
    let Ok((section, item)) = Section::take(&mut &body[..]) else {
        let value = body.strip_prefix(&Section::Value.descriptor())?;
        return match value {
            [0xa0 | 0xa1, _, rest @ ..] | [0xb0 | 0xb1, _, _, _, _, rest @ ..] => Some(body.slice_ref(rest)),
            _ => None,
        };
    };
    match item.kind() {
        _ if section != Section::Value => None,
        kind if kind == Kind::Binary || item.text().is_some() => Some(body.slice_ref(item.payload())),
        _ => {
            item.scan(VALUES_MAX).ok()?;
            Some(table::text(&to_field(&item.value().ok()?)?).into())
        }
    }
}
