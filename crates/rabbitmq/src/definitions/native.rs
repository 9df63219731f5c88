//! The field `quorate_settings` of a queue or an exchange: the settings that its arguments do not give. RabbitMQ ignores it.

use quorate_node::types::{Given, Literal, VhostName};
use serde_json::Value;

use super::format::Arguments;
use crate::arguments::{Invalid, Result};
use crate::policy::given;

/// A key beside the settings of a queue.
pub(super) const PAUSED: &str = "paused";
/// The key of the placement, which is not among the settings that are compared.
pub(super) const PLACEMENT: &str = "placement";
/// The name that stands for no placement.
pub(super) const ROOT: &str = "root";

/// The `set` of a patch of settings.
type Set<'a> = dyn FnMut(&str, &Given<'_>) -> std::result::Result<bool, &'static str> + 'a;

pub(super) fn write(settings: Vec<(&str, Literal)>) -> Arguments {
    let field = |(name, value): (&str, Literal)| (name.to_owned(), json(value));
    settings.into_iter().map(field).collect()
}

pub(super) fn read(settings: &Arguments, vhost: &VhostName, set: &mut Set<'_>) -> Result<()> {
    for (name, value) in settings {
        let invalid = |expected| {
            Invalid(format!(
                "invalid setting '{name}': expected {expected}, got {value}"
            ))
        };
        // An owner is a session of the cluster that wrote the file.
        if name == "owner" || !set(name, &given(vhost, value)).map_err(invalid)? {
            return Err(Invalid(format!("quorate_settings cannot have '{name}'")));
        }
    }
    Ok(())
}

fn json(value: Literal) -> Value {
    match value {
        Literal::None => Value::Null,
        Literal::Number(number) => number.into(),
        Literal::Flag(flag) => flag.into(),
        Literal::Text(text) => text.into(),
        Literal::Fields(fields) => fields
            .into_iter()
            .map(|(name, value)| (name, json(value)))
            .collect(),
    }
}
