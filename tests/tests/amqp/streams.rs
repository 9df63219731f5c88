//! Streams over AMQP. The differential test of `tests/interop` compares the details with RabbitMQ.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicRejectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer};
use quorate_client::{Client, StreamItem, StreamStart, TraceQuery};

use super::{AmqpCluster, PATIENCE, declare, next, publish, send, table, text};

const OFFSET: &str = "x-stream-offset";

pub(super) fn stream(placement: &str) -> FieldTable {
    table([("x-queue-type", text("stream")), ("x-placement", text(placement))])
}

fn first() -> FieldTable {
    table([(OFFSET, text("first"))])
}

pub(super) async fn read(
    channel: &Channel,
    queue: &str,
    prefetch: u16,
    arguments: FieldTable,
) -> lapin::Result<Consumer> {
    channel.basic_qos(prefetch, Default::default()).await?;
    (channel.basic_consume(queue.into(), "".into(), Default::default(), arguments)).await
}

pub(super) fn header<'a>(delivery: &'a Delivery, name: &str) -> Option<&'a AMQPValue> {
    delivery.properties.headers().as_ref()?.inner().get(name)
}

async fn next_offset(reader: &mut Consumer) -> Result<i64> {
    let delivery = next(reader).await?;
    (header(&delivery, OFFSET).and_then(AMQPValue::as_long_long_int)).context("it has no offset")
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_read_as_on_rabbitmq() -> Result<()> {
    let mut cluster = AmqpCluster::start(3).await?;
    let (client, follower) = (cluster.nodes.client().await?, cluster.follower().await?);
    client.cluster().create_placement("one", 1).await?;
    crate::placements::settled(&cluster.nodes).await?;
    for placement in ["root", "one"] {
        let (_connection, channel) = cluster.channel(follower).await?;
        offsets_and_filters_select_messages(&channel, placement).await?;
    }
    refusals_have_the_codes_of_rabbitmq(&cluster, follower).await?;
    one_ack_settles_leases_and_offsets(&cluster, follower, &client).await?;
    a_replayed_message_names_its_original(&cluster, follower, &client).await?;
    a_trace_has_the_body_beside_an_exclusive_queue(&cluster, follower, &client).await?;
    definitions_keep_streams_and_histories(&cluster, follower, &client).await?;
    a_stream_has_one_limit_on_its_bytes(&cluster, follower, &client).await?;
    a_conflict_with_a_native_stream_names_what_differs(&cluster, follower, &client).await?;
    a_reader_goes_on_through_a_leader_kill(&mut cluster).await
}

/// The stream has the name of its placement.
async fn offsets_and_filters_select_messages(channel: &Channel, name: &str) -> Result<()> {
    declare(channel, name, stream(name)).await?;
    for value in ["a", "b", "", "a"] {
        let headers = table([("x-stream-filter-value", text(value)), (OFFSET, text("own"))]);
        publish(channel, name, value, headers).await?;
    }
    let filter = ("x-stream-filter", text("b"));
    let unfiltered = ("x-stream-match-unfiltered", AMQPValue::Boolean(true));
    let mut readers = Vec::new();
    for (arguments, offsets) in [
        (first(), &[0, 1, 2, 3, 4, 5][..]),
        (table([(OFFSET, text("1h"))]), &[0, 1, 2, 3, 4, 5]),
        (table([(OFFSET, AMQPValue::ShortInt(2))]), &[2, 3, 4, 5]),
        (table([(OFFSET, text("last"))]), &[3, 4, 5]),
        (table([]), &[4, 5]),
        (table([(OFFSET, AMQPValue::Timestamp(u64::MAX))]), &[4, 5]),
        (table([(OFFSET, AMQPValue::LongLongInt(5))]), &[5]),
        (table([(OFFSET, text("first")), filter.clone()]), &[1, 5]),
        (
            table([(OFFSET, text("first")), filter, unfiltered]),
            &[1, 2, 4, 5],
        ),
    ] {
        readers.push((read(channel, name, 10, arguments).await?, offsets));
    }
    publish(channel, name, "", table([])).await?;
    publish(channel, name, "b", table([("x-stream-filter-value", text("b"))])).await?;
    for (reader, offsets) in &mut readers {
        for offset in *offsets {
            assert_eq!(next_offset(reader).await?, *offset, "{name}: {offsets:?}");
        }
    }
    channel.queue_delete(name.into(), Default::default()).await?;
    for (reader, _) in &mut readers {
        assert!(tokio::time::timeout(PATIENCE, reader.next()).await?.is_none());
    }
    Ok(())
}

async fn refusals_have_the_codes_of_rabbitmq(cluster: &AmqpCluster, node: usize) -> Result<()> {
    let (_connection, channel) = cluster.channel(node).await?;
    declare(&channel, "log", stream("root")).await?;
    declare(&channel, "plain", table([])).await?;
    let with = |name, value| table([("x-queue-type", text("stream")), (name, value)]);
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..Default::default()
    };
    let codes = [
        ["PRECONDITION_FAILED"; 6].as_slice(),
        &["NOT_FOUND"],
        &["NOT_IMPLEMENTED"; 3],
    ]
    .concat();
    for (case, code) in codes.into_iter().enumerate() {
        let (_connection, it) = cluster.channel(node).await?;
        it.basic_qos(1, Default::default()).await?;
        let error = match case {
            0 => declare(&it, "log", table([])).await.err(),
            1 => declare(&it, "plain", stream("root")).await.err(),
            2 => declare(&it, "new", with("x-max-age", text("7d"))).await.err(),
            3 => declare(&it, "new", with("x-max-length", AMQPValue::LongInt(1)))
                .await
                .err(),
            4 => read(&it, "log", 0, first()).await.err(),
            5 => read(&it, "plain", 1, first()).await.err(),
            6 => read(&it, "missing", 1, first()).await.err(),
            7 => it
                .basic_consume("log".into(), "".into(), no_ack, first())
                .await
                .err(),
            8 => it.basic_get("log".into(), Default::default()).await.err(),
            _ => it.queue_purge("log".into(), Default::default()).await.err(),
        };
        let error = error.with_context(|| format!("case {case} was not refused"))?;
        assert!(error.to_string().contains(code), "case {case}: {error}");
    }
    let with_segments = with("x-stream-max-segment-size-bytes", AMQPValue::LongInt(100_000_000));
    let error = declare(&channel, "log", with_segments).await.unwrap_err();
    assert!(error.to_string().contains("PRECONDITION_FAILED"), "{error}");
    Ok(())
}

