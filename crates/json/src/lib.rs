//! The JSON that scripts rely on, from the command line and from the HTTP API.
//!
//! Fields are added, never renamed. Durations are whole milliseconds and named `…_ms`. A node id is text, because it has
//! more digits than many readers of JSON keep. A body is `body` if it is UTF-8, and `body_base64` if not.
//!
//! | file | what it is |
//! | --- | --- |
//! | `lib` | queues, exchanges, messages and their traces |
//! | `messages` | deliveries, and the results of publishes and settlements |
//! | `cluster` | the status of the nodes |
//! | `connections` | connections, channels and consumers |
//! | `policies` | policies, and the sources of settings |
//! | `access` | users, permissions, tokens and quotas |

use std::time::Duration;

use quorate_client::{
    Binding, Commit, Destination, Error, ExchangeDetails, ExchangeInfo, ExchangeKind, Explanation,
    ImportReport, LeaseInfo, MessageInfo, OperateResult, QUEUE_SETTINGS, QueueDetails, QueueInfo, Reason,
    Route, SettingValue, SettingValues, Trace, TraceEvent,
};
use serde_json::{Map, Value, json};

mod access;
mod cluster;
mod connections;
pub mod messages;
mod policies;

pub use access::{permissions, quota, quota_owner, token, topic_permissions, user};
pub use cluster::{Answers, cluster_status, leader, machine_version, member_id, node};
pub use connections::{connections, consumers};
pub use messages::{delivery, published, settlement};
pub use policies::{overridden, policy, with_policies};

/// A value on one line.
pub fn text(value: &Value) -> String {
    escape_controls(value.to_string())
}

