//! An AMQP client on a follower, when other nodes fail and when its own node is partitioned.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::StreamExt as _;
use lapin::types::FieldTable;
use lapin::{BasicProperties, Event};
use quorate_test_cluster::Cluster;
use quorate_tests::{faults, rounds};

use super::{AmqpCluster, PATIENCE, consume, declare, next, publish, table};

#[tokio::test(flavor = "multi_thread")]
async fn leader_kills_lose_repeat_and_reorder_nothing() -> Result<()> {
    const BURST: u64 = 400;
    let mut cluster = AmqpCluster::start(3).await?;
    let (client, follower) = (cluster.nodes.client().await?, cluster.follower().await?);
    let (_connection, channel) = cluster.channel(follower).await?;
    declare(&channel, "jobs", table([])).await?;
    let mut consumer = consume(&channel, "jobs").await?;
    let rounds = rounds(2);
    for round in 0..rounds {
        let leader = (follower + 1) % 3;
        faults::lead(&cluster.nodes, &client, leader).await?;
        let numbers = round * BURST..(round + 1) * BURST;
        let mut confirms = Vec::new();
        for number in numbers.clone() {
            if number % BURST == BURST / 2 {
                cluster.nodes.kill(leader).await?;
            }
            let body = number.to_be_bytes();
            confirms.push(
                channel
                    .basic_publish(
                        "".into(),
                        "jobs".into(),
                        Default::default(),
                        &body,
                        BasicProperties::default(),
                    )
                    .await?,
            );
        }
        for (number, confirm) in numbers.zip(confirms) {
            assert!(confirm.await?.is_ack());
            let delivery = next(&mut consumer).await?;
            assert_eq!(
                (&delivery.data[..], delivery.redelivered),
                (&number.to_be_bytes()[..], false)
            );
            delivery.ack(Default::default()).await?;
        }
        cluster.nodes.restart(leader).await?;
        cluster.nodes.ready().await?;
    }
    declare(&channel, "jobs", table([])).await?;
    let counts = client.describe_queue("jobs").await?.counts;
    assert_eq!((counts.published, counts.acked), (rounds * BURST, rounds * BURST));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_node_that_dies_go_to_a_consumer_on_another() -> Result<()> {
    let mut cluster = AmqpCluster::of(Cluster::builder(3).setting("node-down-after", "3s"), 3).await?;
    let follower = cluster.follower().await?;
    let (_doomed, channel) = cluster.channel(follower).await?;
    declare(&channel, "jobs", table([])).await?;
    publish(&channel, "jobs", "held", FieldTable::default()).await?;
    let mut holder = consume(&channel, "jobs").await?;
    assert!(!next(&mut holder).await?.redelivered);

    let (_other, channel) = cluster.channel((follower + 1) % 3).await?;
    let mut consumer = consume(&channel, "jobs").await?;
    cluster.nodes.kill(follower).await?;
    let again = next(&mut consumer).await?;
    assert_eq!((&again.data[..], again.redelivered), (&b"held"[..], true));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_a_publisher_is_blocked_and_a_consumer_is_closed() -> Result<()> {
    let cluster = AmqpCluster::of(Cluster::builder(3).setting("node-down-after", "5s"), 3).await?;
    let follower = cluster.follower().await?;
    let (publishing, publisher) = cluster.channel(follower).await?;
    let mut events = Box::pin(publishing.events_listener());
    declare(&publisher, "jobs", table([])).await?;
    declare(&publisher, "idle", table([])).await?;
    publish(&publisher, "jobs", "before", FieldTable::default()).await?;
    let (_consuming, channel) = cluster.channel(follower).await?;
    let mut consumer = consume(&channel, "idle").await?;

    let others = [(follower + 1) % 3, (follower + 2) % 3];
    others.iter().try_for_each(|node| cluster.nodes.pause(*node))?;
    let heal = async {
        while !matches!(
            events.next().await.context("no more events")?,
            Event::ConnectionBlocked(_)
        ) {}
        let closed = next(&mut consumer).await.err().context("a delivery came")?;
        assert!(
            closed.to_string().contains("lost contact with the cluster"),
            "{closed}"
        );
        others.iter().try_for_each(|node| cluster.nodes.resume(*node))?;
        while !matches!(
            events.next().await.context("no more events")?,
            Event::ConnectionUnblocked
        ) {}
        anyhow::Ok(())
    };
    let meanwhile = publish(&publisher, "jobs", "meanwhile", FieldTable::default());
    tokio::time::timeout(PATIENCE, async { tokio::try_join!(heal, meanwhile) }).await??;
    assert_eq!(declare(&publisher, "jobs", table([])).await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_frozen_ends_no_session_of_the_other_nodes() -> Result<()> {
    const DOWN_AFTER: Duration = Duration::from_secs(5);
    let cluster = AmqpCluster::of(Cluster::builder(3).setting("node-down-after", "5s"), 3).await?;
    let leader = cluster.nodes.leader().await?;
    let mut workers = Vec::new();
    for node in [(leader + 1) % 3, (leader + 2) % 3] {
        let (connection, channel) = cluster.channel(node).await?;
        let queue = format!("of-{node}");
        declare(&channel, &queue, table([])).await?;
        let consumer = consume(&channel, &queue).await?;
        workers.push((connection, channel, queue, consumer));
    }

    cluster.nodes.pause(leader)?;
    // The length of the freeze is the fault.
    tokio::time::sleep(DOWN_AFTER + Duration::from_secs(1)).await;
    cluster.nodes.resume(leader)?;
    cluster.nodes.ready().await?;
    let (_connection, thawed) = cluster.channel(leader).await?;
    for (_, _, queue, consumer) in &mut workers {
        publish(&thawed, queue, "after", FieldTable::default()).await?;
        assert_eq!(next(consumer).await?.data, b"after");
    }
    Ok(())
}