/// The stream gets the dead letters of the queue.
async fn one_ack_settles_leases_and_offsets(
    cluster: &AmqpCluster,
    node: usize,
    client: &Client,
) -> Result<()> {
    let (_connection, channel) = cluster.channel(node).await?;
    let to_log = [
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text("log")),
    ];
    declare(&channel, "jobs", table(to_log)).await?;
    for (queue, body) in [("jobs", "failed"), ("jobs", "done"), ("log", "first")] {
        publish(&channel, queue, body, table([])).await?;
    }
    let mut worker = read(&channel, "jobs", 2, table([])).await?;
    let (failed, _done) = (next(&mut worker).await?, next(&mut worker).await?);
    let mut reader = read(&channel, "log", 1, first()).await?;
    let held = next(&mut reader).await?;
    failed.reject(BasicRejectOptions { requeue: false }).await?;
    declare(&channel, "log", stream("root")).await?;
    let readers = client.stream_info("log").await?.readers;
    assert_eq!(
        Vec::from_iter(readers.iter().map(|it| (it.offset, it.lag))),
        [(1, 1)]
    );

    held.ack(BasicAckOptions { multiple: true }).await?;
    let letter = next(&mut reader).await?;
    assert_eq!(header(&letter, "x-first-death-queue"), Some(&text("jobs")));
    assert_eq!(declare(&channel, "log", stream("root")).await?, 2);
    assert_eq!(client.describe_queue("jobs").await?.counts.acked, 1);
    Ok(())
}

