//! The overview: versions, totals and listeners.

use std::time::Duration;

use quorate_node::activity::{Count, Rows};
use quorate_node::types::QueueView;
use serde_json::json;

use super::answer::{Answer, merged};
use super::stats::{Stats, fields, with_deliveries};
use super::{Call, RABBITMQ_VERSION, exchanges, nodes, parameters};

/// A node that does not answer must not delay the overview, which frameworks read when they start.
const CONNECTIONS_WITHIN: Duration = Duration::from_secs(1);

/// `publish` replaces the sum over the queues, which counts a message once in each and leaves out the unroutable ones.
const PUBLISHES: [(&str, Count); 4] = [
    ("publish", Count::Published),
    ("confirm", Count::Confirmed),
    ("drop_unroutable", Count::Dropped),
    ("return_unroutable", Count::Returned),
];
const CHURN: [(&str, Count); 7] = [
    ("connection_created", Count::ConnectionsOpened),
    ("connection_closed", Count::ConnectionsClosed),
    ("channel_created", Count::ChannelsOpened),
    ("channel_closed", Count::ChannelsClosed),
    ("queue_declared", Count::QueuesDeclared),
    ("queue_created", Count::QueuesCreated),
    ("queue_deleted", Count::QueuesDeleted),
];

pub(super) async fn show(call: &Call) -> Answer {
    let mut stats = Stats::default();
    call.broker
        .visit_queues(|queue: QueueView| stats.add(&call.broker, &queue))
        .await?;
    let mut exchanges = 0_usize;
    exchanges::visit(call, |_| exchanges += 1).await?;
    let mut totals =
        json!({ "queues": stats.queues, "consumers": stats.counts.consumers, "exchanges": exchanges });
    let client = call.visitor.login().await?;
    if let Ok(Ok(all)) = tokio::time::timeout(CONNECTIONS_WITHIN, client.list_connections()).await {
        totals["connections"] = (all.connections.len() as u64 + all.omitted).into();
        totals["channels"] = all.connections.iter().map(|one| one.channels).sum::<u64>().into();
    }
    let (parameters, node) = (parameters::all(call).await?, nodes::own_name(call));
    let (mut listeners, mut contexts) = (Vec::new(), Vec::new());
    for (protocol, address) in nodes::listeners(call) {
        let port = address.port();
        listeners
            .push(json!({ "node": node, "protocol": protocol, "ip_address": address.ip(), "port": port }));
        if matches!(protocol, "http" | "https") {
            contexts.push(
                json!({ "node": node, "description": "Quorate", "path": "/", "port": port.to_string() }),
            );
        }
    }
    let mut overview = json!({
        "product_name": "Quorate",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_version": RABBITMQ_VERSION,
        "management_version": RABBITMQ_VERSION,
        "erlang_version": "",
        "erlang_full_version": "",
        "cluster_name": parameters::cluster_name(&parameters),
        "cluster_tags": parameters.get("cluster_tags").filter(|tags| tags.is_object()).unwrap_or(&json!({})),
        "node": node,
        "rates_mode": "basic",
        "disable_stats": false,
        "enable_queue_totals": true,
        "is_op_policy_updating_enabled": true,
        "object_totals": totals,
        "queue_totals": stats.lengths(),
        "message_stats": stats.message_stats(),
        "listeners": listeners,
        "contexts": contexts,
    });
    if let Some(counts) = call.broker.counts_of_cluster(Rows::Totals).await {
        let of_queues = with_deliveries(overview["message_stats"].take(), &counts.totals);
        overview["message_stats"] = merged(of_queues, fields(&counts.totals, &PUBLISHES));
        overview["churn_rates"] = fields(&counts.totals, &CHURN);
    }
    call.show(overview)
}
