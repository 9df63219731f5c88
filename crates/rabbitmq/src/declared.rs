//! The arguments that a queue, an exchange or a binding was declared with.
//!
//! Those of queues and exchanges are stored. Where they are not, because an older release or the native API declared it
//! or because they are too long, they are derived from its settings.

use amq_protocol::types::FieldTable;
use quorate_node::admin::JSON_DEPTH_MAX;
use quorate_node::types::{
    ARGUMENT_BYTES_MAX, Binding, DelayedRetry, ExchangeKind, ExchangeSettings, HeaderMatch, PlacementName,
    Settings,
};
use serde_json::{Map, Value};

use crate::arguments::{DELIVERY_LIMIT, PLACEMENT, PROPERTY_PREFIX};
use crate::exchanges::shown;
use crate::table::json_object;

/// Arguments as JSON.
pub type Arguments = Map<String, Value>;

/// The queue arguments whose values are strings. The others are numbers or booleans.
const TEXT_ARGUMENTS: [&str; 3] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-overflow",
];

/// The arguments of a queue.
#[must_use]
pub fn queue_arguments(settings: &Settings) -> Arguments {
    parsed(settings.declared_arguments.as_deref())
        .unwrap_or_else(|| understood_arguments(&settings.declared()))
}

/// The arguments of an exchange, with the alternate exchange that an update has given it.
#[must_use]
pub fn exchange_arguments(settings: &ExchangeSettings) -> Arguments {
    let settings = settings.declared();
    let mut arguments = parsed(settings.declared_arguments.as_deref()).unwrap_or_else(|| {
        placement_argument(settings.placement.as_ref())
            .into_iter()
            .collect()
    });
    arguments.retain(|name, value| name != "alternate-exchange" || *value == "");
    let alternate = settings
        .alternate
        .iter()
        .map(|name| ("alternate-exchange".to_owned(), shown(name.as_str()).into()));
    let hashed = settings
        .hash_header
        .iter()
        .map(|header| match header.strip_prefix(PROPERTY_PREFIX) {
            Some(property) => ("hash-property".to_owned(), property.into()),
            None => ("hash-header".to_owned(), header.as_str().into()),
        });
    arguments.extend(alternate.chain(hashed));
    arguments
}

/// The type that an exchange was declared with.
#[must_use]
pub fn exchange_type(kind: ExchangeKind, settings: &ExchangeSettings) -> &'static str {
    match settings.is_delaying() {
        true => "x-delayed-message",
        false => kind.name(),
    }
}

/// Arguments that give this binding on an exchange of this kind.
#[must_use]
pub fn binding_arguments(binding: &Binding, kind: ExchangeKind) -> Arguments {
    binding
        .headers
        .as_ref()
        .map(|headers| header_arguments(headers, kind))
        .unwrap_or_default()
}

pub(crate) fn stored(table: &FieldTable) -> Option<String> {
    Some(Value::from(json_object(table)).to_string()).filter(|json| json.len() <= ARGUMENT_BYTES_MAX)
}

pub(crate) fn parsed(json: Option<&str>) -> Option<Arguments> {
    match stored_value(json?) {
        Value::Object(arguments) => Some(arguments),
        _ => None,
    }
}

/// Parses stored JSON for a listing or an export. Stored data may be nested more deeply than [`JSON_DEPTH_MAX`], and
/// those parts become null.
#[must_use]
pub fn stored_value(json: &str) -> Value {
    let mut value = json.parse().unwrap_or_default();
    prune(&mut value, JSON_DEPTH_MAX);
    value
}

fn prune(value: &mut Value, depth: usize) {
    match value {
        Value::Array(items) if depth > 0 => items.iter_mut().for_each(|item| prune(item, depth - 1)),
        Value::Object(fields) if depth > 0 => fields.values_mut().for_each(|field| prune(field, depth - 1)),
        Value::Array(_) | Value::Object(_) => *value = Value::Null,
        _ => {}
    }
}

pub(crate) fn placement_argument(placement: Option<&PlacementName>) -> Option<(String, Value)> {
    placement.map(|name| (PLACEMENT.to_owned(), name.as_str().into()))
}

/// The arguments of a queue that have an effect.
pub(crate) fn understood_arguments(settings: &Settings) -> Arguments {
    let typed = |(name, text): (&String, &String)| {
        let parsed = text
            .parse()
            .ok()
            .filter(|_| !TEXT_ARGUMENTS.contains(&name.as_str()));
        (name.clone(), parsed.unwrap_or_else(|| text.as_str().into()))
    };
    let mut arguments: Arguments = settings.arguments.iter().map(typed).collect();
    arguments.extend(
        implied(settings)
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value)),
    );
    arguments
}

/// The arguments that are [not compared](crate::arguments::NOT_COMPARED), from the settings that they gave.
pub(crate) fn implied(settings: &Settings) -> Vec<(&'static str, Value)> {
    let mut arguments = Vec::new();
    // RabbitMQ refuses a delivery limit for a classic queue.
    if settings.two_priorities || settings.arguments.contains_key(DELIVERY_LIMIT) {
        arguments.push(("x-queue-type", "quorum".into()));
    }
    if let Some(placement) = &settings.placement {
        arguments.push((PLACEMENT, placement.as_str().into()));
    }
    if settings.dedup_header.is_some() {
        arguments.push(("x-message-deduplication", true.into()));
    }
    if let Some(DelayedRetry { of, min, max }) = settings.delayed_retry {
        arguments.extend([
            ("x-delayed-retry-type", of.name().into()),
            ("x-delayed-retry-min", min.0.into()),
            ("x-delayed-retry-max", max.0.into()),
        ]);
    }
    arguments
}

/// The inverse of [`header_match`](crate::arguments::header_match).
fn header_arguments(HeaderMatch { any, headers }: &HeaderMatch, kind: ExchangeKind) -> Arguments {
    let typed = |text: &String| {
        // A string may end like this too, after any text.
        let literal = match text.rsplit_once(' ') {
            Some((number, "(number)")) => number.parse().ok().map(Value::Number),
            Some((flag, "(boolean)")) => flag.parse().ok().map(Value::Bool),
            _ => None,
        };
        literal.unwrap_or_else(|| Value::from(text.as_str()))
    };
    let mut arguments: Arguments = headers
        .iter()
        .map(|(name, value)| (name.clone(), value.as_ref().map_or(Value::Null, typed)))
        .collect();
    if kind == ExchangeKind::Headers || arguments.is_empty() {
        let with_x = if headers.keys().any(|name| name.starts_with("x-")) {
            "-with-x"
        } else {
            ""
        };
        arguments.insert(
            "x-match".to_owned(),
            format!("{}{with_x}", if *any { "any" } else { "all" }).into(),
        );
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_arguments_that_are_too_deep_are_shown_in_part() {
        let nested = |depth| format!(r#"{{"a":{}null{},"b":1}}"#, "[".repeat(depth), "]".repeat(depth));
        assert_eq!(stored_value(&nested(125)).to_string(), nested(JSON_DEPTH_MAX - 1));
    }
}
