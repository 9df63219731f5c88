//! A transaction is applied as a whole or not at all.

use anyhow::{Context as _, Result, ensure};
use lapin::options::BasicAckOptions;
use lapin::types::AMQPValue;
use lapin::{Channel, Connection};
use quorate_client::{Binding, Destination, Message, Reason};
use quorate_test_cluster::Cluster;

use super::{AmqpCluster, consume, declare, next, publish, send, table, text};
use crate::placements::place;

async fn transactional(connection: &Connection) -> Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    Ok(channel)
}

async fn refusal_of_commit(channel: &Channel) -> Result<String> {
    let refusal = channel
        .tx_commit()
        .await
        .err()
        .context("it has committed")?
        .to_string();
    ensure!(refusal.contains("PRECONDITION"), "{refusal}");
    Ok(refusal)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_after_the_consumer_timeout_publishes_nothing() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (connection, channel) = cluster.channel(0).await?;
    declare(
        &channel,
        "jobs",
        table([("x-consumer-timeout", AMQPValue::LongInt(200))]),
    )
    .await?;
    declare(&channel, "results", table([])).await?;
    publish(&channel, "jobs", "job", table([])).await?;
    let (worker, client) = (transactional(&connection).await?, cluster.nodes.client().await?);
    let mut consumer = consume(&worker, "jobs").await?;
    let job = next(&mut consumer).await?;
    let has_timed_out = async || (client.describe_queue("jobs").await.ok()?.counts.ready == 1).then_some(());
    cluster.nodes.wait_until("the timeout", has_timed_out).await?;

    send(&worker, "results", "result").await?;
    job.ack(Default::default()).await?;
    ensure!(refusal_of_commit(&worker).await?.contains("timed out"));
    assert_eq!(client.describe_queue("results").await?.counts.ready, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ack_for_a_deleted_or_purged_queue_refuses_no_commit() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (connection, channel) = cluster.channel(0).await?;
    let worker = transactional(&connection).await?;
    for queue in ["deleted", "purged"] {
        declare(&channel, queue, table([])).await?;
        publish(&channel, queue, "job", table([])).await?;
        let job = worker.basic_get(queue.into(), Default::default()).await?;
        job.context("a job")?.ack(Default::default()).await?;
    }
    channel.queue_delete("deleted".into(), Default::default()).await?;
    channel.queue_purge("purged".into(), Default::default()).await?;
    declare(&channel, "deleted", table([])).await?;
    send(&worker, "deleted", "result").await?;
    worker.tx_commit().await?;
    let client = cluster.nodes.client().await?;
    assert_eq!(client.describe_queue("deleted").await?.counts.ready, 1);
    assert_eq!(client.describe_queue("purged").await?.counts.acked, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_that_is_refused_leaves_nothing() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (connection, channel) = cluster.channel(0).await?;
    let arguments = [
        ("x-max-length", AMQPValue::LongInt(4_099)),
        ("x-overflow", text("reject-publish")),
    ];
    declare(&channel, "mails", table(arguments)).await?;
    let worker = transactional(&connection).await?;
    for _ in 0..4_100 {
        send(&worker, "mails", "").await?;
    }
    refusal_of_commit(&worker).await?;
    let client = cluster.nodes.client().await?;
    assert_eq!(client.describe_queue("mails").await?.counts.ready, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_beyond_the_limits_of_a_publish_commits() -> Result<()> {
    const COUNT: u64 = 4_100;
    let cluster = AmqpCluster::start(1).await?;
    let (connection, _) = cluster.channel(0).await?;
    let (channel, client) = (connection.create_channel().await?, cluster.nodes.client().await?);
    declare(&channel, "small", table([])).await?;
    declare(&channel, "large", table([])).await?;
    channel.tx_select().await?;
    for number in 0..COUNT {
        send(&channel, "small", &number.to_string()).await?;
    }
    channel.tx_commit().await?;
    let mut consumer = consume(&channel, "small").await?;
    for number in 0..COUNT {
        assert_eq!(next(&mut consumer).await?.data, number.to_string().as_bytes());
    }
    channel
        .basic_ack(COUNT, BasicAckOptions { multiple: true })
        .await?;
    for _ in 0..2 {
        send(&channel, "large", &"x".repeat(9 << 20)).await?;
    }
    channel.tx_commit().await?;
    assert_eq!(client.describe_queue("small").await?.counts.acked, COUNT);
    assert_eq!(client.describe_queue("large").await?.counts.ready, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn acks_in_several_partitions_are_refused_as_a_whole() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let client = place(&cluster, "jobs", 2).await?;
    let mut held = Vec::new();
    for group in 0..8 {
        client
            .publish("jobs", Message::new("").group(group.to_string()))
            .await?;
    }
    while held.len() < 8 {
        held.extend(client.lease("jobs").max(8).send().await?);
    }
    let ack_all = |held: &[quorate_client::Delivery]| {
        let tokens = Vec::from_iter(held.iter().map(|delivery| delivery.token().to_owned()));
        let client = &client;
        async move {
            tokens
                .iter()
                .fold(client.transaction(), quorate_client::Transaction::ack)
                .commit()
                .await
        }
    };
    let refusal = ack_all(&held).await.err().context("it has committed")?;
    ensure!(refusal.reason() == Some(Reason::CrossPlacement), "{refusal}");
    for one in held.chunks(1) {
        ack_all(one).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copies_of_a_transaction_must_fit_the_memory_of_its_node() -> Result<()> {
    let cluster = AmqpCluster::of(Cluster::builder(1).setting("memory-max", "256MiB"), 1).await?;
    let client = cluster.nodes.client().await?;
    for number in 0..20 {
        let queue = format!("copy-{number}");
        client.declare_queue(&queue).send().await?;
        client
            .bind(Binding::new("amq.fanout", Destination::queue(queue)))
            .await?;
    }
    let (connection, _) = cluster.channel(0).await?;
    let channel = transactional(&connection).await?;
    for _ in 0..4_100 {
        let (options, properties) = Default::default();
        (channel.basic_publish("amq.fanout".into(), "".into(), options, b"", properties)).await?;
    }
    let refusal = refusal_of_commit(&channel).await?;
    ensure!(refusal.contains("copies in queues, not 82000"), "{refusal}");
    Ok(())
}
