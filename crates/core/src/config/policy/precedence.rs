//! Combines declared settings, a policy and an operator policy, as RabbitMQ does.
//!
//! - Of a limit, the smallest value applies. But a regular policy replaces a stream's own retention.
//! - The overflow of a classic queue is the declared one, and that of a quorum queue is the policy's.
//! - For any other setting, the operator policy goes before the declared value, and that before the regular policy.
//!
//! A setting at its default counts as not declared.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::layers::{self, Combined, FurtherPolicies, FurtherPolicy};
use super::{ApplyTo, Policy, PolicyKind, QueueType};
use crate::command::{
    DEFAULT_EXCHANGE, ExchangeSettings, ExchangeSettingsPatch, Overflow, REPLY_TO, Settings, SettingsPatch,
};
use crate::ids::PolicyName;
use crate::legacy::{OldRule, Rules};
use crate::rate_limit::{Rate, RateLimit};

/// What policies have changed in some settings. Persisted with those.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overrides<Patch> {
    /// By [`PolicyKind`].
    policies: [Option<PolicyName>; 2],
    /// The declared values of the settings that come from either policy.
    declared: Patch,
    /// The settings that come from the operator policy.
    by_operator: Vec<String>,
}

/// Where the effective value of a setting comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Nothing sets it.
    Default,
    /// A declare or an update.
    Declared,
    /// The regular policy.
    Policy,
    /// The operator policy.
    OperatorPolicy,
}

/// The limits at which a queue rejects or drops.
const LENGTH_LIMITS: [&str; 4] = ["max_length", "max_bytes", "max_ready", "max_ready_bytes"];

/// The settings of a queue or of an exchange.
pub(crate) trait Subject {
    /// Whether the policy is for the queue or exchange of this name, if its pattern matches.
    fn accepts(&self, name: &str, policy: &Policy) -> bool;
    /// The main policy of this kind that was applied.
    fn policy(&self, kind: PolicyKind) -> Option<&PolicyName>;
    /// The other policies that were applied.
    fn further_policies(&self) -> &[FurtherPolicy];
    /// These declared settings under the policies that match.
    fn under(&self, matching: &[&Policy], rules: Rules) -> Self;
}

