//! Converts the positions, the messages and the description of a stream. Their times are wall times already.

use quorate_node::BrokerError;
use quorate_node::broker::{StreamInfo, StreamMessage};
use quorate_node::types::{QueueName, Start, Timestamp, WallOffset};
use quorate_proto::v1;
use quorate_rabbitmq::message::json_of_stream_message;

use super::dead_letter;
use crate::answer_size;
use crate::error::invalid;

/// None if it is not set.
pub(crate) fn start(
    field: &'static str,
    wire: Option<v1::StreamStart>,
) -> Result<Option<Start>, BrokerError> {
    use v1::stream_start::Start as Wire;
    Ok(match wire.and_then(|it| it.start) {
        None => None,
        Some(Wire::Offset(offset)) => Some(Start::Offset(offset)),
        Some(Wire::AtMs(ms)) => Some(Start::At(quorate_node::check_time(field, Timestamp(ms))?)),
        Some(Wire::Edge(edge)) => Some(match v1::StreamEdge::try_from(edge) {
            Ok(v1::StreamEdge::First) => Start::First,
            Ok(v1::StreamEdge::Last) => Start::Last,
            Ok(v1::StreamEdge::Next) => Start::Next,
            _ => return Err(invalid(field, "an edge is first, last or next")),
        }),
    })
}

pub(crate) fn offsets((first_offset, next_offset): (u64, u64)) -> v1::OffsetRange {
    v1::OffsetRange {
        first_offset,
        next_offset,
    }
}

pub(crate) fn stream_message(
    queue: &QueueName,
    message: StreamMessage,
    with_properties: bool,
) -> v1::StreamMessage {
    let properties = with_properties.then(|| json_of_stream_message(queue, &message));
    let StreamMessage { details, content, .. } = message;
    v1::StreamMessage {
        offset: message.offset,
        message_id: super::text(message.id),
        published_at_ms: details.published_at.0,
        entered_at_ms: details.entered_at.0,
        properties_json: properties.unwrap_or_default(),
        body: content.body,
        headers: content.headers.into(),
        exchange: content.exchange,
        routing_key: content.routing_key,
        priority: content.priority.into(),
        group: content.group,
        dedup_id: content.dedup_id,
        dead_letter: (details.letter).map(|it| dead_letter(it.dead_letter, WallOffset(0))),
    }
}

pub(crate) fn stream_info(read_index: u64, info: StreamInfo) -> v1::GetStreamResponse {
    let mut readers = Vec::from_iter(info.readers.into_iter().map(|reader| v1::StreamReaderInfo {
        name: reader.name,
        node_id: reader.node.0,
        offset: reader.offset,
        lag: reader.lag,
    }));
    let named_readers = info.named_readers.into_iter().map(|reader| v1::NamedReaderInfo {
        name: reader.name,
        offset: reader.offset,
        lag: reader.backlog.lag,
        is_active: reader.is_active,
        stored_at_ms: reader.stored_at.0,
        retention_percent: reader.backlog.retention_percent,
        is_overtaken: reader.backlog.is_overtaken,
        owner: reader.owner.map_or_default(|owner| owner.to_string()),
    });
    v1::GetStreamResponse {
        named_readers: named_readers.collect(),
        offsets: info.offsets.map(offsets),
        messages: info.messages,
        bytes: info.bytes,
        oldest_at_ms: info.oldest_at.map_or(0, |at| at.0),
        newest_at_ms: info.newest_at.map_or(0, |at| at.0),
        lacks_readers: answer_size::truncate(&mut readers).is_some() || info.lacks_readers,
        readers,
        read_index,
    }
}
