//! Common operational failures: a node reports when it cannot serve, and the operator can recover.

use std::fs;

use anyhow::{Context, Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::converge::Hashes;
use quorate_tests::{alive, program};

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_no_node_is_ready_and_the_status_says_why() -> Result<()> {
    for survivor_leads in [true, false] {
        let mut cluster = Cluster::start(3).await?;
        let survivor = (cluster.leader().await? + usize::from(!survivor_leads)) % 3;
        let lost = [(survivor + 1) % 3, (survivor + 2) % 3];
        cluster.kill_together(&lost).await?;
        let says_why = async || {
            let (code, page) = cluster.http(survivor, "/readyz").await?;
            ensure!(code == 503, "{code}: {page}");
            let status = program::run(&cluster, &["cluster", "status"])?.exits(4)?;
            ensure!(status.output.contains("is not ready"), "{status:?}");
            ensure!(status.error.contains("majority"), "{status:?}");
            let advice = format!("quorate cluster remove node-{}", lost[0]);
            ensure!(status.output.contains(&advice), "{status:?}");
            let status = program::run(&cluster, &["cluster", "status", "--json"])?.exits(4)?;
            ensure!(status.json()?[0]["leader"].is_null(), "{status:?}");
            Ok(())
        };
        cluster
            .wait_until_ok("the survivor not to be ready", says_why)
            .await?;

        cluster.restart(lost[0]).await?;
        cluster.ready().await?;
        alive::serves(&cluster.client().await?).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_names_a_wiped_node_and_the_command_that_brings_it_back() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let wiped = (cluster.leader().await? + 1) % 3;
    cluster.kill(wiped).await?;
    cluster.wipe(wiped)?;
    cluster.restart(wiped).await?;
    let peer = format!("127.0.0.1:{}", cluster.ports(wiped).peer);
    let status = program::run(&cluster, &["cluster", "status"])?;
    assert!(
        status.output.contains(&format!("`quorate cluster add {peer}`")),
        "{status:?}"
    );
    program::run(&cluster, &["cluster", "add", &peer])?.exits(0)?;
    cluster.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_grows_to_three_and_then_survives_its_first_node() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    client.publish("jobs", "from the first node").await?;
    for _ in 0..2 {
        let spare = cluster.start_spare().await?;
        client
            .cluster()
            .add(format!("127.0.0.1:{}", cluster.ports(spare).peer))
            .await?;
    }
    Hashes::default().converge(&cluster).await?;
    cluster.kill(0).await?;
    let delivery = cluster.client().await?.lease("jobs").send().await?.pop();
    assert_eq!(
        delivery.context("the message is gone")?.body(),
        "from the first node"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hangup_does_not_end_a_node() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let process = cluster.process_id(0).context("it runs")?;
    let sent = std::process::Command::new("sh")
        .args(["-c", &format!("kill -HUP {process}")])
        .status()?;
    assert!(sent.success());
    alive::serves(&cluster.client().await?).await?;
    assert!(cluster.terminate(0).await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_at_the_first_damaged_body_and_the_others_deliver_it() -> Result<()> {
    let mut cluster = Cluster::builder(3).setting("log-keep-bytes", "0").start().await?;
    let (client, node) = (cluster.client().await?, cluster.leader().await?);
    client
        .declare_queue("jobs")
        .max_deliveries(2)
        .lease(std::time::Duration::from_secs(1))
        .send()
        .await?;
    let body = "a body that rots on one disk. ".repeat(100);
    client.publish("jobs", body.clone()).await?;
    let index = client.cluster().snapshot(&cluster.endpoint(node)).await?;
    let purged = async || {
        cluster
            .status(node)
            .await
            .ok()
            .filter(|status| status.purged_index + 1 >= index)
    };
    client.publish("jobs", "after the snapshot").await?;
    cluster.wait_until("a purged log", purged).await?;
    // A start checks the newest volume, so the damage comes after it. The start also empties the caches.
    cluster.restart(node).await?;
    cluster.ready().await?;
    quorate_tests::faults::lead(&cluster, &client, node).await?;

    let mut flipped = 0;
    for volume in fs::read_dir(cluster.node_dir(node).join("data/contents"))? {
        for file in fs::read_dir(volume?.path()).into_iter().flatten() {
            let path = file?.path();
            let mut bytes = fs::read(&path)?;
            if let Some(at) = bytes.windows(4).position(|word| word == b"rots") {
                bytes[at] ^= 4;
                fs::write(&path, bytes)?;
                flipped += 1;
            }
        }
    }
    assert_eq!(flipped, 1);

    let mut consumer = client.consume("jobs").prefetch(1).open().await?;
    assert_eq!(cluster.wait_exit(node).await?.code(), Some(11));
    loop {
        let delivery = consumer.next().await.context("the consumer has ended")??;
        if delivery.body() == &body {
            return Ok(());
        }
        delivery.ack().await?;
    }
}
