//! Converts policies, and the sources of effective settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_node::BrokerError;
use quorate_node::types::{Policies, Policy, PolicyId, PolicyKind, PolicyName, Source, VhostName};
use quorate_proto::v1;
use quorate_rabbitmq::arguments::Invalid;

use super::{QUEUE_SETTINGS, named};
use crate::error::invalid;

/// Bounds the memory for parsing a definition, which may have white space. The limit of a stored one is lower.
const DEFINITION_TEXT_BYTES_MAX: usize = 64 * 1024;

/// The settings whose sources are reported besides the [`QUEUE_SETTINGS`]. The core's others are not in the API.
const OTHER_SETTINGS: [&str; 2] = ["alternate_exchange", "consumer_timeout_ms"];

pub(crate) fn policy_id(vhost: VhostName, name: &str, is_operator: bool) -> Result<PolicyId, BrokerError> {
    Ok(PolicyId {
        vhost,
        kind: if is_operator {
            PolicyKind::Operator
        } else {
            PolicyKind::Regular
        },
        name: named("name", name, PolicyName::new)?,
    })
}

pub(crate) fn policy(vhost: VhostName, wire: &v1::Policy) -> Result<Policy, BrokerError> {
    let id = policy_id(vhost, &wire.name, wire.operator)?;
    if wire.definition.len() > DEFINITION_TEXT_BYTES_MAX {
        return Err(invalid(
            "definition",
            format!("has more than {DEFINITION_TEXT_BYTES_MAX} bytes"),
        ));
    }
    let definition = serde_json::from_str(&wire.definition)
        .map_err(|error| invalid("definition", format!("is not a JSON object: {error}")))?;
    quorate_rabbitmq::policy::parse(id, &wire.pattern, &wire.apply_to, wire.priority, &definition)
        .map_err(|Invalid(problem)| invalid("policy", problem))
}

pub(crate) fn policy_info(policy: &Policy) -> v1::Policy {
    v1::Policy {
        name: policy.id.name.to_string(),
        operator: policy.id.kind == PolicyKind::Operator,
        pattern: policy.pattern.clone(),
        apply_to: policy.apply_to.name().to_owned(),
        priority: policy.priority,
        definition: policy.definition.clone(),
    }
}

pub(super) fn applied(
    policies: &Policies,
    sources: impl IntoIterator<Item = (&'static str, Source)>,
) -> v1::AppliedPolicies {
    let name = |policy: &Option<Arc<Policy>>| {
        policy
            .as_ref()
            .map_or_else(String::new, |policy| policy.id.name.to_string())
    };
    let mut setting_policies = BTreeMap::new();
    let sources = sources.into_iter().filter_map(|(setting, source)| {
        let (source, kind) = match source {
            _ if !QUEUE_SETTINGS.contains(&setting) && !OTHER_SETTINGS.contains(&setting) => return None,
            Source::Default => return None,
            Source::Declared => (v1::SettingSource::Declared, None),
            Source::Policy => (v1::SettingSource::Policy, Some(PolicyKind::Regular)),
            Source::OperatorPolicy => (v1::SettingSource::OperatorPolicy, Some(PolicyKind::Operator)),
        };
        if let Some(kind) = kind
            && let Some(giving) = policies.giving(kind, setting)
            && Some(giving) != policies.main(kind)
        {
            setting_policies.insert(setting.to_owned(), giving.id.name.to_string());
        }
        Some((setting.to_owned(), source.into()))
    });
    v1::AppliedPolicies {
        policy: name(&policies.regular),
        operator_policy: name(&policies.operator),
        sources: sources.collect(),
        setting_policies,
    }
}
