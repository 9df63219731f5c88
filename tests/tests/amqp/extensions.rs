//! AMQP features beyond RabbitMQ's, and features shared with native clients.

use std::time::Duration;

use anyhow::{Context, Result};
use lapin::options::{BasicNackOptions, BasicRejectOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, ExchangeKind};
use quorate_client::Message;
use quorate_client::schedule::Schedule;
use quorate_tests::program;

use super::{AmqpCluster, consume, declare, next, publish, table, text};

const HOUR_MS: AMQPValue = AMQPValue::LongInt(3_600_000);

#[tokio::test(flavor = "multi_thread")]
async fn a_message_of_one_protocol_is_consumed_by_the_other() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (cluster.nodes.client().await?, cluster.channel(0).await?);
    declare(&channel, "jobs", table([])).await?;

    publish(&channel, "jobs", "from amqp", table([("zone", text("eu"))])).await?;
    let leased = client
        .lease("jobs")
        .send()
        .await?
        .pop()
        .context("nothing is ready")?;
    assert_eq!(
        (&leased.body()[..], &*leased.headers()["zone"]),
        (&b"from amqp"[..], "eu")
    );
    leased.ack().await?;

    client
        .publish("jobs", Message::new("from grpc").header("zone", "us"))
        .await?;
    let delivery = next(&mut consume(&channel, "jobs").await?).await?;
    assert_eq!(delivery.data, b"from grpc");
    assert_eq!(
        delivery.properties.headers(),
        &Some(table([("zone", text("us"))]))
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn delays_dedup_ids_groups_and_backoff_are_honoured() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (cluster.nodes.client().await?, cluster.channel(0).await?);
    let backoff = table([("x-retry-backoff", HOUR_MS), ("x-retry-backoff-max", HOUR_MS)]);
    declare(&channel, "jobs", backoff.clone()).await?;
    let (kind, routed_as) = (
        ExchangeKind::Custom("x-delayed-message".to_owned()),
        table([("x-delayed-type", text("fanout"))]),
    );
    channel
        .exchange_declare("later".into(), kind, Default::default(), routed_as)
        .await?;
    channel
        .queue_bind(
            "jobs".into(),
            "later".into(),
            "".into(),
            Default::default(),
            FieldTable::default(),
        )
        .await?;
    let delayed = BasicProperties::default().with_headers(table([("x-delay", HOUR_MS)]));
    channel
        .basic_publish("later".into(), "".into(), Default::default(), b"delayed", delayed)
        .await?
        .await?;

    for (body, id, group) in [
        ("a1", "1", "a"),
        ("again", "1", "a"),
        ("a2", "2", "a"),
        ("b1", "3", "b"),
    ] {
        publish(
            &channel,
            "jobs",
            body,
            table([("x-dedup-id", text(id)), ("x-group", text(group))]),
        )
        .await?;
    }
    let mut consumer = consume(&channel, "jobs").await?;
    let mut first = [next(&mut consumer).await?, next(&mut consumer).await?];
    // The groups may be in different partitions, between which there is no order.
    if crate::placements::same_behaviour::partitions() > Some(1) {
        first.sort_by(|one, other| one.data.cmp(&other.data));
    }
    let [a1, b1] = first;
    assert_eq!([&a1.data, &b1.data], [b"a1", b"b1"]);
    a1.ack(Default::default()).await?;
    assert_eq!(next(&mut consumer).await?.data, b"a2");
    b1.nack(BasicNackOptions {
        requeue: true,
        multiple: false,
    })
    .await?;

    declare(&channel, "jobs", backoff).await?;
    let counts = client.describe_queue("jobs").await?.counts;
    assert_eq!((counts.delayed, counts.duplicates, counts.leased), (1, 1, 1));
    assert_eq!(
        client.describe_queue("amq.delayed.later").await?.counts.delayed,
        1
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limit_holds_over_all_nodes_and_a_wrong_one_is_refused() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let limit = |rate| {
        table([
            ("x-rate-limit", text(rate)),
            ("x-rate-burst", AMQPValue::LongInt(2)),
        ])
    };
    let mut got = Vec::new();
    for (node, rate) in ["1/day", "1/24h", "1 per day"].into_iter().enumerate() {
        let (_connection, channel) = cluster.channel(node).await?;
        declare(&channel, "mail", limit(rate)).await?;
        publish(&channel, "mail", "hello", table([])).await?;
        // The message goes back when the connection closes, and its next delivery needs a token too.
        got.push(
            channel
                .basic_get("mail".into(), Default::default())
                .await?
                .is_some(),
        );
    }
    assert_eq!(got, [true, true, false]);
    for (rate, expected) in [("2/day", "is 1/day, asked 2/day"), ("fast", "such as 20/s")] {
        let (_connection, channel) = cluster.channel(0).await?;
        let error = declare(&channel, "mail", limit(rate)).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_occurrence_has_its_own_headers_beside_the_typed_ones_of_its_schedule() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (cluster.nodes.client().await?, cluster.channel(0).await?);
    declare(&channel, "jobs", table([])).await?;
    let properties =
        r#"{"content_type": "application/json", "headers": {"urgent": true, "x-schedule": "forged"}}"#;
    let schedule = Schedule::new("poll", "jobs", "{}").every(Duration::from_millis(100));
    let misspelt = client.set_schedule(schedule.properties_json(r#"{"colour": 1}"#));
    assert!(misspelt.await.unwrap_err().to_string().contains("colour"));
    // A schedule that was read back has its typed headers as text too.
    let message = Message::new("{}").header("urgent", "true");
    let schedule = Schedule::new("poll", "jobs", message).every(Duration::from_millis(100));
    client.set_schedule(schedule.properties_json(properties)).await?;

    let mut consumer = consume(&channel, "jobs").await?;
    let mut planned = Vec::new();
    for _ in 0..2 {
        let properties = next(&mut consumer).await?.properties;
        assert_eq!(properties.content_type(), &Some("application/json".into()));
        let mut headers = properties
            .headers()
            .clone()
            .context("no headers")?
            .inner()
            .clone();
        let at = headers.remove("x-scheduled-at").context("no planned time")?;
        planned.push(at.as_long_string().context("no text")?.to_string());
        let others = table([("urgent", AMQPValue::Boolean(true)), ("x-schedule", text("poll"))]);
        assert_eq!(&headers, others.inner());
    }
    assert!(
        planned[0] < planned[1] && planned[0].ends_with("00Z"),
        "{planned:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_past_its_delivery_limit_is_browsed_redriven_and_traced() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let limit = table([("x-delivery-limit", AMQPValue::LongInt(0))]);
    let run = |arguments: &[&str]| anyhow::Ok(program::run(&cluster.nodes, arguments)?.exits(0)?.output);
    declare(&channel, "jobs", limit.clone()).await?;
    publish(
        &channel,
        "jobs",
        "42 chairs",
        table([("x-dedup-id", text("order-1"))]),
    )
    .await?;
    assert!(run(&["queue", "explain", "jobs"])?.contains("consumer"));

    let mut consumer = consume(&channel, "jobs").await?;
    next(&mut consumer)
        .await?
        .reject(BasicRejectOptions { requeue: true })
        .await?;
    declare(&channel, "jobs", limit.clone()).await?;
    assert!(run(&["browse", "jobs", "--state", "dead", "--body"])?.contains("42 chairs"));

    run(&["redrive", "jobs"])?;
    let redriven = next(&mut consumer).await?;
    assert!(run(&["browse", "jobs", "--state", "leased"])?.contains("without a timeout"));
    assert!(run(&["queue", "explain", "jobs"])?.contains("its connection closes"));
    redriven.ack(Default::default()).await?;
    declare(&channel, "jobs", limit).await?;
    let trace = run(&["trace", "--dedup-id", "order-1"])?;
    assert!(trace.contains("redriven") && trace.contains("acked"), "{trace}");
    Ok(())
}