async fn a_replayed_message_names_its_original(
    cluster: &AmqpCluster,
    node: usize,
    client: &Client,
) -> Result<()> {
    let (_connection, channel) = cluster.channel(node).await?;
    let history = client
        .declare_queue("kept")
        .keep_acked(Duration::from_secs(3_600));
    history.keep_bytes(1 << 20).send().await?;
    let to_plain = AMQPValue::FieldArray(vec![text("plain")].into());
    publish(&channel, "kept", "again", table([("BCC", to_plain)])).await?;
    let mut worker = read(&channel, "kept", 1, table([])).await?;
    next(&mut worker).await?.ack(Default::default()).await?;
    declare(&channel, "kept", table([])).await?;
    client.replay("kept").send().await?;
    let replayed = next(&mut worker).await?;
    assert!(header(&replayed, "x-replay-of").is_some() && header(&replayed, "BCC").is_none());
    assert_eq!(declare(&channel, "plain", table([])).await?, 1);
    Ok(())
}

/// The exclusive queue hides only its own copy.
async fn a_trace_has_the_body_beside_an_exclusive_queue(
    cluster: &AmqpCluster,
    node: usize,
    client: &Client,
) -> Result<()> {
    let (_connection, channel) = cluster.channel(node).await?;
    (channel.queue_declare("own".into(), QueueDeclareOptions::exclusive(), table([]))).await?;
    let to_own = AMQPValue::FieldArray(vec![text("own")].into());
    let headers = table([("CC", to_own)]);
    declare(&channel, "traced", stream("root")).await?;
    publish(&channel, "traced", "both", headers).await?;
    let mut reader = client
        .read_stream("traced")
        .from(StreamStart::First)
        .open()
        .await?;
    let StreamItem::Message(message) = reader.next().await.context("the reader has ended")?? else {
        anyhow::bail!("the message is missing");
    };
    let trace = client.trace(TraceQuery::message_id(&message.message_id)).await?;
    assert!(trace.events.iter().any(|it| it.queue == "own"), "{trace:?}");
    assert_eq!(client.kept_messages(&trace).await?.len(), 1);
    Ok(())
}

