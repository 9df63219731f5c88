//! One queue of several partitions behaves as one queue.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use lapin::options::{BasicGetOptions, BasicNackOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::types::AMQPValue;
use quorate_client::schedule::Schedule;
use quorate_client::{
    Binding, Client, Destination, ExchangeKind, Message, Overflow, Quota, QuotaOwner, Reason, Role, Target,
};
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use super::{is_cross_placement, nodes_of, place, settled, shard_of, spread};
use crate::amqp::{self, AmqpCluster, table, text};

#[tokio::test(flavor = "multi_thread")]
async fn the_native_api_covers_every_partition() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let client = place(&cluster, "orders", 3).await?;
    one_consumer_with_prefetch_1_drains_every_partition(&client).await?;
    one_partition_fills_the_whole_prefetch(&client).await?;
    a_waiting_lease_gets_a_message_of_any_partition(&client).await?;
    operators_see_and_redrive_all_partitions(&client).await?;
    routing_and_transactions_stay_in_one_partition(&client).await?;
    a_schedule_publishes_to_a_placed_queue(&cluster, &client).await?;
    findings_cover_placed_exchanges_schedules_and_delay_queues(&cluster, &client).await?;
    the_partitions_share_a_rate_limit(&client).await?;
    a_length_limit_is_that_of_the_whole_queue(&cluster, &client).await?;
    one_partition_gets_all_of_max_leased(&client).await?;
    a_byte_quota_counts_all_shards(&cluster, &client).await?;
    a_deleted_user_loses_its_consumer(&cluster, &client).await
}

async fn one_consumer_with_prefetch_1_drains_every_partition(client: &Client) -> Result<()> {
    let mut ids = BTreeSet::from_iter(spread(client, "orders", 24).await?);
    ensure!(
        BTreeSet::from_iter(ids.iter().map(|id| shard_of(id))).len() == 3,
        "{ids:?}"
    );
    ensure!(client.describe_queue("orders").await?.counts.ready == 24);
    let (mut consumer, mut fences) = (
        client.consume("orders").prefetch(1).open().await?,
        BTreeSet::new(),
    );
    while !ids.is_empty() {
        let delivery = tokio::time::timeout(amqp::PATIENCE, consumer.next())
            .await?
            .context("no delivery")??;
        ensure!(ids.remove(delivery.message_id()) && fences.insert(delivery.fence()));
        let counts = client.describe_queue("orders").await?.counts;
        ensure!((counts.leased, counts.consumers) == (1, 1), "{counts:?}");
        delivery.ack().await?;
    }
    consumer.close().await;
    Ok(())
}

async fn one_partition_fills_the_whole_prefetch(client: &Client) -> Result<()> {
    let mut consumer = client.consume("orders").prefetch(30).open().await?;
    client.publish_all("orders", ["x"; 30].map(Message::new)).await?;
    let all = consumer.by_ref().take(30).try_collect::<Vec<_>>();
    let deliveries = tokio::time::timeout(amqp::PATIENCE, all).await??;
    client
        .ack(deliveries.iter().map(quorate_client::Delivery::token))
        .await?;
    consumer.close().await;
    Ok(())
}

async fn a_waiting_lease_gets_a_message_of_any_partition(client: &Client) -> Result<()> {
    for group in ["a", "customer-17", "customer-18", "d"] {
        let lease = client.lease("orders").wait(Duration::from_secs(20)).send();
        let (leased, published) =
            tokio::try_join!(lease, client.publish("orders", Message::new("x").group(group)))?;
        let delivery = leased.into_iter().next().context("no lease")?;
        ensure!(delivery.message_id() == published.message_id() && delivery.body() == "x");
        delivery.ack().await?;
    }
    Ok(())
}

async fn operators_see_and_redrive_all_partitions(client: &Client) -> Result<()> {
    let ids = BTreeSet::from_iter(spread(client, "orders", 12).await?);
    let browsed: Vec<_> = client
        .browse("orders")
        .page_size(2)
        .messages()
        .try_collect()
        .await?;
    ensure!(
        browsed.len() == 12 && browsed.iter().all(|it| ids.contains(&it.message_id)),
        "{browsed:?}"
    );
    let explained = client.explain_queue("orders").await?.obstacles;
    ensure!(
        explained.len() == 1 && explained[0].messages == 12,
        "{explained:?}"
    );
    let mut tokens = Vec::new();
    while tokens.len() < 12 {
        tokens.extend(client.lease("orders").max(12).send().await?);
    }
    client
        .dead_letter(tokens.iter().map(quorate_client::Delivery::token), "broken")
        .await?;
    ensure!(client.describe_queue("orders").await?.counts.dead == 12);
    let redriven = client.redrive("orders").send().await?;
    ensure!(redriven.redriven == 12, "{redriven:?}");
    let id = ids.last().context("no id")?;
    let events = client.trace(id.as_str()).await?.events;
    ensure!(
        events.len() >= 4 && events.iter().all(|event| event.message_id == *id),
        "{events:?}"
    );
    let refused = client.delete_queue("orders").if_empty().send().await;
    ensure!(refused.err().and_then(|error| error.reason()) == Some(Reason::QueueNotEmpty));
    ensure!(client.purge_queue("orders").send().await?.count == 12);
    Ok(())
}

