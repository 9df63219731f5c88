//! Property filters: maps from a field to a reference value, in which every entry must match.

use serde_amqp::Value;

use super::scalar::Scalar;
use super::{Field, Fields, PROPERTY_NAMES};

/// The most entries in one filter. It is RabbitMQ's limit.
const FIELDS_MAX: usize = 16;

/// A properties filter or an application-properties filter.
#[derive(Debug)]
pub(super) struct PropertyFilter(Vec<(Field, Condition)>);

/// The condition that a reference value places on its field.
#[derive(Debug)]
enum Condition {
    Present,
    Equal(Value),
    Prefix(String),
    Suffix(String),
}

impl PropertyFilter {
    /// Parses a map. `field_of` is [`property`] or [`application_property`].
    pub(super) fn parse(
        value: &Value,
        field_of: fn(&Value, &Value) -> Result<Field, String>,
    ) -> Result<Self, String> {
        let Value::Map(map) = value else {
            return Err("the value is not a map; send a map from field names to values".into());
        };
        if !(1..=FIELDS_MAX).contains(&map.len()) {
            return Err(format!(
                "the map has {} entries; send 1 to {FIELDS_MAX}",
                map.len()
            ));
        }
        let mut conditions = Vec::new();
        for (number, (key, reference)) in (1..).zip(map) {
            let locate = |error| format!("entry {number}: {error}");
            let field = field_of(key, reference).map_err(locate)?;
            conditions.push((field, Condition::parse(reference).map_err(locate)?));
        }
        Ok(Self(conditions))
    }

    /// Whether every field is present and meets its condition.
    pub(super) fn matches(&self, fields: &Fields) -> bool {
        self.0.iter().all(
            |(field, condition)| match (field.read(fields), field, condition) {
                (Some(value), ..) => condition.accepts(value),
                // A null reference value also matches a property that is present with the value null.
                (None, Field::ApplicationProperty(key), Condition::Present) => {
                    fields.application_properties.get(key) == Some(&Value::Null)
                }
                (None, ..) => false,
            },
        )
    }
}

/// Returns the field that an entry of a properties filter names, if the reference value has the field's type.
pub(super) fn property(key: &Value, reference: &Value) -> Result<Field, String> {
    let Value::Symbol(name) = key else {
        return Err("the key is not a symbol; send the field's name as a symbol".into());
    };
    let name = name.as_str();
    let Some(position) = PROPERTY_NAMES.iter().position(|known| *known == name) else {
        return Err(format!(
            "`{name:.64}` is not a property; use one of {}",
            PROPERTY_NAMES.join(", ")
        ));
    };
    let (has_type, expected) = match name {
        "message-id" | "correlation-id" => (
            matches!(
                reference,
                Value::Ulong(_) | Value::Uuid(_) | Value::Binary(_) | Value::String(_)
            ),
            "ulong, uuid, binary or string",
        ),
        "user-id" => (matches!(reference, Value::Binary(_)), "binary"),
        "content-type" | "content-encoding" => (matches!(reference, Value::Symbol(_)), "symbol"),
        "absolute-expiry-time" | "creation-time" => (matches!(reference, Value::Timestamp(_)), "timestamp"),
        "group-sequence" => (matches!(reference, Value::Uint(_)), "uint"),
        _ => (matches!(reference, Value::String(_)), "string"),
    };
    if !has_type {
        return Err(format!(
            "the value of `{name}` has the wrong type; send a {expected}"
        ));
    }
    Ok(Field::Property(position))
}

/// Returns the field that an entry of an application-properties filter names.
pub(super) fn application_property(key: &Value, _reference: &Value) -> Result<Field, String> {
    match key {
        Value::String(name) => Ok(Field::ApplicationProperty(name.clone())),
        _ => Err("the key is not a string; send the property's name as a string".into()),
    }
}

impl Condition {
    fn parse(reference: &Value) -> Result<Self, String> {
        match reference {
            Value::Null => Ok(Self::Present),
            Value::String(text) if text.starts_with('&') => {
                if let Some(prefix) = text.strip_prefix("&p:") {
                    Ok(Self::Prefix(prefix.into()))
                } else if let Some(suffix) = text.strip_prefix("&s:") {
                    Ok(Self::Suffix(suffix.into()))
                } else if text.starts_with("&&") {
                    Ok(Self::Equal(Value::String(text[1..].into())))
                } else {
                    Err(format!(
                        "`{text:.64}` has an unknown modifier; write `&p:` for a prefix, `&s:` for a suffix, \
                         or `&&` for a leading `&`"
                    ))
                }
            }
            _ => Ok(Self::Equal(reference.clone())),
        }
    }

    fn accepts(&self, value: Scalar<'_>) -> bool {
        match (self, value) {
            (Self::Present, _) => true,
            (Self::Equal(reference), _) => Scalar::of(reference) == Some(value),
            (Self::Prefix(prefix), Scalar::Bytes(bytes)) => bytes.starts_with(prefix.as_bytes()),
            (Self::Suffix(suffix), Scalar::Bytes(bytes)) => bytes.ends_with(suffix.as_bytes()),
            (Self::Prefix(_) | Self::Suffix(_), _) => false,
        }
    }
}
