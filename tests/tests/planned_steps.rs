//! The check before a stop, an addition, a removal, a switch and a move, and the end of a move at its longest pause.

use anyhow::Result;
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use crate::placements::{place, settled, spread};
use crate::sites::{add_standby, run, status_with};

pub(crate) async fn fill_disk(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.set_setting(node, "disk-free-min", "1000000GiB");
    cluster.terminate(node).await?;
    cluster.restart(node).await?;
    let alarm = async || cluster.details(node).await.ok()?.alarm;
    cluster.wait_until("the alarm", alarm).await.map(drop)
}

/// A step may be refused for another reason until the restarted node has caught up.
async fn is_refused(cluster: &Cluster, command: &str, reason: &str) -> Result<()> {
    let decided = async || {
        run(cluster, command)
            .ok()
            .filter(|it| it.code == 0 || it.error.contains(reason))
    };
    cluster.wait_until(reason, decided).await?.exits(1).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_step_leaves_a_majority_that_refuses_publishes_unless_it_is_forced() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let client = place(&cluster, "jobs", 1).await?;
    fill_disk(&mut cluster, 2).await?;
    settled(&cluster).await?;
    for command in [
        "cluster safe-to-stop node-1",
        "cluster remove node-1",
        "cluster switch node-2",
    ] {
        is_refused(&cluster, command, "would refuse publishes").await?;
    }
    client.publish("jobs", "confirmed").await?;
    run(&cluster, "cluster safe-to-stop node-2 --wait")?.exits(0)?;
    run(&cluster, "cluster switch node-2 --force")?.exits(0)?;
    status_with(&cluster, "Publishes are refused").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_is_refused_if_a_node_lacks_the_space_for_its_copy() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = place(&cluster, "jobs", 1).await?;
    spread(&client, "jobs", 5).await?;
    let standby = add_standby(&mut cluster).await?;
    fill_disk(&mut cluster, standby).await?;
    is_refused(&cluster, "placement move jobs --to root", "more disk space").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_that_cannot_finish_is_undone_at_its_longest_pause() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = place(&cluster, "jobs", 1).await?;
    spread(&client, "jobs", 5).await?;
    let standby = add_standby(&mut cluster).await?;
    status_with(&cluster, "0 B behind").await?;
    // The move waits for the standby, whose silence the leader has not noticed yet.
    cluster.pause(standby)?;
    let told = run(&cluster, "placement move jobs --to root --max-pause 3s --force")?.exits(1)?;
    assert!(
        told.error.contains("--max-pause") || told.error.contains("is down"),
        "{told:?}"
    );
    assert_eq!(client.lease("jobs").max(5).send().await?.len(), 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_added_only_with_a_name_of_its_own_and_if_publishes_go_on() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let node = cluster.start_spare().await?;
    let add = format!("cluster add 127.0.0.1:{}", cluster.ports(node).peer);
    cluster.set_setting(node, "name", "node-0");
    cluster.terminate(node).await?;
    cluster.restart(node).await?;
    is_refused(&cluster, &add, "is called node-0 too").await?;

    cluster.set_setting(node, "name", "node-1");
    fill_disk(&mut cluster, node).await?;
    is_refused(&cluster, &add, "would refuse publishes").await?;
    run(&cluster, &format!("{add} --force"))?.exits(0)?;
    let removal = run(&cluster, "cluster remove node-1")?.exits(0)?;
    assert!(removal.error.contains("this leaves one voter"), "{removal:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_removal_is_cancelled() -> Result<()> {
    let mut cluster = Cluster::start(4).await?;
    place(&cluster, "jobs", 4).await?;
    cluster.kill(3).await?;
    // Its replicas wait for the node that is down.
    run(&cluster, "cluster remove node-2 --force --timeout 6s")?.exits(3)?;
    status_with(&cluster, "`quorate cluster remove node-2 --cancel`").await?;
    run(&cluster, "cluster remove node-2 --cancel")?.exits(0)?;
    cluster.restart(3).await?;
    settled(&cluster).await?;
    assert!(!status_with(&cluster, "Healthy").await?.contains("--cancel"));
    assert_eq!(cluster.status(0).await?.members.len(), 4);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_client_address_hides_no_dead_member() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let (standby, shared) = (cluster.start_spare().await?, cluster.ports(0).client);
    cluster.set_setting(standby, "advertise-client", format!("127.0.0.1:{shared}"));
    cluster.terminate(standby).await?;
    cluster.restart(standby).await?;
    run(
        &cluster,
        &format!("cluster add 127.0.0.1:{} --standby", cluster.ports(standby).peer),
    )?
    .exits(0)?;
    cluster.kill(standby).await?;
    let status = program::at(&cluster.endpoint(0), &["cluster", "status"])?.output;
    assert!(
        !status.contains("Healthy") && status.contains("node-1"),
        "{status}"
    );
    Ok(())
}
