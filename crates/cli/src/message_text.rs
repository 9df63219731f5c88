//! Formats a message as a table row or in full detail.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{MessageDetails, MessageInfo};
use serde_json::{Map, Value};

use crate::body::{escaped, escaped_line};
use crate::table::{Align, indented, pairs, table};
use crate::timestamp::{ago, ahead, at, lease_end_text, rough, timestamp_text};
use crate::values::bytes;

/// One row for each message.
pub(crate) fn list_text(messages: &[MessageDetails], now_ms: u64) -> String {
    let columns = [
        ("MESSAGE", Align::Left),
        ("STATE", Align::Left),
        ("PUBLISHED", Align::Right),
        ("SIZE", Align::Right),
        ("PRIORITY", Align::Right),
        ("ATTEMPTS", Align::Right),
        ("ABOUT", Align::Left),
    ];
    let rows: Vec<_> = messages
        .iter()
        .map(|details| {
            let message = &details.info;
            let age = Duration::from_millis(now_ms.saturating_sub(message.published_at_ms));
            [
                shown_id(details),
                message.state.to_string(),
                format!("{} ago", rough(age)),
                bytes(message.content_bytes),
                message.priority.to_string(),
                message.attempts.to_string(),
                about_text(details, now_ms),
            ]
        })
        .collect();
    table(columns, &rows)
}

/// The shortest id that selects exactly this message.
fn shown_id(details: &MessageDetails) -> String {
    match details.has_copies {
        true => details.info.copy_id(),
        false => details.info.message_id.clone(),
    }
}

/// The ABOUT column: details of the state, the last error, the group and the dedup id.
fn about_text(details: &MessageDetails, now_ms: u64) -> String {
    let message = &details.info;
    let mut parts = Vec::from_iter(details.acked_at_ms.map(|ms| format!("acked {}", ago(ms, now_ms))));
    parts.extend(
        message
            .ready_at_ms
            .map(|at| format!("ready {}", ahead(at, now_ms))),
    );
    parts.extend(
        message
            .lease
            .map(|lease| lease_end_text(lease.since_ms, lease.until_ms)),
    );
    if let Some(dead) = &message.dead {
        parts.push(dead.reason.clone());
        if dead.backlog {
            parts.push("waits for its dead-letter target".to_owned());
        }
    }
    if let Some(origin) = &message.dead_letter {
        parts.push(format!("{} in queue {}", origin.reason, origin.origin_queue));
    }
    parts.extend(
        message
            .last_error
            .as_ref()
            .map(|error| format!("\"{}\"", escaped_line(error))),
    );
    parts.extend(
        message
            .group
            .as_ref()
            .map(|group| format!("group={}", escaped_line(group))),
    );
    parts.extend(
        message
            .dedup_id
            .as_ref()
            .map(|id| format!("dedup-id={}", escaped_line(id))),
    );
    parts.join(", ")
}

