//! Policies, and the sources of effective settings.

use quorate_client::{AppliedPolicies, Policy, PolicyKind, Setting, SettingSource};
use serde_json::{Value, json};

use crate::embedded;

/// A policy or an operator policy.
pub fn policy(policy: &Policy) -> Value {
    json!({
        "name": policy.name,
        "operator": policy.kind == PolicyKind::Operator,
        "pattern": policy.pattern,
        "apply_to": policy.apply_to,
        "priority": policy.priority,
        "definition": embedded(&policy.definition),
    })
}

/// The settings of an update that policies override, each with its source.
pub fn overridden(settings: &[(&Setting, SettingSource)]) -> Value {
    settings
        .iter()
        .map(|(setting, source)| (setting.name, source.as_str()))
        .collect()
}

/// Adds the policies of a queue or an exchange, and the source of each setting that does not have its default.
pub fn with_policies(mut value: Value, applied: &AppliedPolicies) -> Value {
    let sources = applied.sources.iter();
    value["policy"] = json!(applied.policy);
    value["operator_policy"] = json!(applied.operator_policy);
    value["setting_sources"] = sources.map(|(name, source)| (name, source.as_str())).collect();
    value
}