/// Makes JSON text safe for a terminal. JSON itself escapes only the control characters below U+0020.
pub fn escape_controls(text: String) -> String {
    let is_unescaped = |character: char| character >= ' ' && character.is_control();
    if !text.contains(is_unescaped) {
        return text;
    }
    let escape = |character: char| match is_unescaped(character) {
        true => format!("\\u{:04x}", u32::from(character)),
        false => character.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Adds where a change stands in the log.
pub fn with_commit(value: Value, commit: &Commit) -> Value {
    at_position(value, commit.log_index, commit.term, commit.cluster_time_ms)
}

/// [`with_commit`] from its parts.
pub fn at_position(mut value: Value, log_index: u64, term: u64, cluster_time_ms: u64) -> Value {
    value["log_index"] = log_index.into();
    value["term"] = term.into();
    value["cluster_time_ms"] = cluster_time_ms.into();
    value
}

/// Adds why a part was refused, or that its fate is not known.
pub fn with_error(mut value: Value, error: &Error) -> Value {
    value["result"] = if error.may_have_applied() {
        "unknown"
    } else {
        "refused"
    }
    .into();
    value["reason"] = error.reason().map(Reason::as_str).into();
    value["message"] = error.to_string().into();
    value
}

/// A queue with its counts and the settings that [`QueueInfo`] has.
pub fn queue(queue: &QueueInfo) -> Value {
    queue_with_settings(queue, &queue.settings.clone().into())
}

/// A queue with its counts and all its settings.
pub fn queue_with_settings(queue: &QueueInfo, settings: &SettingValues) -> Value {
    let counts = &queue.counts;
    json!({
        "name": queue.name,
        "id": queue.id,
        "paused": queue.paused,
        "oldest_ready_published_at_ms": queue.oldest_ready_published_at_ms,
        "oldest_leased_published_at_ms": queue.oldest_leased_published_at_ms,
        "active_consumer": queue.active_consumer,
        "settings": queue_settings(settings),
        "counts": {
            "ready": counts.ready,
            "delayed": counts.delayed,
            "leased": counts.leased,
            "dead": counts.dead,
            "dead_letter_backlog": counts.dead_letter_backlog,
            "bytes": counts.bytes,
            "groups": counts.groups,
            "consumers": counts.consumers,
            "published": counts.published,
            "acked": counts.acked,
            "expired": counts.expired,
            "dead_lettered": counts.dead_lettered,
            "dropped": counts.dropped,
            "deleted": counts.deleted,
            "moved": counts.moved,
            "redelivered": counts.redelivered,
            "duplicates": counts.duplicates,
        },
    })
}

/// A [`queue`], its policies, and what AMQP has declared of it.
pub fn queue_details(details: &QueueDetails) -> Value {
    let mut value = queue_with_settings(&details.info, &details.settings);
    value["exclusive"] = details.exclusive.into();
    value["auto_delete"] = details.auto_delete.into();
    value["transient"] = details.transient.into();
    value["arguments"] = json!(details.arguments);
    value["declared_settings"] = queue_settings(&details.declared_settings);
    with_policies(value, &details.policies)
}

/// Leaves out an added setting that is not known, because `null` would say that there is no limit.
fn queue_settings(settings: &SettingValues) -> Value {
    let mut fields = given_settings(settings);
    for setting in QUEUE_SETTINGS.iter().filter(|setting| !setting.is_added()) {
        fields.entry(setting.name).or_insert(Value::Null);
    }
    fields.into()
}

/// The settings that have a value.
pub fn given_settings(settings: &SettingValues) -> Map<String, Value> {
    let fields = QUEUE_SETTINGS.iter().filter_map(|setting| {
        let value = match settings.get(setting)? {
            SettingValue::Duration(span) => json!(millis(span)),
            SettingValue::Number(number) => json!(number),
            SettingValue::Limit(limit) => json!(limit),
            SettingValue::Text(text) => json!(text),
            SettingValue::Overflow(overflow) => json!(overflow.as_str()),
            SettingValue::Weights(weights) => json!(weights),
            SettingValue::Flag(is_on) => json!(is_on),
            _ => return None,
        };
        Some((setting.name.to_owned(), value))
    });
    fields.collect()
}

/// Why a queue delivers nothing.
pub fn explanation(explanation: &Explanation) -> Value {
    json!({
        "queue": queue(&explanation.queue),
        "obstacles": explanation.obstacles.iter().map(|obstacle| json!({
            "kind": obstacle.kind,
            "message": obstacle.message,
            "messages": obstacle.messages,
            "until_ms": obstacle.until_ms,
        })).collect::<Vec<_>>(),
        "read_index": explanation.read_index,
    })
}

/// An exchange with its bindings.
pub fn exchange(exchange: &ExchangeInfo) -> Value {
    let settings = &exchange.settings;
    json!({
        "name": exchange.name,
        "kind": exchange.kind.map(ExchangeKind::as_str),
        "settings": {
            "alternate_exchange": settings.alternate_exchange,
            "dedup_window_ms": settings.dedup_window.map(millis),
            "dedup_max_ids": settings.dedup_max_ids,
        },
        "received": exchange.received,
        "unroutable": exchange.unroutable,
        "duplicates": exchange.duplicates,
        "bindings": exchange.bindings.iter().map(binding).collect::<Vec<_>>(),
    })
}

/// An [`exchange`] and its policy.
pub fn exchange_details(details: &ExchangeDetails) -> Value {
    with_policies(exchange(&details.info), &details.policies)
}

/// Where an exchange would route a message.
pub fn route(route: &Route) -> Value {
    json!({ "queues": route.queues, "exchanges": route.exchanges })
}

/// The result of an import of definitions, with the counts under the file's keys.
pub fn import_report(report: &ImportReport, dry_run: bool) -> Value {
    let mut value = json!({ "dry_run": dry_run, "notes": report.notes });
    for it in &report.counts {
        value[&it.kind] = json!({ "created": it.created, "updated": it.updated, "unchanged": it.unchanged, "skipped": it.skipped });
    }
    value
}

/// One binding.
pub fn binding(binding: &Binding) -> Value {
    let (destination, name) = match &binding.destination {
        Destination::Queue(name) => ("queue", name),
        Destination::Exchange(name) => ("exchange", name),
    };
    json!({
        "source": binding.source,
        "destination": destination,
        "name": name,
        "routing_key": binding.routing_key,
        "headers": binding.headers.as_ref().map(|headers| json!({
            "any": headers.any,
            "headers": headers.headers,
            "present": headers.present,
        })),
    })
}

/// A message in a queue, with its content if that was asked for.
pub fn message(message: &MessageInfo) -> Value {
    let mut value = json!({
        "message_id": message.message_id,
        "queue": message.queue,
        "position": message.position,
        "state": message.state.as_str(),
        "ready_at_ms": message.ready_at_ms,
        "lease": message.lease.as_ref().map(lease),
        "priority": message.priority,
        "group": message.group,
        "dedup_id": message.dedup_id,
        "attempts": message.attempts,
        "grants": message.grants,
        "published_at_ms": message.published_at_ms,
        "expires_at_ms": message.expires_at_ms,
        "content_bytes": message.content_bytes,
        "first_error": message.first_error,
        "last_error": message.last_error,
        "dead": message.dead.as_ref().map(|dead| json!({
            "reason": dead.reason,
            "since_ms": dead.since_ms,
            "backlog": dead.backlog,
        })),
        "dead_letter": message.dead_letter.as_ref().map(messages::DeadLetter::from),
        "redrive": message.redrive,
    });
    if let Some(content) = &message.body {
        value["headers"] = json!(message.headers);
        value["exchange"] = json!(message.exchange);
        value["routing_key"] = json!(message.routing_key);
        let (field, body) = body_field(content);
        value[field] = body;
    }
    value
}

fn lease(lease: &LeaseInfo) -> Value {
    json!({
        "session": lease.session.map(id),
        "consumer": lease.consumer,
        "node_id": lease.node_id.map(id),
        "since_ms": lease.since_ms,
        "until_ms": lease.until_ms,
        "fence": lease.fence,
    })
}

/// What the journals tell; how far they reach stands beside it.
pub fn trace(trace: &Trace) -> Value {
    json!({
        "events": trace.events.iter().map(trace_event).collect::<Vec<_>>(),
        "gaps": trace.gaps.iter().map(|gap| json!({ "from": gap.from, "to": gap.to })).collect::<Vec<_>>(),
        "nodes": trace.nodes.iter().map(|node| json!({
            "address": node.address,
            "node_id": id(node.node_id),
            "begins_at_index": node.begins_at_index,
            "begins_at_ms": node.begins_at_ms,
            "read_index": node.read_index,
        })).collect::<Vec<_>>(),
        "truncated": trace.truncated,
        "failed": failed_nodes(&trace.failed),
    })
}

fn failed_nodes(failed: &[(String, Error)]) -> Value {
    let nodes = failed.iter();
    nodes
        .map(|(address, error)| json!({ "address": address, "error": error.to_string() }))
        .collect()
}

fn trace_event(event: &TraceEvent) -> Value {
    json!({
        "message_id": event.message_id,
        "log_index": event.log_index,
        "ordinal": event.ordinal,
        "at_ms": event.at_ms,
        "queue": event.queue,
        "change": event.change,
        "attempt": event.attempt,
        "fence": event.fence,
        "session": event.session.map(id),
        "consumer": event.consumer,
        "consumer_name": event.consumer_name,
        "node_id": event.node_id.map(id),
        "client": event.client.map(id),
        "took_ms": event.took_ms,
        "reason": event.reason,
        "error": event.error,
        "queues": event.queues,
        "until_ms": event.until_ms,
        "exchange": event.exchange,
        "dedup_id": event.dedup_id,
    })
}

/// The id of a node, a session or a client: a random number, with more digits
/// than many readers of JSON keep.
fn id(id: u64) -> String {
    id.to_string()
}

/// JSON text that a node has sent; `null` if it cannot be parsed.
fn embedded(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

/// A duration as JSON has it.
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// What came of an operation on one message. `done` is the word for success, such as `moved`.
pub fn operated(result: &OperateResult, done: &str) -> Value {
    let value = json!({ "message_id": result.message_id, "result": done });
    match &result.result {
        Ok(()) => value,
        Err(error) => with_error(value, error),
    }
}

fn body_field(body: &[u8]) -> (&'static str, Value) {
    match body.into() {
        messages::Body::Text(text) => ("body", text.into()),
        messages::Body::Base64(text) => ("body_base64", text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_text_or_base64() {
        assert_eq!(body_field(b"x"), ("body", "x".into()));
        assert_eq!(body_field(b"\xff"), ("body_base64", "/w==".into()));
    }
}