/// All fields of a message, one per line, followed by its body.
pub(crate) fn message_text(details: &MessageDetails, now_ms: u64) -> String {
    let message = &details.info;
    let mut lines = vec![
        ("message", shown_id(details)),
        ("queue", message.queue.clone()),
        ("state", state_text(message, now_ms)),
        ("published", at(message.published_at_ms, now_ms)),
    ];
    let mut add = |name, value: Option<String>| lines.extend(value.map(|value| (name, value)));
    let told = |text: &Option<String>| text.as_ref().map(|text| escaped_line(text));
    add("acked", details.acked_at_ms.map(|ms| at(ms, now_ms)));
    add("expires", message.expires_at_ms.map(timestamp_text));
    add("exchange", told(&message.exchange));
    add("routing key", told(&message.routing_key));
    add("priority", Some(message.priority.to_string()));
    add("group", told(&message.group));
    add("dedup id", told(&message.dedup_id));
    add("attempts", Some(message.attempts.to_string()));
    add("leases", Some(message.grants.to_string()));
    add("first error", told(&message.first_error));
    add("last error", told(&message.last_error));
    if let Some(origin) = &message.dead_letter {
        add(
            "came from",
            Some(format!(
                "queue {}, {}",
                origin.origin_queue,
                at(origin.at_ms, now_ms)
            )),
        );
        add(
            "as",
            Some(format!("{} after {} attempts", origin.reason, origin.attempts)),
        );
        add("first error there", told(&origin.first_error));
        add("last error there", told(&origin.last_error));
    }
    add("redrive", message.redrive.map(|redrive| redrive.to_string()));
    add("size", Some(bytes(message.content_bytes)));
    for (name, value) in &message.headers {
        let header = format!("{name}={value}");
        add("header", Some(escaped_line(&header)));
    }
    lines.extend(property_lines(
        details.properties_json.as_deref(),
        &message.headers,
    ));
    for (name, value) in &details.amqp1_properties {
        lines.push(("property", escaped_line(&format!("{name}={value}"))));
    }
    let body = (details.amqp1_text.as_deref().map(str::as_bytes)).or(message.body.as_deref());
    let body = body.map(|body| indented(&escaped(body)));
    pairs(&lines) + &body.unwrap_or_default()
}

/// The headers that the broker has added, such as `x-death`, and the AMQP properties, each as a label and `name=value`.
pub(crate) fn property_lines(
    json: Option<&str>,
    own_headers: &BTreeMap<String, String>,
) -> Vec<(&'static str, String)> {
    let mut properties: Map<String, Value> = json
        .and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default();
    let headers = properties.remove("headers").unwrap_or_default();
    let added = headers
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.contains("-death") || !own_headers.contains_key(*name));
    let pair = |(name, value): (&String, &Value)| match value {
        Value::String(text) => escaped_line(&format!("{name}={text}")),
        other => escaped_line(&format!("{name}={other}")),
    };
    let properties = properties.iter().map(|property| ("property", pair(property)));
    added
        .map(|header| ("header", pair(header)))
        .chain(properties)
        .collect()
}

