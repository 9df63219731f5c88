//! The properties of a message of AMQP 1.0 that its conversion to 0-9-1 lacks, for a trace.

use quorate_node::content::Content;
use serde_amqp::Value;

use super::Section;
use super::envelope::Envelope;
use super::value::text;
use crate::message::PropertyList;

/// The properties that 0-9-1 has no place for, by their places in their section.
const OWN_PROPERTIES: [(usize, &str); 5] = [
    (2, "to"),
    (3, "subject"),
    (8, "absolute_expiry_time"),
    (11, "group_sequence"),
    (12, "reply_to_group_id"),
];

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
