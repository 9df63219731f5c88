//! The definitions of policies as settings. `docs/policies.md` lists the keys.
//!
//! A key is the name of a queue argument without its `x-`, or the name of a setting in the public API.

use std::cmp::Reverse;

use quorate_node::admin::{JSON_DEPTH_MAX, check_nesting};
use quorate_node::types::QueueType::{self, Classic, Quorum};
use quorate_node::types::{
    ApplyTo, ExchangeSettingsPatch, Given, Pattern, Policies, Policy, PolicyId, PolicyKind, SettingsPatch,
    VhostName, is_rabbitmq_key, parse_max_age,
};
use serde_json::{Value, json};

use self::Key::{Honoured, Limit, Mirroring, Storage};
use crate::arguments::{CONSUMER_TIMEOUT, DEAD_LETTER_STRATEGY, Invalid, Reader, Result};
use crate::declared::{Arguments, parsed};
use crate::exchanges;
use crate::table::field_table;

/// The component of the runtime parameters that are operator policies.
pub const OPERATOR_POLICY: &str = "operator_policy";

/// The state machine reads this key from the definition.
const MAX_AGE: &str = "max-age";

const UNKNOWN: &str = "is not recognised";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Key {
    /// An operator policy may have it too.
    Limit,
    /// Only a regular policy may have it.
    Honoured,
    /// It has no effect here.
    Storage,
    /// It has no effect, and RabbitMQ 4 refuses it.
    Mirroring,
}

/// RabbitMQ's keys, each with those of classic and quorum queues to which RabbitMQ applies no policy that has it.
const KEYS: [(&str, Key, &[QueueType]); 30] = [
    ("max-length", Limit, &[]),
    ("max-length-bytes", Limit, &[]),
    ("message-ttl", Limit, &[]),
    ("expires", Limit, &[]),
    ("overflow", Limit, &[]),
    ("delivery-limit", Limit, &[Classic]),
    ("dead-letter-exchange", Honoured, &[]),
    ("dead-letter-routing-key", Honoured, &[]),
    ("dead-letter-strategy", Honoured, &[Classic]),
    ("consumer-timeout", Honoured, &[]),
    ("alternate-exchange", Honoured, &[]),
    ("consumer-disconnected-timeout", Storage, &[]),
    ("member-placement-tag", Storage, &[]),
    ("queue-mode", Storage, &[Quorum]),
    ("queue-version", Storage, &[]),
    ("queue-leader-locator", Storage, &[]),
    ("queue-master-locator", Storage, &[Quorum]),
    ("max-in-memory-length", Storage, &[Classic]),
    ("max-in-memory-bytes", Storage, &[Classic]),
    ("target-group-size", Storage, &[Classic]),
    ("initial-cluster-size", Storage, &[Classic, Quorum]),
    (MAX_AGE, Limit, &[Classic, Quorum]),
    ("stream-max-segment-size-bytes", Storage, &[Classic, Quorum]),
    ("stream-filter-size-bytes", Storage, &[]),
    ("ha-mode", Mirroring, &[Quorum]),
    ("ha-params", Mirroring, &[Quorum]),
    ("ha-sync-mode", Mirroring, &[Quorum]),
    ("ha-sync-batch-size", Mirroring, &[]),
    ("ha-promote-on-shutdown", Mirroring, &[Quorum]),
    ("ha-promote-on-failure", Mirroring, &[Quorum]),
];

/// Checks a policy, and translates its definition. An empty `apply_to` is `all`.
pub fn parse(
    id: PolicyId,
    pattern: &str,
    apply_to: &str,
    priority: i64,
    definition: &Arguments,
) -> Result<Policy> {
    Pattern::new(pattern).map_err(|problem| Invalid(format!("pattern: {problem}")))?;
    let wanted = apply_to.replace('-', "_");
    let (_, apply_to) = ApplyTo::NAMED
        .into_iter()
        .find(|(name, _)| *name == wanted || wanted.is_empty())
        .ok_or_else(|| {
            Invalid(format!(
                "apply-to '{apply_to}' is none of {}",
                ApplyTo::NAMED.map(|(name, _)| name).join(", ")
            ))
        })?;
    if definition.is_empty() {
        return Err(Invalid(
            "no policy provided: the definition has no key".to_owned(),
        ));
    }
    let known = KEYS.iter().filter(|(key, ..)| definition.contains_key(*key));
    if id.kind == PolicyKind::Operator
        && let Some((key, ..)) = known.clone().find(|(_, class, _)| *class == Honoured)
    {
        return Err(Invalid(format!(
            "an operator policy cannot set {key}; use a regular policy"
        )));
    }
    let is_unsupported_by = |queue_type: &QueueType| known.clone().any(|(.., by)| by.contains(queue_type));
    let (queue, exchange) = settings(&id.vhost, definition)
        .map_err(|Invalid(problem)| Invalid(problem.replacen("arg 'x-", "key '", 1)))?;
    let policy = Policy {
        id,
        pattern: pattern.to_owned(),
        apply_to,
        unsupported_by: [Classic, Quorum].into_iter().filter(is_unsupported_by).collect(),
        priority,
        definition: json!(definition).to_string(),
        queue,
        exchange,
    };
    policy.check()?;
    check_nesting(policy.definition.as_bytes(), JSON_DEPTH_MAX)?;
    Ok(policy)
}