fn state_text(message: &MessageInfo, now_ms: u64) -> String {
    let state = message.state;
    if let Some(ready_at) = message.ready_at_ms {
        return format!(
            "{state}, ready {} at {}",
            ahead(ready_at, now_ms),
            timestamp_text(ready_at)
        );
    }
    if let Some(lease) = &message.lease {
        let holder = match (lease.session, lease.consumer, lease.node_id) {
            (Some(session), Some(consumer), Some(node)) => {
                format!("by consumer {consumer} of session {session} at node {node}")
            }
            _ => "by a lease request".to_owned(),
        };
        return format!(
            "{state} {} {holder}",
            lease_end_text(lease.since_ms, lease.until_ms)
        );
    }
    match &message.dead {
        Some(dead) if dead.backlog => format!(
            "{state} since {}: {}, waits for its dead-letter target",
            timestamp_text(dead.since_ms),
            dead.reason
        ),
        Some(dead) => format!("{state} since {}: {}", timestamp_text(dead.since_ms), dead.reason),
        None => state.to_string(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_client::{DeadInfo, DeadLetterInfo, LeaseInfo, MessageState};

    use crate::json;

    use super::*;
    use crate::test_views::view;

    pub(crate) fn message(state: MessageState) -> MessageInfo {
        view!(MessageInfo {
            message_id: "17-0".to_owned(),
            queue: "jobs".to_owned(),
            position: 5,
            state,
            published_at_ms: 1_000,
            content_bytes: 12,
        })
    }

    fn every_state() -> Vec<MessageInfo> {
        let delayed = view!(MessageInfo {
            ready_at_ms: Some(121_000),
            dedup_id: Some("order-9".to_owned()),
            ..message(MessageState::Delayed)
        });
        let leased = view!(MessageInfo {
            lease: Some(view!(LeaseInfo {
                session: Some(7),
                consumer: Some(1),
                node_id: Some(3),
                since_ms: 60_000,
                until_ms: 90_000,
                fence: 4,
            })),
            group: Some("tenant-a".to_owned()),
            ..message(MessageState::Leased)
        });
        let dead = view!(MessageInfo {
            attempts: 5,
            last_error: Some("no\nsuch picture".to_owned()),
            dead: Some(view!(DeadInfo {
                reason: "max-deliveries".to_owned(),
                since_ms: 2_000,
                backlog: true,
            })),
            ..message(MessageState::Dead)
        });
        vec![message(MessageState::Ready), delayed, leased, dead]
    }

    #[test]
    fn messages_are_listed_with_what_matters_in_their_state() {
        let expected = "\
MESSAGE  STATE    PUBLISHED  SIZE  PRIORITY  ATTEMPTS  ABOUT
17-0     ready       1m ago  12 B         0         0
17-0     delayed     1m ago  12 B         0         0  ready in 1m, dedup-id=order-9
17-0     leased      1m ago  12 B         0         0  until 1970-01-01T00:01:30.000Z, group=tenant-a
17-0     dead        1m ago  12 B         0         5  max-deliveries, waits for its dead-letter target, \"no\\nsuch picture\"
";
        let messages: Vec<_> = every_state().into_iter().map(MessageDetails::from).collect();
        assert_eq!(list_text(&messages, 61_000), expected);
    }

    #[test]
    fn a_message_is_shown_with_its_past_and_its_body() {
        let message = view!(MessageInfo {
            dead_letter: Some(view!(DeadLetterInfo {
                origin_queue: "jobs".to_owned(),
                reason: "rejected".to_owned(),
                attempts: 2,
                first_error: None,
                last_error: Some("too \x1b[31mred\nheader x=y".to_owned()),
                at_ms: 1_500,
            })),
            body: Some("resize 17.png\nnow".into()),
            headers: [("trace".to_owned(), "a1b2".to_owned())].into(),
            exchange: Some("orders".to_owned()),
            routing_key: Some("eu.paid".to_owned()),
            ..message(MessageState::Ready)
        });
        let expected = "\
message           17-0
queue             jobs
state             ready
published         1970-01-01T00:00:01.000Z, 1s ago
exchange          orders
routing key       eu.paid
priority          0
attempts          0
leases            0
came from         queue jobs, 1970-01-01T00:00:01.500Z, 500ms ago
as                rejected after 2 attempts
last error there  too \\u{1b}[31mred\\nheader x=y
size              12 B
header            trace=a1b2
  resize 17.png
  now
";
        assert_eq!(message_text(&message.into(), 2_000), expected);
    }

    #[test]
    fn a_state_says_who_and_until_when() {
        let states: Vec<_> = every_state()
            .iter()
            .map(|message| state_text(message, 61_000))
            .collect();
        let expected = [
            "ready",
            "delayed, ready in 1m at 1970-01-01T00:02:01.000Z",
            "leased until 1970-01-01T00:01:30.000Z by consumer 1 of session 7 at node 3",
            "dead since 1970-01-01T00:00:02.000Z: max-deliveries, waits for its dead-letter target",
        ];
        assert_eq!(states, expected);
    }

    #[test]
    fn a_message_in_json_has_content_if_it_was_asked_for() {
        let [ready, .., dead] = &every_state()[..] else {
            unreachable!("there are four")
        };
        let json =
            |message: MessageInfo| serde_json::json!(json::Message::from(&MessageDetails::from(message)));
        let value = json(dead.clone());
        assert_eq!(
            (&value["state"], &value["dead"]["backlog"]),
            (&"dead".into(), &true.into())
        );
        assert!(
            value.get("body").is_none() && value.get("headers").is_none(),
            "{value}"
        );
        let full = view!(MessageInfo {
            body: Some(b"\xff".as_slice().into()),
            ..ready.clone()
        });
        assert_eq!(json(full)["body_base64"], "/w==");
    }
}
