//! Measures what it costs a follower to catch up by a snapshot, beside a backlog that it has already.
//!
//! ```text
//! just measure catch-up --backlog-mib 5000
//! ```
//!
//! Fills a queue, stops a follower, and publishes more than the leader's log keeps. It counts the bytes on the loopback interface,
//! so it needs an idle machine.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use quorate_client::Client;
use quorate_load::disk_space;
use quorate_test_cluster::Cluster;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// MiB of messages that all nodes have
    #[arg(long, default_value_t = 500)]
    backlog_mib: u64,
    /// MiB of further messages, which the follower misses
    #[arg(long, default_value_t = 300)]
    missed_mib: u64,
}

const BODY_BYTES: usize = 1 << 20;
/// Timeout of each step.
const LIMIT: Duration = Duration::from_secs(30 * 60);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let Arguments {
        backlog_mib,
        missed_mib,
    } = arguments;
    let dir = std::env::temp_dir();
    let needed = disk_space::needed(3, backlog_mib + missed_mib, BODY_BYTES as u64);
    disk_space::check(&dir, 3, needed, disk_space::free(&dir)?)?;
    let mut cluster = Cluster::builder(3).default_threads().start().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    client.declare_queue("deep").send().await?;
    fill_and_snapshot(&cluster, &client, backlog_mib).await?;

    let leader = cluster.leader().await?;
    let away = (leader + 1) % 3;
    let applied = cluster.status(away).await?.applied_index;
    cluster.terminate(away).await?;
    fill_and_snapshot(&cluster, &client, missed_mib).await?;
    let is_purged = async || (cluster.status(leader).await.ok()?.purged_index > applied).then_some(());
    cluster
        .wait_until("the leader to purge what was missed", is_purged)
        .await?;

    let goal = cluster.status(leader).await?.applied_index;
    let (began, sent_before, disk_before) = (Instant::now(), loopback_bytes()?, cluster.disk_bytes(away));
    let mut disk_peak = disk_before;
    cluster.restart(away).await?;
    while !cluster
        .status(away)
        .await
        .is_ok_and(|it| it.applied_index >= goal)
    {
        ensure!(began.elapsed() < LIMIT, "the follower does not catch up");
        tokio::time::sleep(Duration::from_millis(50)).await;
        disk_peak = disk_peak.max(cluster.disk_bytes(away));
    }
    println!(
        "backlog {backlog_mib} MiB, missed {missed_mib} MiB: sent {} MiB, further disk {} MiB, {:.1} s",
        (loopback_bytes()? - sent_before) >> 20,
        (disk_peak - disk_before) >> 20,
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

async fn fill_and_snapshot(cluster: &Cluster, client: &Client, messages: u64) -> Result<()> {
    for _ in 0..messages {
        client.publish("deep", vec![0; BODY_BYTES]).await?;
    }
    for node in (0..3).filter(|node| cluster.is_running(*node)) {
        client.cluster().snapshot(&cluster.endpoint(node)).await?;
    }
    Ok(())
}

fn loopback_bytes() -> Result<u64> {
    let path = "/sys/class/net/lo/statistics/tx_bytes";
    Ok(std::fs::read_to_string(path).context(path)?.trim().parse()?)
}
