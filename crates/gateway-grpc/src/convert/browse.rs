//! Converts browse requests, message details and operations on individual messages.

use quorate_node::BrokerError;
use quorate_node::broker::{Browse, BrowsedMessage, CopyId, ErrorPattern};
use quorate_node::types::{
    DeadReason, Filter, LeaseView, LeasedBy, MessageId, MessageState, Millis, Operation, QueueName,
    RemovalReason, Selector, Timestamp, VhostName, WallOffset,
};
use quorate_proto::v1;
use quorate_proto::v1::operate_messages_request::Operation as WireOperation;
use quorate_rabbitmq::amqp1;
use quorate_rabbitmq::message::json_of_browsed;

use super::{at, dead_letter, dead_reason, log_index, named, optional, page_size, queue_name, state};
use crate::error::invalid;

pub(crate) fn browse(
    vhost: &VhostName,
    request: v1::BrowseRequest,
    offset: WallOffset,
) -> Result<Browse, BrokerError> {
    let mut wanted = request.filter.unwrap_or_default();
    Ok(Browse {
        queue: queue_name(vhost, &request.queue)?,
        headers: std::mem::take(&mut wanted.headers),
        filter: filter(vhost, wanted, offset)?,
        from: request.from,
        count_max: page_size(request.page_size)?,
        with_content: request.with_content,
        local: request.local,
        skip_unavailable: request.skip_unavailable,
    })
}

/// Converts a filter without its headers, which the state machine does not match.
pub(crate) fn filter(
    vhost: &VhostName,
    wanted: v1::MessageFilter,
    offset: WallOffset,
) -> Result<Filter, BrokerError> {
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    let dead_lettered = i32::from(v1::MessageState::DeadLettered);
    let states = wanted
        .states
        .iter()
        .copied()
        .filter(|state| *state != dead_lettered)
        .map(held_state);
    let (mut messages, mut copies) = (Vec::new(), Vec::new());
    for id in &wanted.message_ids {
        match message_or_copy(id)? {
            (message, None) => messages.push(message),
            (message, Some(position)) => copies.push(CopyId { message, position }),
        }
    }
    let origin = wanted
        .origin_queue
        .map(|name| named("origin_queue", &name, |name| QueueName::in_vhost(vhost, name)));
    Ok(Filter {
        states: states.collect::<Result<_, _>>()?,
        published_before: at("published_before_ms", wanted.published_before_ms, offset)?,
        published_from: at("published_from_ms", wanted.published_from_ms, offset)?,
        group: text(wanted.group),
        dedup_id: text(wanted.dedup_id),
        reason: optional(&wanted.reason, parse_dead_reason)?,
        origin: origin.transpose()?,
        error: wanted.error.as_deref().map(ErrorPattern::of),
        messages,
        copies,
        redrive: log_index(wanted.redrive),
        dead_letters_only: wanted.states.contains(&dead_lettered),
        entered_before: None,
    })
}

/// A state in which a queue can hold a message.
fn held_state(state: i32) -> Result<MessageState, BrokerError> {
    match v1::MessageState::try_from(state) {
        Ok(v1::MessageState::Ready) => Ok(MessageState::Ready),
        Ok(v1::MessageState::Delayed) => Ok(MessageState::Delayed),
        Ok(v1::MessageState::Leased) => Ok(MessageState::Leased),
        Ok(v1::MessageState::Dead) => Ok(MessageState::Dead),
        Ok(v1::MessageState::Acked) => Ok(MessageState::Gone(RemovalReason::Acked)),
        _ => Err(invalid(
            "states",
            "a message in a queue is ready, delayed, leased or dead, and one in a history is acked",
        )),
    }
}

fn parse_dead_reason(text: &str) -> Result<DeadReason, BrokerError> {
    let spelled = DeadReason::ALL.into_iter().find(|reason| reason.name() == text);
    spelled.ok_or_else(|| {
        let known = DeadReason::ALL.map(DeadReason::name).join(", ");
        invalid("reason", format!("must be one of {known}"))
    })
}

/// Parses a message id, and the position that follows it in a copy id.
pub(super) fn message_or_copy(text: &str) -> Result<(MessageId, Option<u64>), BrokerError> {
    let (id, position) = text.split_once('@').unzip();
    let (id, position) = (id.unwrap_or(text).parse(), position.map(str::parse).transpose());
    Ok((
        id.map_err(|error| invalid("message_id", format!("{error}")))?,
        position.map_err(|_| invalid("message_id", "a position must follow the @, as in 17-0@5"))?,
    ))
}

pub(crate) fn selectors(messages: Vec<v1::MessageSelector>) -> Result<Vec<Selector>, BrokerError> {
    messages
        .into_iter()
        .map(|message| selector(Some(message)))
        .collect()
}

pub(crate) fn selector(message: Option<v1::MessageSelector>) -> Result<Selector, BrokerError> {
    use v1::message_selector::Selector as Wire;
    match message.and_then(|message| message.selector) {
        Some(Wire::MessageId(id)) => Ok(match message_or_copy(&id)? {
            (message, None) => Selector::Message(message),
            (message, Some(position)) => Selector::Copy(CopyId { message, position }),
        }),
        Some(Wire::DedupId(id)) if !id.is_empty() => Ok(Selector::DedupId(id)),
        Some(Wire::DedupId(_)) | None => Err(invalid(
            "message",
            "must be named by its message id or its dedup id",
        )),
    }
}

