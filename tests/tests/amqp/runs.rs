//! Publishes that a node reads together share a command, and each has the effect that it would have alone.

use anyhow::{Context as _, Result};
use lapin::Channel;
use lapin::options::BasicGetOptions;
use lapin::types::AMQPValue;
use quorate_tests::program;

use super::frames::{exchange, frame, method, opening, short};
use super::{AmqpCluster, consume, declare, next, publish, table, text};

/// The frames of a publish to a queue for each character of `bodies`.
fn publishes(queue: &str, bodies: &str) -> Vec<u8> {
    let to_queue = method(1, (60, 40), &[&[0, 0, 0], &short(queue)[..], &[0]].concat());
    let header = frame(
        2,
        1,
        &[&[0, 60, 0, 0][..], &1_u64.to_be_bytes(), &[0, 0]].concat(),
    );
    let one = |body| [&to_queue[..], &header, &frame(3, 1, &[body])].concat();
    bodies.bytes().flat_map(one).collect()
}

/// Takes the messages of a queue up to one that it publishes as the last.
async fn bodies(channel: &Channel, queue: &str) -> Result<String> {
    publish(channel, queue, ".", table([])).await?;
    let mut bodies = String::new();
    while !bodies.ends_with('.') {
        let got = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true });
        bodies.push_str(str::from_utf8(&got.await?.context("the last message")?.data)?);
    }
    Ok(bodies)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_publishes_before_a_fault_are_kept_and_those_after_it_are_not() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, "jobs", table([])).await?;
    let close = method(0, (10, 50), &[0; 7]);
    for (fault, reason) in [
        (frame(9, 1, b""), "FRAME_ERROR"),
        (
            method(1, (60, 80), &[0, 0, 0, 0, 0, 0, 0, 7, 0]),
            "unknown delivery tag",
        ),
    ] {
        let sent = [
            opening(),
            publishes("jobs", "abc"),
            fault,
            publishes("jobs", "d"),
            close.clone(),
        ];
        let answer = exchange(cluster.ports[0], &sent.concat()).await?;
        assert!(answer.contains(reason), "no {reason} in {answer:?}");
        let has_them = async || (declare(&channel, "jobs", table([])).await.ok()? >= 3).then_some(());
        cluster.nodes.wait_until("the publishes", has_them).await?;
        assert_eq!(bodies(&channel, "jobs").await?, "abc.", "{reason}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_a_limit_takes_as_many_of_a_burst_as_fit() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let limited = table([
        ("x-max-length", AMQPValue::LongInt(2)),
        ("x-overflow", text("reject-publish")),
    ]);
    declare(&channel, "jobs", limited.clone()).await?;
    let sent = [
        opening(),
        publishes("jobs", "abcde"),
        method(0, (10, 50), &[0; 7]),
    ];
    exchange(cluster.ports[0], &sent.concat()).await?;
    assert_eq!(declare(&channel, "jobs", limited).await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_exchange_that_comes_later_routes_by_the_key_of_the_publish() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for queue in ["jobs", "failed"] {
        declare(&channel, queue, table([])).await?;
    }
    let (options, arguments) = Default::default();
    channel
        .queue_bind(
            "failed".into(),
            "amq.direct".into(),
            "jobs".into(),
            options,
            arguments,
        )
        .await?;
    publish(&channel, "jobs", "a", table([])).await?;
    let update = ["queue", "update", "jobs", "--dead-letter-exchange", "amq.direct"];
    program::run(&cluster.nodes, &update)?.exits(0)?;

    let delivery = next(&mut consume(&channel, "jobs").await?).await?;
    delivery.reject(Default::default()).await?;
    let letter = next(&mut consume(&channel, "failed").await?).await?;
    assert_eq!(letter.routing_key.as_str(), "jobs");
    Ok(())
}
