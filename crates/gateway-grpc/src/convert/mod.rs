//! Converts between the generated protobuf messages and the broker's types.

mod admin;
mod browse;
mod exchanges;
mod explain;
mod leasing;
mod policies;
mod publish;
mod queues;
mod schedules;
mod streams;
mod trace;

use quorate_node::BrokerError;
use quorate_node::broker::Position;
use quorate_node::types::{
    ClientId, DeadLetter, DeadReason, ExchangeName, MessageState, Millis, ParseError, QueueName,
    RemovalReason, RequestId, Timestamp, VhostName, WallOffset,
};
use quorate_proto::v1;

pub(crate) use self::admin::{
    access, connection_info, consumer_info, permissions, quota, role, role_to_wire, user_name, vhost_name,
};
pub(crate) use self::browse::{browse, filter, message_info, operation, selector, selectors, target_queue};
pub(crate) use self::exchanges::{binding, exchange_info, exchange_kind, exchange_settings_patch};
pub(crate) use self::explain::explanation;
pub(crate) use self::leasing::{delivery, settled, settled_result, settlements};
pub(crate) use self::policies::{policy, policy_id, policy_info};
pub(crate) use self::publish::{import, publish, published, target};
pub(crate) use self::queues::{
    QUEUE_SETTINGS, partial, purge_states, queue_activity, queue_info, settings, settings_patch,
};
pub(crate) use self::schedules::{new_schedule, occurrence, schedule_info, schedule_name};
pub(crate) use self::streams::{offsets, start, stream_info, stream_message};
pub(crate) use self::trace::{trace_of, traced};
use crate::error::invalid;

/// Items on one page of a listing.
const PAGE_SIZE_DEFAULT: u32 = 100;
const PAGE_SIZE_MAX: u32 = 1_000;
/// Messages that one call of a redrive or a replay selects.
const BATCH_SIZE_DEFAULT: usize = 1_000;

pub(crate) fn request_id(id: Option<v1::RequestId>) -> Result<Option<RequestId>, BrokerError> {
    let Some(id) = id else { return Ok(None) };
    if id.client == 0 || id.sequence == 0 {
        return Err(invalid("request_id", "client and sequence must not be zero"));
    }
    if id.oldest_unanswered > id.sequence {
        return Err(invalid(
            "request_id",
            "oldest_unanswered must not exceed sequence",
        ));
    }
    Ok(Some(RequestId {
        client: ClientId(id.client),
        sequence: id.sequence,
        oldest_unanswered: id.oldest_unanswered.max(1),
    }))
}

pub(crate) fn queue_name(vhost: &VhostName, name: &str) -> Result<QueueName, BrokerError> {
    named("queue", name, |name| QueueName::in_vhost(vhost, name))
}

pub(crate) fn exchange_name(vhost: &VhostName, name: &str) -> Result<ExchangeName, BrokerError> {
    named("exchange", name, |name| ExchangeName::in_vhost(vhost, name))
}

/// Empty = none.
pub(crate) fn optional<T>(
    name: &str,
    parse: impl FnOnce(&str) -> Result<T, BrokerError>,
) -> Result<Option<T>, BrokerError> {
    Some(name).filter(|name| !name.is_empty()).map(parse).transpose()
}

pub(crate) fn named<T>(
    field: &'static str,
    name: &str,
    parse: impl FnOnce(&str) -> Result<T, ParseError>,
) -> Result<T, BrokerError> {
    parse(name).map_err(|error| invalid(field, error.to_string()))
}

pub(crate) fn page_size(size: u32) -> Result<usize, BrokerError> {
    match size {
        0 => Ok(PAGE_SIZE_DEFAULT as usize),
        1..=PAGE_SIZE_MAX => Ok(size as usize),
        _ => Err(invalid("page_size", format!("1 to {PAGE_SIZE_MAX}, not {size}"))),
    }
}

/// The node checks its upper bound.
pub(crate) fn batch_size(size: u32) -> usize {
    match size {
        0 => BATCH_SIZE_DEFAULT,
        size => size as usize,
    }
}

pub(crate) fn commit(position: Position, offset: WallOffset) -> v1::Commit {
    v1::Commit {
        log_index: position.index,
        term: position.term,
        cluster_time_ms: offset.show(position.at),
    }
}

fn state(state: MessageState) -> v1::MessageState {
    match state {
        MessageState::Ready => v1::MessageState::Ready,
        MessageState::Delayed => v1::MessageState::Delayed,
        MessageState::Leased => v1::MessageState::Leased,
        MessageState::Dead => v1::MessageState::Dead,
        MessageState::Gone(RemovalReason::Acked) => v1::MessageState::Acked,
        MessageState::Gone(RemovalReason::Expired) => v1::MessageState::Expired,
        MessageState::Gone(RemovalReason::DeadLettered) => v1::MessageState::DeadLettered,
        MessageState::Gone(RemovalReason::Dropped) => v1::MessageState::Dropped,
        MessageState::Gone(RemovalReason::Deleted) => v1::MessageState::Deleted,
        MessageState::Gone(RemovalReason::Moved) => v1::MessageState::Moved,
        MessageState::Gone(RemovalReason::Replaced) => v1::MessageState::Replaced,
    }
}

fn dead_reason(reason: DeadReason) -> String {
    reason.name().to_owned()
}

fn dead_letter(dead: DeadLetter, offset: WallOffset) -> v1::DeadLetterInfo {
    v1::DeadLetterInfo {
        origin_queue: dead.origin.to_string(),
        reason: dead_reason(dead.reason),
        attempts: dead.attempts,
        first_error: dead.first_error,
        last_error: dead.last_error,
        at_ms: offset.show(dead.at),
    }
}

/// Zero on the wire means "the default".
pub(crate) fn nonzero(ms: u64) -> Option<Millis> {
    (ms != 0).then_some(Millis(ms))
}

/// Zero on the wire means "no time".
fn at(field: &'static str, ms: u64, offset: WallOffset) -> Result<Option<Timestamp>, BrokerError> {
    let at = quorate_node::check_time(field, Timestamp(ms))?;
    Ok((ms != 0).then(|| offset.to_cluster(at)))
}

/// Zero on the wire means "none".
pub(crate) fn log_index(index: u64) -> Option<u64> {
    (index != 0).then_some(index)
}

/// An id as text, in one allocation: `to_string` grows to it in several.
fn text(id: impl std::fmt::Display) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(48);
    write!(text, "{id}").expect("writing to a String cannot fail");
    text
}
