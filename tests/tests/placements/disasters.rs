//! A shard without a majority affects no other, and can be recovered. Backups include the shards.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::StreamExt as _;
use quorate_client::Policy;
use quorate_client::schedule::Schedule;
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use super::load::Load;
use super::{nodes_of, place, plan_without, recover, settled, spread};
use crate::amqp::{self, AmqpCluster};

async fn ready_messages(cluster: &Cluster, queue: &str) -> Result<u64> {
    Ok(cluster.client().await?.describe_queue(queue).await?.counts.ready)
}

#[tokio::test(flavor = "multi_thread")]
async fn other_shards_confirm_while_one_or_the_root_has_no_majority() -> Result<()> {
    let mut cluster = AmqpCluster::start(6).await?;
    let client = place(&cluster.nodes, "sick", 1).await?;
    place(&cluster.nodes, "well", 1).await?;
    let shards = settled(&cluster.nodes).await?;
    let (sick, well) = (nodes_of(&shards[0])?, nodes_of(&shards[1])?);
    spread(&client, "sick", 10).await?;
    for (queue, placement) in [("late", "sick"), ("prompt", "well")] {
        client.declare_queue(queue).placement(placement).send().await?;
    }
    let mut load = Load::amqp(cluster.channel(well[1]).await?, "well").await?;
    let nodes = &mut cluster.nodes;

    nodes.kill_together(&sick).await?;
    let status = async || {
        program::run(nodes, &["cluster", "status"])
            .ok()
            .filter(|told| told.output.contains("recover --lost"))
    };
    nodes.wait_until("the repair in the status", status).await?;
    load.progress(nodes).await?;

    nodes.restart(sick[0]).await?;
    nodes.leader().await?;
    let hasty = client.with_timeout(Duration::from_secs(3));
    // The outcome is unknown if the client's time ends during one of its attempts.
    let is_refused = async || match hasty.publish("sick", "refused").await {
        Err(error) if error.may_have_applied() => None,
        known => Some(known.is_err()),
    };
    ensure!(nodes.wait_until("a known outcome", is_refused).await?);
    let names_the_shard = async || {
        let obstacles = client.explain_queue("sick").await.ok()?.obstacles;
        (obstacles.first()?.kind == "shard-unavailable").then_some(())
    };
    nodes.wait_until("the explanation", names_the_shard).await?;
    for _attempt in 0..2 {
        let unapplied = hasty
            .set_policy(Policy::new("cap", "^sick$", r#"{"max-length":99}"#))
            .await;
        ensure!(unapplied.is_err_and(|error| error.may_have_applied()));
    }
    for queue in ["late", "prompt"] {
        let schedule = Schedule::new(queue, queue, "tick").every(Duration::from_millis(100));
        client.set_schedule(schedule).await?;
    }
    let has_published = async |name| {
        let counts = client.get_schedule(name).await.ok()?.counts;
        (counts.published >= 3).then_some(counts)
    };
    nodes
        .wait_until("another shard's schedule", async || has_published("prompt").await)
        .await?;
    let awaited = async || client.get_schedule("late").await.ok()?.waiting_for_shard;
    ensure!(nodes.wait_until("the schedule to wait", awaited).await? == shards[0].id);
    let listed = program::run(nodes, &["cron", "list"])?.output;
    ensure!(listed.matches("waiting for shard").count() == 1, "{listed}");
    recover(nodes, &plan_without(nodes, &sick[1..]).await?).await?;
    settled(nodes).await?;
    ensure!(ready_messages(nodes, "sick").await? == 10);
    let late = nodes
        .wait_until("the schedule that waited", async || has_published("late").await)
        .await?;
    ensure!(late.refused == 0, "{late:?}");

    spread(&client, "sick", 1).await?;
    load.finish(nodes).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_last_replica_of_a_shard_serves_redeclares_and_survives_a_forced_new_cluster() -> Result<()> {
    let mut cluster = Cluster::start(5).await?;
    let client = place(&cluster, "orders", 1).await?;
    client.declare_queue("doomed").placement("orders").send().await?;
    spread(&client, "orders", 5).await?;
    let replicas = nodes_of(&settled(&cluster).await?[0])?;
    let has_messages = |count, state: &'static str| {
        let client = client.clone();
        async move || {
            let all = client.cluster().placements().await.ok()?;
            all.shards()
                .all(|shard| shard.messages == count && shard.state == state)
                .then_some(())
        }
    };
    cluster
        .wait_until("the leader's report", has_messages(5, "ok"))
        .await?;
    cluster.kill_together(&replicas[1..]).await?;
    cluster
        .wait_until("the outage", has_messages(5, "unavailable"))
        .await?;

    client.delete_queue("doomed").send().await?;
    client.declare_queue("orders").send().await?;
    let last = cluster.endpoints()[replicas[0]].clone();
    let browsed = program::run(&cluster, &["browse", "orders", "--json", "--at", &last])?.exits(0)?;
    ensure!(browsed.output.contains("group-4"), "{}", browsed.output);

    let others = Vec::from_iter((0..5).filter(|node| !replicas.contains(node)));
    cluster
        .kill_together(&[replicas[0], others[0], others[1]])
        .await?;
    let [from, to] = [replicas[0], others[0]].map(|node| cluster.node_dir(node).join("shards"));
    fs::rename(from, to)?;
    cluster.start_with(others[0], &["--force-new-cluster"]).await?;
    settled(&cluster).await?;
    ensure!(ready_messages(&cluster, "orders").await? == 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_node_that_was_frozen_delivers_nothing_that_another_consumer_has_acked() -> Result<()> {
    let cluster = AmqpCluster::of(Cluster::builder(4).setting("node-down-after", "5s"), 4).await?;
    let client = place(&cluster.nodes, "jobs", 1).await?;
    let replicas = nodes_of(&settled(&cluster.nodes).await?[0])?;
    let frozen = (0..4)
        .find(|node| !replicas.contains(node))
        .context("every node has a replica")?;
    quorate_tests::faults::lead(&cluster.nodes, &client, replicas[0]).await?;
    let (_connection, channel) = cluster.channel(frozen).await?;
    let mut consumer = amqp::consume(&channel, "jobs").await?;

    cluster.nodes.pause(frozen)?;
    client.publish("jobs", "once").await?;
    let leased = client.lease("jobs").wait(Duration::from_secs(20)).send().await?;
    leased
        .into_iter()
        .next()
        .context("the lease was not released")?
        .ack()
        .await?;
    cluster.nodes.resume(frozen)?;
    let next = tokio::time::timeout(amqp::PATIENCE, consumer.next()).await?;
    ensure!(!matches!(next, Some(Ok(_))), "{next:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn full_disks_stop_only_the_shards_whose_majority_they_hold() -> Result<()> {
    let mut cluster = Cluster::start(6).await?;
    let client = place(&cluster, "full", 1).await?;
    place(&cluster, "well", 1).await?;
    spread(&client, "full", 1).await?;
    for node in &nodes_of(&settled(&cluster).await?[0])?[..2] {
        cluster.set_setting(*node, "disk-free-min", "1000000GiB");
        cluster.restart(*node).await?;
    }
    let is_refused = async || {
        let error = client.publish("full", "").await.err()?;
        error.to_string().contains("disk-free-min").then_some(())
    };
    cluster.wait_until("the alarm", is_refused).await?;
    client.publish("well", "confirmed").await?;
    let leased = client.lease("full").send().await?;
    client
        .ack(leased.iter().map(quorate_client::Delivery::token))
        .await?;
    ensure!(leased.len() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_backup_and_a_single_surviving_node_both_bring_back_every_partition() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let client = place(&cluster, "orders", 3).await?;
    spread(&client, "orders", 20).await?;
    let file = cluster.node_dir(0).with_extension("backup");
    let path = file.to_str().context("a path that is no text")?;
    program::run(&cluster, &["cluster", "backup", path])?.exits(0)?;

    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.start_with(0, &["--force-new-cluster"]).await?;
    settled(&cluster).await?;
    ensure!(ready_messages(&cluster, "orders").await? == 20);

    cluster.kill(0).await?;
    cluster.wipe(0)?;
    cluster.start_with(0, &["--restore", path]).await?;
    settled(&cluster).await?;
    for node in [1, 2] {
        cluster.wipe(node)?;
        cluster.restart(node).await?;
        program::run(
            &cluster,
            &[
                "cluster",
                "add",
                &format!("127.0.0.1:{}", cluster.ports(node).peer),
            ],
        )?
        .exits(0)?;
    }
    ensure!(
        settled(&cluster)
            .await?
            .iter()
            .all(|shard| shard.replicas.len() == 3)
    );

    // A node copies a replica again whose directory is gone.
    cluster.kill(1).await?;
    fs::remove_dir_all(cluster.node_dir(1).join("shards"))?;
    let is_degraded = async || {
        let all = cluster.client().await.ok()?.cluster().placements().await.ok()?;
        all.shards().all(|shard| shard.state == "degraded").then_some(())
    };
    cluster
        .wait_until("the end of the node's last report", is_degraded)
        .await?;

    cluster.restart(1).await?;
    let has_copied = async || {
        let all = cluster.client().await.ok()?.cluster().placements().await.ok()?;
        all.shards()
            .flat_map(|shard| &shard.replicas)
            .all(|it| it.role != "joining" && it.applied_index > 0)
            .then_some(())
    };
    cluster.wait_until("the copies", has_copied).await?;
    settled(&cluster).await?;
    cluster.kill(0).await?;
    let bodies = program::run(&cluster, &["consume", "orders", "--count", "20"])?
        .exits(0)?
        .output;
    ensure!(bodies.lines().count() == 20, "{bodies}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_recovery_right_after_a_failure_uses_no_failed_node() -> Result<()> {
    let mut cluster = Cluster::start(5).await?;
    let client = place(&cluster, "orders", 1).await?;
    client.publish("orders", "kept").await?;
    let shard = settled(&cluster).await?.remove(0);
    let nodes = nodes_of(&shard)?;
    cluster.kill_together(&nodes[1..]).await?;

    let plan = plan_without(&cluster, &nodes[1..]).await?;
    let source = plan.groups[0].source.as_ref().context("no source")?;
    ensure!(source.name == format!("node-{}", nodes[0]), "{plan:?}");
    recover(&cluster, &plan).await?;
    settled(&cluster).await?;
    ensure!(ready_messages(&cluster, "orders").await? == 1);
    Ok(())
}
