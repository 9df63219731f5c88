//! Dead letters and delayed messages are routed when they leave, in the root and in a shard.

use anyhow::{Context, Result};
use futures_util::TryStreamExt as _;
use lapin::options::{BasicRejectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ExchangeKind};
use quorate_client::{Message, Policy, PolicyKind, Reason};
use quorate_tests::{faults, program};

use super::{AmqpCluster, consume, declare, next, table, text};
use crate::placements::{place_all, same_behaviour};

/// Three nodes. With `is_placed`, every new queue and exchange is in a placement.
async fn start(is_placed: bool) -> Result<(AmqpCluster, Connection, Channel)> {
    let cluster = AmqpCluster::start(3).await?;
    if is_placed && same_behaviour::partitions().is_none() {
        place_all(&cluster.nodes, 1).await?;
    }
    let (connection, channel) = cluster.channel(cluster.follower().await?).await?;
    Ok((cluster, connection, channel))
}

async fn bound(
    channel: &Channel,
    queue: &str,
    exchange: &str,
    key: &str,
    arguments: FieldTable,
) -> Result<()> {
    declare(channel, queue, table([])).await?;
    let bind = channel.queue_bind(
        queue.into(),
        exchange.into(),
        key.into(),
        Default::default(),
        arguments,
    );
    Ok(bind.await?)
}

