//! What workers say of their deliveries: outcomes with details, timeouts, deferrals, and the rules of quorum queues.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use amq_protocol::types::AMQPValue;
use anyhow::{Context as _, Result, ensure};
use lapin::BasicProperties;
use lapin::options::{BasicNackOptions, BasicRejectOptions};
use quorate_amqp_client::v1::types::definitions::{AmqpError, Error, Fields, Role};
use quorate_amqp_client::v1::types::messaging::{Accepted, DeliveryState, Modified, Rejected, Released};
use quorate_amqp_client::v1::types::performatives::Disposition;
use quorate_amqp_client::v1::{Connection, Link, Value, queue_address};
use quorate_client::{Client, Message, QueueCounts};
use quorate_test_cluster::Cluster;

use super::{QUEUE, connect, next_delivery, receiver, with_queue};
use crate::amqp::{AmqpCluster, consume, declare, next, publish, table, text};
use crate::placements::place;

fn in_an_hour() -> Result<i64> {
    let at = SystemTime::now().duration_since(UNIX_EPOCH)? + Duration::from_hours(1);
    Ok(at.as_millis().try_into()?)
}

fn modified<const N: usize>(has_failed: bool, annotations: [(&str, Value); N]) -> DeliveryState {
    DeliveryState::Modified(Modified {
        delivery_failed: Some(has_failed),
        undeliverable_here: None,
        message_annotations: Some(
            annotations
                .map(|(name, value)| (name.into(), value))
                .into_iter()
                .collect(),
        ),
    })
}

/// Takes the next message, and settles it. Returns its body.
async fn handle(connection: &mut Connection, link: Link, outcome: DeliveryState) -> Result<String> {
    connection.flow(link, 1, false);
    let delivery = next_delivery(connection).await?;
    connection.settle(delivery.id..=delivery.id, outcome);
    connection.flush().await?;
    Ok(String::from_utf8(
        delivery.body().context("it has a body")?.into(),
    )?)
}

async fn wait_for(
    cluster: &AmqpCluster,
    client: &Client,
    is_reached: impl Fn(&QueueCounts) -> bool,
) -> Result<()> {
    let check = async || {
        let counts = client.describe_queue(QUEUE).await?.counts;
        ensure!(is_reached(&counts), "{counts:?}");
        Ok(())
    };
    cluster.nodes.wait_until_ok("the counts", check).await
}

