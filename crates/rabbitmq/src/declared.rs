//! The arguments that a queue, an exchange or a binding was declared with.
//!
//! They are stored. Where they are not, because an older release or the native API declared it, they are derived from its
//! settings.

use amq_protocol::types::FieldTable;
use amq_protocol::types::generation::gen_field_table;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_node::admin::JSON_DEPTH_MAX;
use quorate_node::types::{
    ARGUMENT_BYTES_MAX, Binding, Command, DelayedRetry, ExchangeKind, ExchangeName, ExchangeSettings,
    HeaderMatch, PlacementName, Settings,
};
use serde_json::{Map, Value};

use crate::arguments::{DELIVERY_LIMIT, PLACEMENT, PROPERTY_PREFIX, QUEUE_TYPE, header_match};
use crate::exchanges::shown;
use crate::message::{Property, PropertyList};
use crate::table::{field_table, json_object};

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
    let mut arguments = parsed(settings.declared_arguments.as_deref())
        .unwrap_or_else(|| understood_arguments(&settings.declared()));
    // The type may have come from its vhost.
    arguments.extend(
        settings
            .is_stream()
            .then(|| (QUEUE_TYPE.to_owned(), "stream".into())),
    );
    with_present_placement(arguments, settings.placement.as_ref())
}

/// The arguments of an exchange, with the alternate exchange that an update has given it.
#[must_use]
pub fn exchange_arguments(settings: &ExchangeSettings) -> Arguments {
    let settings = settings.declared();
    let mut arguments = parsed(settings.declared_arguments.as_deref()).unwrap_or_else(|| {
        let hashed = settings
            .hash_header
            .iter()
            .map(|header| match header.strip_prefix(PROPERTY_PREFIX) {
                Some(property) => ("hash-property".to_owned(), property.into()),
                None => ("hash-header".to_owned(), header.as_str().into()),
            });
        hashed
            .chain(placement_argument(settings.placement.as_ref()))
            .collect()
    });
    let alternate = settings.alternate.as_ref().map(ExchangeName::as_str);
    if arguments.get("alternate-exchange").and_then(Value::as_str) != alternate {
        arguments.retain(|name, value| name != "alternate-exchange" || *value == "");
        arguments.extend(alternate.map(|name| ("alternate-exchange".to_owned(), shown(name).into())));
    }
    with_present_placement(arguments, settings.placement.as_ref())
}

/// A move may have changed the placement that the declare named.
fn with_present_placement(mut arguments: Arguments, placement: Option<&PlacementName>) -> Arguments {
    if let Some(named) = arguments.get_mut(PLACEMENT) {
        *named = placement.map_or("root", PlacementName::as_str).into();
    }
    arguments
}

/// The type that an exchange was declared with. It is not stored, but `x-delayed-message` gives the kind in its argument.
#[must_use]
pub fn exchange_type(kind: ExchangeKind, settings: &ExchangeSettings) -> &'static str {
    let routed_as = || parsed(settings.declared_arguments.as_deref())?.remove("x-delayed-type");
    match settings.is_delaying() && routed_as().is_some_and(|name| name == kind.name()) {
        true => "x-delayed-message",
        false => kind.name(),
    }
}

/// The arguments of a binding from an exchange of this kind. `stored` are those that [`bind`] has kept.
#[must_use]
pub fn binding_arguments(binding: &Binding, kind: ExchangeKind, stored: Option<&str>) -> Arguments {
    let derived = || {
        binding
            .headers
            .as_ref()
            .map(|headers| header_arguments(headers, kind))
    };
    let json = stored.and_then(|stored| stored.lines().next());
    let typed = || Some(json_object(&decode_table(encoded_table(stored?)?)?));
    parsed(json).or_else(typed).or_else(derived).unwrap_or_default()
}

/// [`binding_arguments`] with the types that they were declared with, if [`bind`] has kept those.
#[must_use]
pub fn binding_table(binding: &Binding, kind: ExchangeKind, stored: Option<&str>) -> FieldTable {
    let typed = stored.and_then(encoded_table).and_then(decode_table);
    typed.unwrap_or_else(|| field_table(&binding_arguments(binding, kind, stored)))
}