/// A policy as RabbitMQ lists it.
#[must_use]
pub fn json(policy: &Policy) -> Value {
    json!({
        "vhost": policy.id.vhost.as_str(),
        "name": policy.id.name.as_str(),
        "pattern": policy.pattern,
        "apply-to": policy.apply_to.name(),
        "priority": policy.priority,
        "definition": definition(policy),
    })
}

/// The value of the runtime parameter that stands for an operator policy with this definition.
#[must_use]
pub fn parameter_value(policy: &Policy, definition: &Arguments) -> Value {
    json!({
        "pattern": policy.pattern,
        "apply-to": policy.apply_to.name(),
        "priority": policy.priority,
        "definition": definition,
    })
}

/// The keys that apply, as RabbitMQ shows them: of a limit the smaller, and else the operator's.
#[must_use]
pub fn effective_definition(policies: &Policies) -> Arguments {
    let mut merged = keys_in_force(policies, PolicyKind::Regular);
    for (key, value) in keys_in_force(policies, PolicyKind::Operator) {
        let age = |value: &Value| Some(parse_max_age(value.as_str()?)?.0);
        let limit = |value: &Value| value.as_u64().or_else(|| age(value)).unwrap_or(u64::MAX);
        if class(&key) != Some(Limit)
            || merged
                .get(&key)
                .is_none_or(|regular| limit(&value) <= limit(regular))
        {
            merged.insert(key, value);
        }
    }
    merged
}

/// RabbitMQ's keys of the main policy of a kind, and each other key of the highest policy that has it.
fn keys_in_force(policies: &Policies, kind: PolicyKind) -> Arguments {
    let giving = (policies.further.iter())
        .filter(|(policy, settings)| policy.id.kind == kind && !settings.is_empty())
        .map(|(policy, _)| &**policy);
    let mut of_kind = Vec::from_iter(giving.chain(policies.main(kind)));
    of_kind.sort_by_key(|policy| Reverse(policy.rank()));
    let keys = of_kind.into_iter().flat_map(|policy| {
        let is_main = policies.main(kind).is_some_and(|main| main.id == policy.id);
        (definition(policy).into_iter()).filter(move |(key, _)| is_main || !is_rabbitmq_key(key))
    });
    keys.collect()
}

/// Its keys.
#[must_use]
pub fn definition(policy: &Policy) -> Arguments {
    parsed(Some(&policy.definition)).unwrap_or_default()
}

/// Whether a key is RabbitMQ's or the name of a setting, whatever its value.
pub(crate) fn is_known(key: &str) -> bool {
    let definition = Arguments::from_iter([(key.to_owned(), Value::Null)]);
    !settings(&VhostName::default(), &definition).is_err_and(|Invalid(problem)| problem.contains(UNKNOWN))
}

/// Whether RabbitMQ 4.4 accepts a key with this value in a policy of this kind.
pub(crate) fn is_portable(kind: PolicyKind, key: &str, value: &Value) -> bool {
    class(key).is_some_and(|class| class != Mirroring)
        && !is_native_overflow(key, value)
        && (key != MAX_AGE || kind == PolicyKind::Regular)
}

fn class(key: &str) -> Option<Key> {
    KEYS.iter()
        .find(|(known, ..)| *known == key)
        .map(|(_, class, _)| *class)
}

/// The one key that has the same name in both sets.
fn is_native_overflow(key: &str, value: &Value) -> bool {
    key == "overflow" && *value == "reject"
}