async fn routing_and_transactions_stay_in_one_partition(client: &Client) -> Result<()> {
    client.declare_queue("next").placement("orders").send().await?;
    client.declare_queue("plain").send().await?;
    client
        .declare_exchange("all", ExchangeKind::Fanout)
        .placement("orders")
        .send()
        .await?;
    client
        .bind(Binding::new("all", Destination::queue("orders")))
        .await?;
    let published = client
        .publish(Target::exchange("all"), Message::new("x").group("g"))
        .await?;

    let delivery = client
        .lease("orders")
        .send()
        .await?
        .pop()
        .context("the binding was not followed")?;
    let to = |queue| {
        client
            .transaction()
            .ack(delivery.token())
            .publish(queue, "result")
            .commit()
    };
    ensure!(is_cross_placement(to("plain").await));
    let next = to("next").await?.published.remove(0);
    ensure!(shard_of(next.message_id()) == shard_of(published.message_id()));
    let groups = (0..12).map(|group| Message::new("x").group(group.to_string()));
    ensure!(is_cross_placement(client.publish_all("orders", groups).await));

    ensure!(client.delete_queue("next").send().await?.count == 1);
    client.declare_queue("next").placement("orders").send().await?;
    ensure!(client.lease("next").send().await?.is_empty());
    Ok(())
}

async fn a_schedule_publishes_to_a_placed_queue(cluster: &Cluster, client: &Client) -> Result<()> {
    let schedule = Schedule::new("tick", "next", "tick").every(Duration::from_millis(100));
    client.set_schedule(schedule.skip_if_pending(true)).await?;
    let has_skipped = async || {
        let counts = client.get_schedule("tick").await.ok()?.counts;
        (counts.skipped >= 2).then_some(counts)
    };
    let counts = cluster.wait_until("two skipped occurrences", has_skipped).await?;
    ensure!((counts.published, counts.refused) == (1, 0), "{counts:?}");
    client.delete_schedule("tick").await?;
    ensure!(client.purge_queue("next").send().await?.count == 1);
    Ok(())
}

