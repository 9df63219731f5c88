//! Finds what will not work here. It only reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_amqp_client::{Closed, PRODUCT};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::drain::{BODY_BYTES_MAX, Drain, Room};
use super::obstacles;
use super::report::{Report, Row};
use super::selection::{Queue, Selection};
use super::source::{Source, describe};
use super::{in_vhost, remainder};
use crate::exit::{Class, Failure};
use crate::options::{Context, Options};
use crate::values::{bytes, messages};

/// Plugins that Quorate has built in, and those that do nothing by themselves.
const HARMLESS_PLUGINS: [&str; 10] = [
    "oauth2_client",
    "rabbitmq_amqp1_0",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_message_deduplication",
    "rabbitmq_prometheus",
    "rabbitmq_web_dispatch",
];
const OAUTH_PLUGIN: &str = "rabbitmq_auth_backend_oauth2";
const OAUTH_NOTE: &str = "OAuth 2 is built in, but its settings are not among RabbitMQ's definitions; before its clients move, run \
                          `quorate issuer add NAME --url ISSUER --audience RESOURCE_SERVER_ID` with the values of auth_oauth2.issuer \
                          and auth_oauth2.resource_server_id, and check a token with `quorate issuer explain`";
/// The reply code for a wrong login.
const ACCESS_REFUSED: u16 = 403;
/// The figures of docs/deployment.md: the bytes of memory for a message, and the factor from its size to its disk space.
const MEMORY_BYTES_PER_MESSAGE: u64 = 200;
const DISK_FACTOR: u64 = 2;
/// RabbitMQ does not report the size of properties, so each message counts this many bytes more.
const PROPERTIES_BYTES: u64 = 200;
/// The counts in RabbitMQ's listing are up to this old: by default a queue reports them every 5 s, and they are collected every 5 s.
pub(super) const LISTING_AGE: Duration = Duration::from_secs(12);
/// Queues that are looked at concurrently.
const LOOKS: usize = 8;

/// Checks the AMQP port, the protocols and the plugins. A run also does this, before it changes anything.
pub(super) async fn broker(
    selection: &Selection<'_>,
    queues: &[Queue],
    report: &mut Report,
) -> Result<(), Failure> {
    let (source, user) = (selection.source, &selection.source.amqp_login.user);
    // Before this run has any.
    let connections: Vec<Value> = source
        .get("connections?columns=vhost,protocol,client_properties.product")
        .await?;
    for vhost in BTreeSet::from_iter(queues.iter().map(|queue| &queue.vhost)) {
        match source.connections(vhost).await {
            Ok(connection) => source.keep(vhost, connection),
            Err(refusal)
                if matches!(
                    refusal.downcast_ref(),
                    Some(Closed {
                        code: ACCESS_REFUSED,
                        ..
                    })
                ) =>
            {
                return Err(Failure::Partly {
                    class: Class::Refused,
                    message: format!(
                        "RabbitMQ's AMQP port refuses the user '{user}'; --from-amqp takes a login for that port"
                    ),
                });
            }
            Err(refusal) if refusal.is::<Closed>() => report.note(format!(
                "the user '{user}' needs permissions in the vhost '{vhost}' of RabbitMQ"
            )),
            Err(error) => {
                return Err(Failure::Partly {
                    class: Class::Unreachable,
                    message: format!("{}; --from-amqp names the port if it is mapped", describe(&error)),
                });
            }
        }
    }
    if source.lacks_tls() {
        report.note(
            "RabbitMQ's AMQP port has no TLS, so the login and the messages travel in plain text".to_owned(),
        );
    }
    let mut protocols = BTreeMap::<&str, u64>::new();
    for connection in connections.iter().filter(|it| selection.includes(it)) {
        // Shovels and federation links inside RabbitMQ are `Direct 0-9-1`, and the import names them.
        let is_served = |protocol: &&str| {
            [" 0-9", " 0-8", "AMQP 1-0", "AMQP 1.0"]
                .iter()
                .any(|served| protocol.contains(served))
        };
        if let Some(protocol) = connection["protocol"].as_str().filter(|it| !is_served(it)) {
            *protocols.entry(protocol).or_default() += 1;
        }
        if connection["client_properties"]["product"] == PRODUCT {
            report.note(
                "another run seems to be connected; two that move one queue change its order".to_owned(),
            );
        }
    }
    for (protocol, count) in protocols {
        report.obstacle(format!(
            "Quorate does not serve {protocol}, which {count} of RabbitMQ's connections use"
        ));
    }
    let has_stream_protocol = plugins(source, report).await?;
    for queue in queues.iter().filter(|queue| queue.why_immovable().is_none()) {
        let risks = [
            (
                queue.delivery_limit(source) == Some(0),
                "has a delivery limit of 0, so it is moved one message at a time, and a kill of this command can lose that one",
            ),
            (
                queue.auto_delete,
                "is deleted on RabbitMQ with its last consumer, and gets no later messages; move its publishers with its consumers",
            ),
            (
                queue.limit("expires").is_some(),
                "expires with its messages here too, unless it has a consumer or this command runs",
            ),
            (
                queue.is_stream(),
                "is a stream: RabbitMQ keeps its messages, and their offsets and times may differ here",
            ),
            (
                queue.is_stream() && has_stream_protocol,
                "may have compressed batches or stored offsets of stream clients, which cannot be copied; a run counts them, and then exits with 1",
            ),
        ];
        for (_, risk) in risks.into_iter().filter(|(applies, _)| *applies) {
            report.note(format!("{} {risk}", queue.label()));
        }
    }
    Ok(())
}

