//! Stored offsets, over AMQP and with the native clients.

use anyhow::{Context as _, Result, bail, ensure};
use lapin::Consumer;
use lapin::message::Delivery;
use lapin::options::BasicRejectOptions;
use lapin::types::{AMQPValue, FieldTable};
use quorate_client::{Message, Reason, StreamItem, StreamReader, StreamStart};

use super::streams::{header, read, stream};
use super::{AmqpCluster, declare, next, table, text};
use crate::placements::queue_moves::{create_targets, move_queue};
use crate::sites::run;

fn billing() -> FieldTable {
    table([
        ("x-stream-reader", text("billing")),
        ("x-stream-offset", text("first")),
    ])
}

async fn expect(consumer: &mut Consumer, offset: i64) -> Result<Delivery> {
    let delivery = next(consumer).await?;
    assert_eq!(
        header(&delivery, "x-stream-offset"),
        Some(&AMQPValue::LongLongInt(offset))
    );
    Ok(delivery)
}

async fn next_offset(reader: &mut StreamReader) -> Result<u64> {
    match reader.next().await.context("the reader has ended")?? {
        StreamItem::Message(message) => Ok(message.offset),
        StreamItem::Missed(offsets) => bail!("it has missed {offsets:?}"),
    }
}

async fn wait_for_offset(cluster: &AmqpCluster, name: &str, offset: u64, is_active: bool) -> Result<()> {
    let client = cluster.nodes.client().await?;
    let is_stored = async || {
        let readers = client.stream_info("events").await?.named_readers;
        let found = readers.iter().find(|reader| reader.name == name);
        ensure!(
            found.is_some_and(|reader| (reader.offset, reader.is_active) == (offset, is_active)),
            "{readers:?}"
        );
        Ok(())
    };
    cluster.nodes.wait_until_ok("the stored offset", is_stored).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_resumes_by_name_across_protocols_moves_and_a_killed_node() -> Result<()> {
    let mut cluster = AmqpCluster::start(3).await?;
    let client = create_targets(&cluster.nodes).await?;
    let (first, second) = (cluster.follower().await?, cluster.nodes.leader().await?);
    let (_connection, channel) = cluster.channel(first).await?;
    declare(&channel, "events", stream("root")).await?;
    client
        .publish_all("events", (0..10).map(|number| Message::new(number.to_string())))
        .await?;

    // The offset stays before the first unacked message, and before a requeued one.
    let (mut active, mut held) = (read(&channel, "events", 5, billing()).await?, Vec::new());
    for offset in 0..5 {
        held.push(expect(&mut active, offset).await?);
    }
    for acked in [0, 2, 4] {
        held[acked].ack(Default::default()).await?;
    }
    wait_for_offset(&cluster, "billing", 1, true).await?;
    held[3].reject(BasicRejectOptions { requeue: true }).await?;
    held[1].reject(BasicRejectOptions { requeue: false }).await?;
    wait_for_offset(&cluster, "billing", 3, true).await?;
    let refused = client.delete_reader("events", "billing").await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::ReaderActive));

    // A waiting reader takes over from one whose node has died.
    let (connection, channel) = cluster.channel(second).await?;
    let mut waiting = read(&channel, "events", 1, billing()).await?;
    move_queue(&client, "events", "one").await?;
    cluster.nodes.kill(first).await?;
    expect(&mut waiting, 3).await?.ack(Default::default()).await?;
    let before_reset = expect(&mut waiting, 4).await?;

    // An active reader follows a reset, and its ack from before does not count.
    client
        .reset_reader("events", "billing", StreamStart::Offset(2))
        .await?;
    wait_for_offset(&cluster, "billing", 2, true).await?;
    before_reset.ack(Default::default()).await?;
    expect(&mut waiting, 2).await?.ack(Default::default()).await?;
    expect(&mut waiting, 3).await?;

    let mut native = client.read_stream("events").reader("billing").open().await?;
    ensure!(native.is_waiting());
    connection.close(200, "done".into()).await?;
    assert_eq!(next_offset(&mut native).await?, 3);
    native.ack(3);
    assert_eq!(next_offset(&mut native).await?, 4);
    native.close().await?;
    for (options, expected) in [
        ("--count 2", "4\n5\n"),
        ("--from first", "6\n7\n8\n9\n"),
        ("", ""),
    ] {
        let line = format!("read events --reader billing {options}");
        assert_eq!(run(&cluster.nodes, line.trim())?.exits(0)?.output, expected);
    }
    run(&cluster.nodes, "read events --reader billing --from 99")?.exits(0)?;
    run(&cluster.nodes, "read events --reader new --from 99")?.exits(1)?;
    the_consumer_tag_can_be_the_name(&cluster, second).await?;
    an_ack_after_a_cancel_is_stored(&cluster, second).await?;
    a_reader_that_is_away_has_a_lag_and_a_finding(&cluster, second).await
}

