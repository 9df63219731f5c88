//! What queues keep when they move to another placement, and moves that cannot finish. `protocols::moves` has the clients under load.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::TryStreamExt as _;
use lapin::options::QueueDeclareOptions;
use lapin::types::AMQPValue;
use quorate_client::placement::MoveOutcome;
use quorate_client::schedule::Schedule;
use quorate_client::{
    Binding, Client, Delivery, Destination, ExchangeKind, Message, MessageInfo, Overflow, QueueCounts, Quota,
    QuotaOwner, Target,
};
use quorate_test_cluster::Cluster;
use quorate_tests::{faults, program, trial};

use super::load::Load;
use super::{nodes_of, place, settled, spread};
use crate::amqp::{self, AmqpCluster, PATIENCE, table};

/// One partition, three, and back.
pub(crate) const TARGETS: [&str; 3] = ["one", "three", "root"];
const HOUR: Duration = Duration::from_secs(3_600);

/// Creates the placements of [`TARGETS`].
pub(crate) async fn create_targets(cluster: &Cluster) -> Result<Client> {
    let client = cluster.client().await?.with_timeout(PATIENCE);
    client.cluster().create_placement("one", 1).await?;
    client.cluster().create_placement("three", 3).await?;
    settled(cluster).await?;
    Ok(client)
}

pub(crate) async fn move_all(client: &Client, to: &str) -> Result<()> {
    finish(client, client.move_queues(to).all().start().await?.id).await
}

pub(crate) async fn move_queue(client: &Client, queue: &str, to: &str) -> Result<()> {
    finish(client, client.move_queues(to).queue(queue).start().await?.id).await
}

pub(super) async fn finish(client: &Client, id: Option<u64>) -> Result<()> {
    let outcome = client
        .wait_for_move(id.context("nothing was left to move")?)
        .await?;
    ensure!(matches!(outcome, MoveOutcome::Done), "{outcome:?}");
    Ok(())
}

async fn lease(client: &Client, queue: &str) -> Result<Delivery> {
    let mut leased = client.lease(queue).wait(PATIENCE / 3).send().await?;
    leased.pop().with_context(|| format!("{queue} has no message"))
}

/// The messages and the counters of the queues `jobs` and `failed`.
#[derive(Debug)]
struct Stored {
    /// By id, and without their positions and times.
    messages: Vec<MessageInfo>,
    times_ms: Vec<u64>,
    counts: Vec<QueueCounts>,
}

impl Stored {
    async fn read(client: &Client) -> Result<Self> {
        let (mut messages, mut times_ms, mut counts) = (Vec::<MessageInfo>::new(), Vec::new(), Vec::new());
        for queue in ["jobs", "failed"] {
            let browsed = client.browse(queue).with_content().messages();
            messages.extend(browsed.try_collect::<Vec<_>>().await?);
            counts.push(client.describe_queue(queue).await?.counts);
        }
        messages.sort_by_key(|it| it.message_id.clone());
        for it in &mut messages {
            it.position = 0;
            let of_lease = (it.lease.iter_mut()).flat_map(|it| [&mut it.since_ms, &mut it.until_ms]);
            let times = (of_lease.chain(it.dead_letter.as_mut().map(|it| &mut it.at_ms)))
                .chain(&mut it.ready_at_ms)
                .chain(&mut it.expires_at_ms)
                .chain([&mut it.published_at_ms]);
            times_ms.extend(times.map(std::mem::take));
        }
        Ok(Self {
            messages,
            times_ms,
            counts,
        })
    }

