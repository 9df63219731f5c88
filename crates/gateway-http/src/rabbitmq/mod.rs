//! Metrics under the names of RabbitMQ's Prometheus plugin, for the alerts and boards that were written for it.
//!
//! As in RabbitMQ, each value is on one node, so that it can be summed over the nodes: see [`Share`]. A value that is unknown has
//! no series, and neither has a sum that would include it.
//!
//! | file | purpose |
//! | --- | --- |
//! | `table` | the names, and the value of each |
//! | `page` | sums or lists the values, as the endpoint asks |

mod page;
mod table;

use quorate_node::Broker;
use quorate_node::activity::{Count, Rows};
use quorate_node::broker::HeadReads;
use quorate_node::connection::ConnectionInfo;
use quorate_node::metrics::Share;
use quorate_node::types::QueueType;
use quorate_rabbitmq::declared::stored_value;
use quorate_rabbitmq::{DEFAULT_CLUSTER_NAME, RABBITMQ_VERSION, exchanges, message};

pub(crate) use self::page::Endpoint;
use self::page::Page;
use self::table::{Objects, Queue};

const AMQP: (&str, &str) = ("protocol", "amqp091");
const CLASSIC: (&str, &str) = ("queue_type", "rabbit_classic_queue");
const QUORUM: (&str, &str) = ("queue_type", "rabbit_quorum_queue");
const STREAM: (&str, &str) = ("queue_type", "rabbit_stream_queue");

/// The text of an endpoint. None if a task has panicked.
pub(crate) async fn scrape(broker: &Broker, endpoint: Endpoint, query: &str) -> Option<String> {
    let mut page = Page::new(endpoint, query);
    let rows = if page.has_objects() {
        Rows::All
    } else {
        Rows::Totals
    };
    // Discarded: None is answered as an error.
    let share = Share::read(broker, &rows).await.ok()?;
    let mut objects = Objects {
        queues: queues(broker, &share, &mut page).await,
        consumers: share.consumers,
        ..Objects::default()
    };
    for connection in share.connections() {
        clients(&connection, &mut objects, &mut page);
        tokio::task::consume_budget().await;
    }
    counters(&share, &mut page).await;
    identity(broker, &share, &mut page);
    for group in table::NODE {
        page.put(group, &[], broker);
    }
    for group in table::RESOURCES {
        page.put(group, &[], &share.resources);
    }
    page.put(&table::OBJECTS, &[], &objects);
    page.put(&table::AMQP_CLIENTS, &[AMQP], &objects);
    // Discarded: None is answered as an error.
    quorate_node::panics::spawn_blocking(move || page.finish())
        .await
        .ok()
}

fn identity(broker: &Broker, share: &Share<'_>, page: &mut Page) {
    let status = broker.status();
    let own = status
        .members
        .iter()
        .find(|member| member.node_id == status.node_id);
    let cluster = share.cluster_name.as_deref().map_or_default(stored_value);
    let cluster_id = status.cluster_id.map_or_default(|id| id.to_string());
    let identity = [
        ("rabbitmq_node", own.map_or("", |member| &member.name)),
        (
            "rabbitmq_cluster",
            cluster.as_str().unwrap_or(DEFAULT_CLUSTER_NAME),
        ),
        ("rabbitmq_cluster_permanent_id", &cluster_id),
        ("rabbitmq_endpoint", page.endpoint.name()),
    ];
    page.put_info("identity_info", &identity);
    let build = [
        ("product_name", "Quorate"),
        ("product_version", env!("CARGO_PKG_VERSION")),
        ("rabbitmq_version", RABBITMQ_VERSION),
    ];
    page.put_info("build_info", &build);
}

