//! Nodes that are far behind, or were restored from older copies of their data.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use quorate_client::Overflow;
use quorate_test_cluster::Cluster;
use quorate_tests::converge::Hashes;
use quorate_tests::{faults, program};

/// Copies the directory of a node that does not run.
fn copy(cluster: &Cluster, node: usize) -> Result<PathBuf> {
    let copy = cluster.node_dir(node).with_extension("copy");
    ensure!(
        Command::new("cp")
            .arg("-a")
            .arg(cluster.node_dir(node))
            .arg(&copy)
            .status()?
            .success()
    );
    Ok(copy)
}

fn put_back(cluster: &Cluster, node: usize, copy: PathBuf) -> Result<()> {
    std::fs::remove_dir_all(cluster.node_dir(node))?;
    Ok(std::fs::rename(copy, cluster.node_dir(node))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_from_an_older_copy_catches_up_and_can_lead() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    let node = (cluster.leader().await? + 1) % 3;
    cluster.kill(node).await?;
    let old = copy(&cluster, node)?;
    // Its incarnation goes back too.
    for _ in 0..2 {
        faults::restart_together(&mut cluster, &[node]).await?;
        client.publish("jobs", "after the copy").await?;
        Hashes::default().converge(&cluster).await?;
    }

    cluster.kill(node).await?;
    put_back(&cluster, node, old)?;
    cluster.restart(node).await?;
    Hashes::default().converge(&cluster).await?;
    faults::lead(&cluster, &client, node).await?;
    program::run(&cluster, &["consume", "jobs", "--count", "2"])?.exits(0)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_intact_node_keeps_its_data_when_two_start_from_older_copies() -> Result<()> {
    let mut cluster = Cluster::builder(3).setting("log-keep-bytes", "0").start().await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    let copies = [copy(&cluster, 0)?, copy(&cluster, 1)?];
    faults::restart_together(&mut cluster, &[0, 1, 2]).await?;
    for _ in 0..5 {
        client.publish("jobs", "confirmed").await?;
    }
    Hashes::default().converge(&cluster).await?;
    cluster.terminate_all().await?;

    for (node, old) in copies.into_iter().enumerate() {
        put_back(&cluster, node, old)?;
        cluster.restart(node).await?;
    }
    // First with a shorter log than the intact node's; then with a longer one, whose beginning is in a snapshot.
    for publishes in [0, 30] {
        let leader = cluster.leader().await?;
        for _ in 0..publishes {
            client.publish("jobs", "of the other history").await?;
            client.cluster().snapshot(&cluster.endpoint(leader)).await?;
        }
        // It may end before it listens.
        let _ = cluster.restart(2).await;
        assert_eq!(cluster.wait_exit(2).await?.code(), Some(11));
        assert!(std::fs::read_to_string(cluster.log_file(2))?.contains("older copies"));
    }

    cluster.kill_together(&[0, 1]).await?;
    cluster.start_with(2, &["--force-new-cluster"]).await?;
    cluster.leader().await?;
    assert_eq!(
        cluster.client().await?.describe_queue("jobs").await?.counts.ready,
        5
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_follower_needs_one_snapshot_although_the_leader_keeps_writing_new_ones() -> Result<()> {
    let mut cluster = Cluster::builder(3)
        .setting("snapshot-log-bytes", "256KiB")
        .setting("log-keep-bytes", "0")
        .start()
        .await?;
    let (client, leader) = (cluster.client().await?, cluster.leader().await?);
    let node = (leader + 1) % 3;
    cluster.kill(node).await?;
    client.declare_queue("deep").send().await?;
    client
        .declare_queue("load")
        .max_length(1)
        .overflow(Overflow::DropHead)
        .send()
        .await?;
    program::run(&cluster, &["publish", "deep", "--count", "40", "--size", "1MiB"])?.exits(0)?;
    let load = async || {
        client
            .publish("load", vec![0; 64 << 10])
            .await
            .ok()
            .map(|done| done.commit.log_index)
    };
    let missed = cluster.status(leader).await?.applied_index;
    let purged = async || {
        (load().await.is_some() && cluster.status(leader).await.ok()?.purged_index >= missed).then_some(())
    };
    cluster.wait_until("a purged log", purged).await?;

    cluster.restart(node).await?;
    let caught_up =
        async || (load().await? <= cluster.status(node).await.ok()?.applied_index + 2).then_some(());
    cluster
        .wait_until("the follower to catch up under load", caught_up)
        .await?;
    // The log is written in the background.
    let installs = async || {
        let log = std::fs::read_to_string(cluster.log_file(node)).ok()?;
        Some(log.matches("older contents dropped").count()).filter(|count| *count > 0)
    };
    let installed = cluster.wait_until("an installed snapshot", installs).await?;
    assert!(installed <= 2, "{installed} snapshots");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_records_the_loss_of_the_majority_while_it_lasts() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let (client, leader) = (cluster.client().await?, cluster.leader().await?);
    let reports = async || {
        let events = client.events(&[], 100).await.ok()?.events;
        let is_lost = events.first()?.message.ends_with("has no leader with a majority");
        is_lost.then_some(())
    };
    cluster.kill((leader + 1) % 3).await?;
    cluster.kill(leader).await?;
    cluster.wait_until("the event", reports).await
}
