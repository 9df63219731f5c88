//! The metrics under RabbitMQ's names, and the management API's fields for monitoring. `tests/interop` compares both with RabbitMQ.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};
use lapin::options::{BasicGetOptions, BasicPublishOptions};
use lapin::{BasicProperties, Channel, Connection, Consumer};
use quorate_client::{Client, Role};
use quorate_test_cluster::{Cluster, Ports, free_port};
use serde_json::json;
use tokio::io::BufReader;
use tokio::net::TcpStream;

use super::schedules::call;
use super::{Nodes, Socket};
use crate::amqp::{consume, declare, next, table};
use crate::placements::place_all;
use crate::standalone::standalone;

const AS_GUEST: &str = "Authorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n";

/// What [`workload`] leaves, summed over the nodes.
const GAUGES: [(&str, f64); 5] = [
    ("queues", 2.0),
    ("queue_messages", 4.0),
    ("queue_messages_ready", 3.0),
    ("queue_messages_unacked", 1.0),
    ("queue_consumers", 1.0),
];
const COUNTERS: [(&str, f64); 12] = [
    ("global_messages_received_total", 9.0),
    ("global_messages_confirmed_total", 9.0),
    ("global_messages_routed_total", 7.0),
    ("global_messages_unroutable_dropped_total", 1.0),
    ("global_messages_unroutable_returned_total", 1.0),
    ("global_messages_delivered_consume_manual_ack_total", 3.0),
    ("global_messages_delivered_get_auto_ack_total", 1.0),
    ("global_messages_acknowledged_total", 2.0),
    ("channels_opened_total", 1.0),
    ("queues_declared_total", 3.0),
    ("queues_created_total", 3.0),
    ("queues_deleted_total", 1.0),
];

/// Three nodes, and the ports of their metrics.
struct Scraped {
    nodes: Nodes,
    ports: [u16; 3],
}

