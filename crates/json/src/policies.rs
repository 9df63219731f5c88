//! Policies, and the sources of effective settings.

use std::collections::BTreeMap;

use quorate_client::{self as client, PolicyKind, Setting, SettingSource};
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::embedded;

/// A policy or an operator policy.
#[derive(Serialize, ToSchema)]
pub struct Policy {
    /// `all`, `queues`, `exchanges`, `classic_queues`, `quorum_queues` or `streams`.
    pub apply_to: String,
    /// Its keys are RabbitMQ's, or the settings of a queue or an exchange.
    #[schema(value_type = Object)]
    pub definition: Value,
    /// Unique among the vhost's policies of its kind.
    pub name: String,
    /// It is an operator policy.
    pub operator: bool,
    /// An unanchored regular expression over the names of queues and exchanges.
    pub pattern: String,
    /// Of the matching policies of one kind, only that with the highest priority applies.
    pub priority: i64,
}

/// The policies of a queue or an exchange.
#[derive(Serialize, ToSchema)]
pub struct AppliedPolicies {
    /// The name of the operator policy that applies.
    pub operator_policy: Option<String>,
    /// The name of the policy that applies.
    pub policy: Option<String>,
    /// The source of each setting that does not have its default, such as `policy`.
    pub setting_sources: BTreeMap<String, &'static str>,
}

/// Converts a policy.
pub fn policy(policy: &client::Policy) -> Policy {
    Policy {
        apply_to: policy.apply_to.clone(),
        definition: embedded(&policy.definition),
        name: policy.name.clone(),
        operator: policy.kind == PolicyKind::Operator,
        pattern: policy.pattern.clone(),
        priority: policy.priority,
    }
}

/// The settings of an update that policies override, each with its source.
pub fn overridden(settings: &[(&Setting, SettingSource)]) -> BTreeMap<&'static str, &'static str> {
    settings
        .iter()
        .map(|(setting, source)| (setting.name, source.as_str()))
        .collect()
}

impl From<&client::AppliedPolicies> for AppliedPolicies {
    fn from(applied: &client::AppliedPolicies) -> Self {
        let sources = applied.sources.iter();
        Self {
            operator_policy: applied.operator_policy.clone(),
            policy: applied.policy.clone(),
            setting_sources: sources
                .map(|(name, source)| (name.clone(), source.as_str()))
                .collect(),
        }
    }
}