async fn with_quorum_queue() -> Result<(AmqpCluster, Client)> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, QUEUE, table([("x-queue-type", text("quorum"))])).await?;
    let client = cluster.nodes.client().await?;
    Ok((cluster, client))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outcome_applies_whatever_its_details_are() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    client.publish(QUEUE, "job").await?;
    let (mut connection, link) = receiver(&cluster).await?;
    let trace = ("x-trace", "at line 1\n".repeat(5_000).into());
    handle(
        &mut connection,
        link,
        modified(true, [trace, ("plain", Value::Int(1))]),
    )
    .await?;

    connection.flow(link, 1, false);
    let again = next_delivery(&mut connection).await?;
    assert_eq!(again.header().map(|header| header.delivery_count), Some(1));
    assert!(again.annotation("x-trace").is_some() && again.annotation("plain").is_none());
    let info = Fields::from_iter([("field".into(), "customer".into())]);
    let error = Some(Error::new(
        AmqpError::InvalidField,
        "no customer".to_owned(),
        info,
    ));
    connection.settle(again.id..=again.id, Rejected { error }.into());
    ensure!(connection.close().await, "the node has closed the connection");
    wait_for(&cluster, &client, |counts| counts.ready + counts.leased == 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reversed_range_settles_nothing() -> Result<()> {
    let (cluster, client) = with_queue().await?;
    client.publish_all(QUEUE, ["a", "b"].map(Message::new)).await?;
    let (mut connection, link) = receiver(&cluster).await?;
    connection.flow(link, 2, false);
    let first = next_delivery(&mut connection).await?.id;
    let reversed = Disposition {
        role: Role::Receiver,
        first: next_delivery(&mut connection).await?.id,
        last: Some(first),
        settled: true,
        state: Some(Accepted {}.into()),
        batchable: false,
    };
    connection.send_performative(&reversed, &[]);
    let refusal = next_delivery(&mut connection).await.unwrap_err().to_string();
    assert!(refusal.contains("amqp:invalid-field"), "{refusal}");
    wait_for(&cluster, &client, |counts| (counts.ready, counts.acked) == (2, 0)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_has_timed_out_gets_nothing_until_it_settles() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    let mut hung = connect(&cluster).await?;
    let timeout = Fields::from_iter([("x-consumer-timeout".into(), Value::Long(300))]);
    let address = queue_address(QUEUE);
    let link = (hung.attach(Role::Receiver, &address, |attach| {
        attach.properties = Some(timeout);
    }))
    .await?;
    hung.flow(link, 100, false);
    client.publish(QUEUE, "first").await?;
    let id = next_delivery(&mut hung).await?.id;
    wait_for(&cluster, &client, |counts| counts.ready == 1).await?;
    client.publish(QUEUE, "second").await?;
    assert_eq!(client.describe_queue(QUEUE).await?.counts.ready, 2);

    hung.accept(id..=id);
    let again = next_delivery(&mut hung).await?;
    assert_eq!(again.body().as_deref(), Some(&b"first"[..]));
    assert_eq!(again.header().map(|header| header.delivery_count), Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_is_always_released_lets_the_next_one_pass() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    client
        .publish_all(QUEUE, ["unwanted", "next"].map(Message::new))
        .await?;
    let (mut connection, link) = receiver(&cluster).await?;
    let mut bodies = Vec::new();
    for _ in 0..22 {
        bodies.push(handle(&mut connection, link, Released {}.into()).await?);
    }
    assert!(bodies.contains(&"next".to_owned()), "{bodies:?}");
    assert_eq!(client.describe_queue(QUEUE).await?.counts.dead, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_fetches_a_deferred_message_from_any_partition() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let client = place(&cluster.nodes, QUEUE, 3).await?;
    let (mut connection, link) = receiver(&cluster).await?;
    let tokens = ["a", "b", "c", "d"];
    for token in tokens {
        client.publish(QUEUE, token).await?;
        let annotations = [
            ("x-opt-deferral-token", token.into()),
            ("x-opt-delivery-time", Value::Timestamp(in_an_hour()?.into())),
        ];
        handle(&mut connection, link, modified(false, annotations)).await?;
    }
    wait_for(&cluster, &client, |counts| counts.delayed == 4).await?;
    client.publish(QUEUE, "backlog").await?;
    for token in tokens.into_iter().rev().chain(["backlog"]) {
        connection.claim(link, 1, token);
        let delivery = next_delivery(&mut connection).await?;
        assert_eq!(delivery.body().as_deref(), Some(token.as_bytes()));
        connection.accept(delivery.id..=delivery.id);
    }
    connection.flush().await?;
    wait_for(&cluster, &client, |counts| counts.acked == 5).await
}

#[tokio::test(flavor = "multi_thread")]
async fn served_claims_do_not_add_up() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    client.publish(QUEUE, "job").await?;
    let (mut connection, link) = receiver(&cluster).await?;
    connection.flow(link, 1, false);
    for token in (0..300).map(|number: u32| number.to_string()) {
        let delivery = next_delivery(&mut connection).await?;
        let annotations = [
            ("x-opt-deferral-token", token.as_str().into()),
            ("x-opt-delivery-time", Value::Timestamp(in_an_hour()?.into())),
        ];
        connection.settle(delivery.id..=delivery.id, modified(false, annotations));
        connection.claim(link, 1, &token);
    }
    next_delivery(&mut connection).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn over_0_9_1_a_delivery_time_delays_and_only_a_reject_counts() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let later = table([("x-opt-delivery-time", AMQPValue::LongLongInt(in_an_hour()?))]);
    publish(&channel, QUEUE, "later", later).await?;
    publish(&channel, QUEUE, "now", table([])).await?;
    assert_eq!(client.describe_queue(QUEUE).await?.counts.delayed, 1);

    let (mut consumer, mut counts) = (consume(&channel, QUEUE).await?, Vec::new());
    for has_failed in [false, true, false] {
        let delivery = next(&mut consumer).await?;
        let headers = delivery.properties.headers().clone().unwrap_or_default();
        let count = |name| headers.inner().get(name).and_then(AMQPValue::as_long_long_int);
        counts.push((count("x-acquired-count"), count("x-delivery-count")));
        let (requeue, multiple) = (true, false);
        match has_failed {
            true => delivery.reject(BasicRejectOptions { requeue }).await?,
            false => delivery.nack(BasicNackOptions { requeue, multiple }).await?,
        };
    }
    assert_eq!(counts, [(None, None), (Some(1), None), (Some(2), Some(1))]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_may_follow_its_attach_and_ends_when_its_message_is_deferred_again() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    client
        .publish_all(QUEUE, ["parked", "next"].map(Message::new))
        .await?;
    let at = Value::Timestamp(in_an_hour()?.into());
    let deferral = modified(
        false,
        [("x-opt-deferral-token", "a".into()), ("x-opt-delivery-time", at)],
    );
    let (mut connection, link) = receiver(&cluster).await?;
    handle(&mut connection, link, deferral.clone()).await?;

    let link = connection.start_attach(Role::Receiver, &queue_address(QUEUE), |_| {});
    connection.claim(link, 1, "a");
    let claimed = next_delivery(&mut connection).await?;
    assert_eq!(claimed.body().as_deref(), Some(&b"parked"[..]));
    connection.settle(claimed.id..=claimed.id, deferral);
    assert_eq!(handle(&mut connection, link, Accepted {}.into()).await?, "next");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_that_has_used_the_last_credit_takes_no_later_deferral() -> Result<()> {
    let (cluster, client) = with_quorum_queue().await?;
    client
        .publish_all(QUEUE, ["first", "second", "next"].map(Message::new))
        .await?;
    let at = Value::Timestamp(in_an_hour()?.into());
    let deferral = modified(
        false,
        [("x-opt-deferral-token", "a".into()), ("x-opt-delivery-time", at)],
    );
    let (mut deferring, other) = receiver(&cluster).await?;
    handle(&mut deferring, other, deferral.clone()).await?;
    wait_for(&cluster, &client, |counts| counts.delayed == 1).await?;

    let (mut connection, link) = receiver(&cluster).await?;
    connection.claim(link, 1, "a");
    next_delivery(&mut connection).await?;
    assert_eq!(handle(&mut deferring, other, deferral).await?, "second");
    wait_for(&cluster, &client, |counts| counts.delayed == 1).await?;
    assert_eq!(handle(&mut connection, link, Accepted {}.into()).await?, "next");
    Ok(())
}

/// Spring sends that priority with every message.
#[tokio::test(flavor = "multi_thread")]
async fn the_priority_0_needs_no_upgrade() -> Result<()> {
    let builder = Cluster::builder(1).setting("machine-version-max", "6");
    let cluster = AmqpCluster::of(builder, 1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, QUEUE, table([("x-queue-type", text("quorum"))])).await?;
    let (options, lowest) = (Default::default(), BasicProperties::default().with_priority(0));
    let confirm = channel
        .basic_publish("".into(), QUEUE.into(), options, b"job", lowest)
        .await?;
    assert!(confirm.await?.is_ack());
    Ok(())
}
