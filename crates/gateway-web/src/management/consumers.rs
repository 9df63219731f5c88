//! Consumers. The replicated state has those of all protocols, and only a consumer's own node knows its channel.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use quorate_node::Reason;
use quorate_node::types::QueueView;
use quorate_rabbitmq::arguments::CONSUMER_TIMEOUT;
use serde_json::{Value, json};

use super::answer::{Answer, merged};
use super::{Call, connections};
use crate::problem::Result;

/// Queues whose consumers are read at a time. The reads share their round trips to the leader.
const CONCURRENCY: usize = 64;

/// By session and number.
type Consumers = BTreeMap<(u64, u32), Value>;

pub(super) async fn list(call: &Call) -> Answer {
    let (mut details, mut queues, mut listing) = (on_channels(call).await?, Vec::new(), call.listing()?);
    let collect = |queue: QueueView| {
        if queue.counts.consumers > 0 && call.selects("vhost", queue.name.vhost()) {
            queues.push(queue);
        }
    };
    call.broker.visit_queues(collect).await?;
    let native =
        || json!({ "ack_required": true, "exclusive": false, "arguments": {}, "channel_details": {} });
    for part in queues.chunks(CONCURRENCY) {
        let found = try_join_all(part.iter().map(|queue| of_queue(call, queue))).await?;
        for (id, consumer) in found.into_iter().flatten() {
            let details = details.remove(&id).unwrap_or_else(native);
            listing.add("", &|| merged(consumer.clone(), details.clone()));
        }
    }
    listing.finish().await
}

/// The fields that the replicated state has.
pub(super) async fn of_queue(call: &Call, queue: &QueueView) -> Result<Consumers> {
    let consumers = match call.broker.consumers(&queue.name).await {
        Err(error) if error.reason() == Reason::QueueNotFound => Vec::new(),
        found => found?.1,
    };
    let declared = queue
        .settings
        .arguments
        .get(CONSUMER_TIMEOUT)
        .and_then(|text| text.parse().ok());
    let timeout_ms = queue
        .settings
        .consumer_timeout
        .map(|span| span.0)
        .into_iter()
        .chain(declared)
        .min();
    let consumers = consumers.into_iter().map(|(session, _, consumer)| {
        let tag = if consumer.name.is_empty() {
            format!("{}.{}", session.0, consumer.id.0)
        } else {
            consumer.name
        };
        let status = match &queue.active_consumer {
            None => "up",
            Some(active) if *active == tag => "single_active",
            Some(_) => "waiting",
        };
        let fields = json!({
            "consumer_tag": tag,
            "queue": { "name": queue.name.as_str(), "vhost": queue.name.vhost() },
            "active": status != "waiting",
            "activity_status": status,
            "prefetch_count": consumer.credit,
            "consumer_timeout": timeout_ms.unwrap_or(0),
        });
        ((session.0, consumer.id.0), fields)
    });
    Ok(consumers.collect())
}

async fn on_channels(call: &Call) -> Result<Consumers> {
    let mut found = Consumers::new();
    for connection in connections::selected(call).await? {
        for channel in &connection.channel_details {
            for consumer in &channel.consumers {
                let fields = json!({
                    "ack_required": !consumer.no_ack,
                    "exclusive": consumer.exclusive,
                    "prefetch_count": consumer.prefetch,
                    "arguments": connections::object(&consumer.arguments),
                    "channel_details": connections::channel_details(&connection, channel),
                });
                found.insert((connection.session.unwrap_or(0), consumer.consumer), fields);
            }
        }
        tokio::task::consume_budget().await;
    }
    Ok(found)
}