macro_rules! subject {
    ($settings:ident, $patch:ident) => {
        impl $settings {
            /// These settings without the effects of policies.
            #[must_use]
            pub fn declared(&self) -> Cow<'_, Self> {
                self.overrides
                    .as_ref()
                    .map_or(Cow::Borrowed(self), |overrides| {
                        let shadowed = self
                            .further_policies()
                            .iter()
                            .filter(|further| further.is_shadowed());
                        Cow::Owned(Self {
                            overrides: None,
                            further_policies: FurtherPolicies::of(shadowed.cloned()),
                            ..self.patched(&overrides.declared)
                        })
                    })
            }

            /// Each setting by its name in the public API, with the source of its value.
            pub fn sources(&self) -> impl Iterator<Item = (&'static str, Source)> {
                let declared = self.declared().declared_names();
                Self::NAMES.iter().map(move |name| {
                    let own = if declared.contains(name) {
                        Source::Declared
                    } else {
                        Source::Default
                    };
                    (*name, self.overridden_by(name).unwrap_or(own))
                })
            }

            /// The kind of policy that a setting's value comes from, if any.
            #[must_use]
            pub fn overridden_by(&self, name: &str) -> Option<Source> {
                let overrides = self.overrides.as_ref()?;
                if overrides.by_operator.iter().any(|set| set == name) {
                    return Some(Source::OperatorPolicy);
                }
                overrides
                    .declared
                    .names()
                    .any(|set| set == name)
                    .then_some(Source::Policy)
            }
        }

        impl Subject for $settings {
            fn accepts(&self, name: &str, policy: &Policy) -> bool {
                self.is_selected_by(name, policy)
            }

            fn policy(&self, kind: PolicyKind) -> Option<&PolicyName> {
                self.overrides.as_ref()?.policies[kind as usize].as_ref()
            }

            fn further_policies(&self) -> &[FurtherPolicy] {
                self.further_policies
                    .as_ref()
                    .map_or(&[], |further| &further.0)
            }

            fn under(&self, matching: &[&Policy], rules: Rules) -> Self {
                let mut matching = matching.to_vec();
                let shadowed = layers::take_shadowed(&mut matching, self.further_policies());
                let combined = [PolicyKind::Regular, PolicyKind::Operator]
                    .map(|kind| layers::combine::<$patch>(&matching, kind, rules));
                let policies = combined
                    .each_ref()
                    .map(|of_kind| Some(&*of_kind.as_ref()?.policy));
                let (mut settings, mut overridden, mut by_operator) = (self.clone(), Vec::new(), Vec::new());
                for policy in policies.into_iter().flatten() {
                    let patch = self.taken_from(policy, &settings, &overridden, rules);
                    overridden.extend(patch.names());
                    if policy.id.kind == PolicyKind::Operator {
                        by_operator.extend(patch.names().map(str::to_owned));
                    }
                    settings = settings.patched(&patch);
                }
                let overflow = self.safe_overflow(&settings, &combined, rules);
                overridden.extend(overflow.names());
                settings = settings.patched(&overflow);
                settings.overrides = Some(Box::new(Overrides {
                    policies: policies.map(|policy| Some(policy?.id.name.clone())),
                    declared: self.patch_of(&overridden),
                    by_operator,
                }));
                let further = combined
                    .into_iter()
                    .flatten()
                    .flat_map(|of_kind| of_kind.further);
                settings.further_policies = FurtherPolicies::of(further.chain(shadowed));
                settings
            }
        }
    };
}

subject!(Settings, SettingsPatch);
subject!(ExchangeSettings, ExchangeSettingsPatch);

impl Settings {
    /// The type of the queue. One that was declared under `OldRule::QueueTypeDerived` has none stored, and its declared settings show it.
    #[must_use]
    pub fn type_of_queue(&self) -> QueueType {
        self.queue_type
            .unwrap_or_else(|| match self.has_quorum_settings() {
                true => QueueType::Quorum,
                false => QueueType::Classic,
            })
    }

    /// Whether it is a quorum queue.
    #[must_use]
    pub fn is_quorum(&self) -> bool {
        self.type_of_queue() == QueueType::Quorum
    }

    /// All queues have them, except those that an AMQP client has declared as classic ones.
    fn has_quorum_settings(&self) -> bool {
        let declared = self.overrides.as_ref().map(|overrides| &overrides.declared);
        let is_amqp = declared
            .and_then(|it| it.dead_letter_history)
            .unwrap_or(self.dead_letter_history);
        !is_amqp
            || declared
                .and_then(|it| it.two_priorities)
                .unwrap_or(self.two_priorities)
    }

    fn is_selected_by(&self, name: &str, policy: &Policy) -> bool {
        let queue_type = self.type_of_queue();
        let of_type = match queue_type {
            QueueType::Classic => ApplyTo::ClassicQueues,
            QueueType::Quorum => ApplyTo::QuorumQueues,
            QueueType::Stream => ApplyTo::Streams,
        };
        let is_internal = self.is_internal() || name.starts_with(REPLY_TO) && self.owner.is_some();
        [ApplyTo::All, ApplyTo::Queues, of_type].contains(&policy.apply_to)
            && policy.fits(queue_type)
            && !is_internal
    }