async fn definitions_keep_streams_and_histories(
    cluster: &AmqpCluster,
    node: usize,
    client: &Client,
) -> Result<()> {
    let file = r#"{
        "vhosts": [{"name": "logs", "default_queue_type": "stream"}],
        "queues": [
            {"name": "by-default", "vhost": "logs", "durable": true, "arguments": {"x-max-age": "7D"}},
            {"name": "classic", "vhost": "logs", "durable": true, "type": "classic"},
            {"name": "native", "durable": true, "type": "stream", "quorate_settings": {"max_age_ms": 3600000}}
        ]
    }"#;
    client.import_definitions(file, false).await?;
    let (_connection, channel) = cluster.channel(node).await?;
    client
        .declare_queue("by-client")
        .queue_type("stream")
        .send()
        .await?;
    let with_size = [
        ("x-queue-type", text("stream")),
        ("x-initial-cluster-size", AMQPValue::LongInt(3)),
    ];
    for _ in 0..2 {
        declare(&channel, "by-client", table(with_size.clone())).await?;
    }
    let with_age = |age| table([("x-queue-type", text("stream")), ("x-max-age", text(age))]);
    declare(&channel, "native", with_age("1h")).await?;
    assert!(declare(&channel, "native", with_age("2h")).await.is_err());
    let logs = cluster.connect(node, "guest:guest", "logs").await?;
    declare(&logs.create_channel().await?, "by-default", with_age("7D")).await?;
    client.delete_queue("by-client").send().await?;

    let exported = client.export_definitions().await?.json;
    assert!(exported.contains(r#""keep_acked_ms":3600000"#), "{exported}");
    client.delete_queue("native").send().await?;
    client.delete_queue("kept").send().await?;
    let report = client.import_definitions(exported.clone(), false).await?;
    assert!(report.counts.iter().all(|it| it.skipped == 0), "{report:?}");
    assert_eq!(client.export_definitions().await?.json, exported);
    Ok(())
}

async fn a_stream_has_one_limit_on_its_bytes(
    cluster: &AmqpCluster,
    node: usize,
    client: &Client,
) -> Result<()> {
    let (_connection, channel) = cluster.channel(node).await?;
    let limit = ("x-max-length-bytes", AMQPValue::LongInt(0));
    let arguments = table([("x-queue-type", text("stream")), limit]);
    declare(&channel, "sized", arguments.clone()).await?;
    let kept_after_two = async || {
        for _ in 0..2 {
            client.publish("sized", "body").await?;
        }
        anyhow::Ok(client.stream_info("sized").await?.messages)
    };
    kept_after_two().await?;
    let has_one = async || {
        client
            .stream_info("sized")
            .await
            .ok()
            .filter(|info| info.messages == 1)
    };
    cluster.nodes.wait_until("retention", has_one).await?;
    client.update_queue("sized").max_bytes(1 << 20).send().await?;
    declare(&channel, "sized", arguments).await?;
    assert_eq!(kept_after_two().await?, 3);
    Ok(())
}

async fn a_conflict_with_a_native_stream_names_what_differs(
    cluster: &AmqpCluster,
    node: usize,
    client: &Client,
) -> Result<()> {
    let native = client.declare_queue("limited").queue_type("stream");
    let hour = Duration::from_secs(3_600);
    native.max_age(hour).max_bytes(100).send().await?;
    let redeclare = async |age, bytes, more: Option<&str>| {
        let mut arguments = table([
            ("x-queue-type", text("stream")),
            ("x-max-age", text(age)),
            ("x-max-length-bytes", AMQPValue::LongInt(bytes)),
        ]);
        if let Some(name) = more {
            arguments.insert(name.into(), AMQPValue::LongInt(3));
        }
        let (_connection, channel) = cluster.channel(node).await?;
        let refusal = declare(&channel, "limited", arguments).await.err();
        anyhow::Ok(refusal.map(|it| format!("{it:#}")))
    };
    assert_eq!(redeclare("60m", 100, None).await?, None);
    let size = "x-initial-cluster-size";
    for (age, bytes, more, name, is) in [
        ("2h", 100, None, "x-max-age", "is 3600000 ms"),
        ("1h", 200, None, "x-max-length-bytes", "is 100 bytes"),
        ("1h", 100, Some(size), size, "is none"),
    ] {
        let refusal = redeclare(age, bytes, more).await?.context(name)?;
        assert!(refusal.contains(name) && refusal.contains(is), "{refusal}");
    }
    Ok(())
}

/// The messages fill several blocks.
async fn a_reader_goes_on_through_a_leader_kill(cluster: &mut AmqpCluster) -> Result<()> {
    const COUNT: i64 = 1_000;
    let (leader, follower) = (cluster.nodes.leader().await?, cluster.follower().await?);
    let (_connection, channel) = cluster.channel(follower).await?;
    declare(&channel, "events", stream("root")).await?;
    let mut reader = read(&channel, "events", 100, first()).await?;
    let body = |number: i64| format!("{number:1000}");
    for number in 0..COUNT {
        if number == COUNT / 2 {
            cluster.nodes.kill(leader).await?;
        }
        drop(send(&channel, "events", &body(number)).await?);
    }
    for number in 0..COUNT {
        let delivery = next(&mut reader).await?;
        assert_eq!(header(&delivery, OFFSET), Some(&AMQPValue::LongLongInt(number)));
        assert_eq!(delivery.data, body(number).as_bytes());
        delivery.ack(Default::default()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_of_a_reader_that_has_stopped_is_a_metric() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, "events", stream("root")).await?;
    channel.basic_qos(2, Default::default()).await?;
    let _reader = super::consume(&channel, "events").await?;
    crate::streams::publish(&cluster.nodes.client().await?, "events", 0..12).await?;
    let has_lag = async || {
        let (_, metrics) = cluster.nodes.http(0, "/metrics").await.ok()?;
        let lines = [
            r#"reader_lag_messages{queue="events"} 10"#,
            r#"readers{queue="events"} 1"#,
        ];
        lines.iter().all(|line| metrics.contains(line)).then_some(())
    };
    cluster.nodes.wait_until("the lag", has_lag).await
}