    /// Each group has its own clock, and a lease is extended by the pause.
    async fn is_kept(&self, client: &Client, step: &str) -> Result<()> {
        let now = Self::read(client).await.with_context(|| step.to_owned())?;
        assert_eq!(
            (&now.messages, &now.counts),
            (&self.messages, &self.counts),
            "{step}"
        );
        for (now, before) in now.times_ms.iter().zip(&self.times_ms) {
            ensure!(now.abs_diff(*before) < 120_000, "{step}: {before} became {now}");
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn messages_keep_their_state_and_their_ids_through_moves_restarts_and_a_backup() -> Result<()> {
    let mut cluster = AmqpCluster::of(trial::small_snapshots(3), 3).await?;
    let client = &create_targets(&cluster.nodes).await?;
    let filler = client.declare_queue("filler").max_length(1);
    filler.overflow(Overflow::DropHead).send().await?;
    client.declare_queue("failed").send().await?;
    client.declare_queue("timed").send().await?;
    let jobs = client.declare_queue("jobs").lease(HOUR).dedup_window(HOUR);
    jobs.dead_letter_queue("failed").send().await?;

    let done = || Message::new("done").dedup_id("done");
    let done_id = client.publish("jobs", done()).await?.message_id().to_owned();
    lease(client, "jobs").await?.ack().await?;
    client.publish("jobs", "broken").await?;
    lease(client, "jobs").await?.dead_letter("no such order").await?;
    let (mut held, mut doomed) = (Vec::new(), Vec::new());
    for to in TARGETS {
        client.publish("jobs", format!("held until {to}")).await?;
        held.push(lease(client, "jobs").await?);
    }
    client
        .publish("jobs", Message::new("retried").header("kind", "order"))
        .await?;
    lease(client, "jobs").await?.nack("try again").await?;
    for message in [
        Message::new("delayed").delay(HOUR),
        Message::new("mortal").ttl(HOUR),
        Message::new("last"),
        Message::new("urgent").priority(5),
    ] {
        client.publish("jobs", message).await?;
    }
    spread(client, "failed", 12).await?;

    let mut fence = 0;
    for (to, held_until_now) in TARGETS.into_iter().zip(held) {
        // One that is published in each group stays until the end.
        client
            .publish("jobs", Message::new(to).delay(HOUR).group(to))
            .await?;
        doomed.push(client.publish("jobs", "doomed").await?.message_id().to_owned());
        let soon = Duration::from_millis(300);
        client.publish("timed", Message::new("due").delay(soon)).await?;
        client.publish("timed", Message::new("expired").ttl(soon)).await?;
        let stored = Stored::read(client).await?;

        move_all(client, to).await?;
        stored.is_kept(client, &format!("the move to {to}")).await?;
        // The logs that hold the copied contents are purged.
        for group in 0..24 {
            let message = Message::new(vec![0; 64 << 10]).group(group.to_string());
            client.publish("filler", message).await?;
        }
        faults::restart_all(&mut cluster.nodes).await?;
        settled(&cluster.nodes).await?;
        stored.is_kept(client, &format!("a restart in {to}")).await?;

        let has_one = async || {
            let counts = client.describe_queue("timed").await.ok()?.counts;
            ((counts.ready, counts.delayed, counts.expired) == (1, 0, doomed.len() as u64)).then_some(())
        };
        cluster.nodes.wait_until("the delay and the TTL", has_one).await?;
        let due = lease(client, "timed").await?;
        ensure!(
            due.body() == "due" && due.fence() > fence,
            "{to}: {due:?} after {fence}"
        );
        fence = due.fence();
        due.ack().await?;
        held_until_now.ack().await.context(to)?;
        let repeated = client.publish("jobs", done()).await?;
        ensure!(
            repeated.duplicate().is_some() && repeated.message_id() == done_id,
            "{to}: {repeated:?}"
        );
        for it in stored.messages.iter().filter(|it| it.lease.is_none()) {
            let found = client.get_message(&it.queue, &it.message_id).with_content();
            ensure!(found.send().await?.body == it.body, "{to}: {it:?}");
        }
        let id = doomed.last().context("no id")?;
        for deleted in client.delete_messages("jobs", [id]).await?.results {
            deleted.result.context(to)?;
        }
        let events = client.trace(id).await?.events;
        let changes = BTreeSet::from_iter(events.iter().map(|it| it.change.as_str()));
        ensure!(
            changes.is_superset(&["published", "deleted"].into())
                && events.iter().all(|it| it.message_id == *id)
                && events.is_sorted_by_key(|it| it.at_ms),
            "{to}: {events:?}"
        );
    }

    move_all(client, "three").await?;
    let (stored, nodes) = (Stored::read(client).await?, &mut cluster.nodes);
    let file = nodes.node_dir(0).with_extension("backup");
    let path = file.to_str().context("a path that is no text")?;
    program::run(nodes, &["cluster", "backup", path])?.exits(0)?;
    nodes.kill_together(&[0, 1, 2]).await?;
    nodes.wipe(0)?;
    nodes.start_with(0, &["--restore", path]).await?;
    settled(nodes).await?;
    let client = &nodes.client().await?;
    stored.is_kept(client, "the restore").await?;

    for (body, attempt) in [("urgent", 1), ("retried", 2), ("mortal", 1), ("last", 1)] {
        let delivery = lease(client, "jobs").await?;
        let is_its_id = |it: &MessageInfo| {
            it.message_id == delivery.message_id() && it.body.as_ref() == Some(delivery.body())
        };
        ensure!(
            delivery.body() == body && delivery.attempt() == attempt && stored.messages.iter().any(is_its_id),
            "{delivery:?} came in place of {body}"
        );
        delivery.ack().await?;
    }
    let (_connection, channel) = cluster.channel(0).await?;
    let mut failed = amqp::consume(&channel, "failed").await?;
    loop {
        let letter = amqp::next(&mut failed).await?;
        if letter.data == b"broken" {
            let headers = letter.properties.headers().clone().unwrap_or_default();
            ensure!(headers.contains_key("x-death"), "{headers:?}");
            return Ok(());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn schedules_active_consumers_and_new_bindings_follow_a_move() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let client = create_targets(&cluster.nodes).await?;
    a_schedule_publishes_each_occurrence_once(&client).await?;
    the_active_consumer_stays_active(&cluster, &client).await?;
    a_delete_that_waits_for_a_move_counts_its_messages(&client).await?;
    a_copy_fills_no_quota(&client).await?;
    a_new_exclusive_queue_follows_its_exchange(&cluster, &client).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_lease_call_follows_its_queue() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let client = create_targets(&cluster).await?;
    client.declare_queue("jobs").send().await?;
    for to in TARGETS {
        let publish_in_target = async {
            move_queue(&client, "jobs", to).await?;
            anyhow::Ok(client.publish("jobs", to).await?)
        };
        let (delivery, _) = tokio::try_join!(lease(&client, "jobs"), publish_in_target).context(to)?;
        delivery.ack().await?;
    }
    Ok(())
}

async fn a_copy_fills_no_quota(client: &Client) -> Result<()> {
    let (vhost, bytes) = (QuotaOwner::Vhost("/".to_owned()), Some(1_500_000));
    for queue in ["large", "small"] {
        client.declare_queue(queue).send().await?;
    }
    client.publish("large", vec![0; 1_000_000]).await?;
    client
        .set_quota(
            vhost.clone(),
            Quota {
                bytes,
                ..Quota::default()
            },
        )
        .await?;
    for to in TARGETS.repeat(4) {
        move_queue(client, "large", to).await?;
        for _ in 0..10 {
            client.publish("small", to).await.context(to)?;
        }
    }
    client.set_quota(vhost, Quota::default()).await?;
    Ok(())
}

async fn a_delete_that_waits_for_a_move_counts_its_messages(client: &Client) -> Result<()> {
    client.declare_queue("doomed").send().await?;
    spread(client, "doomed", 5).await?;
    client.move_queues("one").queue("doomed").start().await?;
    let deleted = client.delete_queue("doomed").send().await?;
    ensure!(deleted.count == 5, "{deleted:?}");
    Ok(())
}

/// An occurrence is missed if a pause lasts until the next is due, as in any outage.
async fn a_schedule_publishes_each_occurrence_once(client: &Client) -> Result<()> {
    const EVERY_MS: u64 = 100;
    client.declare_queue("ticks").send().await?;
    let schedule = Schedule::new("tick", "ticks", "tick").every(Duration::from_millis(EVERY_MS));
    let schedule = client.set_schedule(schedule).await?.schedule;
    let first_ms = schedule.context("no schedule")?.next_ms[0];
    let mut planned = BTreeSet::new();
    let mut take = async |delivery: Delivery| {
        ensure!(
            planned.insert(delivery.headers()["x-scheduled-at"].clone()),
            "{delivery:?} came again"
        );
        Ok(delivery.ack().await.map(drop)?)
    };
    for to in TARGETS {
        move_queue(client, "ticks", to).await?;
        for _ in 0..=client.describe_queue("ticks").await?.counts.ready {
            take(lease(client, "ticks").await?).await?;
        }
    }
    client.pause_schedule("tick").await?;
    while let Some(delivery) = client.lease("ticks").send().await?.pop() {
        take(delivery).await?;
    }
    let schedule = client.get_schedule("tick").await?;
    let due = (schedule.last.as_ref().context("no occurrence")?.planned_ms - first_ms) / EVERY_MS + 1;
    let counts = &schedule.counts;
    ensure!(
        counts.published == planned.len() as u64 && counts.published + counts.missed == due,
        "{} of {due} came: {schedule:?}",
        planned.len()
    );
    Ok(())
}

async fn the_active_consumer_stays_active(cluster: &AmqpCluster, client: &Client) -> Result<()> {
    client
        .declare_queue("ledger")
        .single_active_consumer(true)
        .send()
        .await?;
    let refused = client.move_queues("three").queue("ledger").start().await;
    ensure!(super::is_cross_placement(refused));
    client.cluster().create_placement("other", 1).await?;
    settled(&cluster.nodes).await?;
    let mut workers = Vec::new();
    for node in 0..3 {
        let (connection, channel) = cluster.channel(node).await?;
        workers.push((connection, amqp::consume(&channel, "ledger").await?));
    }
    for to in ["one", "other", "root", "one"] {
        client.publish("ledger", "held").await?;
        let held = amqp::next(&mut workers[0].1).await?;
        move_queue(client, "ledger", to).await?;
        client.publish("ledger", to).await?;
        let next = amqp::next(&mut workers[0].1).await.context(to)?;
        ensure!(next.data == to.as_bytes(), "{to}: {next:?}");
        tokio::try_join!(held.ack(Default::default()), next.ack(Default::default()))?;
    }
    workers[0].0.close(200, "".into()).await?;
    workers[1].0.close(200, "".into()).await?;
    client.publish("ledger", "standby").await?;
    ensure!(amqp::next(&mut workers[2].1).await?.data == b"standby");
    Ok(())
}

async fn a_new_exclusive_queue_follows_its_exchange(cluster: &AmqpCluster, client: &Client) -> Result<()> {
    client.declare_queue("archive").send().await?;
    for exchange in ["moved", "unmoved"] {
        client
            .declare_exchange(exchange, ExchangeKind::Fanout)
            .send()
            .await?;
    }
    client
        .bind(Binding::new("moved", Destination::queue("archive")))
        .await?;
    move_queue(client, "archive", "three").await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for (default, exchange) in [("root", "moved"), ("one", "moved"), ("one", "unmoved")] {
        program::run(&cluster.nodes, &["placement", "default", default])?.exits(0)?;
        let exclusive = QueueDeclareOptions {
            exclusive: true,
            ..Default::default()
        };
        let queue = channel.queue_declare("".into(), exclusive, table([])).await?;
        let mut consumer = amqp::consume(&channel, queue.name().as_str()).await?;
        let (name, key) = (queue.name().clone(), "".into());
        channel
            .queue_bind(name, exchange.into(), key, Default::default(), table([]))
            .await?;
        client.publish(Target::exchange(exchange), "news").await?;
        let received = amqp::next(&mut consumer).await;
        received.with_context(|| format!("exchange {exchange} with the default {default}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_move_that_is_stuck_stops_no_other_queue_and_is_undone() -> Result<()> {
    let cluster = AmqpCluster::start(5).await?;
    let nodes = &cluster.nodes;
    let target = place(nodes, "target", 1).await?;
    let replicas = nodes_of(&settled(nodes).await?[0])?;
    let (leader, followers) = (replicas[0], &replicas[1..]);
    faults::lead(nodes, &target, leader).await?;
    let client = Client::connect([nodes.endpoint(leader)])
        .await?
        .with_timeout(PATIENCE);
    client.declare_queue("stuck").send().await?;
    client.declare_queue("other").send().await?;
    let mut stuck = Load::native(&client, "stuck").await?;
    let mut other = Load::amqp(cluster.channel(leader).await?, "other").await?;

    for is_cancelled in [true, false] {
        // A move begins only while its target has a leader, which lasts for a moment.
        let begin = async || {
            followers.iter().try_for_each(|node| nodes.resume(*node)).ok()?;
            settled(nodes).await.ok()?;
            followers.iter().try_for_each(|node| nodes.pause(*node)).ok()?;
            // If that moment has passed, the client retries until its timeout, which must leave time for another round.
            let client = client.with_timeout(Duration::from_secs(10));
            client.move_queues("target").queue("stuck").start().await.ok()?.id
        };
        let id = nodes.wait_until("the move to begin", begin).await?;
        if is_cancelled {
            client.cancel_move().await?;
        }
        other.progress(nodes).await?;
        let outcome = client.wait_for_move(id).await?;
        ensure!(matches!(outcome, MoveOutcome::Undone(_)), "{outcome:?}");
        stuck.progress(nodes).await?;
    }

    followers.iter().try_for_each(|node| nodes.resume(*node))?;
    settled(nodes).await?;
    move_queue(&client, "stuck", "target").await?;
    stuck.progress(nodes).await?;
    stuck.finish(nodes).await?;
    ensure!(client.describe_queue("stuck").await?.counts.redelivered == 0);
    other.finish(nodes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_waits_only_for_a_queue_that_exists_in_another_placement() -> Result<()> {
    let cluster = AmqpCluster::of(Cluster::builder(1), 1).await?;
    let client = cluster.nodes.client().await?.with_timeout(PATIENCE);
    client.cluster().create_placement("one", 1).await?;
    settled(&cluster.nodes).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let placed = || ("x-placement", amqp::text("one"));
    let to_own_keys = ("x-dead-letter-exchange", amqp::text(""));
    amqp::declare(&channel, "jobs", table([placed(), to_own_keys])).await?;
    amqp::declare(&channel, "retry", table([placed()])).await?;
    // `retry` gets each message twice: by its publish and as a dead letter. `audit` is declared in between.
    for missing in ["audit", "nowhere"] {
        let keys = AMQPValue::FieldArray(vec![amqp::text("retry"), amqp::text(missing)].into());
        amqp::publish(&channel, "jobs", missing, table([("CC", keys)])).await?;
    }
    let leased = [lease(&client, "jobs").await?, lease(&client, "jobs").await?];
    amqp::declare(&channel, "audit", table([])).await?;
    client
        .dead_letter(leased.iter().map(Delivery::token), "failed")
        .await?;
    let has_ready = async |expected: [u64; 2]| {
        for (queue, ready) in ["retry", "audit"].into_iter().zip(expected) {
            let counts = client.describe_queue(queue).await?.counts;
            ensure!(counts.ready == ready, "{queue}: {counts:?}");
        }
        Ok(())
    };
    let one_waits = async || {
        let obstacles = client.explain_queue("jobs").await?.obstacles;
        ensure!(
            obstacles
                .iter()
                .any(|obstacle| obstacle.message.contains("queue audit")),
            "{obstacles:?}"
        );
        has_ready([3, 0]).await
    };
    cluster
        .nodes
        .wait_until_ok("one dead letter to wait", one_waits)
        .await?;
    move_queue(&client, "audit", "one").await?;
    let both_have_left = async || has_ready([4, 1]).await;
    cluster.nodes.wait_until_ok("it to go on", both_have_left).await?;
    Ok(())
}