fn settings(vhost: &VhostName, definition: &Arguments) -> Result<(SettingsPatch, ExchangeSettingsPatch)> {
    let as_arguments = definition
        .iter()
        .filter(|(key, value)| !is_native_overflow(key, value));
    let table = field_table(
        &as_arguments
            .map(|(key, value)| (format!("x-{key}"), value.clone()))
            .collect(),
    );
    let mut keys = Reader::new(&table);
    keys.choice("x-queue-mode", &[("default", ()), ("lazy", ())])?;
    let strategies = [("at-most-once", None), ("at-least-once", Some(false))];
    let mut queue = SettingsPatch {
        consumer_timeout: keys.span(CONSUMER_TIMEOUT)?.map(Some),
        delayed_retry: keys.delayed_retry()?.map(Some),
        discard_dead_letters: keys.choice(DEAD_LETTER_STRATEGY, &strategies)?.flatten(),
        priority_max: keys.integer("x-max-priority", 0..=255)?,
        ..keys.shared_settings(vhost)?
    };
    let has_max_age = keys.max_age()?.is_some();
    let alternate = keys
        .string("x-alternate-exchange")?
        .filter(|name| !name.is_empty());
    let mut exchange = ExchangeSettingsPatch {
        alternate: alternate
            .map(|name| exchanges::name(vhost, name).map(Some))
            .transpose()?,
        ..ExchangeSettingsPatch::default()
    };
    for (key, value) in definition {
        if keys.read.contains_key(&format!("x-{key}")) || matches!(class(key), Some(Storage | Mirroring)) {
            continue;
        }
        let (name, given) = (key.replace('-', "_"), given(vhost, value));
        if queue.names().chain(exchange.names()).any(|set| set == name) || has_max_age && name == "max_age_ms"
        {
            return Err(Invalid(format!("the key '{key}' sets the same as another key")));
        }
        let invalid = |expected| Invalid(format!("invalid key '{key}': expected {expected}, got {value}"));
        if !(queue.set(&name, &given).map_err(invalid)? | exchange.set(&name, &given).map_err(invalid)?) {
            return Err(Invalid(format!(
                "the key '{key}' {UNKNOWN}; a policy takes RabbitMQ's keys, such as max-length, and the names of settings, \
                 such as backoff_initial_ms, but no plugin's keys"
            )));
        }
    }
    Ok((queue, exchange))
}

pub(crate) fn given<'a>(vhost: &'a VhostName, value: &Value) -> Given<'a> {
    let fields = value.as_object().into_iter().flatten();
    Given {
        vhost,
        text: match value {
            Value::Null | Value::Object(_) => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        },
        fields: fields
            .map(|(name, value)| (name.clone(), given(vhost, value)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_node::types::{Millis, Overflow, PolicyName};

    use super::*;

    fn policy(kind: PolicyKind, definition: &str) -> Result<Policy> {
        let id = PolicyId {
            vhost: VhostName::default(),
            kind,
            name: PolicyName::new("p").unwrap(),
        };
        parse(id, "", "", 0, &serde_json::from_str(definition).unwrap())
    }

    #[test]
    fn a_definition_mixes_the_keys_of_rabbitmq_with_settings() {
        let definition = r#"{"max-length": 3, "max_length": 4, "overflow": "reject", "backoff-initial-ms": "50",
            "group_weights": {"a": 2}, "ha-mode": "all"}"#;
        let policy = policy(PolicyKind::Regular, definition).unwrap();
        let expected = SettingsPatch {
            ready_max: Some(Some(3)),
            length_max: Some(4),
            overflow: Some(Overflow::Reject),
            backoff_initial: Some(Millis(50)),
            group_weights: Some([("a".to_owned(), 2)].into()),
            ..SettingsPatch::default()
        };
        assert_eq!((policy.queue, policy.unsupported_by), (expected, vec![Quorum]));
    }

    #[test]
    fn a_placement_is_for_queues_and_exchanges() {
        let policy = policy(PolicyKind::Regular, r#"{"placement": "orders"}"#).unwrap();
        assert_eq!(policy.queue.placement.as_ref().unwrap().as_str(), "orders");
        assert_eq!(policy.exchange.placement, policy.queue.placement);
    }

    #[test]
    fn the_shorter_age_is_effective() {
        let of = |kind, definition| policy(kind, definition).ok().map(Arc::new);
        let policies = Policies {
            regular: of(PolicyKind::Regular, r#"{"max-age": "90m"}"#),
            operator: of(PolicyKind::Operator, r#"{"max-age": "2h"}"#),
            further: Vec::new(),
        };
        assert_eq!(effective_definition(&policies)["max-age"], "90m");
    }

    #[test]
    fn a_refusal_names_the_key() {
        for (definition, expected) in [
            ("{}", "no key"),
            (
                r#"{"federation-upstream-set": "all"}"#,
                "'federation-upstream-set' is not recognised",
            ),
            (r#"{"max-length": -1}"#, "key 'max-length': expected an integer"),
            (
                r#"{"lease_ms": "soon"}"#,
                "key 'lease_ms': expected a whole number",
            ),
            (r#"{"max-age": "7d"}"#, "key 'max-age': expected a number"),
            (r#"{"max-age": "7D", "max_age_ms": 6}"#, "the same as another"),
            (r#"{"lease_ms": 1}"#, "100 to"),
            (r#"{"auto_delete": true}"#, "only a declare"),
            (r#"{"expires": 5, "idle_ttl_ms": 6}"#, "the same as another"),
            (r#"{"dead-letter-exchange": "x"}"#, "use a regular policy"),
        ] {
            let Invalid(problem) = policy(PolicyKind::Operator, definition).unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[test]
    fn the_state_machine_knows_each_key_of_rabbitmq() {
        assert!(KEYS.iter().all(|(key, ..)| is_rabbitmq_key(key)));
    }
}
