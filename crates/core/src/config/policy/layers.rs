//! Combines the policies of one kind that match a name, so that each changes only what it names.
//!
//! RabbitMQ's keys follow RabbitMQ's rule: they all come from the highest policy that has one of them. Each other key comes from
//! the highest policy that has it.
//!
//! A policy that a higher one kept from a queue under [`OldRule::OnePolicyOfEachKind`] stays *shadowed* for that queue while a higher one matches, because
//! its limits would drop messages that the queue already holds.

use std::borrow::Cow;
use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyKind};
use crate::command::{ExchangeSettingsPatch, SettingsPatch};
use crate::ids::PolicyName;
use crate::legacy::{OldRule, Rules};

/// RabbitMQ's keys, each with the settings that it gives.
const RABBITMQ_KEYS: [(&str, &[&str]); 33] = [
    ("max-length", &["max_ready"]),
    ("max-length-bytes", &["max_ready_bytes"]),
    ("message-ttl", &["message_ttl_ms"]),
    ("expires", &["idle_ttl_ms"]),
    ("overflow", &["overflow", "dead_letter_overflow"]),
    ("delivery-limit", &["max_deliveries"]),
    ("dead-letter-exchange", &["dead_letter_exchange"]),
    ("dead-letter-routing-key", &["dead_letter_routing_key"]),
    ("dead-letter-strategy", &["discard_dead_letters"]),
    ("consumer-timeout", &["consumer_timeout_ms"]),
    ("alternate-exchange", &["alternate_exchange"]),
    ("max-age", &["max_age_ms"]),
    ("delayed-retry-type", &["delayed_retry"]),
    ("delayed-retry-min", &[]),
    ("delayed-retry-max", &[]),
    ("consumer-disconnected-timeout", &[]),
    ("member-placement-tag", &[]),
    ("queue-mode", &[]),
    ("queue-version", &[]),
    ("queue-leader-locator", &[]),
    ("queue-master-locator", &[]),
    ("max-in-memory-length", &[]),
    ("max-in-memory-bytes", &[]),
    ("target-group-size", &[]),
    ("initial-cluster-size", &[]),
    ("stream-max-segment-size-bytes", &[]),
    ("stream-filter-size-bytes", &[]),
    ("ha-mode", &[]),
    ("ha-params", &[]),
    ("ha-sync-mode", &[]),
    ("ha-sync-batch-size", &[]),
    ("ha-promote-on-shutdown", &[]),
    ("ha-promote-on-failure", &[]),
];

/// Settings that a queue cannot have together, so the higher policy decides on both.
const EXCLUSIVE: [[&str; 2]; 2] = [
    ["dead_letter_queue", "dead_letter_exchange"],
    ["dedup_mode", "dedup_header"],
];

const PLACEMENT: &str = "placement";

/// The policies that give settings beside the main one of their kind. Persisted with the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FurtherPolicies(pub(super) Box<[FurtherPolicy]>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FurtherPolicy {
    pub(super) kind: PolicyKind,
    pub(super) name: PolicyName,
    /// The names of the settings that it gives. Empty = it is shadowed.
    pub(super) settings: Vec<String>,
}

/// The policies of one kind, as one.
pub(super) struct Combined<'a> {
    /// The *main* policy, with the settings of all. That is the one whose RabbitMQ keys apply, or else the highest.
    pub(super) policy: Cow<'a, Policy>,
    pub(super) further: Vec<FurtherPolicy>,
}

/// The part of a policy that concerns queues, or exchanges.
pub(super) trait Patch: Default {
    fn of(policy: &Policy) -> &Self;
    fn of_mut(policy: &mut Policy) -> &mut Self;
    /// The names of the settings that it gives, and [`PLACEMENT`] if it has one.
    fn given(&self) -> Vec<&'static str>;
    fn take(&mut self, other: &Self, names: &[&str]);
}

macro_rules! patch {
    ($patch:ident, $field:ident) => {
        impl Patch for $patch {
            fn of(policy: &Policy) -> &Self {
                &policy.$field
            }

            fn of_mut(policy: &mut Policy) -> &mut Self {
                &mut policy.$field
            }

            fn given(&self) -> Vec<&'static str> {
                let placement = self.placement.is_some().then_some(PLACEMENT);
                self.names().chain(placement).collect()
            }

            fn take(&mut self, other: &Self, names: &[&str]) {
                self.take_from(other, names);
            }
        }
    };
}

patch!(SettingsPatch, queue);
patch!(ExchangeSettingsPatch, exchange);

/// Whether RabbitMQ has this key in its policies.
#[must_use]
pub fn is_rabbitmq_key(key: &str) -> bool {
    RABBITMQ_KEYS.iter().any(|(known, _)| *known == key)
}

impl FurtherPolicies {
    /// None if there are none.
    pub(super) fn of(policies: impl IntoIterator<Item = FurtherPolicy>) -> Option<Self> {
        let policies = Box::from_iter(policies);
        (!policies.is_empty()).then_some(Self(policies))
    }

    /// All but the highest of each kind, as shadowed.
    pub(crate) fn shadowed_among(matching: &[&Policy]) -> Option<Self> {
        let lower = (matching.iter()).filter(|policy| matching.iter().any(|other| other.outranks(policy)));
        Self::of(lower.map(|policy| FurtherPolicy {
            kind: policy.id.kind,
            name: policy.id.name.clone(),
            settings: Vec::new(),
        }))
    }
}

impl Combined<'_> {
    /// Whether a setting that it gives comes from another policy than the main one.
    pub(super) fn is_further(&self, name: &str) -> bool {
        (self.further.iter()).any(|further| further.settings.iter().any(|given| given == name))
    }

    /// Whether a setting that it gives comes from one of Quorate's own keys.
    pub(super) fn is_own(&self, name: &str) -> bool {
        self.is_further(name) || !self.policy.rabbitmq_keys().flatten().any(|given| *given == name)
    }
}