/// The table in base64 that [`bind`] has kept.
pub(crate) fn encoded_table(stored: &str) -> Option<&str> {
    stored.lines().nth(1)
}

/// The arguments of a binding in a file, with the types of its [`encoded_table`]. That is ignored if the file's `arguments` were edited.
pub(crate) fn typed_table(encoded: &str, arguments: &Arguments) -> FieldTable {
    let typed = decode_table(encoded).filter(|table| json_object(table) == *arguments);
    typed.unwrap_or_else(|| field_table(arguments))
}

fn decode_table(encoded: &str) -> Option<FieldTable> {
    let bytes = STANDARD.decode(encoded).ok()?;
    let mut properties = PropertyList::default();
    // It bounds the nesting, which a file may have at any depth.
    properties.set(Property::Headers, Some(bytes.get(size_of::<u32>()..)?.to_vec()));
    properties.headers().ok()
}

/// The command that adds a binding which was declared with these arguments.
#[must_use]
pub fn bind(binding: Binding, kind: ExchangeKind, table: &FieldTable) -> Command {
    match kept_with_types(&binding, kind, table) {
        Some(arguments) => Command::BindAsDeclared { binding, arguments },
        None => Command::Bind(binding),
    }
}

/// What is stored of a binding's arguments. If JSON loses a type, such as the width of an integer, a second line has the encoded table in base64.
/// A client of AMQP 1.0 needs the types, because it compares them to find the binding that it removes.
pub(crate) fn kept_with_types(binding: &Binding, kind: ExchangeKind, table: &FieldTable) -> Option<String> {
    let json = kept_arguments(binding, kind, table);
    if binding_table(binding, kind, json.as_deref()) != *table
        && let Ok(encoded) = gen_field_table(table)(Vec::new().into())
    {
        let arguments = format!("{}\n{}", stored(table), STANDARD.encode(encoded.write));
        if arguments.len() <= ARGUMENT_BYTES_MAX {
            return Some(arguments);
        }
    }
    json
}

/// None if they can be derived from the binding, or if their JSON would give another binding, as that of a decimal does.
fn kept_arguments(binding: &Binding, kind: ExchangeKind, table: &FieldTable) -> Option<String> {
    let json = stored(table);
    let shown = parsed(Some(&json))?;
    let is_same = header_match(&field_table(&shown), Some(kind)).is_ok_and(|it| it == binding.headers);
    (is_same && shown != binding_arguments(binding, kind, None)).then_some(json)
}

/// The JSON of as many arguments as fit into [`ARGUMENT_BYTES_MAX`], the shortest first.
pub(crate) fn stored(table: &FieldTable) -> String {
    let field = |(name, value): (String, Value)| format!("{}:{value}", Value::from(name));
    let mut fields = Vec::from_iter(json_object(table).into_iter().map(field).enumerate());
    fields.sort_by_key(|(_, field)| field.len());
    let mut bytes = 1;
    fields.retain(|(_, field)| {
        bytes += field.len() + 1;
        bytes <= ARGUMENT_BYTES_MAX
    });
    fields.sort_unstable();
    let fields = Vec::from_iter(fields.into_iter().map(|(_, field)| field));
    format!("{{{}}}", fields.join(","))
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
        arguments.push((QUEUE_TYPE, "quorum".into()));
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

/// The inverse of [`header_match`].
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
    fn only_the_arguments_that_do_not_fit_are_left_out() {
        let arguments = serde_json::json!({ "a": [1], "b": "x".repeat(ARGUMENT_BYTES_MAX), "c": 1 });
        let table = field_table(arguments.as_object().unwrap());
        assert_eq!(stored(&table), r#"{"a":[1],"c":1}"#);
    }

    #[test]
    fn stored_arguments_that_are_too_deep_are_shown_in_part() {
        let nested = |depth| format!(r#"{{"a":{}null{},"b":1}}"#, "[".repeat(depth), "]".repeat(depth));
        assert_eq!(stored_value(&nested(125)).to_string(), nested(JSON_DEPTH_MAX - 1));
    }
}
