//! Behaviour that was compared with RabbitMQ and that depends on the gateway's connection machine. The rules themselves
//! are tested in `core` and `rabbitmq`.

use anyhow::{Context, Result};
use lapin::options::{BasicQosOptions, BasicRecoverOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, ExchangeKind};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::frames::{method, opening};
use super::{AmqpCluster, consume, declare, next, publish, table, text};

fn dead_lettering(name: &str, value: AMQPValue) -> FieldTable {
    table([
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text("failed")),
        (name, value),
    ])
}

async fn is_acked(channel: &Channel, exchange: &str, key: &str, properties: BasicProperties) -> Result<bool> {
    let confirm = channel.basic_publish(exchange.into(), key.into(), Default::default(), b"", properties);
    Ok(confirm.await?.await?.is_ack())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_close_a_channel_error_and_a_recover_count_towards_the_delivery_limit() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, main) = cluster.channel(0).await?;
    declare(&main, "failed", table([])).await?;
    let (limited, mut failed) = (
        dead_lettering("x-delivery-limit", AMQPValue::LongInt(1)),
        consume(&main, "failed").await?,
    );
    for how in ["connection.close", "channel.close", "error", "recover"] {
        declare(&main, how, limited.clone()).await?;
        publish(&main, how, how, table([])).await?;
        for _ in 0..2 {
            let (connection, channel) = cluster.channel(0).await?;
            channel
                .basic_get(how.into(), Default::default())
                .await?
                .context(how)?;
            match how {
                "channel.close" => channel.close(200, "".into()).await?,
                "error" => assert!(consume(&channel, "missing").await.is_err()),
                "recover" => {
                    channel
                        .basic_recover(BasicRecoverOptions { requeue: true })
                        .await?;
                }
                _ => {}
            }
            connection.close(200, "".into()).await?;
        }
        assert_eq!(next(&mut failed).await?.data, how.as_bytes());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclusive_queue_has_no_durability_and_an_unbind_no_invalid_arguments() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for durable in [true, false] {
        let options = lapin::options::QueueDeclareOptions {
            durable,
            ..lapin::options::QueueDeclareOptions::exclusive()
        };
        channel.queue_declare("mine".into(), options, table([])).await?;
    }
    let invalid = table([("x-match", text("some"))]);
    channel
        .queue_unbind("mine".into(), "amq.headers".into(), "".into(), invalid)
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetch_per_consumer_lifts_that_of_the_channel() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, "jobs", table([])).await?;
    for (count, global) in [(1, true), (2, false)] {
        channel.basic_qos(count, BasicQosOptions { global }).await?;
        publish(&channel, "jobs", "held", table([])).await?;
    }
    let mut consumer = consume(&channel, "jobs").await?;
    next(&mut consumer).await?;
    assert_eq!(next(&mut consumer).await?.delivery_tag, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_prefetch_a_consumer_gets_all_that_it_reads_and_little_more() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (client, (connection, channel)) = (cluster.nodes.client().await?, cluster.channel(0).await?);
    declare(&channel, "jobs", table([])).await?;
    let publishes = (0..2_000).map(|_| client.publish("jobs", vec![7; 20_000]).into_future());
    futures_util::future::try_join_all(publishes).await?;

    let mut stalled = TcpStream::connect(("127.0.0.1", cluster.ports[0])).await?;
    let subscribe = method(1, (60, 20), b"\0\0\x04jobs\0\0\0\0\0\0");
    stalled.write_all(&[opening(), subscribe].concat()).await?;
    let has_leased = async || (client.describe_queue("jobs").await.ok()?.counts.leased > 0).then_some(());
    cluster.nodes.wait_until("the first leases", has_leased).await?;

    // Acks that wait for a commit free no credit.
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    let mut consumer = consume(&channel, "jobs").await?;
    for _ in 0..1_000 {
        next(&mut consumer).await?.ack(Default::default()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redeclare_writes_no_entry_and_sees_a_delete_on_another_node() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let (client, leader) = (cluster.nodes.client().await?, cluster.nodes.leader().await?);
    let (_connection, channel) = cluster.channel((leader + 1) % 3).await?;
    let arguments = || table([("x-queue-type", text("quorum"))]);
    for _ in 0..20 {
        declare(&channel, "jobs", arguments()).await?;
        client.delete_queue("jobs").send().await?;
    }
    declare(&channel, "jobs", arguments()).await?;
    let before = cluster.nodes.status(leader).await?.last_log_index;
    for _ in 0..100 {
        declare(&channel, "jobs", arguments()).await?;
    }
    // The nodes write a few entries of their own after a start.
    assert!(cluster.nodes.status(leader).await?.last_log_index < before + 10);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn overflows_large_headers_plugin_keys_hashed_properties_and_drops_are_handled() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (cluster.nodes.client().await?, cluster.channel(0).await?);
    let mut full = dead_lettering("x-overflow", text("reject-publish-dlx"));
    full.insert("x-max-length".into(), AMQPValue::LongInt(0));
    declare(&channel, "full", full).await?;
    declare(&channel, "failed", table([])).await?;
    let trace = table([("trace", text(&"x".repeat(120_000)))]);
    assert!(
        !is_acked(
            &channel,
            "",
            "full",
            BasicProperties::default().with_headers(trace.clone())
        )
        .await?
    );
    let letter = channel
        .basic_get("failed".into(), Default::default())
        .await?
        .context("no dead letter")?;
    let headers = letter
        .properties
        .headers()
        .as_ref()
        .context("no headers")?
        .inner();
    assert_eq!(
        (&headers["trace"], &headers["x-first-death-reason"]),
        (&trace.inner()["trace"], &text("maxlen"))
    );
    let if_empty = QueueDeleteOptions {
        if_empty: true,
        ..Default::default()
    };
    assert_eq!(channel.queue_delete("failed".into(), if_empty).await?, 0);

    declare(
        &channel,
        "unique",
        table([("x-message-deduplication", AMQPValue::Boolean(true))]),
    )
    .await?;
    for _ in 0..2 {
        for _ in 0..2 {
            publish(
                &channel,
                "unique",
                "",
                table([("x-deduplication-header", AMQPValue::LongInt(7))]),
            )
            .await?;
        }
        assert_eq!(channel.queue_purge("unique".into(), Default::default()).await?, 1);
    }

    let (kind, by_id) = (
        ExchangeKind::Custom("x-consistent-hash".to_owned()),
        table([("hash-property", text("message_id"))]),
    );
    channel
        .exchange_declare("spread".into(), kind, Default::default(), by_id)
        .await?;
    for queue in ["a", "b"] {
        declare(&channel, queue, table([])).await?;
        channel
            .queue_bind(
                queue.into(),
                "spread".into(),
                "1".into(),
                Default::default(),
                table([]),
            )
            .await?;
    }
    for id in 0..20 {
        let properties = BasicProperties::default().with_message_id(id.to_string().as_str().into());
        assert!(is_acked(&channel, "spread", "same", properties).await?);
    }
    let (a, b) = (
        declare(&channel, "a", table([])).await?,
        declare(&channel, "b", table([])).await?,
    );
    assert!(a > 0 && b > 0 && a + b == 20, "{a} and {b}");

    publish(&channel, "missing", "", table([("x-dedup-id", text("lost"))])).await?;
    assert_eq!(client.describe_exchange("amq.default").await?.unroutable, 1);
    let traced = quorate_tests::program::run(&cluster.nodes, &["trace", "--dedup-id", "lost"])?
        .exits(0)?
        .output;
    assert!(
        traced.contains("unroutable") && traced.contains("missing"),
        "{traced}"
    );
    Ok(())
}
