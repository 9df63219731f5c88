//! Queue settings as a request body. The fields and their schema come from the client's table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use quorate_client::{Overflow, QUEUE_SETTINGS, QueueSettings, SettingKind, SettingValue};
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use utoipa::openapi::schema::AdditionalProperties;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// Queue settings. `null` removes a limit for which zero is a valid value, and leaves any other setting unset.
pub(super) struct QueueSettingsInput(pub(super) QueueSettings);

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum OverflowInput {
    Reject,
    DropHead,
}

impl<'de> Deserialize<'de> for QueueSettingsInput {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(QueueSettings::default()))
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

impl ToSchema for QueueSettingsInput {}

impl PartialSchema for QueueSettingsInput {
    fn schema() -> RefOr<Schema> {
        quorate_json::settings_schema()
            .description(Some(
                "Queue settings. One that is not given has its default in a declare, and stays unchanged in an update.",
            ))
            .additional_properties(Some(AdditionalProperties::FreeForm(false)))
            .into()
    }
}