impl FurtherPolicy {
    pub(super) fn is_shadowed(&self) -> bool {
        self.settings.is_empty()
    }
}

/// Removes the policies from `matching` that were shadowed and still are, and returns them.
pub(super) fn take_shadowed(matching: &mut Vec<&Policy>, before: &[FurtherPolicy]) -> Vec<FurtherPolicy> {
    let mut taken = Vec::new();
    for further in before.iter().filter(|further| further.is_shadowed()) {
        let is_outranked = |policy: &&Policy| {
            (policy.id.kind, &policy.id.name) == (further.kind, &further.name)
                && matching.iter().any(|other| other.outranks(policy))
        };
        if let Some(index) = matching.iter().position(is_outranked) {
            matching.remove(index);
            taken.push(further.clone());
        }
    }
    taken
}

/// Combines the policies of a kind among those that match. None if there are none.
pub(super) fn combine<'a, P: Patch>(
    matching: &[&'a Policy],
    kind: PolicyKind,
    rules: Rules,
) -> Option<Combined<'a>> {
    let mut policies = Vec::from_iter(matching.iter().copied().filter(|policy| policy.id.kind == kind));
    policies.sort_by_key(|policy| policy.rank());
    let highest = *policies.first()?;
    if policies.len() == 1 || rules.has(OldRule::OnePolicyOfEachKind) {
        return Some(Combined {
            policy: Cow::Borrowed(highest),
            further: Vec::new(),
        });
    }
    let mut with_rabbitmq_key = (policies.iter()).filter(|policy| policy.rabbitmq_keys().next().is_some());
    let main = with_rabbitmq_key.next().copied().unwrap_or(highest);
    let (mut patch, mut decided, mut further) = (P::default(), Vec::new(), Vec::new());
    for policy in policies {
        let is_main = policy.id == main.id;
        let by_rabbitmq_keys = Vec::from_iter(policy.rabbitmq_keys().flatten().copied());
        // Its TTL or its limits would drop the messages that it meant to dead-letter or to reject.
        let loses_guard = ["dead_letter_exchange", "overflow"]
            .iter()
            .any(|it| by_rabbitmq_keys.contains(it));
        let is_of_rabbitmq = |name| RABBITMQ_KEYS.iter().any(|(_, settings)| settings.contains(&name));
        let mut names = P::of(policy).given();
        names.retain(|name| {
            let is_displaced =
                !is_main && (by_rabbitmq_keys.contains(name) || loses_guard && is_of_rabbitmq(*name));
            !is_displaced && !decided.contains(name) && !policy.leaves_to_others(name)
        });
        patch.take(P::of(policy), &names);
        let excluded = (EXCLUSIVE.iter()).filter(|pair| pair.iter().any(|name| names.contains(name)));
        decided.extend(names.iter().chain(excluded.flatten()));
        if is_main {
            decided.extend(by_rabbitmq_keys);
        } else if !names.is_empty() {
            further.push(FurtherPolicy {
                kind,
                name: policy.id.name.clone(),
                settings: names.into_iter().map(str::to_owned).collect(),
            });
        }
    }
    let mut policy = main.clone();
    *P::of_mut(&mut policy) = patch;
    let policy = Cow::Owned(policy);
    Some(Combined { policy, further })
}

impl Policy {
    /// Of two policies of a kind, the one with the lower rank wins.
    #[must_use]
    pub fn rank(&self) -> (Reverse<i64>, &PolicyName) {
        (Reverse(self.priority), &self.id.name)
    }

    fn outranks(&self, other: &Self) -> bool {
        self.id.kind == other.id.kind && self.rank() < other.rank()
    }

    /// For each of RabbitMQ's keys in its definition, the settings that the key gives. The value `reject` of `overflow` is Quorate's.
    fn rabbitmq_keys(&self) -> impl Iterator<Item = &'static [&'static str]> {
        top_level_keys(&self.definition).filter_map(|(key, rest)| {
            let (_, settings) = RABBITMQ_KEYS.iter().find(|(known, _)| *known == key)?;
            (key != "overflow" || !rest.starts_with(r#""reject""#)).then_some(*settings)
        })
    }

    /// A history needs a limit on its size, which only a policy that ends the history can take away.
    fn leaves_to_others(&self, name: &str) -> bool {
        name == "keep_bytes" && self.queue.keep_bytes == Some(0) && self.queue.keep_acked.is_none()
    }
}

/// The keys of a compact JSON object, each with the text from its value on. Apply must not depend on a library's parser.
fn top_level_keys(json: &str) -> impl Iterator<Item = (&str, &str)> {
    let (mut depth, mut string_start, mut is_escaped) = (0_i64, None, false);
    json.char_indices().filter_map(move |(index, character)| {
        match (string_start, character) {
            (Some(_), _) if is_escaped => is_escaped = false,
            (Some(_), '\\') => is_escaped = true,
            (Some(start), '"') => {
                string_start = None;
                let rest = json[index + 1..].strip_prefix(':').filter(|_| depth == 1)?;
                return Some((&json[start..index], rest));
            }
            (None, '"') => string_start = Some(index + 1),
            (None, '{') => depth += 1,
            (None, '}') => depth -= 1,
            _ => {}
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_values_are_not_those_of_the_object() {
        let json = r#"{"a":"{\"b\":","c":{"d":1},"e":2}"#;
        assert_eq!(
            Vec::from_iter(top_level_keys(json).map(|(key, _)| key)),
            ["a", "c", "e"]
        );
    }
}
