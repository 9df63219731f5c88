//! RabbitMQ's feature flags and deprecated features.

use quorate_node::types::QueueView;
use serde_json::{Value, json};

use super::Call;
use super::answer::{Answer, done};
use crate::problem::Problem;

const NO_EFFECT: &str = "Has no effect in Quorate";
/// Tools read flags to see that an upgrade is complete, so all are enabled. NServiceBus requires `stream_queue`.
const FLAGS: [(&str, &str); 13] = [
    ("detailed_queues_endpoint", "GET /api/queues/detailed"),
    (
        "implicit_default_bindings",
        "The default exchange routes by queue name",
    ),
    ("khepri_db", NO_EFFECT),
    ("message_containers", NO_EFFECT),
    ("quorum_queue", "Queues of the type quorum"),
    ("rabbitmq_4.0.0", NO_EFFECT),
    ("rabbitmq_4.1.0", NO_EFFECT),
    ("rabbitmq_4.2.0", NO_EFFECT),
    ("rabbitmq_4.3.0", NO_EFFECT),
    ("rabbitmq_4.4.0", NO_EFFECT),
    ("stream_queue", "Queues of the type stream, over AMQP 0-9-1"),
    ("user_limits", "Limits on the connections and channels of a user"),
    ("virtual_host_metadata", "Descriptions and tags of vhosts"),
];

/// A name, a description, and whether Quorate has the feature.
type Deprecated = (&'static str, &'static str, bool);

const TRANSIENT_QUEUES: Deprecated = (
    "transient_nonexcl_queues",
    "Queues that are neither durable nor exclusive",
    true,
);
const DEPRECATED: [Deprecated; 4] = [
    ("classic_queue_mirroring", "Mirroring by policy", false),
    ("global_qos", "A prefetch for all consumers of a channel", true),
    ("ram_node_type", "Nodes without a disk", false),
    TRANSIENT_QUEUES,
];

pub(super) async fn flags(call: &Call) -> Answer {
    let flag = |(name, description)| {
        json!({
            "name": name,
            "desc": description,
            "state": "enabled",
            "stability": "stable",
            "provided_by": "quorate",
            "doc_url": "",
        })
    };
    call.list(FLAGS.map(flag).into()).await
}

pub(super) async fn enable(call: &Call) -> Answer {
    match FLAGS.iter().any(|(name, _)| call.selects("name", name)) {
        true => done(),
        false => Err(Problem::invalid("there is no such feature flag")),
    }
}

pub(super) async fn deprecated(call: &Call) -> Answer {
    call.list(DEPRECATED.map(json).into()).await
}

pub(super) async fn deprecated_in_use(call: &Call) -> Answer {
    let mut is_used = false;
    let check = |queue: QueueView| is_used |= queue.settings.transient && queue.settings.owner.is_none();
    call.broker.visit_queues(check).await?;
    call.list(is_used.then(|| json(TRANSIENT_QUEUES)).into_iter().collect())
        .await
}

fn json((name, description, is_permitted): Deprecated) -> Value {
    json!({
        "name": name,
        "desc": description,
        "deprecation_phase": if is_permitted { "permitted_by_default" } else { "removed" },
        "state": if is_permitted { "permitted" } else { "denied" },
        "provided_by": "quorate",
        "doc_url": "",
    })
}