pub(crate) fn operation(
    vhost: &VhostName,
    operation: Option<WireOperation>,
) -> Result<Operation, BrokerError> {
    match operation.ok_or_else(|| invalid("operation", "is missing"))? {
        WireOperation::Delete(_) => Ok(Operation::Delete),
        WireOperation::Move(to) => Ok(Operation::Move {
            to: target_queue(vhost, &to.to)?,
        }),
        WireOperation::Reschedule(to) => Ok(Operation::Reschedule {
            delay: Millis(to.delay_ms),
            deliver_at: Timestamp(to.deliver_at_ms),
        }),
        WireOperation::Redrive(to) => Ok(Operation::Redrive {
            to: optional(&to.to, |name| target_queue(vhost, name))?,
            continues: log_index(to.continues),
        }),
    }
}

/// Where messages are to go.
pub(crate) fn target_queue(vhost: &VhostName, name: &str) -> Result<QueueName, BrokerError> {
    named("to", name, |name| QueueName::in_vhost(vhost, name))
}

pub(crate) fn message_info(browsed: BrowsedMessage, offset: WallOffset) -> v1::MessageInfo {
    let properties_json = json_of_browsed(&browsed);
    let BrowsedMessage {
        view,
        content,
        has_copies,
        acked_at,
        ..
    } = browsed;
    let content = content.unwrap_or_default();
    let (reason, since) = view.dead.unzip();
    v1::MessageInfo {
        message_id: view.id.to_string(),
        queue: view.queue.to_string(),
        position: view.position,
        state: state(view.state).into(),
        ready_at_ms: offset.show(view.ready_at),
        lease: view.lease.map(|lease| lease_info(lease, offset)),
        priority: view.priority.into(),
        group: view.group,
        dedup_id: view.dedup_id,
        attempts: view.failures,
        grants: view.grants,
        published_at_ms: offset.show(view.published_at),
        expires_at_ms: offset.show(view.expires_at),
        content_bytes: view.content_bytes.into(),
        first_error: view.first_error,
        last_error: view.last_error,
        dead_reason: reason.map_or_else(String::new, dead_reason),
        dead_since_ms: offset.show(since),
        dead_letter_backlog: view.backlog,
        dead_letter: view.dead_letter.map(|dead| dead_letter(dead, offset)),
        redrive: view.redrive.unwrap_or_default(),
        amqp1_properties: amqp1::own_properties(&content),
        amqp1_text: amqp1::body_text(&content),
        body: content.body,
        headers: content.headers.into(),
        exchange: content.exchange,
        routing_key: content.routing_key,
        properties_json,
        has_copies,
        acked_at_ms: offset.show(acked_at),
    }
}

fn lease_info(lease: LeaseView, offset: WallOffset) -> v1::LeaseInfo {
    let (session, consumer, node_id) = match lease.holder {
        LeasedBy::Puller(_) => (0, 0, 0),
        LeasedBy::Consumer {
            session,
            consumer,
            node,
        } => (session.0, consumer.0, node.0),
    };
    v1::LeaseInfo {
        session,
        consumer,
        node_id,
        since_ms: offset.show(lease.since),
        until_ms: offset.show(lease.until),
        fence: lease.grant,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(wanted: v1::MessageFilter) -> String {
        filter(&VhostName::default(), wanted, WallOffset(0))
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn an_empty_filter_lets_everything_pass() {
        assert_eq!(
            filter(&VhostName::default(), v1::MessageFilter::default(), WallOffset(0)).unwrap(),
            Filter::default()
        );
    }

    #[test]
    fn a_malformed_filter_is_named() {
        let gone = problem(v1::MessageFilter {
            states: vec![v1::MessageState::Expired.into()],
            ..v1::MessageFilter::default()
        });
        assert!(gone.starts_with("states: "), "{gone}");
        let reason = problem(v1::MessageFilter {
            reason: "boredom".to_owned(),
            ..v1::MessageFilter::default()
        });
        assert_eq!(
            reason,
            "reason: must be one of rejected, max-deliveries, expired, dropped-by-limit"
        );
        let id = problem(v1::MessageFilter {
            message_ids: vec!["7".to_owned()],
            ..v1::MessageFilter::default()
        });
        assert!(id.starts_with("message_id: "), "{id}");
    }

    #[test]
    fn every_dead_reason_can_be_asked_for_as_it_is_told() {
        for reason in DeadReason::ALL {
            assert_eq!(parse_dead_reason(&dead_reason(reason)).unwrap(), reason);
        }
    }

    #[test]
    fn a_message_without_a_name_is_refused() {
        use v1::message_selector::Selector as Wire;
        let unnamed = [None, Some(Wire::DedupId(String::new()))];
        for wire in unnamed {
            let error = selector(Some(v1::MessageSelector { selector: wire })).unwrap_err();
            assert!(error.to_string().starts_with("message: "), "{error}");
        }
        let error = operation(&VhostName::default(), None).unwrap_err();
        assert!(error.to_string().starts_with("operation: "), "{error}");
    }

    #[test]
    fn a_page_has_1_to_1000_messages() {
        let sized = |page_size| {
            browse(
                &VhostName::default(),
                v1::BrowseRequest {
                    queue: "q".to_owned(),
                    page_size,
                    ..v1::BrowseRequest::default()
                },
                WallOffset(0),
            )
        };
        assert_eq!(sized(0).unwrap().count_max, 100);
        assert_eq!(sized(1_000).unwrap().count_max, 1_000);
        let error = sized(1_001).unwrap_err().to_string();
        assert_eq!(error, "page_size: 1 to 1000, not 1001");
    }
}