/// Returns their number, if it is known.
async fn queues(broker: &Broker, share: &Share<'_>, page: &mut Page) -> Option<u64> {
    // A 0 from the other nodes would be the whole sum while the leader's value is unknown.
    if !share.has_queues {
        return None;
    }
    for group in table::QUEUE {
        page.start_sums(group);
    }
    let (mut count, mut after, mut heads) = (0, None, HeadReads::new(message::timestamp));
    while let Some(mut views) = share.next_queues(&mut after).await {
        count += views.len() as u64;
        views.retain(|view| page.has_vhost(view.name.vhost()));
        let heads = (page.has_objects() && page.has(&table::QUEUE_HEAD)).then_some(&mut heads);
        let gauges = broker.gauges(&views, heads).await;
        for view in views {
            let queue = Queue {
                gauges: gauges.get(&view.id).copied(),
                capacity: broker.consumer_capacity(&view),
                view,
            };
            let (vhost, name) = (queue.view.name.vhost(), queue.view.name.as_str());
            let labels = [("vhost", vhost), ("queue", name)];
            for group in table::QUEUE {
                page.put_object(group, &labels, &queue);
            }
            if page.has_objects() {
                let kind = match queue.view.settings.type_of_queue() {
                    QueueType::Classic => CLASSIC,
                    QueueType::Quorum => QUORUM,
                    QueueType::Stream => STREAM,
                };
                let info = [labels[0], labels[1], kind, ("membership", "leader")];
                page.put(&table::QUEUE_INFO, &info, &());
                page.put(&table::QUEUE_HEAD, &labels, &queue);
                for (label, group) in &table::QUEUE_PUBLISHES {
                    page.put(group, &[(label, vhost), ("queue", name)], &queue.published());
                }
            }
        }
    }
    Some(count)
}

/// RabbitMQ labels a connection or a channel with the id of its Erlang process, and calls that label `channel` for both.
fn clients(connection: &ConnectionInfo, objects: &mut Objects, page: &mut Page) {
    objects.connections += 1;
    for group in table::CONNECTION {
        page.put_object(group, &[("channel", &connection.id)], connection);
    }
    for channel in &connection.channel_details {
        objects.channels += 1;
        objects.publishers += u64::from(channel.has_published);
        objects.amqp_consumers += channel.setup.consumers.len() as u64;
        let name = format!("{}.{}", connection.id, channel.number);
        page.put_object(&table::CHANNEL, &[("channel", &name)], channel);
    }
}

/// The sums come from the totals, which keep the counts of deleted queues and exchanges.
async fn counters(share: &Share<'_>, page: &mut Page) {
    let totals = &share.counts.totals;
    page.start_sums(&table::CHANNEL);
    for group in table::CONNECTION {
        page.start_sums(group);
    }
    page.put(&table::LOGINS, &[AMQP], totals);
    page.put(&table::PUBLISHES, &[AMQP], totals);
    page.put(
        &table::DELIVERIES,
        &[AMQP, QUORUM],
        &share.counts.of_quorum_queues,
    );
    page.put(
        &table::DELIVERIES,
        &[AMQP, CLASSIC],
        &share.counts.of_classic_queues,
    );
    page.put(&table::DELIVERIES, &[AMQP, STREAM], &share.counts.of_streams);
    for group in table::TOTALS {
        page.put(group, &[], totals);
    }
    if !page.has_objects() {
        page.put(&table::QUEUE_DELIVERIES, &[], totals);
        page.put(&table::EXCHANGE, &[], totals);
        for (_, group) in &table::QUEUE_PUBLISHES {
            page.put(group, &[], &Some(totals.total(Count::Routed)));
        }
    }
    for (queue, counted) in share.counts_by_queue() {
        if page.has_vhost(queue.vhost()) {
            let labels = [("vhost", queue.vhost()), ("queue", queue.as_str())];
            page.put(&table::QUEUE_DELIVERIES, &labels, counted);
        }
        tokio::task::consume_budget().await;
    }
    for (exchange, counted) in &share.counts.exchanges {
        if page.has_vhost(exchange.vhost()) {
            let name = exchanges::shown(exchange.as_str());
            page.put(
                &table::EXCHANGE,
                &[("vhost", exchange.vhost()), ("exchange", name)],
                counted,
            );
        }
        tokio::task::consume_budget().await;
    }
}
