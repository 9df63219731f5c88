//! The samples of release 0.4.0: moved queues, waiting dead letters, delayed messages, zones and a standby.

use std::fs;

use anyhow::{Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::converge::Hashes;
use quorate_tests::program::{self, Told};

use super::{
    Sample, answers_as_recorded, consume, holds_the_sample, restores_whole,
    serves_the_directory_of_version_3, serves_the_sample_of_version_3, serving,
};
use crate::amqp::AmqpCluster;
use crate::sites::status_with;

const SLED: &str = "format-7-version-4/sled";
const SEGMENTS: &str = "format-7-version-4/segments";
const VHOST: &str = "version-4";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_sled_directory_opens_with_its_moved_queues_dead_letters_and_delays() -> Result<()> {
    opens_with_version_4(SLED).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_segments_directory_opens_with_its_moved_queues_dead_letters_and_delays() -> Result<()> {
    opens_with_version_4(SEGMENTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_restores_with_its_moved_queues_dead_letters_and_delays() -> Result<()> {
    let (mut cluster, sample) = restores_whole(SLED).await?;
    serves_the_sample_of_version_3(&cluster).await?;
    serves_the_sample_of_version_4(&mut cluster.nodes, &sample, 0).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_sled_standby_catches_up_and_takes_over() -> Result<()> {
    standby_takes_over(SLED).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_segments_standby_catches_up_and_takes_over() -> Result<()> {
    standby_takes_over(SEGMENTS).await
}

async fn opens_with_version_4(name: &str) -> Result<()> {
    let (mut cluster, sample) = both_sites(name).await?;
    holds_the_sample(&mut cluster.nodes, &sample).await?;
    status_with(
        &cluster.nodes,
        "the loss of zone north would stop the root and shards 1, 2, 3",
    )
    .await?;
    serves_the_directory_of_version_3(&cluster).await?;
    serves_the_sample_of_version_4(&mut cluster.nodes, &sample, 0).await
}

async fn standby_takes_over(name: &str) -> Result<()> {
    let (
        AmqpCluster {
            nodes: mut cluster, ..
        },
        sample,
    ) = both_sites(name).await?;
    program::run(&cluster, &["cluster", "switch", "node-1"])?.exits(0)?;
    serving(&cluster, 1).await?;
    status_with(
        &cluster,
        "the loss of zone south would stop the root and shards 1, 2, 3",
    )
    .await?;
    answers_as_recorded(&cluster, &sample.answers)?;
    serves_the_sample_of_version_4(&mut cluster, &sample, 1).await
}

/// Starts the voter and the standby on new ports, and waits until the standby has caught up.
async fn both_sites(name: &str) -> Result<(AmqpCluster, Sample)> {
    let sample = Sample::named(name)?;
    sample.unpack("data.tar.gz", 0)?;
    sample.unpack("standby.tar.gz", 1)?;
    let builder = sample.builder().setting_of(0, "zone", "north");
    let mut cluster = AmqpCluster::of(builder.setting_of(1, "zone", "south"), 1).await?;
    let nodes = &mut cluster.nodes;
    nodes.set_setting(1, "peers", format!("127.0.0.1:{}", nodes.ports(0).peer));
    let standby = nodes.start_spare().await?;
    status_with(nodes, "Standby node-1 is 0.0 s and 0 B behind").await?;
    assert_eq!(nodes.status(standby).await?.role, "standby");
    // The voter has replayed the entries that the release applied for the standby's snapshot.
    Hashes::default().converge(nodes).await?;
    Ok((cluster, sample))
}

async fn serves_the_sample_of_version_4(cluster: &mut Cluster, sample: &Sample, voter: usize) -> Result<()> {
    let placement = run(cluster, "placement show five --json")?.json()?;
    assert_eq!(placement[0]["replicas"], 5);
    moved_queues_deliver_in_order(cluster, sample)?;
    waiting_dead_letters_arrive(cluster).await?;
    delayed_messages_arrive(cluster, sample, voter).await
}

fn moved_queues_deliver_in_order(cluster: &Cluster, sample: &Sample) -> Result<()> {
    run(cluster, "publish moved --body twice --dedup-id moved-2")?;
    run(cluster, "publish moved --body new")?;
    let published = (0..7).map(|number| format!("moved {number}"));
    assert_eq!(
        consume(cluster, VHOST, "moved", 8)?,
        Vec::from_iter(published.chain(["new".to_owned()]))
    );

    // Even and odd numbers are two groups, and only each group has an order.
    let mut returned = consume(cluster, VHOST, "returned", 4)?;
    returned.sort_by_key(|body| body.ends_with(['1', '3']));
    assert_eq!(returned, ["returned 0", "returned 2", "returned 1", "returned 3"]);

    let token = fs::read_to_string(sample.source.join("token"))?;
    run(cluster, &format!("ack {}", token.trim()))?;
    let counts = &run(cluster, "queue show held --json")?.json()?[0]["counts"];
    ensure!(counts["acked"] == 1 && counts["leased"] == 0, "{counts}");
    Ok(())
}

/// Each target holds one message, so each ack makes room for the next.
async fn waiting_dead_letters_arrive(cluster: &Cluster) -> Result<()> {
    for (queue, body) in [
        ("letters-root", "letter"),
        ("letters-five", "letter"),
        ("orphans", "orphan"),
    ] {
        let expected = [0, 1, 2].map(|number| format!("{body} {number}"));
        assert_eq!(consume(cluster, VHOST, queue, 3)?, expected, "{queue}");
    }
    let is_gone = async || (!run(cluster, "queue list").ok()?.output.contains("amq.backlog")).then_some(());
    cluster
        .wait_until("the backlog queue to be deleted", is_gone)
        .await
}

/// The delays are of 30 to 32 days, and the time of an outage counts towards them.
async fn delayed_messages_arrive(cluster: &mut Cluster, sample: &Sample, voter: usize) -> Result<()> {
    let nodes = Vec::from_iter(0..cluster.node_count());
    cluster.kill_together(&nodes).await?;
    sample.set_age(33)?;
    let failed = cluster.start_together(&nodes).await?;
    ensure!(failed.is_empty(), "{failed:?}");
    serving(cluster, voter).await?;
    assert_eq!(
        consume(cluster, VHOST, "due", 3)?,
        ["after a delay", "at a time of day", "by an exchange"]
    );
    assert_eq!(consume(cluster, VHOST, "moved", 1)?, ["moved late"]);
    Ok(())
}

fn run(cluster: &Cluster, command: &str) -> Result<Told> {
    let arguments = Vec::from_iter(command.split(' ').chain(["--vhost", VHOST]));
    program::run(cluster, &arguments)?.exits(0)
}
