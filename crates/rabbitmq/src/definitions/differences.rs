//! The behaviours of imported queues that differ from those in the RabbitMQ that wrote the file, and can cost or hold up a message.
//!
//! Released programs rely on them, so an import names them and does not change them. Only one policy of each kind applies to a queue,
//! so a remedy is a policy only where it displaces no other.

use std::collections::BTreeSet;

use quorate_node::types::{PolicyKind, VhostName};
use serde_json::Value;

use super::format::{File, Queue};
use super::plan::Planner;
use crate::policy;

/// RabbitMQ's default delivery limit.
const REDELIVERIES: u64 = 20;
/// A note has a command for each vhost, up to this many.
const VHOSTS_MAX: usize = 10;

const HEADERS: &str = "the headers x-dedup-id, x-group and x-delay drop, hold back and delay messages on every queue; \
                       rename them if they mean something else";
const CONSUMER_TIMEOUT: &str = "a consumer that hangs keeps its messages unless its queue has a consumer timeout; \
                                `quorate serve --amqp-consumer-timeout 30m` gives RabbitMQ's default";
const DELIVERY_LIMIT: &str = "a quorum queue without a delivery limit redelivers a message for ever";
const LIMIT_BY_UPDATE: &str = "`quorate queue update QUEUE --vhost VHOST --max-deliveries 21` gives such a queue RabbitMQ's default, \
                               and keeps its policies";
const NACKS: &str = "basic.nack and a consumer timeout count towards a delivery limit; \
                     raise the limit of a queue whose consumers nack messages that have not failed";
const PRIORITIES: &str = "a quorum queue has two priorities, unless it is declared with x-max-priority";

/// None for a file that RabbitMQ has not written.
pub(super) fn notes(file: &File, planner: &Planner) -> Vec<String> {
    let Some(version) = version(file).filter(|_| !file.is_own() && !file.queues.is_empty()) else {
        return Vec::new();
    };
    let has_quorum = file.queues.iter().any(is_quorum);
    let delivery_limit = format!("{DELIVERY_LIMIT}; {}", delivery_limit_remedy(file, planner));
    let notes = [
        (HEADERS, true),
        (CONSUMER_TIMEOUT, version < (4, 3) || has_quorum),
        (delivery_limit.as_str(), version >= (4, 0) && has_quorum),
        (NACKS, version >= (4, 3) && has_quorum),
        (PRIORITIES, version >= (4, 3) && has_quorum),
    ];
    let (major, minor) = version;
    let applying = notes.into_iter().filter(|(_, applies)| *applies);
    Vec::from_iter(applying.map(|(note, _)| format!("unlike in RabbitMQ {major}.{minor}, {note}")))
}

/// An operator policy also covers later queues. But it would displace another operator policy, and lower a higher limit.
fn delivery_limit_remedy(file: &File, planner: &Planner) -> String {
    let quorum = || file.queues.iter().filter(|queue| is_quorum(queue));
    let vhosts: BTreeSet<VhostName> = quorum()
        .filter_map(|queue| planner.existing_vhost(queue.vhost.as_deref()).ok())
        .collect();
    let is_higher = |limit: &Value| limit.as_u64().is_none_or(|limit| limit > REDELIVERIES);
    let mut policies = (planner.topology.policies.values()).filter(|it| vhosts.contains(&it.id.vhost));
    let mut queues = (planner.topology.queues.iter())
        .filter(|(name, _)| vhosts.iter().any(|it| it.as_str() == name.vhost()));
    let would_change_others = policies.any(|it| {
        let definition = policy::definition(it);
        let mut limits = ["delivery-limit", "max_deliveries"]
            .into_iter()
            .filter_map(|key| definition.get(key));
        it.id.kind == PolicyKind::Operator || limits.any(is_higher)
    }) || quorum()
        .any(|it| it.arguments.get("x-delivery-limit").is_some_and(is_higher))
        || queues.any(|(_, settings)| u64::from(settings.deliveries_max) > REDELIVERIES + 1);
    if would_change_others || !(1..=VHOSTS_MAX).contains(&vhosts.len()) {
        return LIMIT_BY_UPDATE.to_owned();
    }
    let command = |vhost: &VhostName| {
        let vhost = vhost.as_str().replace('\'', r"'\''");
        format!(
            "`quorate policy set delivery-limit '.*' delivery-limit={REDELIVERIES} --operator --vhost='{vhost}'`"
        )
    };
    let commands = Vec::from_iter(vhosts.iter().map(command)).join(" and ");
    format!("an operator policy gives RabbitMQ's default, and keeps the regular policies: {commands}")
}

fn version(file: &File) -> Option<(u32, u32)> {
    let mut parts = file.others.get("rabbit_version")?.as_str()?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

fn is_quorum(queue: &Queue) -> bool {
    let declared = queue.arguments.get("x-queue-type").and_then(Value::as_str);
    declared.or(queue.kind.as_deref()) == Some("quorum")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(fields: &str, kind: &str) -> usize {
        let json = format!(r#"{{{fields} "queues": [{{"name": "jobs", "type": "{kind}"}}]}}"#);
        notes(&File::parse(&json).unwrap(), &Planner::default()).len()
    }

    #[test]
    fn a_remedy_displaces_no_policy_and_lowers_no_limit() {
        let remedy = |is_operator: bool, definition: &str, arguments: &str| {
            let json = format!(
                r#"{{"queues": [{{"name": "jobs", "type": "quorum", "arguments": {{{arguments}}}}}],
                    "policies": [{{"name": "p", "pattern": ".*", "definition": {{{definition}}}}}]}}"#
            );
            let (mut file, mut planner) = (File::parse(&json).unwrap(), Planner::default());
            planner.topology.vhosts.entry(VhostName::default()).or_default();
            file.policies[0].operator = is_operator;
            assert!(planner.policy(&file.policies[0]).is_ok());
            delivery_limit_remedy(&file, &planner)
        };
        let length = r#""max-length": 5"#;
        assert!(remedy(false, length, "").ends_with("delivery-limit=20 --operator --vhost='/'`"));
        assert_eq!(remedy(true, length, ""), LIMIT_BY_UPDATE);
        assert_eq!(remedy(false, r#""delivery-limit": 50"#, ""), LIMIT_BY_UPDATE);
        assert_eq!(
            remedy(false, length, r#""x-delivery-limit": -1"#),
            LIMIT_BY_UPDATE
        );
    }

    #[test]
    fn the_notes_follow_the_version_and_the_queue_types() {
        for (version, of_classic, of_quorum) in
            [("3.10.8", 2, 2), ("4.2.5", 2, 3), ("4.10.0", 1, 5), ("x", 0, 0)]
        {
            let fields = format!(r#""rabbit_version": "{version}","#);
            assert_eq!(
                [count(&fields, "classic"), count(&fields, "quorum")],
                [of_classic, of_quorum]
            );
        }
        assert_eq!(
            count(
                r#""rabbit_version": "4.2.0", "product_name": "Quorate","#,
                "quorum"
            ),
            0
        );
    }
}
