//! Policies, which give settings to the queues and exchanges whose names match a pattern.

use std::collections::BTreeMap;

use quorate_proto::v1;

use crate::client::Client;
use crate::error::Result;
use crate::message::{Commit, commit, given};
use crate::queue::Declared;

/// A policy or an operator policy. `docs/policies.md` has the keys and the rules of precedence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Policy {
    /// The name, unique among the vhost's policies of this kind.
    pub name: String,
    /// Whether it is an operator policy.
    #[cfg_attr(feature = "json", serde(rename = "operator", serialize_with = "crate::json::is_operator"), schema(value_type = bool))]
    pub kind: PolicyKind,
    /// An unanchored regular expression over the names of queues and exchanges.
    pub pattern: String,
    /// `all`, `queues`, `exchanges`, `classic_queues`, `quorum_queues` or `streams`.
    pub apply_to: String,
    /// A higher policy of the same kind overrides a setting, and all of RabbitMQ's keys if it has one of them.
    pub priority: i64,
    /// A JSON object. Its keys are RabbitMQ's, or the names of settings.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::embedded"), schema(value_type = Object))]
    pub definition: String,
}

/// The kind of a policy. RabbitMQ's keys come from one policy of each kind, and each other key from the highest that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    /// A policy.
    Regular,
    /// An operator policy, which caps the limits of declares and of regular policies.
    Operator,
}

/// The result of [`Client::clear_policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cleared {
    /// The log entry that applied the request.
    pub commit: Commit,
    /// False if there was no such policy.
    pub existed: bool,
}

/// The policies that apply to a queue or an exchange, and the sources of its effective settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct AppliedPolicies {
    /// The name of the main policy: the one whose RabbitMQ keys apply, or else the highest.
    pub policy: Option<String>,
    /// The name of the main operator policy.
    pub operator_policy: Option<String>,
    /// The sources, keyed by the setting's name. Other settings have their default.
    #[cfg_attr(feature = "json", serde(rename = "setting_sources", serialize_with = "crate::json::sources"), schema(value_type = BTreeMap<String, String>))]
    pub sources: BTreeMap<String, SettingSource>,
    /// For each setting that comes from another policy than the main one of its kind, that policy's name.
    #[cfg_attr(
        feature = "json",
        serde(skip_serializing_if = "BTreeMap::is_empty"),
        schema(required = false)
    )]
    pub setting_policies: BTreeMap<String, String>,
}

/// Where the effective value of a setting comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// A declare or an update.
    Declared,
    /// The policy.
    Policy,
    /// The operator policy.
    OperatorPolicy,
}

impl Policy {
    /// Returns a regular policy with priority 0 that applies to queues and exchanges.
    pub fn new(name: impl Into<String>, pattern: impl Into<String>, definition: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            kind: PolicyKind::Regular,
            pattern: pattern.into(),
            apply_to: "all".to_owned(),
            priority: 0,
            definition: definition.into(),
        }
    }

    /// Sets the kind.
    #[must_use]
    pub fn kind(self, kind: PolicyKind) -> Self {
        Self { kind, ..self }
    }

    /// Sets the kind of objects that the policy applies to.
    #[must_use]
    pub fn apply_to(mut self, objects: impl Into<String>) -> Self {
        self.apply_to = objects.into();
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(self, priority: i64) -> Self {
        Self { priority, ..self }
    }
}

impl Client {
    /// Creates or replaces a policy, and waits up to 4 s until it is applied to all queues and exchanges.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let retries = quorate_client::Policy::new("retries", r"^jobs\.", r#"{"backoff_initial_ms": 1000}"#);
    /// client.set_policy(retries.apply_to("queues")).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `INVALID_ARGUMENT`, `ACCESS_REFUSED`, `LIMIT_EXCEEDED` or
    /// `UPGRADE_PENDING`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn set_policy(&self, policy: Policy) -> Result<Declared> {
        let policy = Some(v1::Policy {
            name: policy.name,
            operator: policy.kind == PolicyKind::Operator,
            pattern: policy.pattern,
            apply_to: policy.apply_to,
            priority: policy.priority,
            definition: policy.definition,
        });
        let request = v1::SetPolicyRequest {
            request_id: None,
            policy,
        };
        let answer = self.call_slow(request).await?;
        Ok(Declared {
            commit: commit(answer.commit),
            created: answer.created,
        })
    }

    /// Removes a policy if it exists, and waits like [`set_policy`](Self::set_policy).
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `INVALID_ARGUMENT`, `ACCESS_REFUSED` or `UPGRADE_PENDING`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn clear_policy(&self, name: &str, kind: PolicyKind) -> Result<Cleared> {
        let request = v1::ClearPolicyRequest {
            request_id: None,
            name: name.to_owned(),
            operator: kind == PolicyKind::Operator,
        };
        let answer = self.call_slow(request).await?;
        Ok(Cleared {
            commit: commit(answer.commit),
            existed: answer.existed,
        })
    }

    /// Returns the policies and operator policies of the client's vhost. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn list_policies(&self) -> Result<Vec<Policy>> {
        let answer = self.call(v1::ListPoliciesRequest {}).await?;
        let policies = answer.policies.into_iter().map(|wire| Policy {
            name: wire.name,
            kind: PolicyKind::operator_if(wire.operator),
            pattern: wire.pattern,
            apply_to: wire.apply_to,
            priority: wire.priority,
            definition: wire.definition,
        });
        Ok(policies.collect())
    }
}

impl PolicyKind {
    /// Returns the kind for a flag such as `--operator`.
    #[must_use]
    pub fn operator_if(is_operator: bool) -> Self {
        if is_operator {
            Self::Operator
        } else {
            Self::Regular
        }
    }
}

impl SettingSource {
    /// Returns `declared`, `policy` or `operator_policy`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Declared => "declared",
            Self::Policy => "policy",
            Self::OperatorPolicy => "operator_policy",
        }
    }
}

impl From<v1::AppliedPolicies> for AppliedPolicies {
    fn from(wire: v1::AppliedPolicies) -> Self {
        let sources = wire.sources.into_iter().filter_map(|(setting, source)| {
            let source = match v1::SettingSource::try_from(source).ok()? {
                v1::SettingSource::Unspecified => return None,
                v1::SettingSource::Declared => SettingSource::Declared,
                v1::SettingSource::Policy => SettingSource::Policy,
                v1::SettingSource::OperatorPolicy => SettingSource::OperatorPolicy,
            };
            Some((setting, source))
        });
        Self {
            policy: given(wire.policy),
            operator_policy: given(wire.operator_policy),
            sources: sources.collect(),
            setting_policies: wire.setting_policies,
        }
    }
}