    pub(crate) fn declared_names(&self) -> Vec<&'static str> {
        let mut defaults = Self::default();
        if self.dead_letter_history {
            defaults = defaults.patched(&SettingsPatch::amqp_defaults());
        }
        if self.has_implied_backoff.is_some() {
            defaults.backoff_initial = self.backoff_initial;
        }
        if self.has_implied_limit.is_some() {
            defaults.deliveries_max = self.deliveries_max;
        }
        // A policy may turn these defaults of a quorum queue off.
        defaults.count_only_failures = self.count_only_failures;
        defaults.strict_priorities = self.strict_priorities;
        let mut names = self.names_differing_from(&defaults);
        names.extend(self.arguments.contains_key("x-overflow").then_some("overflow"));
        names
    }

    /// The part of a policy that takes effect. `self` is declared, and `current` includes the policies before this one, which
    /// have set the `overridden` settings.
    fn taken_from(
        &self,
        policy: &Policy,
        current: &Self,
        overridden: &[&str],
        rules: Rules,
    ) -> SettingsPatch {
        let given = match self.is_stream() {
            true => Cow::Owned(policy.stream_patch()),
            false => Cow::Borrowed(&policy.queue),
        };
        let (declared, asked) = (self.declared_names(), current.patched(&given));
        let is_operator = policy.id.kind == PolicyKind::Operator;
        let replaces_retention =
            self.is_stream() && !is_operator && !rules.has(OldRule::PolicyOnlyLowersRetention);
        let wins = |name: &&str| match (*name, asked.limit(name)) {
            ("max_age_ms" | "max_bytes", _) if replaces_retention => true,
            ("rate_burst", _) if loosens(current.queue_limit(), asked.queue_limit()) => false,
            ("group_rate_burst", _) if loosens(current.group_limit(), asked.group_limit()) => false,
            ("max_deliveries", _) if self.has_implied_limit.is_some() && !overridden.contains(name) => true,
            (_, limit @ Some(_)) => limit < current.limit(name) || !is_operator && !declared.contains(name),
            ("overflow" | "dead_letter_overflow", _) => self.is_quorum() || !declared.contains(&"overflow"),
            ("dead_letter_queue" | "dead_letter_exchange", _) => is_operator || !self.sends_dead_letters(),
            // A queue cannot have both.
            ("dedup_mode", _) if current.dedup_header.is_some() => false,
            ("dedup_header", _) if current.replaces() => false,
            _ => is_operator || !declared.contains(name),
        };
        let mut patch = asked.patch_of(&given.names().filter(wins).collect::<Vec<_>>());
        // A queue has one dead-letter target.
        if current.sends_dead_letters()
            && (patch.dead_letter_queue.is_some() || patch.dead_letter_exchange.is_some())
        {
            patch.dead_letter_queue.get_or_insert(None);
            patch.dead_letter_exchange.get_or_insert(None);
        }
        patch
    }

    /// The overflow that a limit in Quorate's terms needs in `result`, which is `self` under these policies. Such a limit drops
    /// messages only if the declare or its own policy asks for that. A declared one also does so under a policy without a limit.
    fn safe_overflow(&self, result: &Self, combined: &[Option<Combined<'_>>], rules: Rules) -> SettingsPatch {
        let is_asked = self.overflow == Overflow::DropHead && self.has_implied_overflow.is_none();
        if result.overflow != Overflow::DropHead
            || is_asked
            || self.is_stream()
            || rules.has(OldRule::LosingDefaults)
        {
            return SettingsPatch::default();
        }
        let mut own_limits = combined.iter().flatten().flat_map(|of_kind| {
            let (given, asked) = (&of_kind.policy.queue, self.patched(&of_kind.policy.queue));
            let is_in_force =
                |name: &str| result.limit(name) != Some(u64::MAX) && result.limit(name) == asked.limit(name);
            let names = (given.names())
                .filter(|name| LENGTH_LIMITS.contains(name) && of_kind.is_own(name) && is_in_force(name));
            Vec::from_iter(names.map(|name| (of_kind, name)))
        });
        let naming =
            (combined.iter().flatten()).rfind(|it| it.policy.queue.overflow == Some(Overflow::DropHead));
        let rejects = match naming {
            // The other limits reject by themselves.
            None => own_limits.any(|(_, name)| name.starts_with("max_ready")),
            Some(Combined { policy, .. }) => {
                self.has_length_limit() && policy.queue.limits_ready()
                    || own_limits
                        .any(|(of_kind, name)| of_kind.policy.id != policy.id || of_kind.is_further(name))
            }
        };
        SettingsPatch {
            overflow: rejects.then_some(Overflow::Reject),
            ..SettingsPatch::default()
        }
    }

    /// The value of a setting that is a limit, with `u64::MAX` for unlimited.
    fn limit(&self, name: &str) -> Option<u64> {
        let nonzero = |value: u64| (value != 0).then_some(value);
        let limit = match name {
            "max_deliveries" => nonzero(self.deliveries_max.into()),
            "max_length" => nonzero(self.length_max),
            "max_bytes" => nonzero(self.bytes_max),
            "message_ttl_ms" => nonzero(self.message_ttl.0),
            "idle_ttl_ms" => nonzero(self.idle_ttl.0),
            "max_ready" => self.ready_max,
            "max_ready_bytes" => self.ready_bytes_max,
            "consumer_timeout_ms" => self.consumer_timeout.map(|timeout| timeout.0),
            "rate_limit" => self.rate_limit.map(Rate::magnitude),
            "rate_burst" => nonzero(self.rate_burst.into()),
            "group_rate_limit" => self.group_rate_limit.map(Rate::magnitude),
            "group_rate_burst" => nonzero(self.group_rate_burst.into()),
            "max_leased" => nonzero(self.leased_max.into()),
            "max_age_ms" => nonzero(self.max_age.0),
            "keep_bytes" => nonzero(self.keep_bytes),
            "dedup_delay_max_ms" => nonzero(self.dedup_delay_max.0),
            _ => return None,
        };
        Some(limit.unwrap_or(u64::MAX))
    }
}