#[tokio::test(flavor = "multi_thread")]
async fn each_value_is_on_one_node_also_after_a_leader_change() -> Result<()> {
    let mut scraped = Scraped::start().await?;
    let leader = scraped.nodes.cluster().leader().await?;
    let follower = (leader + 1) % 3;
    let _open = workload(&scraped.nodes, follower).await?;
    scraped.check_workload(follower).await?;

    scraped.nodes.amqp.nodes.kill(leader).await?;
    let of_survivors = [
        ("global_messages_received_total", 9.0),
        ("unreachable_cluster_peers_count", 2.0),
    ];
    scraped
        .wait_for_sums(&[&GAUGES[..], &of_survivors].concat())
        .await?;
    let queue = call(&scraped.nodes, follower, "GET /api/queues/%2F/idle", json!(null)).await?;
    let count = |field: &str| queue[field].as_array().map(Vec::len);
    assert_eq!((count("members"), count("online")), (Some(3), Some(2)), "{queue}");

    // Without a leader, no node can say that the queues are empty.
    scraped.nodes.amqp.nodes.kill((leader + 2) % 3).await?;
    let is_silent = async || {
        let (_, page) = get(scraped.ports[follower], "/metrics").await.ok()?;
        (page.contains("rabbitmq_identity_info") && !page.contains("rabbitmq_queue_messages_ready"))
            .then_some(())
    };
    scraped
        .nodes
        .cluster()
        .wait_until("the gauges to go", is_silent)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_placed_queue_has_one_series_with_all_its_partitions() -> Result<()> {
    let scraped = Scraped::start().await?;
    place_all(scraped.nodes.cluster(), 3).await?;
    let follower = (scraped.nodes.cluster().leader().await? + 1) % 3;
    let _open = workload(&scraped.nodes, follower).await?;
    scraped.check_workload(follower).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_drop_in_node_serves_them_without_a_login() -> Result<()> {
    for (is_drop_in, is_health_port, status) in [(true, false, 200), (false, false, 401), (true, true, 401)] {
        let (directory, ports) = (tempfile::tempdir()?, Ports::free()?);
        let port = if is_health_port { ports.http } else { free_port()? };
        let _node = standalone(&ports, directory.path())?
            .arg(format!("--rabbitmq-defaults={is_drop_in}"))
            .arg(format!("--rabbitmq-metrics-port={port}"))
            .arg("--rabbitmq-metrics-per-object")
            .spawn()?;
        let client = guest(&ports).await?;
        client.declare_queue("jobs").send().await?;
        let (_, page) = get_with(port, "/metrics", AS_GUEST).await?;
        assert!(
            page.contains("rabbitmq_queue_messages{vhost=\"/\",queue=\"jobs\"} 0\n"),
            "{page}"
        );
        assert_eq!(page.contains("quorate_info"), is_health_port);
        let (_, page) = get_with(ports.http, "/metrics", AS_GUEST).await?;
        assert_eq!(page.contains("rabbitmq_"), is_health_port);

        if !is_drop_in {
            client.add_user("root", Some("secret"), Role::Admin).await?;
            client.set_auth_enabled(true).await?;
        }
        for path in ["/metrics", "/metrics/per-object", "/metrics/detailed"] {
            assert_eq!(get(port, path).await?.0, status, "{path}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_in_node_starts_when_the_default_port_is_taken() -> Result<()> {
    // If this fails, another process has the port.
    let _taken = TcpListener::bind("127.0.0.1:15692");
    let (directory, ports) = (tempfile::tempdir()?, Ports::free()?);
    let _node = standalone(&ports, directory.path())?
        .arg("--rabbitmq-defaults")
        .spawn()?;
    guest(&ports).await?.declare_queue("jobs").send().await?;
    let log = std::fs::read_to_string(directory.path().join("log"))?;
    assert!(log.contains("the rabbitmq_* metrics are off"), "{log}");
    Ok(())
}

/// Leaves three ready messages in `idle`, and one leased message in `busy`.
async fn workload(nodes: &Nodes, node: usize) -> Result<(Connection, Channel, Consumer)> {
    let (connection, channel) = nodes.amqp.channel(node).await?;
    for queue in ["idle", "busy", "brief"] {
        declare(&channel, queue, table([])).await?;
    }
    channel.queue_delete("brief".into(), Default::default()).await?;
    let keys = [
        "idle", "idle", "idle", "idle", "busy", "busy", "busy", "lost", "returned",
    ];
    for (timestamp, key) in (1_000..).zip(keys) {
        let options = BasicPublishOptions {
            mandatory: key == "returned",
            ..Default::default()
        };
        let properties = BasicProperties::default().with_timestamp(timestamp);
        let sent = channel.basic_publish("".into(), key.into(), options, b"x", properties);
        ensure!(sent.await?.await?.is_ack());
    }
    let taken = channel.basic_get("idle".into(), BasicGetOptions { no_ack: true });
    taken.await?.context("no message")?;
    let mut consumer = consume(&channel, "busy").await?;
    for _ in 0..2 {
        next(&mut consumer).await?.ack(Default::default()).await?;
    }
    next(&mut consumer).await?;
    Ok((connection, channel, consumer))
}

impl Scraped {
    async fn start() -> Result<Self> {
        let (mut builder, ports) = (Cluster::builder(3), [free_port()?, free_port()?, free_port()?]);
        for (node, port) in ports.iter().enumerate() {
            builder = builder.setting_of(node, "rabbitmq-metrics-port", port.to_string());
        }
        let nodes = Nodes::of(builder, 3).await?;
        Ok(Self { nodes, ports })
    }

    /// `client_node` has the workload's connection.
    async fn check_workload(&self, client_node: usize) -> Result<()> {
        self.wait_for_sums(&[&GAUGES[..], &COUNTERS].concat()).await?;
        assert_eq!(
            values(&self.pages("/metrics").await, "queue_messages_ready"),
            [3.0]
        );
        let objects = self.pages("/metrics/per-object").await;
        for (series, value) in [
            (r#"queue_messages_ready{vhost="/",queue="idle"}"#, 3.0),
            (r#"queue_head_message_timestamp{vhost="/",queue="idle"}"#, 1_001.0),
            (r#"queue_head_message_timestamp{vhost="/",queue="busy"}"#, 1_006.0),
            (r#"queue_messages_acked_total{vhost="/",queue="busy"}"#, 2.0),
        ] {
            assert_eq!(values(&objects, series), [value], "{series}");
        }
        let dropped = r#"exchange_messages_unroutable_dropped_total{vhost="/",exchange=""}"#;
        assert_eq!(values(&objects, dropped).iter().sum::<f64>(), 1.0);
        let detailed = self.pages("/metrics/detailed?family=queue_consumer_count").await;
        assert_eq!(values(&detailed, "detailed_queue_consumers"), [1.0, 0.0]);
        assert!(!detailed.contains("queue_messages"), "{detailed}");
        let elsewhere = self
            .pages("/metrics/detailed?family=queue_consumer_count&vhost=other")
            .await;
        assert!(!elsewhere.contains("queue_consumers"), "{elsewhere}");

        let node = (client_node + 1) % 3;
        for (path, field, expected) in [
            ("overview", "message_stats/publish", json!(9)),
            ("overview", "message_stats/confirm", json!(9)),
            ("overview", "message_stats/drop_unroutable", json!(1)),
            ("overview", "message_stats/deliver_get", json!(4)),
            ("overview", "churn_rates/queue_deleted", json!(1)),
            ("exchanges/%2F/amq.default", "message_stats/publish_in", json!(9)),
            ("exchanges/%2F/amq.default", "message_stats/publish_out", json!(7)),
            ("queues/%2F/busy", "message_stats/deliver", json!(3)),
            ("queues/%2F/busy", "consumer_utilisation", json!(1.0)),
            ("queues/%2F/busy", "message_bytes_ready", json!(0)),
            (
                "queues/%2F/busy",
                "consumer_details/0/channel_details/number",
                json!(1),
            ),
            ("queues", "1/consumer_utilisation", json!(0.0)),
            ("queues", "1/head_message_timestamp", json!(1_001)),
            ("queues", "1/message_stats/get_no_ack", json!(1)),
        ] {
            let answer = call(&self.nodes, node, &format!("GET /api/{path}"), json!(null)).await?;
            assert_eq!(
                answer.pointer(&format!("/{field}")),
                Some(&expected),
                "{path}: {field}"
            );
        }
        Ok(())
    }

    async fn wait_for_sums(&self, expected: &[(&str, f64)]) -> Result<()> {
        let mut found = Vec::new();
        let are_equal = async || {
            let pages = self.pages("/metrics").await;
            found = Vec::from_iter(
                expected
                    .iter()
                    .map(|(name, _)| (*name, values(&pages, name).iter().sum())),
            );
            (found == expected).then_some(())
        };
        let waited = self.nodes.cluster().wait_until("the sums", are_equal).await;
        waited.with_context(|| format!("they are {found:?}"))
    }

    /// Those of the running nodes, joined.
    async fn pages(&self, path: &str) -> String {
        let mut pages = String::new();
        for port in self.ports {
            pages.extend(get(port, path).await.map(|(_, page)| page));
        }
        pages
    }
}

/// Of all series of a metric, or of the one with these labels.
fn values(pages: &str, series: &str) -> Vec<f64> {
    let rests = pages
        .lines()
        .filter_map(|line| line.strip_prefix("rabbitmq_")?.strip_prefix(series));
    let rests = rests.filter(|rest| rest.starts_with([' ', '{']));
    rests
        .filter_map(|rest| rest.rsplit(' ').next()?.parse().ok())
        .collect()
}

async fn guest(ports: &Ports) -> Result<Client> {
    let builder = Client::builder().endpoint(format!("127.0.0.1:{}", ports.client));
    Ok(builder.password("guest", "guest").connect().await?)
}

async fn get(port: u16, path: &str) -> Result<(u16, String)> {
    get_with(port, path, "").await
}

async fn get_with(port: u16, path: &str, headers: &str) -> Result<(u16, String)> {
    let mut socket = Socket(BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?));
    socket
        .send(format!("GET {path} HTTP/1.0\r\n{headers}\r\n"))
        .await?;
    let answer = socket.rest().await?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    Ok((head[9..12].parse()?, body.to_owned()))
}
