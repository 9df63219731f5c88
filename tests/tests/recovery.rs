//! Disaster recovery: changed addresses, a single surviving disk, and restoring a backup.

use std::fs;

use anyhow::{Context, Result};
use quorate_test_cluster::{Cluster, Ports};
use quorate_tests::converge::Hashes;
use quorate_tests::{alive, faults, program};

async fn ready_messages(cluster: &Cluster, queue: &str) -> Result<u64> {
    cluster.leader().await?;
    Ok(cluster.client().await?.describe_queue(queue).await?.counts.ready)
}

/// Empties nodes 1 and 2, and adds them to the cluster of node 0.
async fn grow(cluster: &mut Cluster) -> Result<()> {
    for node in [1, 2] {
        cluster.wipe(node)?;
        cluster.restart(node).await?;
        let peer = format!("127.0.0.1:{}", cluster.ports(node).peer);
        program::run(cluster, &["cluster", "add", &peer])?.exits(0)?;
    }
    Hashes::default().converge(cluster).await.map(drop)
}

/// Starts a node that must refuse to, and returns its exit code and its log.
async fn refused(cluster: &mut Cluster, node: usize, flags: &[&str]) -> Result<(Option<i32>, String)> {
    assert!(cluster.start_with(node, flags).await.is_err());
    let code = cluster.wait_exit(node).await?.code();
    let log = fs::read_to_string(cluster.log_file(node))?;
    Ok((code, log.lines().last().unwrap_or_default().to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_found_at_new_addresses_one_alone_and_all_at_once() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    for moving in [&[1][..], &[0, 1, 2]] {
        cluster.kill_together(moving).await?;
        for &node in moving {
            cluster.set_ports(node, Ports::free()?);
        }
        faults::restart_together(&mut cluster, moving).await?;

        let address = |node| {
            (
                cluster.endpoint(node),
                format!("127.0.0.1:{}", cluster.ports(node).peer),
            )
        };
        let mut expected: Vec<_> = (0..3).map(address).collect();
        expected.sort();
        for node in 0..3 {
            let recorded = async || {
                let members = cluster.status(node).await.ok()?.members.into_iter();
                let mut addresses: Vec<_> = members
                    .map(|member| (member.client_address, member.peer_address))
                    .collect();
                addresses.sort();
                (addresses == expected).then_some(())
            };
            cluster
                .wait_until("the new addresses in the membership", recorded)
                .await?;
            alive::serves(&quorate_client::Client::connect([cluster.endpoint(node)]).await?).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivor_of_two_lost_disks_becomes_a_new_cluster_and_grows() -> Result<()> {
    const FORCE: &[&str] = &["--force-new-cluster"];
    let mut cluster = Cluster::start(3).await?;
    cluster.client().await?.declare_queue("jobs").send().await?;
    program::run(&cluster, &["publish", "jobs", "--count", "100"])?.exits(0)?;
    let before = Hashes::default().converge(&cluster).await?.cluster_id;

    cluster.kill(0).await?;
    let (code, said) = refused(&mut cluster, 0, FORCE).await?;
    assert!(code == Some(2) && said.contains("is running"), "{said}");

    cluster.kill_together(&[1, 2]).await?;
    cluster.wipe(1)?;
    let (code, said) = refused(&mut cluster, 1, FORCE).await?;
    assert!(code == Some(2) && said.contains("no data"), "{said}");
    cluster.restart(0).await?;
    let status = program::run(&cluster, &["cluster", "status"])?.exits(4)?;
    assert!(status.output.contains("cluster recover"), "{status:?}");

    cluster.kill(0).await?;
    cluster.start_with(0, FORCE).await?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 100);
    assert_ne!(cluster.status(0).await?.cluster_id, before);
    grow(&mut cluster).await?;
    cluster.kill(0).await?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 100);
    Ok(())
}

/// `QUORATE_ROUNDS` is the number of messages in thousands.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_backup_taken_under_load_restores_and_a_damaged_one_is_refused() -> Result<()> {
    let messages = 1_000 * quorate_tests::rounds(20);
    let mut cluster = Cluster::start(3).await?;
    let client = cluster.client().await?;
    for queue in ["jobs", "load"] {
        client.declare_queue(queue).send().await?;
    }
    program::run(&cluster, &["publish", "jobs", "--count", &messages.to_string()])?.exits(0)?;
    for command in [
        "queue declare ticks --rate-limit 1/day",
        "cron add tick --queue ticks --every 100ms --body tick",
        "lease ticks --wait 30s",
    ] {
        program::run(&cluster, &Vec::from_iter(command.split(' ')))?.exits(0)?;
    }
    let export = program::run(&cluster, &["definitions", "export"])?.exits(0)?;
    assert!(export.error.contains("schedules are not exported"), "{export:?}");
    let load = tokio::spawn(async move {
        for number in 0_u64.. {
            client.publish("load", number.to_string()).await?;
        }
        anyhow::Ok(())
    });
    let file = cluster.node_dir(0).with_extension("backup");
    let path = file.to_str().context("a path that is no text")?;
    let backup = program::run(&cluster, &["cluster", "backup", path])?.exits(0)?;
    assert!(
        backup.error.contains("of about") && !load.is_finished(),
        "{backup:?}"
    );
    load.abort();
    let before = cluster.status(0).await?.cluster_id;
    cluster.kill_together(&[0, 1, 2]).await?;

    let restore = ["--restore", path];
    let (code, said) = refused(&mut cluster, 0, &restore).await?;
    assert!(code == Some(2) && said.contains("holds data"), "{said}");
    cluster.wipe(0)?;
    let whole = fs::read(&file)?;
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    for (bytes, cause) in [
        (&whole[..whole.len() - 1], "truncated"),
        (&whole[..whole.len() / 2], "truncated"),
        (&flipped, "damaged"),
        (b"", "not a file of"),
    ] {
        fs::write(&file, bytes)?;
        let (code, said) = refused(&mut cluster, 0, &restore).await?;
        assert!(code == Some(11) && said.contains(cause), "{said}");
    }

    fs::write(&file, whole)?;
    cluster.start_with(0, &restore).await?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, messages);
    assert_ne!(cluster.status(0).await?.cluster_id, before);
    grow(&mut cluster).await?;
    cluster.kill(0).await?;

    // The schedule goes on, and the queue's only token stays used.
    let ticks = ready_messages(&cluster, "ticks").await?;
    let has_ticked = async || {
        ready_messages(&cluster, "ticks")
            .await
            .ok()
            .filter(|now| *now > ticks)
    };
    cluster.wait_until("the next occurrence", has_ticked).await?;
    assert!(cluster.client().await?.lease("ticks").send().await?.is_empty());

    let read = |queue| {
        program::run(&cluster, &["consume", queue, "--until-empty"])?
            .exits(0)
            .map(|told| told.output)
    };
    assert!(
        read("jobs")?
            .lines()
            .eq((1..=messages).map(|number| format!("message {number}")))
    );
    let loaded = read("load")?;
    assert!(
        loaded
            .lines()
            .zip(0_u64..)
            .all(|(line, number)| line == number.to_string()),
        "{loaded}"
    );
    Ok(())
}
