//! Queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_node::activity::{Counts, Rows};
use quorate_node::broker::{HeadReads, QueueGauges};
use quorate_node::types::{Command, Partial, Policy, PurgeStates, QueueId, QueueView};
use quorate_rabbitmq::arguments::QueueFlags;
use quorate_rabbitmq::exchanges::RESERVED_PREFIX;
use quorate_rabbitmq::table::field_table;
use quorate_rabbitmq::{arguments, declared, message, policy};
use serde_json::{Value, json};

use super::answer::{Answer, done, merged, stored};
use super::nodes::Members;
use super::stats::{Stats, with_deliveries};
use super::{Call, consumers, exchanges};

/// As in RabbitMQ, a stream lacks these fields.
const NOT_OF_STREAMS: [&str; 6] = [
    "consumer_capacity",
    "consumer_utilisation",
    "delivery_limit",
    "head_message_timestamp",
    "message_bytes_ready",
    "message_bytes_unacknowledged",
];

/// What was read of some queues besides their views.
struct Readings {
    members: Members,
    gauges: BTreeMap<QueueId, QueueGauges>,
    counts: Option<Counts>,
}

pub(super) async fn list(call: &Call) -> Answer {
    let vhost = match call.optional_vhost().await {
        // `queues/detailed` lists all queues, unless a vhost has that name.
        Err(_) if call.parameter("vhost") == "detailed" => None,
        vhost => vhost?,
    };
    let (mut listing, mut after, mut heads) = (call.listing()?, None, HeadReads::new(message::timestamp));
    while let Some(mut queues) = call.broker.next_queues(&mut after).await? {
        queues.retain(|queue| {
            let is_in_vhost = vhost
                .as_ref()
                .is_none_or(|vhost| vhost.as_str() == queue.name.vhost());
            // RabbitMQ has no such queue, and a script that deletes all queues would fail on it.
            is_in_vhost && !queue.settings.is_internal()
        });
        if queues.is_empty() {
            continue;
        }
        let readings = Readings::of(call, &queues, &mut heads).await;
        for queue in &queues {
            listing.add(queue.name.as_str(), &|| readings.described(call, queue));
        }
    }
    listing.finish().await
}

pub(super) async fn show(call: &Call) -> Answer {
    let (_, queue) = call.broker.queue(&call.queue(&call.vhost().await?)?).await?;
    let consumers = consumers::details_of_queue(call, &queue).await?;
    let heads = &mut HeadReads::new(message::timestamp);
    let readings = Readings::of(call, std::slice::from_ref(&queue), heads).await;
    call.show(merged(
        readings.described(call, &queue),
        json!({ "consumer_details": consumers }),
    ))
}

pub(super) async fn put(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let name = call.queue(&vhost)?;
    let flags = QueueFlags {
        durable: call.flag("durable")?.unwrap_or(false),
        auto_delete: call.flag("auto_delete")?.unwrap_or(false),
        ..QueueFlags::default()
    };
    let table = field_table(&call.object("arguments")?);
    let existing = match call.broker.queue(&name).await {
        Ok((_, existing)) => Some(existing.settings),
        Err(error) if error.is_retryable() => return Err(error.into()),
        Err(_) if name.as_str().starts_with(RESERVED_PREFIX) => {
            return Err(exchanges::reserved(name.as_str()));
        }
        Err(_) => None,
    };
    let default_type = call.broker.vhost_info(&vhost).default_queue_type;
    let settings = arguments::declare(&vhost, &table, flags, default_type, existing.as_ref())?;
    exchanges::declare_standard(call, &vhost).await?;
    stored(call.broker.declare_queue(None, name, settings).await?.1)
}

pub(super) async fn delete(call: &Call) -> Answer {
    let command = Command::DeleteQueueIgnoringLeases {
        name: call.queue(&call.vhost().await?)?,
        if_empty: call.asks("if-empty"),
        if_unused: call.asks("if-unused"),
    };
    call.broker.propose_delete(None, command).await?;
    done()
}

pub(super) async fn purge(call: &Call) -> Answer {
    let name = call.queue(&call.vhost().await?)?;
    call.broker.purge_queue(None, name, PurgeStates::WAITING).await?;
    done()
}

impl Readings {
    async fn of(call: &Call, queues: &[QueueView], heads: &mut HeadReads) -> Self {
        let rows = Rows::Queues(queues.iter().map(|queue| queue.id).collect());
        let (gauges, counts) = tokio::join!(
            call.broker.gauges(queues, Some(heads)),
            call.broker.counts_of_cluster(rows)
        );
        Self {
            members: Members::of(call),
            gauges,
            counts,
        }
    }

    /// A value that is unknown has no field.
    fn described(&self, call: &Call, queue: &QueueView) -> Value {
        let mut stats = Stats::default();
        stats.add(&call.broker, queue);
        let replicas = self.members.replicas(call.broker.nodes_of_queue(queue).as_ref());
        let mut fields = merged(merged(json(queue), stats.json()), replicas);
        if let Some(counts) = &self.counts {
            let counted = counts.queues.get(&queue.id).cloned().unwrap_or_default();
            fields["message_stats"] = with_deliveries(fields["message_stats"].take(), &counted);
        }
        if let Some(capacity) = call.broker.consumer_capacity(queue) {
            fields["consumer_capacity"] = capacity.into();
            fields["consumer_utilisation"] = capacity.into();
        }
        if let Some(gauges) = self.gauges.get(&queue.id) {
            fields["memory"] = gauges.memory_bytes.into();
            fields["message_bytes_ready"] = gauges.ready_bytes.into();
            fields["message_bytes_unacknowledged"] = gauges.leased_bytes.into();
            fields["head_message_timestamp"] = gauges.head_timestamp.into();
        }
        if let Some(fields) = fields.as_object_mut().filter(|_| queue.settings.is_stream()) {
            fields.retain(|name, _| !NOT_OF_STREAMS.contains(&name.as_str()));
        }
        fields
    }
}

fn json(queue: &QueueView) -> Value {
    let settings = &queue.settings;
    let name = |policy: &Arc<Policy>| policy.id.name.to_string();
    json!({
        "name": queue.name.as_str(),
        "vhost": queue.name.vhost(),
        "type": settings.type_of_queue().name(),
        "durable": !settings.transient,
        "auto_delete": settings.auto_delete,
        "exclusive": settings.owner.is_some(),
        "arguments": declared::queue_arguments(settings),
        "policy": queue.policies.regular.as_ref().map(name),
        "operator_policy": queue.policies.operator.as_ref().map(name),
        "placement": settings.placement.as_ref().map(ToString::to_string),
        "effective_policy_definition": policy::effective_definition(&queue.policies),
        "delivery_limit": settings.deliveries_max.checked_sub(1).map_or_else(|| "unlimited".into(), Value::from),
        "state": match queue.partial {
            Some(Partial::Incomplete) => "down",
            Some(Partial::Stale(_)) => "minority",
            None if queue.paused => "paused",
            None => "running",
        },
        "consumers": queue.counts.consumers,
        "single_active_consumer_tag": queue.active_consumer,
        "message_bytes": queue.counts.bytes,
    })
}
