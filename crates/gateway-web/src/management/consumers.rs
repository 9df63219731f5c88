//! Consumers. The replicated state has those of all protocols, and only a consumer's own node knows its channel.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use quorate_client::ConnectionInfo;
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
    let mut details = on_channels(connections::selected(call).await?).await;
    let (mut queues, mut listing) = (Vec::new(), call.listing()?);
    let collect = |queue: QueueView| {
        if queue.counts.consumers > 0 && call.selects("vhost", queue.name.vhost()) {
            queues.push(queue);
        }
    };
    call.broker.visit_queues(collect).await?;
    for part in queues.chunks(CONCURRENCY) {
        let found = try_join_all(part.iter().map(|queue| of_queue(call, queue))).await?;
        for (id, consumer) in found.into_iter().flatten() {
            let details = details.remove(&id).unwrap_or_else(without_channel);
            listing.add("", &|| merged(consumer.clone(), details.clone()));
        }
    }
    listing.finish().await
}

/// The `consumer_details` of a queue. A node that does not answer costs only the channels of its consumers.
pub(super) async fn details_of_queue(call: &Call, queue: &QueueView) -> Result<Vec<Value>> {
    let consumers = of_queue(call, queue).await?;
    let sessions = Vec::from_iter(consumers.keys().map(|(session, _)| *session));
    let client = call.visitor.login().await?;
    let found = client.connection_details_of_sessions(&sessions).await;
    let mut details = on_channels(found.map_or_default(|all| all.connections)).await;
    let complete = |(id, consumer)| merged(consumer, details.remove(&id).unwrap_or_else(without_channel));
    Ok(consumers.into_iter().map(complete).collect())
}

/// The fields that the replicated state has.
async fn of_queue(call: &Call, queue: &QueueView) -> Result<Consumers> {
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

fn without_channel() -> Value {
    json!({ "ack_required": true, "exclusive": false, "arguments": {}, "channel_details": {} })
}

async fn on_channels(all: Vec<ConnectionInfo>) -> Consumers {
    let mut found = Consumers::new();
    for connection in all {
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
    found
}
