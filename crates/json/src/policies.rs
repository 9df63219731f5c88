//! Policies, and the sources of effective settings.

use std::collections::BTreeMap;

pub use quorate_client::{AppliedPolicies, Policy};
use quorate_client::{Setting, SettingSource};

/// The settings of an update that policies override, each with its source.
pub fn overridden(settings: &[(&Setting, SettingSource)]) -> BTreeMap<&'static str, &'static str> {
    settings
        .iter()
        .map(|(setting, source)| (setting.name, source.as_str()))
        .collect()
}