/// Names the plugins that need attention. Returns whether one serves the stream protocol.
async fn plugins(source: &Source, report: &mut Report) -> Result<bool, Failure> {
    let nodes: Vec<Value> = source.get("nodes?columns=enabled_plugins").await?;
    let plugins = nodes.iter().filter_map(|node| node["enabled_plugins"].as_array());
    if plugins.clone().count() == 0 {
        report.note("RabbitMQ does not report its plugins".to_owned());
    }
    let plugins = BTreeSet::from_iter(plugins.flatten().filter_map(Value::as_str));
    let has_stream_protocol = plugins.iter().any(|it| it.starts_with("rabbitmq_stream"));
    for plugin in plugins {
        if plugin == OAUTH_PLUGIN {
            report.note(OAUTH_NOTE.to_owned());
        } else if !HARMLESS_PLUGINS.contains(&plugin) {
            report.note(format!("Quorate does not have the plugin {plugin}"));
        }
    }
    Ok(has_stream_protocol)
}

/// For a dry run: counts the messages, and compares them with the limits, the disks and the memory of this cluster.
pub(super) async fn backlog(
    options: &Options,
    root: &Context,
    selection: &Selection<'_>,
    queues: Vec<Queue>,
    report: &mut Report,
) -> Result<(), Failure> {
    let looks = count(selection, queues).await?;
    let total = |of: fn(&Drain) -> Option<u64>| looks.iter().filter_map(of).sum::<u64>();
    let body_bytes_max = resources(
        root,
        total(|it| it.queue.messages),
        total(|it| it.queue.message_bytes),
        report,
    )
    .await?;
    let mut context = in_vhost(options, "/")?;
    for Drain { queue, problem, .. } in looks {
        if context.vhost.as_ref() != Some(&queue.vhost) {
            context = in_vhost(options, &queue.vhost)?;
        }
        let details = context.client.queue_details(&queue.name).await.ok();
        let room = details
            .as_ref()
            .map(|it| Room::of(it).count)
            .or(queue.limit("max-length"));
        let label = queue.label();
        let (count, size) = (queue.messages.unwrap_or(0), queue.message_bytes.unwrap_or(0));
        let limit = bytes(body_bytes_max);
        if let Some(problem) = problem {
            report.obstacle(format!("{label}: {problem}"));
        } else if queue.messages.is_none() || (count > 0 && queue.message_bytes.is_none()) {
            report.note(format!(
                "{label}: RabbitMQ does not report its size, so disk and memory are checked without it"
            ));
        } else if size > count.max(1).saturating_mul(body_bytes_max) {
            report.obstacle(format!(
                "{label} has a message above the limit of {limit} for a body, which would stay"
            ));
        } else if size > body_bytes_max {
            report.note(format!("{label} has {}, and RabbitMQ does not report its largest message; one above {limit} would stay", bytes(size)));
        }
        if let Some(why) = obstacles::of_settings(&queue, selection.source).filter(|_| count > 0) {
            report.obstacle(format!("{label}: {why}"));
        }
        if let Some(count @ 1..) = queue.withheld_count() {
            report.obstacle(format!("{label}: {}", remainder::withheld(count, &queue)));
        }
        if let Some(room) = room.filter(|room| count > *room) {
            report.obstacle(format!(
                "{label} has {}, and room for {room} here; the rest would wait",
                messages(count)
            ));
        }
        if queue.consumers > Some(0) && !queue.is_stream() {
            let effect = match queue.version(selection.source) {
                Some(_) => "share its messages with this command",
                None => "get its messages until they stop",
            };
            report.note(format!("{label} has consumers on RabbitMQ, which {effect}"));
        }
        report.add(Row::of(&queue, Row::count_of(details)));
    }
    selection.source.close_idle().await;
    Ok(())
}

