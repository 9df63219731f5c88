//! The last release upgrades in place: a cluster changes its nodes one at a time. `released_data` opens the stored data of all.
//!
//! The ignored tests need its binary. `just upgrade` builds it with `.ci/released` and runs them.

mod secret;
mod streams;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::trial::{Trial, no_bugs_in_logs, small_snapshots};
use quorate_tests::{alive, faults, program, seed};

use self::streams::Streams;
use crate::placements::{self, load::Load};

pub(crate) const FLOOR: u32 = 6;
pub(crate) const NEWEST: u32 = 7;
pub(crate) const HOLD: &str = "machine-version-max";

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_starts_at_the_newest_version() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let status = &program::run(&cluster, &["cluster", "status", "--json"])?.json()?[0];
    assert_eq!(status["machine_version"], NEWEST);
    for node in 0..3 {
        assert_eq!(status["nodes"][node]["machine_version"], NEWEST, "{status}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_version_waits_for_a_member_that_is_held_back_or_silent() -> Result<()> {
    let builder = small_snapshots(3)
        .setting_of(1, HOLD, FLOOR.to_string())
        .setting_of(2, HOLD, FLOOR.to_string());
    let mut trial = Trial::on(builder.start().await?, seed("the_version_waits")).await?;
    trial.progress().await?;
    wait_for_log(
        &trial.cluster,
        "node node-2 (",
        &format!("supports versions up to {FLOOR}"),
    )
    .await?;
    let status = program::run(&trial.cluster, &["cluster", "status"])?.exits(0)?;
    let line = format!("{} supports versions up to {FLOOR}", trial.cluster.endpoint(2));
    assert!(status.output.contains(&line), "{}", status.output);

    // Node 1 is the last one that is held back when it stops.
    let cluster = &mut trial.cluster;
    cluster.set_setting(2, HOLD, NEWEST.to_string());
    cluster.restart(2).await?;
    cluster.ready().await?;
    cluster.kill(1).await?;
    wait_for_log(cluster, "node node-1 (", "does not answer").await?;
    assert_eq!(versions(cluster).await, [FLOOR; 2]);

    cluster.set_setting(1, HOLD, NEWEST.to_string());
    cluster.restart(1).await?;
    wait_for_version(cluster, NEWEST).await?;
    trial.progress().await?;
    trial.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_shard_keeps_the_version_of_the_root_that_another_node_holds_back() -> Result<()> {
    let mut cluster = Cluster::builder(4)
        .setting_of(3, HOLD, FLOOR.to_string())
        .start()
        .await?;
    wait_for_version(&cluster, FLOOR).await?;
    let client = placements::place(&cluster, "placed", 4).await?;
    placements::spread(&client, "placed", 1).await?;
    wait_for_log(
        &cluster,
        "stays in force",
        &format!("the root has version {FLOOR}"),
    )
    .await?;

    // One of the shards has no replica on node 3, and its nodes can still be rolled back.
    cluster.set_setting(0, HOLD, FLOOR.to_string());
    cluster.restart(0).await?;
    cluster.ready().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_SKIPPED"]
async fn a_cluster_that_skips_a_release_upgrades_only_by_a_full_stop() -> Result<()> {
    let (old, new) = (skipped()?, program::path()?);
    let mut cluster = Cluster::builder(3).binary(&old).start().await?;
    cluster.set_env(0, "QUORATE_THREADS", "1");
    let run_old =
        |cluster: &Cluster, arguments| program::of(&old, &cluster.endpoints().join(","), arguments)?.exits(0);
    run_old(&cluster, &["queue", "declare", "jobs"])?;
    run_old(&cluster, &["publish", "jobs", "--count", "10"])?;

    cluster.set_binary(0, &new);
    let refused = cluster.restart(0).await.expect_err("older members run");
    assert!(refused.to_string().contains("exit status: 2"), "{refused}");
    assert!(fs::read_to_string(cluster.log_file(0))?.contains("stop all nodes"));

    // A node that starts before the older members exits when they return.
    cluster.kill_together(&[1, 2]).await?;
    cluster.restart(0).await?;
    ensure!(cluster.start_together(&[1, 2]).await?.is_empty());
    assert_eq!(cluster.wait_exit(0).await?.code(), Some(2));
    cluster.set_binary(0, &old);
    cluster.restart(0).await?;
    cluster.ready().await?;

    cluster.kill_together(&[0, 1, 2]).await?;
    for node in 0..2 {
        cluster.set_binary(node, &new);
        cluster.restart(node).await?;
    }
    let has_floor = async || (versions(&cluster).await == [FLOOR; 2]).then_some(());
    cluster.wait_until("the floor", has_floor).await?;
    ensure!(cluster.client().await?.describe_queue("jobs").await?.counts.ready == 10);

    // The node that was left behind stops on its old binary, and joins on the new one.
    let stopped = match cluster.restart(2).await {
        Ok(()) => cluster.wait_exit(2).await?.to_string(),
        Err(error) => error.to_string(),
    };
    assert!(stopped.contains("exit status: 11"), "{stopped}");
    cluster.set_binary(2, &new);
    cluster.restart(2).await?;
    wait_for_version(&cluster, NEWEST).await?;
    alive::serves(&cluster.client().await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn a_node_stays_in_a_held_back_cluster_only_if_the_version_can_rise() -> Result<()> {
    const HELD_AT: u32 = 4;
    let (old, new) = (released()?, program::path()?);
    let builder = Cluster::builder(3).setting_of(2, HOLD, HELD_AT.to_string());
    let mut cluster = builder.binary(&old).start().await?;
    wait_for_version(&cluster, HELD_AT).await?;
    let client = placements::place(&cluster, "placed", 3).await?;
    placements::spread(&client, "placed", 9).await?;

    // A member that is down holds the version back.
    cluster.kill(2).await?;
    cluster.set_binary(0, &new);
    let refused = cluster.restart(0).await.expect_err("the version cannot rise");
    assert!(
        refused.to_string().contains("first bring that node back"),
        "{refused}"
    );
    cluster.set_binary(0, &old);
    cluster.restart(0).await?;
    faults::lead(&cluster, &client, 1).await?;

    // The old leader raises the version step by step, when that member returns with this release.
    cluster.set_binary(2, &new);
    cluster.set_setting(2, HOLD, NEWEST.to_string());
    cluster.restart(2).await?;
    wait_for_version(&cluster, FLOOR).await?;
    cluster.ready().await?;
    ensure!(client.describe_queue("placed").await?.counts.ready == 9);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_too_old_is_not_added() -> Result<()> {
    let mut cluster = Cluster::builder(3)
        .setting_of(3, HOLD, FLOOR.to_string())
        .start()
        .await?;
    let spare = cluster.start_spare().await?;
    is_refused_as_too_old(&cluster, spare, FLOOR).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_released_binary_is_upgraded_under_load_and_can_come_back_until_the_last_node() -> Result<()> {
    let (old, new) = (released()?, program::path()?);
    let cluster = small_snapshots(3).binary(&old).start().await?;
    let mut trial = Trial::on(cluster, seed("the_released_binary_is_upgraded")).await?;
    trial.progress().await?;
    let mut streams = Streams::declare(&trial.cluster).await?;
    for (node, binary) in [
        (0, &new),
        (1, &new),
        (0, &old),
        (1, &old),
        (2, &new),
        (1, &new),
        (0, &new),
    ] {
        trial.progress().await?;
        wait_for_version(&trial.cluster, FLOOR).await?;
        ensure!(trial.cluster.terminate(node).await?.success());
        trial.cluster.set_binary(node, binary);
        trial.restart_together(&[node]).await?;
        // Each release writes entries and snapshots that the other one reads.
        faults::lead(&trial.cluster, &trial.cluster.client().await?, node).await?;
        streams.append_and_read(&trial.cluster)?;
    }
    wait_for_version(&trial.cluster, NEWEST).await?;
    trial.progress().await?;
    let (_, mut cluster) = trial.finish().await?;
    streams.finish(&cluster)?;
    let client = placements::place(&cluster, "placed", 2).await?;
    placements::spread(&client, "placed", 8).await?;

    let spare = cluster.start_spare().await?;
    is_refused_as_too_old(&cluster, spare, 1).await?;

    // Too late for a rollback: the old binary refuses the data, and the new one still opens it.
    program::run(&cluster, &["cluster", "snapshot", &cluster.endpoint(0)])?.exits(0)?;
    cluster.set_binary(0, &old);
    let refused = cluster
        .restart(0)
        .await
        .expect_err("it cannot read the newest version");
    assert!(refused.to_string().contains("exit status: 11"), "{refused}");
    cluster.set_binary(0, &new);
    cluster.restart(0).await?;
    ensure!(client.describe_queue("placed").await?.counts.ready == 8);
    alive::serves(&cluster.client().await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn a_cluster_with_the_released_binary_serves_placed_queues_through_kills_and_moves() -> Result<()> {
    let (old, new) = (released()?, program::path()?);
    let mut cluster = small_snapshots(3).binary(&old).start().await?;
    let client = placements::place(&cluster, "orders", 3).await?;
    let mut load = Load::native(&client, "orders").await?;
    let mut streams = Streams::declare(&cluster).await?;

    // Each release is the minority once, and leads the root and a shard beside the other.
    for (node, binary) in [(0, &new), (1, &new), (0, &old), (2, &new)] {
        cluster.kill(node).await?;
        load.progress(&cluster).await?;
        cluster.set_binary(node, binary);
        faults::restart_together(&mut cluster, &[node]).await?;
        faults::lead(&cluster, &client, node).await?;
        client.cluster().rebalance().await?;
        placements::settled(&cluster).await?;
        load.progress(&cluster).await?;
        streams.append_and_read(&cluster)?;
    }

    // A node of the released binary gets its replicas from leaders of both.
    let spare = cluster.start_spare().await?;
    let address = format!("127.0.0.1:{}", cluster.ports(spare).peer);
    client.cluster().add(address).await?;
    ensure!(client.cluster().rebalance().await? > 0);
    placements::settled(&cluster).await?;
    load.progress(&cluster).await?;
    load.finish(&cluster).await?;
    streams.finish(&cluster)?;
    no_bugs_in_logs(&cluster, &[])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_released_binary_sends_and_receives_snapshots_beside_a_backlog() -> Result<()> {
    let (old, new) = (released()?, program::path()?);
    let mut cluster = small_snapshots(3).binary(&old).start().await?;
    let client = cluster.client().await?;
    client.declare_queue("backlog").send().await?;
    let body = |number: usize| format!("{number:16384}");
    let mut published = 0;

    // Node 2 gets all contents from an old leader, then only some from a new one, and then all again as an old node.
    for (leader_binary, binary) in [(&old, &old), (&old, &new), (&new, &new), (&new, &old)] {
        cluster.kill(0).await?;
        cluster.set_binary(0, leader_binary);
        faults::restart_together(&mut cluster, &[0]).await?;
        faults::lead(&cluster, &client, 0).await?;
        cluster.kill(2).await?;
        let missed_from = cluster.status(0).await?.applied_index;
        while cluster.status(0).await?.purged_index <= missed_from {
            client.publish("backlog", body(published)).await?;
            published += 1;
        }
        cluster.set_binary(2, binary);
        faults::restart_together(&mut cluster, &[2]).await?;
    }
    faults::lead(&cluster, &client, 2).await?;
    let mut consumer = client.consume("backlog").open().await?;
    for number in 0..published {
        let delivery = consumer.next().await.context("the consumer has ended")??;
        ensure!(delivery.body() == body(number).as_bytes(), "message {number}");
        delivery.ack().await?;
    }
    no_bugs_in_logs(&cluster, &[])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_commands_of_the_released_binary_work_against_a_new_cluster() -> Result<()> {
    run_released_commands(&Cluster::start(3).await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_commands_of_the_released_binary_work_against_placed_queues() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let client = placements::place(&cluster, "all", 3).await?;
    program::run(&cluster, &["placement", "default", "all"])?.exits(0)?;
    run_released_commands(&cluster).await?;

    // It drops a delivery whose fence it has seen, and its bench checks that every message arrives.
    placements::spread(&client, "all", 30).await?;
    let endpoints = cluster.endpoints().join(",");
    program::of(&released()?, &endpoints, &["consume", "all", "--count", "30"])?.exits(0)?;
    let bench = [
        "bench",
        "--endpoint",
        &endpoints,
        "--count",
        "3000",
        "--publishers",
        "8",
    ];
    program::of(&released()?, &endpoints, &bench)?.exits(0).map(drop)
}

async fn run_released_commands(cluster: &Cluster) -> Result<()> {
    let (old, follower) = (released()?, cluster.endpoint((cluster.leader().await? + 1) % 3));
    let run = |command: &str, code: i32, prints: &str| {
        let arguments: Vec<_> = command.split(' ').collect();
        let told = program::of(&old, &follower, &arguments)?.exits(code)?;
        ensure!(
            format!("{}{}", told.output, told.error).contains(prints),
            "{command}: {told:?}"
        );
        Ok(told)
    };
    run("cluster status", 0, "leader")?;
    run("queue declare jobs --max-deliveries 1 --lease 45s", 0, "jobs")?;
    run("queue declare jobs --lease 1s --json", 1, "QUEUE_CONFLICT")?;
    run("queue update jobs --max-length 500", 0, "jobs")?;
    run("exchange declare orders --kind topic", 0, "orders")?;
    run("bind orders jobs --key order.*", 0, "jobs")?;
    run(
        "publish --exchange orders --routing-key order.placed --body chairs --dedup-id a",
        0,
        "",
    )?;
    run("consume jobs --count 1 --exec false", 0, "")?;
    run("browse jobs --state dead --body", 0, "chairs")?;
    run("redrive jobs", 0, "1")?;
    let leased = run("lease jobs --json", 0, "chairs")?.json()?;
    let ack = format!("ack {}", leased[0]["token"].as_str().context("no token")?);
    run(&ack, 0, "")?;
    run(&ack, 1, "STALE_LEASE")?;
    run("trace --dedup-id a", 0, "acked")?;
    run("publish jobs --count 100", 0, "100")?;
    run("cluster transfer-leader", 0, "lead")?;
    run("consume jobs --count 100", 0, "")?;
    run("queue show jobs --json", 0, r#""acked":101"#)?;
    run("queue declare feed --type stream --placement root", 0, "feed")?;
    run("publish feed --count 3", 0, "3")?;
    run("queue trim feed --before 1", 0, "feed")?;
    run("read feed --count 1 --json", 0, r#""offset":1"#)?;
    run("replay feed --to jobs", 0, "2")?;
    run("issuer list", 0, "")?;
    run("queue delete jobs", 0, "jobs").map(drop)
}

fn released() -> Result<PathBuf> {
    let path = std::env::var_os("QUORATE_BIN_OLD").context("QUORATE_BIN_OLD must name a released binary")?;
    Ok(path.into())
}

/// A release before the last one.
fn skipped() -> Result<PathBuf> {
    let path =
        std::env::var_os("QUORATE_BIN_SKIPPED").context("QUORATE_BIN_SKIPPED must name an older binary")?;
    Ok(path.into())
}

async fn is_refused_as_too_old(cluster: &Cluster, spare: usize, oldest: u32) -> Result<()> {
    let address = format!("127.0.0.1:{}", cluster.ports(spare).peer);
    let told = program::run(cluster, &["cluster", "add", &address])?.exits(1)?;
    assert!(
        told.error
            .contains(&format!("supports machine versions {oldest} to {FLOOR}")),
        "{told:?}"
    );
    assert_eq!(cluster.status(cluster.leader().await?).await?.members.len(), 3);
    Ok(())
}

/// Of the nodes that answer.
async fn versions(cluster: &Cluster) -> Vec<u32> {
    let mut versions = Vec::new();
    for node in 0..cluster.node_count() {
        versions.extend(cluster.details(node).await.map(|node| node.machine_version));
    }
    versions
}

pub(crate) async fn wait_for_version(cluster: &Cluster, version: u32) -> Result<()> {
    let everywhere = vec![version; cluster.node_count()];
    let reached = async || (versions(cluster).await == everywhere).then_some(());
    cluster.wait_until("the machine version", reached).await
}

/// Waits until a leader has said why the version stays.
async fn wait_for_log(cluster: &Cluster, node: &str, reason: &str) -> Result<()> {
    let says = |line: &str| {
        line.split("; ")
            .any(|part| part.contains(node) && part.contains(reason))
    };
    let logs =
        || (0..cluster.node_count()).filter_map(|node| fs::read_to_string(cluster.log_file(node)).ok());
    let logged = async || logs().any(|log| log.lines().any(says)).then_some(());
    cluster.wait_until(reason, logged).await
}
