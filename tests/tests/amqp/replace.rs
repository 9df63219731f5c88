//! Queues that replace by dedup id, over AMQP and through moves. The rules themselves are in the scripts of `core`.

use anyhow::{Context as _, Result, ensure};
use lapin::types::AMQPValue;
use lapin::{BasicProperties, Channel, ExchangeKind};
use quorate_client::{Client, Message, TraceQuery};

use super::{AmqpCluster, consume, declare, next, publish, table, text};
use crate::placements::queue_moves::{create_targets, move_queue};
use crate::sites::run;

#[tokio::test(flavor = "multi_thread")]
async fn only_the_newest_message_of_an_id_is_delivered() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let client = create_targets(&cluster.nodes).await?;
    let (_connection, channel) = cluster.channel(cluster.follower().await?).await?;
    headers_replace_and_cancel(&channel).await?;
    a_delayed_exchange_replaces_when_its_delay_ends(&channel, &client).await?;
    a_move_keeps_successors_and_counts(&client).await?;

    run(
        &cluster.nodes,
        "policy set latest ^mail --dedup-mode replace --max-bytes 1000",
    )?
    .exits(0)?;
    run(
        &cluster.nodes,
        "queue declare mails --type stream --placement root",
    )?
    .exits(0)?;
    assert_eq!(
        client.queue_details("mails").await?.settings.max_bytes,
        Some(1_000)
    );
    run(&cluster.nodes, "queue declare mail")?.exits(0)?;
    let first = run(&cluster.nodes, "publish mail one --dedup-id 7")?
        .exits(0)?
        .output;
    let told = run(&cluster.nodes, "publish mail --dedup-id 7 --cancel --json")?.exits(0)?;
    ensure!(
        told.output
            .contains(&format!(r#""replaced_message_id":"{}""#, first.trim()))
    );

    // A delay queue passes a cancel on, and another queue would enqueue it.
    for (name, settings, exit) in [("later", "--message-ttl 1h", 0), ("plain", "--lease 1m", 2)] {
        let declare = format!("queue declare {name} {settings} --dead-letter mail");
        run(&cluster.nodes, &declare)?.exits(0)?;
        run(&cluster.nodes, &format!("publish {name} --dedup-id 7 --cancel"))?.exits(exit)?;
    }

    for other in [
        ("x-queue-type", text("stream")),
        ("x-message-deduplication", AMQPValue::Boolean(true)),
    ] {
        let (_connection, channel) = cluster.channel(0).await?;
        let refused = declare(
            &channel,
            "refused",
            table([("x-dedup-mode", text("replace")), other]),
        )
        .await;
        let error = refused.err().context("it was declared")?.to_string();
        ensure!(
            error.contains("PRECONDITION") && error.contains("dedup"),
            "{error}"
        );
    }
    Ok(())
}

async fn headers_replace_and_cancel(channel: &Channel) -> Result<()> {
    declare(channel, "reindex", table([("x-dedup-mode", text("replace"))])).await?;
    for (id, body) in [("a", "a1"), ("b", "b1"), ("c", "c1"), ("d", "d1"), ("a", "a2")] {
        publish(channel, "reindex", body, table([("x-dedup-id", text(id))])).await?;
    }
    for (id, value) in [("b", AMQPValue::Boolean(true)), ("c", text("true"))] {
        publish(
            channel,
            "reindex",
            "",
            table([("x-dedup-id", text(id)), ("x-dedup-cancel", value)]),
        )
        .await?;
    }
    let mut consumer = consume(channel, "reindex").await?;
    for body in ["a2", "d1"] {
        assert_eq!(next(&mut consumer).await?.data, body.as_bytes());
    }
    Ok(())
}

async fn a_delayed_exchange_replaces_when_its_delay_ends(channel: &Channel, client: &Client) -> Result<()> {
    declare(channel, "reminders", table([("x-dedup-mode", text("replace"))])).await?;
    let kind = ExchangeKind::Custom("x-delayed-message".to_owned());
    let arguments = table([("x-delayed-type", text("fanout"))]);
    channel
        .exchange_declare("later".into(), kind, Default::default(), arguments)
        .await?;
    channel
        .queue_bind(
            "reminders".into(),
            "later".into(),
            "".into(),
            Default::default(),
            table([]),
        )
        .await?;
    for id in ["a", "b"] {
        publish(channel, "reminders", "old", table([("x-dedup-id", text(id))])).await?;
    }
    for (id, is_cancel) in [("", true), ("a", false), ("b", true)] {
        let headers = table([
            ("x-dedup-id", text(id)),
            ("x-delay", AMQPValue::LongInt(50)),
            ("x-dedup-cancel", AMQPValue::Boolean(is_cancel)),
        ]);
        let properties = BasicProperties::default().with_headers(headers);
        channel
            .basic_publish("later".into(), "".into(), Default::default(), b"new", properties)
            .await?
            .await?;
    }
    let is_replaced = async {
        while client.queue_details("reminders").await?.counts.replaced < 2 {
            tokio::task::yield_now().await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(super::PATIENCE, is_replaced).await??;
    let left = client.lease("reminders").max(5).send().await?;
    assert_eq!(
        Vec::from_iter(left.iter().map(|delivery| &delivery.body()[..])),
        [b"new"]
    );
    Ok(())
}

async fn a_move_keeps_successors_and_counts(client: &Client) -> Result<()> {
    client
        .declare_queue("prices")
        .dedup_mode("replace")
        .send()
        .await?;
    let price = |body: &'static str| [Message::new(body).dedup_id("tea")];
    let first = client.publish_all("prices", price("10")).await?;
    let second = client.publish_with_details("prices", price("11")).await?;
    assert_eq!(second.replacements[0].replaced_message_id, first.message_id());
    let trace = client.trace(TraceQuery::message_id(first.message_id())).await?;
    let last = trace.events.last().context("it has no events")?;
    let successor = format!("by {}", second.published.message_id());
    assert_eq!(
        (last.change.as_str(), last.reason.as_ref()),
        ("replaced", Some(&successor))
    );

    let held = client
        .lease("prices")
        .send()
        .await?
        .pop()
        .context("nothing was leased")?;
    let third = client.publish_all("prices", price("12")).await?;
    move_queue(client, "prices", "three").await?;
    held.release().await?;
    let fourth = client.publish_with_details("prices", price("13")).await?;
    assert_eq!(fourth.replacements[0].replaced_message_id, third.message_id());
    let details = client.queue_details("prices").await?;
    assert_eq!((details.counts.ready, details.counts.replaced), (1, 3));
    Ok(())
}
