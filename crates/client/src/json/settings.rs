//! The JSON of queue settings. Its fields and its schema come from [`QUEUE_SETTINGS`].

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{KnownFormat, ObjectBuilder, RefOr, Schema, SchemaFormat, Type};
use utoipa::{PartialSchema, ToSchema};

use crate::message::millis;
use crate::{Overflow, QUEUE_SETTINGS, QueueSettings, Setting, SettingKind, SettingValue};

/// Every setting is a field. An unset one and an empty text are `null`.
impl Serialize for QueueSettings {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let is_given = |value: &SettingValue| !matches!(value, SettingValue::Text(text) if text.is_empty());
        let fields = QUEUE_SETTINGS
            .iter()
            .map(|setting| (setting.name, self.get(setting).filter(is_given)));
        fields.collect::<BTreeMap<_, _>>().serialize(to)
    }
}

impl Serialize for SettingValue {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Duration(span) => millis(*span).serialize(to),
            Self::Number(number) => number.serialize(to),
            Self::Limit(limit) => limit.serialize(to),
            Self::Text(text) => text.serialize(to),
            Self::Overflow(overflow) => overflow.as_str().serialize(to),
            Self::Weights(weights) => weights.serialize(to),
            Self::Flag(is_on) => is_on.serialize(to),
        }
    }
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
#[must_use]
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
