//! Converts trace requests and message events.

use quorate_node::BrokerError;
use quorate_node::journal::{TraceOf, Traced};
use quorate_node::types::{Change, Event, LeasedBy, MessageState, QueueName, WallOffset};
use quorate_proto::v1;
use quorate_rabbitmq::message::has_field;

use super::browse::message_or_copy;
use super::dead_reason;
use crate::error::invalid;

pub(crate) fn trace_of(request: v1::TraceRequest) -> Result<TraceOf, BrokerError> {
    use v1::trace_request::Message as Wire;
    match request.message {
        Some(Wire::MessageId(id)) => Ok(TraceOf::Message(message_or_copy(&id)?.0)),
        Some(Wire::DedupId(id)) if !id.is_empty() => Ok(TraceOf::DedupId(id)),
        Some(Wire::Header(v1::Header { name, value })) if !name.is_empty() => {
            Ok(TraceOf::Content(Box::new(move |content| {
                has_field(content, Some(&name), &value)
            })))
        }
        // A value can contain `=` itself, as base64 does.
        Some(Wire::Text(text)) if !text.is_empty() => Ok(TraceOf::Content(Box::new(move |content| {
            let has_pair = |(name, value): (&str, &str)| has_field(content, Some(name.trim()), value.trim());
            has_field(content, None, &text) || text.split_once('=').is_some_and(has_pair)
        }))),
        _ => Err(invalid(
            "message",
            "must be named by its message id, its dedup id, or a header",
        )),
    }
}

pub(crate) fn traced(traced: Traced, offset: WallOffset) -> v1::TraceEvent {
    let Event {
        message,
        queue_name,
        change,
        ..
    } = traced.event;
    v1::TraceEvent {
        message_id: message.to_string(),
        log_index: traced.index,
        ordinal: traced.ordinal,
        at_ms: offset.show(traced.at),
        queue: queue_name.to_string(),
        consumer_name: traced.consumer_name,
        ..described(change, offset)
    }
}

/// The fields that belong to a change.
fn described(change: Change, offset: WallOffset) -> v1::TraceEvent {
    let named = v1::TraceEvent {
        change: change.name().to_owned(),
        ..v1::TraceEvent::default()
    };
    match change {
        Change::Published {
            exchange,
            delayed_until,
            dedup_id,
        } => v1::TraceEvent {
            exchange: exchange.map_or_else(String::new, |exchange| exchange.to_string()),
            until_ms: offset.show(delayed_until),
            dedup_id,
            ..named
        },
        Change::Unroutable {
            routing_key,
            dedup_id,
        } => v1::TraceEvent {
            reason: format!("no queue for the routing key {routing_key:?}"),
            exchange: named.queue.clone(),
            queue: String::new(),
            dedup_id,
            ..named
        },
        Change::Arrived { from, removal } => v1::TraceEvent {
            reason: MessageState::Gone(removal).as_str().to_owned(),
            queues: vec![from.to_string()],
            ..named
        },
        Change::Duplicate { refused } => v1::TraceEvent {
            reason: format!("the publish of {refused} was not taken"),
            ..named
        },
        Change::Leased {
            grant,
            attempt,
            holder,
            until,
            waited,
        } => v1::TraceEvent {
            attempt,
            fence: grant,
            until_ms: offset.show(until),
            took_ms: waited.map(|waited| waited.0),
            ..held_by(holder, named)
        },
        Change::Extended { until } => v1::TraceEvent {
            until_ms: offset.show(until),
            ..named
        },
        Change::Returned {
            error, until: ready, ..
        } => v1::TraceEvent {
            error,
            until_ms: offset.show(ready),
            ..named
        },
        Change::Rescheduled { until: ready } => v1::TraceEvent {
            until_ms: offset.show(ready),
            ..named
        },
        Change::Died { reason, error } => v1::TraceEvent {
            reason: dead_reason(reason),
            error,
            ..named
        },
        Change::Replaced { successor } => v1::TraceEvent {
            reason: format!("by {successor}"),
            successor: successor.to_string(),
            ..named
        },
        Change::Cancel { dedup_id } => v1::TraceEvent { dedup_id, ..named },
        Change::Due | Change::Redriven | Change::RedriveUndone => named,
        Change::Left {
            reason,
            error,
            to,
            held,
            ..
        } => v1::TraceEvent {
            reason: reason.map_or_else(String::new, dead_reason),
            error,
            queues: to.iter().map(QueueName::to_string).collect(),
            took_ms: held.map(|held| held.0),
            ..named
        },
    }
}

fn held_by(holder: LeasedBy, event: v1::TraceEvent) -> v1::TraceEvent {
    match holder {
        LeasedBy::Puller(client) => v1::TraceEvent {
            client: client.map_or(0, |client| client.0),
            ..event
        },
        LeasedBy::Consumer {
            session,
            consumer,
            node,
        } => v1::TraceEvent {
            session: session.0,
            consumer: consumer.0,
            node_id: node.0,
            ..event
        },
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::types::{
        ConsumerId, DeadReason, MessageId, Millis, NodeId, RemovalReason, SessionId, Timestamp,
    };

    use super::*;

    #[test]
    fn a_lease_says_who_holds_it_and_until_when() {
        let event = described(
            Change::Leased {
                grant: 9,
                attempt: 2,
                holder: LeasedBy::Consumer {
                    session: SessionId(3),
                    consumer: ConsumerId(1),
                    node: NodeId(4),
                },
                until: Timestamp(500),
                waited: Some(Millis(0)),
            },
            WallOffset(100),
        );
        assert_eq!(
            (event.change.as_str(), event.attempt, event.fence),
            ("leased", 2, 9)
        );
        assert_eq!((event.session, event.consumer, event.node_id), (3, 1, 4));
        assert_eq!((event.until_ms, event.took_ms), (600, Some(0)));
    }

    #[test]
    fn a_dead_letter_says_why_it_left_and_where_to() {
        let to = QueueName::new("dead").unwrap();
        let event = described(
            Change::Left {
                removal: RemovalReason::DeadLettered,
                reason: Some(DeadReason::DeliveriesMax),
                error: "no disk".to_owned(),
                to: vec![to],
                held: None,
            },
            WallOffset(0),
        );
        assert_eq!(
            (&*event.change, &*event.reason, &*event.error),
            ("dead-lettered", "max-deliveries", "no disk")
        );
        assert_eq!(event.queues, ["dead"]);
    }

    #[test]
    fn what_names_no_message_is_refused() {
        use v1::trace_request::Message as Wire;
        let ask = |message| trace_of(v1::TraceRequest { message });
        for malformed in [
            None,
            Some(Wire::MessageId("x".to_owned())),
            Some(Wire::DedupId(String::new())),
            Some(Wire::Header(v1::Header::default())),
        ] {
            let refused = ask(malformed.clone());
            assert!(
                matches!(refused, Err(BrokerError::Invalid { .. })),
                "{malformed:?}"
            );
        }
        let id = MessageId { index: 17, number: 2 };
        let asked = ask(Some(Wire::MessageId("17-2".to_owned())));
        assert!(matches!(asked, Ok(TraceOf::Message(asked)) if asked == id));
    }
}
