//! Behaviour that was compared with RabbitMQ and that depends on the gateway's connection machine. The rules themselves
//! are tested in `core` and `rabbitmq`.

use anyhow::{Context, Result};
use lapin::options::{BasicRecoverOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, ExchangeKind};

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
