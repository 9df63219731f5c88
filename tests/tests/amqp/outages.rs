//! What an AMQP client finds when it comes back after its node, or the cluster, was down.

use std::time::Duration;

use anyhow::Result;
use lapin::options::{BasicConsumeOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer, ExchangeKind};
use quorate_test_cluster::Cluster;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::frames::{method, opening};
use super::{AmqpCluster, consume, declare, next, publish, table};

/// Silence alone would end no session while the test runs.
async fn start() -> Result<AmqpCluster> {
    AmqpCluster::of(Cluster::builder(3).setting("node-down-after", "1h"), 3).await
}

/// What a client does after each connect. Returns its exclusive consumer of `jobs`.
async fn set_up(channel: &Channel) -> Result<Consumer> {
    let auto_delete = ExchangeDeclareOptions {
        auto_delete: true,
        ..Default::default()
    };
    channel
        .exchange_declare("events".into(), ExchangeKind::Fanout, auto_delete, table([]))
        .await?;
    channel
        .queue_declare("mine".into(), QueueDeclareOptions::exclusive(), table([]))
        .await?;
    channel
        .queue_bind(
            "mine".into(),
            "events".into(),
            "".into(),
            Default::default(),
            table([]),
        )
        .await?;
    declare(channel, "jobs", table([])).await?;
    let exclusive = BasicConsumeOptions {
        exclusive: true,
        ..Default::default()
    };
    Ok(channel
        .basic_consume("jobs".into(), "".into(), exclusive, table([]))
        .await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_whose_node_was_killed_repeats_its_setup_at_once_on_any_node() -> Result<()> {
    let mut cluster = start().await?;
    let mut node = cluster.follower().await?;
    let (mut _connection, channel) = cluster.channel(node).await?;
    let mut consumer = set_up(&channel).await?;
    publish(&channel, "jobs", "held", FieldTable::default()).await?;
    assert!(!next(&mut consumer).await?.redelivered);

    // From a follower to the leader, from the leader to a follower, and back to the same node.
    let leader = cluster.nodes.leader().await?;
    for to in [leader, node, node] {
        cluster.nodes.kill(node).await?;
        if to == node {
            cluster.nodes.restart(node).await?;
            cluster.nodes.ready().await?;
        }
        let channel;
        (_connection, channel) = cluster.channel(to).await?;
        consumer = set_up(&channel).await?;
        assert!(next(&mut consumer).await?.redelivered);
        if to != node {
            cluster.nodes.restart(node).await?;
            cluster.nodes.ready().await?;
        }
        node = to;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_outage_deletes_a_durable_queue() -> Result<()> {
    const EXPIRES: Duration = Duration::from_secs(10);
    let mut cluster = start().await?;
    let (client, leader) = (cluster.nodes.client().await?, cluster.nodes.leader().await?);
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let auto_delete = QueueDeclareOptions {
        auto_delete: true,
        ..QueueDeclareOptions::durable()
    };
    let mut held = Vec::new();
    for node in followers {
        let ((connection, channel), name) = (cluster.channel(node).await?, format!("auto-{node}"));
        channel
            .queue_declare(name.as_str().into(), auto_delete, table([]))
            .await?;
        held.push((connection, consume(&channel, &name).await?));
        publish(&channel, &name, "kept", FieldTable::default()).await?;
    }
    let (connection, channel) = cluster.channel(leader).await?;
    channel
        .queue_declare("left".into(), auto_delete, table([]))
        .await?;
    publish(&channel, "left", "kept", FieldTable::default()).await?;
    let mut impatient = TcpStream::connect(("127.0.0.1", cluster.ports[leader])).await?;
    let basic_consume = method(1, (60, 20), b"\0\0\x04left\0\0\0\0\0\0");
    impatient.write_all(&[opening(), basic_consume].concat()).await?;
    let is_held = async || (client.describe_queue("left").await.ok()?.counts.leased == 1).then_some(());
    cluster.nodes.wait_until("the delivery", is_held).await?;
    let expires = AMQPValue::LongLongInt(EXPIRES.as_millis().try_into()?);
    cluster.nodes.terminate(followers[0]).await?;
    declare(&channel, "idle", table([("x-expires", expires)])).await?;
    publish(&channel, "idle", "kept", FieldTable::default()).await?;

    // The leader keeps running, without a majority.
    cluster.nodes.kill(followers[1]).await?;
    let is_blocked = async || connection.status().blocked().then_some(());
    cluster.nodes.wait_until("connection.blocked", is_blocked).await?;
    drop(impatient);
    tokio::time::sleep(EXPIRES).await;
    cluster.nodes.restart(followers[1]).await?;
    for queue in [
        "idle".to_owned(),
        "left".to_owned(),
        format!("auto-{}", followers[0]),
        format!("auto-{}", followers[1]),
    ] {
        let is_back = async || {
            let ready = client.describe_queue(&queue).await.ok()?.counts.ready;
            (ready == 1).then_some(())
        };
        cluster
            .nodes
            .wait_until(&format!("the message of {queue}"), is_back)
            .await?;
    }
    Ok(())
}