async fn the_consumer_tag_can_be_the_name(cluster: &AmqpCluster, node: usize) -> Result<()> {
    let (_connection, channel) = cluster.channel(node).await?;
    let tracking = || table([("x-stream-automatic-offset-tracking", AMQPValue::Boolean(true))]);
    channel.basic_qos(1, Default::default()).await?;
    let _consumer = channel
        .basic_consume("events".into(), "search".into(), Default::default(), tracking())
        .await?;
    wait_for_offset(cluster, "search", 10, true).await?;
    ensure!(read(&channel, "events", 1, tracking()).await.is_err());
    wait_for_offset(cluster, "search", 10, false).await
}

async fn an_ack_after_a_cancel_is_stored(cluster: &AmqpCluster, node: usize) -> Result<()> {
    run(&cluster.nodes, "reader reset events billing --to 0")?.exits(0)?;
    let (_connection, channel) = cluster.channel(node).await?;
    let mut active = read(&channel, "events", 1, billing()).await?;
    let delivery = expect(&mut active, 0).await?;
    let mut waiting = read(&channel, "events", 1, billing()).await?;
    let client = cluster.nodes.client().await?;
    let has_no_lag = async || {
        let readers = client.stream_info("events").await?.readers;
        ensure!(readers.iter().any(|reader| reader.lag == 0), "{readers:?}");
        Ok(())
    };
    cluster
        .nodes
        .wait_until_ok("a waiting reader", has_no_lag)
        .await?;
    channel.basic_cancel(active.tag(), Default::default()).await?;
    delivery.ack(Default::default()).await?;
    expect(&mut waiting, 1).await.map(drop)
}

async fn a_reader_that_is_away_has_a_lag_and_a_finding(cluster: &AmqpCluster, node: usize) -> Result<()> {
    run(&cluster.nodes, "reader reset events search --to 99")?.exits(1)?;
    run(&cluster.nodes, "reader reset events search --to 1")?.exits(0)?;
    run(&cluster.nodes, "queue trim events --before 4")?.exits(0)?;
    let is_shown = async || {
        let (_, metrics) = cluster.nodes.http(node, "/metrics").await?;
        for line in [
            r#"quorate_queue_named_reader_lag_messages{queue="events",reader="search"} 6"#,
            r#"quorate_queue_finding{queue="events",kind="reader-behind"} 1"#,
        ] {
            ensure!(metrics.contains(line), "{line} is missing");
        }
        Ok(())
    };
    cluster
        .nodes
        .wait_until_ok("the lag and the finding", is_shown)
        .await?;
    run(&cluster.nodes, "reader delete events search")?.exits(0)?;
    run(&cluster.nodes, "reader delete events search")?.exits(1)?;
    let listed = run(&cluster.nodes, "reader list events")?.exits(0)?.output;
    ensure!(
        listed.contains("billing") && !listed.contains("search"),
        "{listed}"
    );
    Ok(())
}