/// Whether a policy's rate and burst are both above the current ones. Its burst must not replace a smaller default then.
fn loosens(current: Option<RateLimit>, asked: Option<RateLimit>) -> bool {
    current.zip(asked).is_some_and(|(current, asked)| {
        asked.rate.magnitude() > current.rate.magnitude() && asked.burst >= current.burst
    })
}

impl SettingsPatch {
    /// The defaults of a queue that is declared over AMQP, where they differ from the native ones.
    #[must_use]
    pub fn amqp_defaults() -> Self {
        Self {
            deliveries_max: Some(0),
            discard_dead_letters: Some(true),
            dead_letter_history: Some(true),
            overflow: Some(Overflow::DropHead),
            priority_max: Some(0),
            ..Self::default()
        }
    }
}

impl ExchangeSettings {
    fn is_selected_by(&self, name: &str, policy: &Policy) -> bool {
        matches!(policy.apply_to, ApplyTo::All | ApplyTo::Exchanges)
            && !(self.by_queue_name && name == DEFAULT_EXCHANGE)
    }

    fn declared_names(&self) -> Vec<&'static str> {
        self.names_differing_from(&Self::default())
    }

    #[expect(clippy::unused_self, reason = "it has the signature of a queue's")]
    fn safe_overflow(&self, _: &Self, _: &[Option<Combined<'_>>], _: Rules) -> ExchangeSettingsPatch {
        ExchangeSettingsPatch::default()
    }

    fn taken_from(&self, policy: &Policy, current: &Self, _: &[&str], _: Rules) -> ExchangeSettingsPatch {
        let declared = self.declared_names();
        let wins = |name: &&str| policy.id.kind == PolicyKind::Operator || !declared.contains(name);
        current
            .patched(&policy.exchange)
            .patch_of(&policy.exchange.names().filter(wins).collect::<Vec<_>>())
    }
}

impl Source {
    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Declared => "declared",
            Self::Policy => "policy",
            Self::OperatorPolicy => "operator_policy",
        }
    }
}
