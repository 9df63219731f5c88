//! Converts publishes and their confirms.

use quorate_node::BrokerError;
use quorate_node::broker::{Position, Publication, Publish, Published, exchange_target};
use quorate_node::content::Content;
use quorate_node::types::{DedupMarks, Duplicate, Millis, Target, Timestamp, VhostName, WallOffset};
use quorate_proto::v1;
use quorate_rabbitmq::amqp1;
use quorate_rabbitmq::message::imported;

use super::{commit, exchange_name, queue_name, request_id, state};
use crate::error::invalid;

pub(crate) fn publish(vhost: &VhostName, request: v1::PublishRequest) -> Result<Publish, BrokerError> {
    Ok(Publish {
        id: request_id(request.request_id)?,
        target: target(vhost, &request.queue, &request.exchange, request.mandatory)?,
        messages: request
            .messages
            .into_iter()
            .map(publication)
            .collect::<Result<_, _>>()?,
    })
}

pub(crate) fn import(vhost: &VhostName, request: v1::ImportMessagesRequest) -> Result<Publish, BrokerError> {
    let queue = queue_name(vhost, &request.queue)?;
    let publication = |message: v1::ImportedMessage| {
        let content = Content {
            exchange: message.exchange,
            routing_key: message.routing_key,
            amqp_properties: message.amqp_properties,
            body: message.body,
            ..Content::default()
        };
        let imported = match message.amqp1_sections.is_empty() {
            true => imported(content, message.has_delivery_count, &queue),
            false => amqp1::imported(
                message.amqp1_sections,
                content,
                message.has_delivery_count,
                &queue,
            ),
        };
        imported.map_err(|error| error.into_refusal(|problem| invalid("messages", problem)))
    };
    Ok(Publish {
        id: request_id(request.request_id)?,
        target: Target::Import(queue.clone()),
        messages: (request.messages.into_iter().map(publication)).collect::<Result<_, _>>()?,
    })
}

pub(crate) fn target(
    vhost: &VhostName,
    queue: &str,
    exchange: &str,
    mandatory: Option<bool>,
) -> Result<Target, BrokerError> {
    match (queue, exchange) {
        (queue, "") => Ok(Target::Queue(queue_name(vhost, queue)?)),
        ("", exchange) => Ok(exchange_target(exchange_name(vhost, exchange)?, mandatory)),
        _ => Err(invalid(
            "exchange",
            "a publish goes to a queue or to an exchange, not both",
        )),
    }
}

pub(super) fn publication(message: v1::OutgoingMessage) -> Result<Publication, BrokerError> {
    let priority = Publication::priority(message.priority)?;
    Ok(Publication {
        typed_headers: Default::default(),
        is_lowest: false,
        skips_dedup: false,
        marks: DedupMarks::default(),
        content: Content {
            extra_keys: Vec::new(),
            amqp_properties: bytes::Bytes::new(),
            is_from_pubsub: false,
            is_scheduled: false,
            lease_details: None,
            headers: message.headers.into(),
            body: message.body,
            exchange: String::new(),
            routing_key: message.routing_key,
            priority,
            group: message.group,
            dedup_id: message.dedup_id,
        },
        delay: Millis(message.delay_ms),
        deliver_at: Timestamp(message.deliver_at_ms),
        ttl: Millis(message.ttl_ms),
    })
}

pub(crate) fn published(position: Position, published: Published, offset: WallOffset) -> v1::PublishResponse {
    let duplicate = |duplicate: Duplicate| v1::Duplicate {
        place: duplicate.place,
        state: state(duplicate.state).into(),
    };
    let replacements = published.replacements.iter().map(|replacement| v1::Replacement {
        place: replacement.place,
        replaced_message_id: super::text(replacement.replaced),
    });
    v1::PublishResponse {
        replacements: replacements.collect(),
        commit: Some(commit(position, offset)),
        message_ids: published.ids.iter().map(super::text).collect(),
        unroutable: published.unroutable,
        duplicates: published.duplicates.into_iter().map(duplicate).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_publish_goes_to_a_queue_or_to_an_exchange() {
        let to = |queue, exchange| target(&VhostName::default(), queue, exchange, None);
        assert_matches!(to("q", ""), Ok(Target::Queue(_)));
        assert_matches!(to("", "x"), Ok(Target::Exchange { mandatory: true, .. }));
        let both = to("q", "x").unwrap_err().to_string();
        assert!(both.starts_with("exchange: "), "{both}");
        let neither = to("", "").unwrap_err().to_string();
        assert!(neither.starts_with("queue: "), "{neither}");
    }

    #[test]
    fn a_priority_out_of_bounds_is_refused_as_it_was_given() {
        let error = publication(v1::OutgoingMessage {
            priority: 256,
            ..v1::OutgoingMessage::default()
        })
        .unwrap_err();
        assert_eq!(error.to_string(), "priority: 0 to 9, not 256");
    }
}