async fn send(channel: &Channel, exchange: &str, key: &str, headers: FieldTable) -> Result<()> {
    let properties = BasicProperties::default().with_headers(headers);
    let confirm = channel.basic_publish(exchange.into(), key.into(), Default::default(), b"x", properties);
    anyhow::ensure!(confirm.await?.await?.is_ack());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_routed_by_the_keys_and_headers_that_a_later_policy_needs() -> Result<()> {
    for is_placed in [false, true] {
        let (mut cluster, _connection, channel) = start(is_placed).await?;
        bound(&channel, "work", "amq.fanout", "", table([])).await?;
        let tier = || ("tier", AMQPValue::LongInt(7));
        let hidden = ("BCC", AMQPValue::FieldArray(vec![text("audit")].into()));
        send(&channel, "amq.fanout", "order.paid", table([tier(), hidden])).await?;
        faults::restart_all(&mut cluster.nodes).await?;

        let (_connection, channel) = cluster.channel(0).await?;
        bound(&channel, "by-key", "amq.topic", "order.#", table([])).await?;
        bound(&channel, "by-hidden-key", "amq.topic", "audit", table([])).await?;
        bound(&channel, "by-header", "amq.headers", "", table([tier()])).await?;
        let (to, from, all) = ("amq.headers".into(), "amq.topic".into(), "#".into());
        (channel.exchange_bind(to, from, all, Default::default(), table([]))).await?;
        let policy = Policy::new("retry", "^work$", r#"{"dead-letter-exchange": "amq.topic"}"#);

        // The reject follows the policy at once.
        let delivery = next(&mut consume(&channel, "work").await?).await?;
        cluster.nodes.client().await?.set_policy(policy).await?;
        delivery.reject(BasicRejectOptions { requeue: false }).await?;
        for queue in ["by-key", "by-hidden-key", "by-header"] {
            let letter = next(&mut consume(&channel, queue).await?).await;
            assert_eq!(letter.context(queue)?.routing_key.as_str(), "order.paid");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_after_a_reject_does_not_overtake_the_dead_letter() -> Result<()> {
    for is_placed in [false, true] {
        let (cluster, _connection, channel) = start(is_placed).await?;
        let client = cluster.nodes.client().await?;
        for work in ["deleted", "unbound"] {
            let target = format!("{work}-letters");
            bound(&channel, work, "amq.direct", work, table([])).await?;
            bound(&channel, &target, "amq.topic", work, table([])).await?;
            // The policy comes after the publish, so the leader must read the routing key.
            send(&channel, "amq.direct", work, table([])).await?;
            let to_topic = r#"{"dead-letter-exchange": "amq.topic"}"#;
            (client.set_policy(Policy::new(work, format!("^{work}$"), to_topic))).await?;

            let mut consumer = consume(&channel, work).await?;
            let delivery = next(&mut consumer).await?;
            delivery.reject(BasicRejectOptions { requeue: false }).await?;
            if work == "deleted" {
                channel.queue_delete(work.into(), Default::default()).await?;
            } else {
                let (queue, exchange) = (target.as_str().into(), "amq.topic".into());
                (channel.queue_unbind(queue, exchange, work.into(), table([]))).await?;
            }
            let letter = next(&mut consume(&channel, &target).await?).await;
            assert_eq!(letter.context(work)?.routing_key.as_str(), work);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_outlive_their_exclusive_queue_whose_name_is_free_at_once() -> Result<()> {
    for is_placed in [false, true] {
        let (cluster, _connection, channel) = start(is_placed).await?;
        let client = cluster.nodes.client().await?;
        bound(&channel, "letters", "amq.topic", "key", table([])).await?;
        let mut letters = consume(&channel, "letters").await?;
        let exclusive = QueueDeclareOptions {
            exclusive: true,
            ..QueueDeclareOptions::default()
        };
        for node in 0..3 {
            let (connection, channel) = cluster.channel(node).await?;
            channel.queue_declare("own".into(), exclusive, table([])).await?;
            let (queue, exchange, key) = ("own".into(), "amq.direct".into(), "key".into());
            (channel.queue_bind(queue, exchange, key, Default::default(), table([]))).await?;
            // The policy comes after the publish, so the leader must read the routing key.
            client.clear_policy("own", PolicyKind::Regular).await?;
            send(&channel, "amq.direct", "key", table([])).await?;
            let to_topic = r#"{"dead-letter-exchange": "amq.topic"}"#;
            client.set_policy(Policy::new("own", "^own$", to_topic)).await?;
            let mut consumer = consume(&channel, "own").await?;
            let delivery = next(&mut consumer).await?;
            delivery.reject(BasicRejectOptions { requeue: false }).await?;
            connection.close(200, "".into()).await?;
        }
        for _ in 0..3 {
            assert_eq!(next(&mut letters).await?.routing_key.as_str(), "key");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_that_wait_for_a_full_target_outlive_their_queue() -> Result<()> {
    for is_placed in [false, true] {
        let (cluster, _connection, channel) = start(is_placed).await?;
        let one = [
            ("x-max-length", AMQPValue::LongInt(1)),
            ("x-overflow", text("reject-publish")),
        ];
        declare(&channel, "target", table(one)).await?;
        let to_target = [
            ("x-message-ttl", AMQPValue::LongInt(1)),
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text("target")),
        ];
        declare(&channel, "delay", table(to_target)).await?;
        for _ in 0..3 {
            send(&channel, "", "delay", table([])).await?;
        }
        let client = cluster.nodes.client().await?;
        let two_wait = async || (client.describe_queue("delay").await.ok()?.counts.dead == 2).then_some(());
        cluster
            .nodes
            .wait_until("two dead letters to wait", two_wait)
            .await?;
        channel.queue_delete("delay".into(), Default::default()).await?;
        declare(&channel, "delay", table([])).await?;
        let backlogs = async || {
            let queues: Vec<_> = client.list_queues().try_collect().await.ok()?;
            let backlogs = queues
                .iter()
                .filter(|queue| queue.name.starts_with("amq.backlog.delay."));
            Some(Vec::from_iter(backlogs.map(|queue| queue.counts.dead)))
        };
        assert_eq!(backlogs().await, Some(vec![2]));

        let mut consumer = consume(&channel, "target").await?;
        for _ in 0..3 {
            next(&mut consumer).await?.ack(Default::default()).await?;
        }
        let is_gone = async || backlogs().await.filter(Vec::is_empty);
        cluster
            .nodes
            .wait_until("the backlog queue to be deleted", is_gone)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_message_reaches_a_queue_that_is_bound_after_its_publish() -> Result<()> {
    const DELAY_QUEUE: &str = "amq.delayed.later";
    for is_placed in [false, true] {
        let (cluster, _connection, channel) = start(is_placed).await?;
        let kind = ExchangeKind::Custom("x-delayed-message".to_owned());
        let routed_as = table([("x-delayed-type", text("direct"))]);
        (channel.exchange_declare("later".into(), kind, Default::default(), routed_as)).await?;
        send(
            &channel,
            "later",
            "job",
            table([("x-delay", AMQPValue::LongInt(3_600_000))]),
        )
        .await?;
        bound(&channel, "jobs", "later", "job", table([])).await?;

        let client = cluster.nodes.client().await?;
        let refused = client.publish(DELAY_QUEUE, Message::new("forged")).await;
        assert_eq!(
            refused.err().and_then(|it| it.reason()),
            Some(Reason::AccessRefused)
        );
        program::run(&cluster.nodes, &["queue", "delete", DELAY_QUEUE])?.exits(1)?;
        let exported = program::run(&cluster.nodes, &["definitions", "export"])?.exits(0)?;
        assert!(!exported.output.contains(DELAY_QUEUE), "{exported:?}");

        let waiting = program::run(&cluster.nodes, &["browse", DELAY_QUEUE, "--json"])?.json()?;
        let id = waiting[0]["message_id"]
            .as_str()
            .with_context(|| format!("{waiting:?}"))?;
        program::run(
            &cluster.nodes,
            &["message", "reschedule", DELAY_QUEUE, id, "--delay", "1ms"],
        )?
        .exits(0)?;
        let delivery = next(&mut consume(&channel, "jobs").await?).await?;
        assert_eq!(
            (delivery.exchange.as_str(), delivery.routing_key.as_str()),
            ("later", "job")
        );
        let headers = delivery.properties.headers().as_ref().context("no headers")?;
        assert!(!headers.contains_key("x-death"), "{headers:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standard_exchanges_exist_without_an_amqp_client_and_keep_their_kinds() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let run = |line: &str| program::run(&cluster.nodes, &Vec::from_iter(line.split(' ')));
    run("exchange declare amq.match --kind direct")?.exits(1)?;
    run("cron add tick --exchange amq.topic --every 1h --body x")?.exits(0)?;
    run("exchange show amq.headers")?.exits(0)?;
    run("publish --exchange amq.fanout --body x")?;
    let listed = run("exchange list --json")?.json()?;
    let kinds = Vec::from_iter(
        listed
            .iter()
            .map(|it| format!("{} {}", it["name"], it["kind"]).replace('"', "")),
    );
    assert_eq!(
        kinds,
        ["amq.fanout fanout", "amq.match headers", "amq.topic topic"]
    );
    Ok(())
}