async fn findings_cover_placed_exchanges_schedules_and_delay_queues(
    cluster: &Cluster,
    client: &Client,
) -> Result<()> {
    let cli = |commands: &str| {
        commands.lines().try_for_each(|command| {
            program::run(cluster, &Vec::from_iter(command.split_whitespace()))?
                .exits(0)
                .map(drop)
        })
    };
    let until = async |expected: &[&str]| {
        let is_met = async || {
            let all = client.findings().await.ok()?.findings.into_iter();
            let named =
                all.map(|it| format!("{} {}", it.kind, it.exchange.or(it.schedule).unwrap_or(it.queue)));
            named
                .filter(|it| it.contains("mail"))
                .eq(expected.iter().copied())
                .then_some(())
        };
        cluster.wait_until("the findings", is_met).await
    };
    cli("queue declare mail --placement orders
         queue declare mail-later --placement orders --message-ttl 1h --dead-letter mail
         publish mail-later --body x
         publish mail-later --body x --ttl 1ms
         exchange declare mailbox --kind fanout --placement orders
         cron add mailing --exchange mailbox --mandatory --every 100ms --body x
         publish --exchange mailbox --allow-unroutable --count 10 --size 1")?;
    until(&[
        "schedule-refused mailing",
        "unroutable mailbox",
        "no-consumer mail",
    ])
    .await?;
    let status = program::run(cluster, &["cluster", "status"])?.output;
    ensure!(
        status.contains("- exchange mailbox has dropped 10 unroutable messages"),
        "{status}"
    );
    ensure!(status.contains("(`quorate cron show mailing`)"), "{status}");
    cli("bind mailbox mail")?;
    until(&["no-consumer mail"]).await?;
    client.delete_schedule("mailing").await?;
    for queue in ["mail-later", "mail"] {
        client.delete_queue(queue).send().await?;
    }
    Ok(())
}

async fn the_partitions_share_a_rate_limit(client: &Client) -> Result<()> {
    let queue = client.declare_queue("slow").placement("orders");
    queue.rate_limit("3/h").rate_burst(6).send().await?;
    spread(client, "slow", 24).await?;
    let mut shards = Vec::new();
    while let Some(delivery) = client.lease("slow").send().await?.into_iter().next() {
        shards.push(shard_of(delivery.message_id()).to_owned());
        delivery.ack().await?;
    }
    shards.sort();
    ensure!(shards == ["s1", "s1", "s2", "s2", "s3", "s3"], "{shards:?}");
    let obstacles = client.explain_queue("slow").await?.obstacles;
    ensure!(
        obstacles.iter().any(|it| it.kind == "rate-limit"),
        "{obstacles:?}"
    );
    client.delete_queue("slow").send().await?;
    Ok(())
}

async fn a_length_limit_is_that_of_the_whole_queue(cluster: &Cluster, client: &Client) -> Result<()> {
    let ring = client.declare_queue("ring").placement("orders");
    ring.max_length(10).overflow(Overflow::DropHead).send().await?;
    client.publish_all("ring", ["x"; 10].map(Message::new)).await?;
    ensure!(client.describe_queue("ring").await?.counts.ready == 10);
    spread(client, "ring", 12).await?;
    let is_trimmed = async || {
        let counts = client.describe_queue("ring").await.ok()?.counts;
        ((counts.ready, counts.dropped) == (10, 12)).then_some(())
    };
    cluster.wait_until("the excess to be dropped", is_trimmed).await?;
    let has_findings = async |expected: &[(&str, u64)]| {
        let all = client.findings().await?.findings;
        let own = all.iter().filter(|finding| finding.queue == "ring");
        let found = Vec::from_iter(own.map(|finding| (finding.kind.as_str(), finding.messages)));
        ensure!(found == expected, "{found:?}");
        Ok(())
    };
    let without_worker = async || has_findings(&[("no-consumer", 10), ("dropping", 10)]).await;
    cluster.wait_until_ok("the findings", without_worker).await?;
    let held = client.lease("ring").send().await?;
    let with_worker = async || has_findings(&[("dropping", 10)]).await;
    cluster
        .wait_until_ok("a worker in one partition to count for all", with_worker)
        .await?;
    client
        .release(held.iter().map(quorate_client::Delivery::token))
        .await?;

    let mut acked = 0;
    while acked < 10 {
        for delivery in client.lease("ring").max(10).send().await? {
            delivery.ack().await?;
            acked += 1;
        }
    }
    ensure!(client.describe_queue("ring").await?.counts.acked == 10);
    client.delete_queue("ring").send().await?;
    Ok(())
}

async fn one_partition_gets_all_of_max_leased(client: &Client) -> Result<()> {
    client
        .declare_queue("capped")
        .placement("orders")
        .max_leased(9)
        .send()
        .await?;
    client.publish_all("capped", ["x"; 20].map(Message::new)).await?;
    let mut consumer = client.consume("capped").prefetch(30).open().await?;
    let _held =
        tokio::time::timeout(amqp::PATIENCE, consumer.by_ref().take(9).try_collect::<Vec<_>>()).await??;
    ensure!(client.describe_queue("capped").await?.counts.leased == 9);
    client.delete_queue("capped").send().await?;
    Ok(())
}

async fn a_byte_quota_counts_all_shards(cluster: &Cluster, client: &Client) -> Result<()> {
    let (vhost, bytes) = (QuotaOwner::Vhost("/".to_owned()), Some(3_000));
    for group in 0..4 {
        client
            .publish("orders", Message::new(vec![0; 1_000]).group(group.to_string()))
            .await?;
    }
    client
        .set_quota(
            vhost.clone(),
            Quota {
                bytes,
                ..Quota::default()
            },
        )
        .await?;
    for queue in ["orders", "plain"] {
        let is_full = async || {
            let reason = client.publish(queue, "").await.err()?.reason()?;
            (reason == Reason::QueueFull).then_some(())
        };
        cluster.wait_until("a refusal as full", is_full).await?;
    }
    client.set_quota(vhost, Quota::default()).await?;
    client.purge_queue("orders").send().await?;
    Ok(())
}

async fn a_deleted_user_loses_its_consumer(cluster: &Cluster, client: &Client) -> Result<()> {
    for user in ["ada", "bob"] {
        client
            .add_user(user, Some("a long password"), Role::Admin)
            .await?;
    }
    client.set_auth_enabled(true).await?;
    let login = |user| {
        Client::builder()
            .endpoints(cluster.endpoints())
            .password(user, "a long password")
            .connect()
    };
    let (ada, bob) = (login("ada").await?, login("bob").await?);
    let mut consumer = bob.consume("orders").open().await?;
    let accepted = async || ada.publish("orders", "for bob").await.ok();
    cluster.wait_until("the end of the quota", accepted).await?;
    let delivery = consumer.next().await.context("no delivery")??;
    ensure!(
        ada.ack([delivery.token()]).await.is_err(),
        "a token is its user's"
    );
    ada.delete_user("bob").await?;
    ensure!(consumer.next().await.is_none_or(|next| next.is_err()));
    let leased = ada.lease("orders").wait(Duration::from_secs(20)).send().await?;
    ensure!(leased.len() == 1, "the lease was not released");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn native_streams_go_to_the_leader_of_their_shard() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let client = place(&cluster, "one", 1).await?;
    let leader = nodes_of(&settled(&cluster).await?[0])?[0];
    quorate_tests::faults::lead(&cluster, &client, (leader + 1) % 3).await?;
    let mut consumer = client.consume("one").open().await?;
    client.publisher("one").start().send("x").await.await?;
    consumer.next().await.context("no delivery")??.ack().await?;
    let consumers = client.list_consumers("one").await?.consumers;
    ensure!(
        consumers[0].node_id == cluster.status(leader).await?.node_id,
        "{consumers:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn amqp_works_on_a_node_without_a_replica() -> Result<()> {
    let cluster = AmqpCluster::start(4).await?;
    let client = place(&cluster.nodes, "one", 1).await?;
    let replicas = nodes_of(&settled(&cluster.nodes).await?[0])?;
    let node = (0..4)
        .find(|node| !replicas.contains(node))
        .context("every node has a replica")?;
    let (connection, channel) = cluster.channel(node).await?;
    let placed = ("x-placement", text("one"));
    let retry = [
        placed.clone(),
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text("failed")),
    ];
    amqp::declare(&channel, "failed", table([placed.clone()])).await?;
    amqp::declare(&channel, "jobs", table(retry.clone())).await?;
    for body in ["a", "b", "c"] {
        amqp::publish(&channel, "jobs", body, table([])).await?;
    }
    ensure!(amqp::declare(&channel, "jobs", table(retry)).await? == 3);

    let got = channel
        .basic_get("jobs".into(), BasicGetOptions::default())
        .await?
        .context("empty")?;
    ensure!(got.data == b"a" && got.message_count == 2);
    got.nack(BasicNackOptions::default()).await?;
    channel.basic_qos(1, BasicQosOptions { global: true }).await?;
    let mut failed = amqp::consume(&channel, "failed").await?;
    let letter = amqp::next(&mut failed).await?;
    let headers = letter.properties.headers().clone().unwrap_or_default();
    ensure!(
        matches!(headers.inner().get("x-death"), Some(AMQPValue::FieldArray(_))),
        "{headers:?}"
    );
    let mut jobs = amqp::consume(&channel, "jobs").await?;
    ensure!(
        client.describe_queue("jobs").await?.counts.leased == 0,
        "the prefetch is shared"
    );
    letter.ack(Default::default()).await?;
    ensure!(amqp::next(&mut jobs).await?.data == b"b");

    let exclusive = QueueDeclareOptions {
        exclusive: true,
        ..Default::default()
    };
    channel
        .queue_declare("mine".into(), exclusive, table([placed]))
        .await?;
    amqp::publish(&channel, "mine", "gone with it", table([])).await?;
    client.delete_queue("failed").send().await?;
    ensure!(
        tokio::time::timeout(amqp::PATIENCE, failed.next())
            .await?
            .is_none()
    );
    connection.close(200, "".into()).await?;
    ensure!(client.describe_queue("mine").await.is_err());
    let again = client
        .lease("jobs")
        .send()
        .await?
        .pop()
        .context("the lease was not released")?;
    ensure!(again.body() == "b" && again.redelivered() && again.attempt() == 1);

    let has_series = async || {
        let (_, metrics) = cluster.nodes.http(node, "/metrics").await.ok()?;
        metrics
            .contains("quorate_queue_published_total{queue=\"jobs\"} 3")
            .then_some(())
    };
    cluster
        .nodes
        .wait_until("the metrics of a remote queue", has_series)
        .await?;
    program::run(&cluster.nodes, &["cluster", "status"])?
        .exits(0)
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_if_empty_and_a_publish_that_race_never_both_succeed() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = place(&cluster, "orders", 3).await?;
    for round in 0..20 {
        let queue = format!("orders.{round}");
        client.declare_queue(&queue).placement("orders").send().await?;
        let publish = async {
            // Each round meets another step of the delete.
            tokio::time::sleep(Duration::from_millis(2 * round)).await;
            client.publish(&queue, Message::new("order")).await
        };
        match tokio::join!(client.delete_queue(&queue).if_empty().send(), publish) {
            (Ok(_), published) => ensure!(published.is_err(), "round {round}"),
            // The delete check has ended with the refusal.
            (Err(_), _) => drop(client.publish(&queue, Message::new("later")).await?),
        }
    }
    Ok(())
}
