//! Converts deliveries and settlements.

use quorate_node::broker::Position;
use quorate_node::content::Content;
use quorate_node::types::{Leased, Millis, Rejection, Settled, Settlement, Verdict, WallOffset};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use quorate_rabbitmq::message::json_of_delivery;

use super::{commit, dead_letter, nonzero};
use crate::error::{self, invalid};

pub(crate) fn settlements(
    broker: &Broker,
    settlements: Vec<v1::Settlement>,
) -> Result<Vec<Settlement>, BrokerError> {
    settlements
        .into_iter()
        .map(|one| settlement(broker, one))
        .collect()
}

fn settlement(broker: &Broker, settlement: v1::Settlement) -> Result<Settlement, BrokerError> {
    use v1::settlement::Verdict as Wire;
    let token = broker.parse_token(&settlement.token)?;
    let verdict = match settlement
        .verdict
        .ok_or_else(|| invalid("verdict", "is missing"))?
    {
        Wire::Ack(_) => Verdict::Ack,
        Wire::Nack(nack) => Verdict::Nack {
            delay: nack.delay_ms.map(Millis),
            reason: nack.reason,
        },
        Wire::Release(_) => Verdict::Release,
        Wire::DeadLetter(dead) => Verdict::DeadLetter { reason: dead.reason },
        Wire::Extend(extend) => Verdict::Extend {
            lease: nonzero(extend.lease_ms),
        },
    };
    let verdict = verdict.shortened();
    Ok(Settlement { token, verdict })
}

pub(crate) fn settled(
    position: Position,
    results: Vec<Result<Settled, Rejection>>,
    offset: WallOffset,
) -> v1::SettleResponse {
    let result = |result: Result<Settled, Rejection>| match result {
        Ok(settled) => settled_result(settled, offset),
        Err(rejection) => v1::SettleResult {
            error: Some(error::rejection(rejection)),
            leased_until_ms: 0,
        },
    };
    v1::SettleResponse {
        commit: Some(commit(position, offset)),
        results: results.into_iter().map(result).collect(),
    }
}

pub(crate) fn settled_result(settled: Settled, offset: WallOffset) -> v1::SettleResult {
    v1::SettleResult {
        error: None,
        leased_until_ms: offset.show(settled.leased_until),
    }
}

pub(crate) fn delivery(
    broker: &Broker,
    leased: Leased,
    content: Content,
    position: Position,
    with_properties: bool,
) -> v1::Delivery {
    let offset = broker.wall_offset();
    v1::Delivery {
        properties_json: if with_properties {
            json_of_delivery(broker, &leased, &content)
        } else {
            String::new()
        },
        message_id: super::text(leased.message),
        queue: leased.queue.to_string(),
        token: broker.token_text(leased.token),
        fence: leased.token.grant,
        attempt: leased.token.attempt,
        redelivered: leased.redelivered,
        leased_until_ms: offset.show(leased.leased_until),
        published_at_ms: offset.show(leased.published_at),
        publish_stamp: leased.publish_stamp(),
        body: content.body,
        headers: content.headers.into(),
        last_error: leased.last_error,
        dead_letter: leased.dead_letter.map(|dead| dead_letter(*dead, offset)),
        exchange: content.exchange,
        routing_key: content.routing_key,
        priority: content.priority.into(),
        group: content.group,
        dedup_id: content.dedup_id,
        commit: Some(commit(position, offset)),
    }
}
