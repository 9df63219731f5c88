//! The queue settings that a policy is given.

pub use quorate_client::json::settings_schema;
use quorate_client::{QUEUE_SETTINGS, QueueSettings};
use serde_json::{Map, Value, json};

/// The settings that have a value. An empty text stays a text.
pub fn given_settings(settings: &QueueSettings) -> Map<String, Value> {
    let fields = QUEUE_SETTINGS
        .iter()
        .filter_map(|setting| Some((setting.name.to_owned(), json!(settings.get(setting)?))));
    fields.collect()
}
