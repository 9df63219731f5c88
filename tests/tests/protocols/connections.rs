//! The details of connections and nodes, and closing a connection through another node.

use anyhow::{Context as _, Result};
use lapin::options::BasicQosOptions;
use quorate_test_cluster::Cluster;
use quorate_tests::program::run;
use serde_json::{Value, json};

use super::Nodes;
use crate::amqp::{consume, declare, next, publish, table};

/// The only AMQP connection.
async fn listed(nodes: &Nodes) -> Result<Value> {
    let all = nodes
        .http(0, "GET /api/v1/connections?details=true", "")
        .await?
        .json;
    let mut connections = all["connections"].as_array().into_iter().flatten();
    connections
        .find(|it| it["protocol"] == "amqp")
        .cloned()
        .context("it is not listed")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_listing_follows_channels_consumers_and_acks() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let (connection, channel) = nodes.amqp.channel(0).await?;
    declare(&channel, "jobs", table([])).await?;
    channel.basic_qos(7, Default::default()).await?;
    let mut consumer = consume(&channel, "jobs").await?;
    for body in ["a", "b"] {
        publish(&channel, "jobs", body, table([])).await?;
    }
    let deliveries = [next(&mut consumer).await?, next(&mut consumer).await?];
    let other = connection.create_channel().await?;
    other.tx_select().await?;
    other.basic_qos(3, BasicQosOptions { global: true }).await?;

    let before = listed(&nodes).await?;
    let of_queue = &nodes.http(0, "GET /api/v1/queues/jobs/consumers", "").await?.json["consumers"][0];
    assert_eq!(before["session"], of_queue["session"]);
    assert_eq!(
        before["server_address"],
        format!("127.0.0.1:{}", nodes.port(0, "amqp"))
    );
    assert_eq!(before["amqp"]["client_properties"]["product"], "lapin");
    assert_eq!(before["amqp"]["heartbeat_ms"], 60_000);
    let consumers = json!([{
        "consumer": of_queue["consumer"], "tag": consumer.tag().as_str(), "queue": "jobs",
        "no_ack": false, "exclusive": false, "prefetch": 7, "arguments": {},
    }]);
    let channels = json!([
        { "number": 1, "prefetch": 7, "global_prefetch": 0, "confirm": true, "transactional": false,
          "unacked": 2, "unconfirmed": 0, "consumers": consumers },
        { "number": 2, "prefetch": 0, "global_prefetch": 3, "confirm": false, "transactional": true,
          "unacked": 0, "unconfirmed": 0, "consumers": [] },
    ]);
    assert_eq!(before["amqp"]["channels"], channels);

    deliveries[0].ack(Default::default()).await?;
    channel.basic_cancel(consumer.tag(), Default::default()).await?;
    other.close(200, "".into()).await?;
    let after = listed(&nodes).await?;
    assert_eq!((&after["id"], &after["channels"]), (&before["id"], &json!(1)));
    assert_eq!(after["amqp"]["channels"][0]["unacked"], 1);
    assert_eq!(after["amqp"]["channels"][0]["consumers"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_closed_through_another_node_and_gets_the_reason() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    for by in ["http", "cli"] {
        let (_connection, channel) = nodes.amqp.channel(1).await?;
        declare(&channel, "jobs", table([])).await?;
        let mut consumer = consume(&channel, "jobs").await?;
        let listed = listed(&nodes).await?;
        let id = listed["id"].as_str().context("no id")?;
        for is_open in [true, false] {
            if by == "http" {
                let request = format!("DELETE /api/v1/connections/{id}?reason={by}");
                assert_eq!(nodes.http(2, &request, "").await?.json["closed"], is_open);
            } else {
                run(nodes.cluster(), &["connections", "close", id, "--reason", by])?
                    .exits((!is_open).into())?;
            }
        }
        let error = next(&mut consumer).await.err().context("a delivery came")?;
        assert!(
            error.to_string().contains(&format!("CONNECTION_FORCED - {by}")),
            "{error}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reports_its_listeners_and_which_alarm_it_has() -> Result<()> {
    let builder = Cluster::builder(1)
        .setting("disk-free-min", "1024TiB")
        .setting("memory-max", "1GiB");
    let nodes = Nodes::of(builder, 1).await?;
    let (cluster, endpoint) = (
        nodes.cluster().client().await?.cluster(),
        nodes.cluster().endpoint(0),
    );
    let in_alarm = async || {
        cluster
            .resources_of(&endpoint)
            .await
            .ok()
            .filter(|it| it.disk_alarm)
    };
    let resources = nodes.cluster().wait_until("the disk alarm", in_alarm).await?;
    assert_eq!(resources.disk_free_min_bytes, 1 << 50);
    assert_eq!(
        (resources.memory_max_bytes, resources.memory_alarm),
        (Some(1 << 30), false)
    );
    assert!((1..resources.open_files_max.unwrap_or(0)).contains(&resources.open_files));
    for (protocol, flag) in [("grpc", "client"), ("health", "http"), ("amqp", "amqp")] {
        let listener = resources.listeners.iter().find(|it| it.protocol == protocol);
        assert_eq!(listener.context(protocol)?.address.port(), nodes.port(0, flag));
    }
    Ok(())
}
