//! Queue settings. Their fields and their schema come from the client's table.

use quorate_client::{Overflow, QUEUE_SETTINGS, Setting, SettingKind, SettingValue, SettingValues};
use serde::Serialize;
use serde_json::{Map, Value, json};
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{KnownFormat, ObjectBuilder, RefOr, Schema, SchemaFormat, Type};
use utoipa::{PartialSchema, ToSchema};

use crate::millis;

/// The settings of a queue, by name.
#[derive(Serialize)]
pub struct QueueSettings(Map<String, Value>);

/// Leaves out an added setting that is not known, because `null` would say that there is no limit.
pub(crate) fn queue_settings(settings: &SettingValues) -> QueueSettings {
    let mut fields = given_settings(settings);
    for setting in QUEUE_SETTINGS.iter().filter(|setting| !setting.is_added()) {
        fields.entry(setting.name).or_insert(Value::Null);
    }
    for cleared in fields.values_mut().filter(|value| *value == "") {
        *cleared = Value::Null;
    }
    QueueSettings(fields)
}

/// The settings that have a value.
pub fn given_settings(settings: &SettingValues) -> Map<String, Value> {
    let fields = QUEUE_SETTINGS.iter().filter_map(|setting| {
        let value = match settings.get(setting)? {
            SettingValue::Duration(span) => json!(millis(span)),
            SettingValue::Number(number) => json!(number),
            SettingValue::Limit(limit) => json!(limit),
            SettingValue::Text(text) => json!(text),
            SettingValue::Overflow(overflow) => json!(overflow.as_str()),
            SettingValue::Weights(weights) => json!(weights),
            SettingValue::Flag(is_on) => json!(is_on),
            _ => return None,
        };
        Some((setting.name.to_owned(), value))
    });
    fields.collect()
}

impl ToSchema for QueueSettings {}

impl PartialSchema for QueueSettings {
    fn schema() -> RefOr<Schema> {
        settings_schema()
            .description(Some("The settings of a queue."))
            .into()
    }
}

/// An object with an optional field for each setting.
pub fn settings_schema() -> ObjectBuilder {
    let add = |object: ObjectBuilder, setting: &Setting| {
        let unit = match setting.kind {
            SettingKind::Duration => ", in milliseconds",
            SettingKind::CountLimit | SettingKind::SizeLimit => ". `null` is unlimited, and 0 is a limit",
            _ => "",
        };
        let description = format!(
            "{}{unit}. See `--{}` of `quorate queue declare`.",
            setting.label, setting.flag
        );
        object.property(setting.name, schema(setting.kind).description(Some(description)))
    };
    QUEUE_SETTINGS.iter().fold(ObjectBuilder::new(), add)
}

fn schema(kind: SettingKind) -> ObjectBuilder {
    let nullable = |of| ObjectBuilder::new().schema_type(SchemaType::from_iter([of, Type::Null]));
    let integer = |format| {
        nullable(Type::Integer)
            .format(Some(SchemaFormat::KnownFormat(format)))
            .minimum(Some(0))
    };
    match kind {
        SettingKind::Count(_, max) if max <= u32::MAX.into() => integer(KnownFormat::Int32),
        SettingKind::Priority => integer(KnownFormat::Int32).maximum(Some(255)),
        SettingKind::Text(_) => nullable(Type::String),
        SettingKind::Overflow => nullable(Type::String).enum_values(Some([
            Some(Overflow::Reject.as_str()),
            Some(Overflow::DropHead.as_str()),
            None,
        ])),
        SettingKind::Weights => nullable(Type::Object).additional_properties(Some(u32::schema())),
        SettingKind::Flag => nullable(Type::Boolean),
        _ => integer(KnownFormat::Int64),
    }
}
