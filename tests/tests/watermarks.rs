//! Past a watermark, publishes are refused and all other operations continue.

use anyhow::{Context, Result};
use quorate_client::{Client, Reason};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::{alive, faults, program, raw};

use crate::amqp;

const MORE_THAN_ANY_DISK: &str = "1000000GiB";

async fn refused(cluster: &Cluster, client: &Client) -> Result<quorate_client::Error> {
    let refusal = async || {
        client
            .publish("probe", "")
            .await
            .err()
            .filter(|error| error.reason() == Some(Reason::ResourcesLow))
    };
    let error = cluster.wait_until("a refusal for low resources", refusal).await?;
    assert!(error.is_retryable() && !error.may_have_applied());
    Ok(error)
}

#[tokio::test(flavor = "multi_thread")]
async fn past_the_memory_watermark_consumers_pipelines_and_repeats_go_on() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    for queue in ["jobs", "probe"] {
        client.declare_queue(queue).send().await?;
    }
    let mut publish = raw::publish("jobs", "before");
    publish.request_id = Some(v1::RequestId {
        client: 7,
        sequence: 1,
        oldest_unanswered: 1,
    });
    let first = raw::broker(&cluster.endpoint(0))
        .await?
        .publish(publish.clone())
        .await?
        .into_inner();

    // So that the node has its message when it first measures.
    client.cluster().snapshot(&cluster.endpoint(0)).await?;
    cluster.set_setting(0, "memory-max", "1MiB");
    faults::restart_all(&mut cluster).await?;
    assert!(
        refused(&cluster, &client)
            .await?
            .to_string()
            .contains("memory-max")
    );
    let streamed = program::run(&cluster, &["publish", "jobs", "--count", "3"])?.exits(1)?;
    assert!(streamed.error.contains("memory-max"), "{streamed:?}");
    let status = program::run(&cluster, &["cluster", "status"])?;
    assert!(
        status.output.contains("Publishes are refused: node node-0"),
        "{status:?}"
    );

    let mut broker = raw::broker(&cluster.endpoint(0)).await?;
    assert_eq!(
        broker.publish(publish).await?.into_inner().message_ids,
        first.message_ids
    );

    let leased = broker
        .lease(raw::lease("jobs", 10))
        .await?
        .into_inner()
        .deliveries;
    assert_eq!(leased.len(), 1);
    let ack = raw::settle(&leased[0].token, v1::settlement::Verdict::Ack(Default::default()));
    let transact = |count| v1::TransactRequest {
        request_id: None,
        settlements: ack.settlements.clone(),
        publishes: vec![raw::publish("probe", "next stage"); count],
    };
    let growing = broker.transact(transact(2)).await.err().context("it is done")?;
    assert_eq!(raw::detail(&growing).reason(), v1::Reason::ResourcesLow);
    broker.transact(transact(1)).await?;

    // The process is still past its watermark, with memory that it can use again.
    client.purge_queue("probe").send().await?;
    cluster
        .wait_until("a confirm", async || client.publish("probe", "").await.ok())
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_alarm_of_one_follower_does_not_block_its_publishers() -> Result<()> {
    let builder = Cluster::builder(3).setting_of(2, "disk-free-min", MORE_THAN_ANY_DISK);
    let cluster = amqp::AmqpCluster::of(builder, 3).await?;
    let log = cluster.nodes.log_file(2);
    let has_alarm = async || {
        std::fs::read_to_string(&log)
            .ok()?
            .contains("disk-free-min is")
            .then_some(())
    };
    cluster.nodes.wait_until("the alarm", has_alarm).await?;
    let (_connection, channel) = cluster.channel(2).await?;
    amqp::declare(&channel, "jobs", amqp::table([])).await?;
    let confirmed = amqp::publish(&channel, "jobs", "confirmed", amqp::table([]));
    tokio::time::timeout(amqp::PATIENCE, confirmed).await?
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_node_with_little_memory_serves_a_consumer_that_keeps_up() -> Result<()> {
    let cluster = Cluster::builder(1)
        .setting("memory-max", "150MiB")
        .start()
        .await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    for _ in 0..1_000 {
        client.publish("jobs", vec![7; 200_000]).await?;
        for delivery in client.lease("jobs").send().await? {
            delivery.ack().await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_a_memory_alarm_blocks_does_not_keep_its_memory() -> Result<()> {
    let mut cluster = amqp::AmqpCluster::start(1).await?;
    // A node without messages raises no alarm, however small its watermark.
    cluster.nodes.set_setting(0, "memory-max", "8MiB");
    faults::restart_all(&mut cluster.nodes).await?;
    let (connection, _) = cluster.channel(0).await?;
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    amqp::send(&channel, "jobs", &"x".repeat(4 << 20)).await?;
    amqp::declare(&channel, "jobs", amqp::table([])).await?;

    cluster
        .nodes
        .client()
        .await?
        .publish("jobs", "raises the alarm")
        .await?;
    let is_closed = async || (!connection.status().connected()).then_some(());
    cluster.nodes.wait_until("the close", is_closed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_node_refuses_a_transaction_before_it_takes_half_of_the_memory() -> Result<()> {
    let cluster = amqp::AmqpCluster::of(Cluster::builder(1).setting("memory-max", "128MiB"), 1).await?;
    let (connection, _) = cluster.channel(0).await?;
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    let body = "x".repeat(1 << 20);
    for _ in 0..40 {
        // The channel may be closed already.
        drop(amqp::send(&channel, "jobs", &body).await);
    }
    channel
        .tx_rollback()
        .await
        .err()
        .context("the node has held 40 MiB")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_without_room_does_not_stop_publishes_and_two_do() -> Result<()> {
    let mut cluster = Cluster::builder(3)
        .setting_of(0, "disk-free-min", MORE_THAN_ANY_DISK)
        .start()
        .await?;
    let client = cluster.client().await?;
    client.declare_queue("probe").send().await?;
    faults::lead(&cluster, &client, 0).await?;
    let leader = cluster.new_leader(0).await?;
    alive::serves(&client).await?;

    let other = 3 - leader;
    cluster.set_setting(other, "disk-free-min", MORE_THAN_ANY_DISK);
    cluster.restart(other).await?;
    let refusal = refused(&cluster, &client).await?;
    assert!(refusal.to_string().contains("disk-free-min"), "{refusal}");

    cluster.set_setting(other, "disk-free-min", "0");
    cluster.restart(other).await?;
    cluster
        .wait_until("a confirm", async || client.publish("probe", "").await.ok())
        .await?;
    Ok(())
}
