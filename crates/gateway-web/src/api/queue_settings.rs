//! Queue settings as a request body. The fields and their schema come from the client's table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use quorate_client::{Overflow, QUEUE_SETTINGS, Setting, SettingKind, SettingValue, SettingValues};
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use utoipa::openapi::schema::{AdditionalProperties, SchemaType};
use utoipa::openapi::{KnownFormat, ObjectBuilder, OneOfBuilder, Ref, RefOr, Schema, SchemaFormat, Type};
use utoipa::{PartialSchema, ToSchema};

/// Queue settings. `null` removes a limit for which zero is a valid value, and leaves any other setting unset.
pub(super) struct QueueSettingsInput(pub(super) SettingValues);

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum OverflowInput {
    Reject,
    DropHead,
}

impl<'de> Deserialize<'de> for QueueSettingsInput {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(SettingValues::default()))
    }
}

impl<'de> Visitor<'de> for QueueSettingsInput {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with queue settings")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(name) = map.next_key::<String>()? {
            let Some(setting) = QUEUE_SETTINGS.iter().find(|setting| setting.name == name) else {
                let names: Vec<_> = QUEUE_SETTINGS.iter().map(|setting| setting.name).collect();
                let names = names.join("`, `");
                return Err(A::Error::custom(format_args!(
                    "unknown field `{name}`, expected one of `{names}`"
                )));
            };
            if !seen.insert(setting.name) {
                return Err(A::Error::duplicate_field(setting.name));
            }
            if let Some(value) = next_value(setting.kind, &mut map)? {
                self.0.set(setting, value).map_err(A::Error::custom)?;
            }
        }
        Ok(self)
    }
}

fn next_value<'de, A: MapAccess<'de>>(
    kind: SettingKind,
    map: &mut A,
) -> Result<Option<SettingValue>, A::Error> {
    Ok(match kind {
        SettingKind::Duration => map
            .next_value::<Option<_>>()?
            .map(Duration::from_millis)
            .map(SettingValue::Duration),
        SettingKind::CountLimit | SettingKind::SizeLimit => Some(SettingValue::Limit(map.next_value()?)),
        SettingKind::Text(_) => map.next_value::<Option<_>>()?.map(SettingValue::Text),
        SettingKind::Overflow => map.next_value::<Option<_>>()?.map(|overflow| match overflow {
            OverflowInput::Reject => SettingValue::Overflow(Overflow::Reject),
            OverflowInput::DropHead => SettingValue::Overflow(Overflow::DropHead),
        }),
        SettingKind::Weights => map
            .next_value::<Option<BTreeMap<_, _>>>()?
            .map(SettingValue::Weights),
        SettingKind::Flag => map.next_value::<Option<_>>()?.map(SettingValue::Flag),
        _ => map.next_value::<Option<_>>()?.map(SettingValue::Number),
    })
}

impl ToSchema for QueueSettingsInput {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        schemas.push((OverflowInput::name().into(), OverflowInput::schema()));
    }
}

impl PartialSchema for QueueSettingsInput {
    fn schema() -> RefOr<Schema> {
        let object = ObjectBuilder::new()
            .description(Some(
                "Queue settings. One that is not given has its default in a declare, and stays unchanged in an update.",
            ))
            .additional_properties(Some(AdditionalProperties::FreeForm(false)));
        let add =
            |object: ObjectBuilder, setting: &Setting| object.property(setting.name, schema(setting.kind));
        QUEUE_SETTINGS.iter().fold(object, add).into()
    }
}

fn schema(kind: SettingKind) -> RefOr<Schema> {
    let nullable = |of| ObjectBuilder::new().schema_type(SchemaType::from_iter([of, Type::Null]));
    let integer = |format| {
        nullable(Type::Integer)
            .format(Some(SchemaFormat::KnownFormat(format)))
            .minimum(Some(0))
    };
    match kind {
        SettingKind::Count(_, max) if max <= u32::MAX.into() => integer(KnownFormat::Int32).into(),
        SettingKind::Priority => integer(KnownFormat::Int32).maximum(Some(255)).into(),
        SettingKind::CountLimit | SettingKind::SizeLimit => integer(KnownFormat::Int64)
            .description(Some("`null` is unlimited, and 0 is a limit."))
            .into(),
        SettingKind::Text(_) => nullable(Type::String).into(),
        SettingKind::Overflow => OneOfBuilder::new()
            .item(Ref::from_schema_name(OverflowInput::name()))
            .item(ObjectBuilder::new().schema_type(Type::Null))
            .into(),
        SettingKind::Weights => nullable(Type::Object)
            .additional_properties(Some(u32::schema()))
            .property_names(Some(ObjectBuilder::new().schema_type(Type::String)))
            .into(),
        SettingKind::Flag => nullable(Type::Boolean).into(),
        _ => integer(KnownFormat::Int64).into(),
    }
}