/// Waits for a listing that has caught up with the exact counts of ready messages.
async fn count(selection: &Selection<'_>, queues: Vec<Queue>) -> Result<Vec<Drain>, Failure> {
    let look = async |queue: Queue| {
        let mut drain = Drain::new(queue);
        // A declare would postpone the queue's expiry.
        if drain.queue.limit("expires").is_none() {
            drain.finish(selection.source).await;
        }
        drain
    };
    let mut looks: Vec<Drain> = futures_util::stream::iter(queues)
        .map(look)
        .buffered(LOOKS)
        .collect()
        .await;
    let deadline = Instant::now() + LISTING_AGE;
    while looks
        .iter()
        .any(|it| it.left.is_some() && it.left != it.queue.messages_ready)
        && Instant::now() < deadline
    {
        sleep(Duration::from_secs(1)).await;
        for queue in selection.queues().await? {
            if let Ok(place) = looks.binary_search_by_key(&queue.id(), |it| it.queue.id()) {
                looks[place].queue = queue;
            }
        }
    }
    for look in &mut looks {
        look.queue.messages = look.queue.messages.max(look.left);
    }
    Ok(looks)
}

/// Checks that each node can hold the backlog. Returns the largest body that all accept.
async fn resources(root: &Context, count: u64, body_bytes: u64, report: &mut Report) -> Result<u64, Failure> {
    let cluster = root.client.cluster();
    let disk = DISK_FACTOR * (body_bytes + count * PROPERTIES_BYTES);
    let memory = count * MEMORY_BYTES_PER_MESSAGE;
    let (needed_disk, needed_memory) = (bytes(disk), bytes(memory));
    report.note(format!(
        "the backlog needs about {needed_disk} of disk and {needed_memory} of memory on each node"
    ));
    if !root.client.describe_access().await?.quotas.is_empty() {
        report.note(
            "this cluster has quotas, which a dry run does not check; `quorate quota list` shows them"
                .to_owned(),
        );
    }
    let mut body_bytes_max = BODY_BYTES_MAX;
    for member in cluster.status().await?.members {
        let node = match cluster.resources_of(&member.client_address).await {
            Ok(node) => node,
            Err(error) => {
                report.note(format!(
                    "the disk and memory of {} are unknown: {error}",
                    member.name
                ));
                continue;
            }
        };
        body_bytes_max = body_bytes_max.min(
            Some(node.body_bytes_max)
                .filter(|max| *max > 0)
                .unwrap_or(u64::MAX),
        );
        let free_disk =
            (!node.disk_unknown).then(|| node.disk_free_bytes.saturating_sub(node.disk_free_min_bytes));
        let free_memory = node
            .memory_max_bytes
            .map(|max| max.saturating_sub(node.resident_bytes));
        for (resource, free, needed) in [("disk", free_disk, disk), ("memory", free_memory, memory)] {
            match free {
                None => report.note(format!("the free {resource} of {} is unknown", member.name)),
                Some(free) if free < needed => report.obstacle(format!(
                    "{} has {} of {resource} before its alarm, and the backlog needs about {}",
                    member.name,
                    bytes(free),
                    bytes(needed)
                )),
                Some(_) => {}
            }
        }
    }
    Ok(body_bytes_max)
}
