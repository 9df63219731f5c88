//! What clients and operators see while a shard has no majority, and after it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lapin::options::{BasicQosOptions, QueueDeclareOptions};
use lapin::types::AMQPValue;
use quorate_client::{Client, Message};
use quorate_proto::v1;
use quorate_test_cluster::{Builder, Cluster, free_port};
use quorate_tests::{program, raw};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::{nodes_of, place, plan_without, recover, settled, shard_of};
use crate::amqp::{self, AmqpCluster, table, text};

/// A group whose messages go to this shard. It leaves the queue empty.
async fn group_in(client: &Client, queue: &str, shard: u32) -> Result<String> {
    for group in (0..).map(|number: u32| number.to_string()) {
        let published = client.publish(queue, Message::new("").group(&group)).await?;
        if shard_of(published.message_id()) == format!("s{shard}") {
            client.purge_queue(queue).send().await?;
            return Ok(group);
        }
    }
    unreachable!("every shard has groups")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_outage_is_reported_and_deletes_nothing() -> Result<()> {
    let mut cluster = AmqpCluster::start(5).await?;
    let client = place(&cluster.nodes, "jobs", 1).await?;
    let replicas = nodes_of(&settled(&cluster.nodes).await?[0])?;
    let (down, last) = (&replicas[..2], replicas[2]);
    let (connection, channel) = cluster.channel(last).await?;
    let expiring = [
        ("x-placement", text("jobs")),
        ("x-expires", AMQPValue::LongInt(15_000)),
    ];
    amqp::declare(&channel, "expiring", table(expiring.clone())).await?;
    amqp::publish(&channel, "jobs", "kept", table([])).await?;
    client.describe_queue("jobs").await?;
    cluster.nodes.kill_together(down).await?;
    let nodes = &mut cluster.nodes;

    let _waiting = amqp::send(&channel, "jobs", "").await?;
    nodes
        .wait_until("connection.blocked", async || {
            connection.status().blocked().then_some(())
        })
        .await?;
    let has_event = async || {
        let events = program::run(nodes, &["cluster", "events"]).ok()?.output;
        events
            .contains("shard 1 of placement jobs has no leader")
            .then_some(())
    };
    nodes.wait_until("the event", has_event).await?;
    let is_partial = async || client.queue_details("jobs").await.ok()?.partial;
    nodes.wait_until("the counts to be partial", is_partial).await?;

    nodes.restart(last).await?;
    let is_unknown = async || {
        let (_, metrics) = nodes.http(last, "/metrics").await.ok()?;
        metrics
            .contains("quorate_queue_partial_age_seconds{queue=\"jobs\"} inf")
            .then_some(metrics)
    };
    let metrics = nodes
        .wait_until("the mark of a node that never read the queue", is_unknown)
        .await?;
    ensure!(
        !metrics.contains("quorate_queue_messages{queue=\"jobs\""),
        "{metrics}"
    );

    for (command, mark) in [
        ("queue explain jobs", "unknown number"),
        ("placement list", "?"),
        ("placement show jobs", "?"),
    ] {
        let has_mark = async || {
            let shown = program::run(nodes, &Vec::from_iter(command.split(' ')))
                .ok()?
                .output;
            shown.contains(mark).then_some(())
        };
        nodes.wait_until(command, has_mark).await?;
    }
    ensure!(!metrics.contains("quorate_shard_messages{"), "{metrics}");

    // An unplaced queue with the same idle time, declared later, shows that the time has passed.
    client
        .declare_queue("clock")
        .idle_ttl(Duration::from_secs(15))
        .send()
        .await?;
    nodes
        .wait_until("the idle time", async || {
            client.queue_details("clock").await.err()
        })
        .await?;
    client.queue_details("expiring").await?;

    let file = nodes.node_dir(last).with_extension("backup");
    let path = file.to_str().context("a path that is no text")?;
    let backup = program::run(
        nodes,
        &["cluster", "backup", path, "--skip-unavailable", "--json"],
    )?
    .json()?;
    ensure!(
        backup[0]["skipped_shards"] == serde_json::json!([1]),
        "{backup:?}"
    );

    let passive = QueueDeclareOptions {
        passive: true,
        ..Default::default()
    };
    let (_connection, channel) = cluster.channel(last).await?;
    ensure!(amqp::declare(&channel, "expiring", table(expiring)).await? == 1);
    ensure!(
        channel
            .queue_declare("jobs".into(), passive, table([]))
            .await
            .is_err()
    );

    let (connection, channel) = cluster.channel(last).await?;
    let _waiting = amqp::send(&channel, "jobs", "").await?;
    let is_blocked = async || connection.status().blocked().then_some(());
    cluster.nodes.wait_until("connection.blocked", is_blocked).await?;
    let (deleted, partial) = client.delete_queue("jobs").send_with_partial().await?;
    ensure!(deleted.count == 1 && partial.is_some());
    let is_closed = async || (!channel.status().connected()).then_some(());
    cluster
        .nodes
        .wait_until("the publisher of the deleted queue to be closed", is_closed)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_outage_freezes_no_rate_and_is_an_event_each_time() -> Result<()> {
    let mut nodes = Cluster::start(5).await?;
    let client = place(&nodes, "jobs", 1).await?;
    let (mut replicas, leader) = (nodes_of(&settled(&nodes).await?[0])?, nodes.leader().await?);
    replicas.retain(|node| *node != leader);
    let activity = async || client.queue_activity(Some("jobs")).await.ok()?.remove("jobs");
    let reported = async |change: &str, times| {
        let events = client.events(&[], 100).await.ok()?.events;
        let text = format!("shard 1 of placement jobs has {change}");
        (events.iter().filter(|it| it.message.starts_with(&text)).count() >= times).then_some(())
    };
    for outage in 1..=2 {
        let has_rate = async || {
            client.publish("jobs", Message::new("")).await.ok()?;
            activity().await.filter(|it| it.in_per_second > 0.0)
        };
        nodes.wait_until("a rate", has_rate).await?;
        nodes.kill_together(&replicas[..2]).await?;
        nodes
            .wait_until("the outage", async || reported("no leader", outage).await)
            .await?;

        let has_no_rate = async || {
            let during = activity().await.context("no activity")?;
            ensure!(
                during.partial.is_some() && during.in_per_second == 0.0,
                "{during:?}"
            );
            Ok(())
        };
        nodes.wait_until_ok("the rate to end", has_no_rate).await?;
        let impatient = client.with_timeout(Duration::from_secs(1));
        ensure!(impatient.browse("jobs").page().await.is_err());
        let available = client.browse("jobs").skip_unavailable();
        assert_eq!(available.clone().detailed_page().await?.skipped_shards, [1]);
        assert_eq!(available.dead_letter_groups().await?.skipped_shards, [1]);

        for node in &replicas[..2] {
            nodes.restart(*node).await?;
        }
        nodes
            .wait_until("its end", async || reported("a leader again", outage).await)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_goes_on_beside_a_waiting_publish_until_that_fails() -> Result<()> {
    let mut nodes = Cluster::start(5).await?;
    let client = place(&nodes, "jobs", 1).await?;
    client.declare_queue("other").placement("jobs").send().await?;
    client.declare_queue("unplaced").send().await?;
    let (mut replicas, leader) = (nodes_of(&settled(&nodes).await?[0])?, nodes.leader().await?);
    replicas.retain(|node| *node != leader);
    nodes.kill_together(&replicas[..2]).await?;

    let (frames, mut to_send) = tokio::sync::mpsc::unbounded_channel();
    let mut broker = raw::broker(&nodes.endpoint(leader)).await?;
    let stream = futures_util::stream::poll_fn(move |context| to_send.poll_recv(context));
    let mut answers = broker.publish_stream(stream).await?.into_inner();
    let send = |sequence, queue| {
        let request_id = Some(v1::RequestId {
            client: 7,
            sequence,
            oldest_unanswered: 1,
        });
        let publishes = vec![v1::PublishRequest {
            request_id,
            ..raw::publish(queue, "")
        }];
        frames.send(v1::PublishStreamRequest { publishes })
    };
    // The sequence number of the next confirm, and for an error whether the publish may have been applied.
    let mut next = async || {
        let answer = tokio::time::timeout(Duration::from_secs(60), answers.message()).await??;
        let confirm = answer.context("the stream has ended")?.confirms.remove(0);
        anyhow::Ok(match confirm.outcome {
            Some(v1::confirm::Outcome::Error(error)) => (confirm.sequence, Some(error.may_have_applied)),
            _ => (confirm.sequence, None),
        })
    };
    send(1, "jobs")?;
    send(2, "unplaced")?;
    assert_eq!(next().await?, (2, None));
    client.delete_queue("other").send().await?;
    send(3, "unplaced")?;
    assert_eq!(next().await?, (3, None));

    client.delete_queue("jobs").send().await?;
    assert_eq!(next().await?, (1, Some(true)));
    send(4, "unplaced")?;
    ensure!(
        !matches!(next().await, Ok((_, None))),
        "it overtook the failed one"
    );
    ensure!(client.describe_queue("unplaced").await?.counts.ready == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_publish_of_a_line_connection_overtakes_a_failed_one() -> Result<()> {
    let ports = (0..5).map(|_| free_port()).collect::<Result<Vec<_>>>()?;
    let with_port =
        |builder: Builder, node: usize| builder.setting_of(node, "line-port", ports[node].to_string());
    let mut nodes = (0..5).fold(Cluster::builder(5), with_port).start().await?;
    let client = place(&nodes, "jobs", 1).await?;
    client.declare_queue("unplaced").send().await?;
    let (mut replicas, leader) = (nodes_of(&settled(&nodes).await?[0])?, nodes.leader().await?);
    replicas.retain(|node| *node != leader);
    nodes.kill_together(&replicas[..2]).await?;

    let (input, mut output) = TcpStream::connect(("127.0.0.1", ports[leader]))
        .await?
        .into_split();
    let mut lines = BufReader::new(input).lines();
    let mut next = async || tokio::time::timeout(amqp::PATIENCE, lines.next_line()).await;
    let ready = async || Some(client.describe_queue("unplaced").await.ok()?.counts.ready);
    output
        .write_all(b"PUBLISH jobs a 1\nx\nPUBLISH unplaced b 1\nx\n")
        .await?;
    nodes
        .wait_until("the second publish", async || ready().await.filter(|it| *it == 1))
        .await?;
    client.delete_queue("jobs").send().await?;
    ensure!(
        next()
            .await??
            .is_some_and(|line| line.starts_with("ERR UNKNOWN_OUTCOME"))
    );
    ensure!(next().await??.is_some_and(|line| line == "OK b"));

    // The node may have closed the connection already.
    let _ = output.write_all(b"PUBLISH unplaced c 1\nx\n").await;
    while let Ok(Some(line)) = next().await? {
        ensure!(line.starts_with("ERR"), "{line}");
    }
    ensure!(ready().await == Some(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_worker_goes_on_without_a_partition_and_is_closed_by_its_recovery() -> Result<()> {
    let mut cluster = AmqpCluster::start(5).await?;
    let client = place(&cluster.nodes, "jobs", 2).await?;
    let shards = settled(&cluster.nodes).await?;
    let (mut down, well) = (nodes_of(&shards[0])?, nodes_of(&shards[1])?);
    down.sort_by_key(|node| well.contains(node));
    let in_sick = group_in(&client, "jobs", shards[0].id).await?;
    let in_well = group_in(&client, "jobs", shards[1].id).await?;
    let (connection, channel) = cluster.channel(down[2]).await?;
    channel.basic_qos(1, BasicQosOptions::default()).await?;
    let mut consumer = amqp::consume(&channel, "jobs").await?;
    client
        .publish("jobs", Message::new("first").group(in_sick))
        .await?;
    let first = amqp::next(&mut consumer).await?;

    cluster.nodes.kill_together(&down[..2]).await?;
    first.ack(Default::default()).await?;
    let publish = async || {
        client
            .publish("jobs", Message::new("second").group(&in_well))
            .await
            .ok()
    };
    cluster
        .nodes
        .wait_until("a confirm of the other partition", publish)
        .await?;
    ensure!(amqp::next(&mut consumer).await?.data == b"second");

    recover(&cluster.nodes, &plan_without(&cluster.nodes, &down[..2]).await?).await?;
    let is_closed = async || (!connection.status().connected()).then_some(());
    cluster
        .nodes
        .wait_until("the end of the connection", is_closed)
        .await
}
