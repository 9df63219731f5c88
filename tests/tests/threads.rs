//! Test clusters run both of Tokio's runtimes, whatever the machine's cores.

use std::fs;

use anyhow::{Context as _, Result};
use quorate_test_cluster::Cluster;

/// The worker threads of each node's runtime, as the node logged them at its start.
fn threads(cluster: &Cluster) -> Result<Vec<usize>> {
    let of = |node| {
        let log = fs::read_to_string(cluster.log_file(node))?;
        let (_, rest) = log.split_once("threads=").context("no thread count is logged")?;
        Ok(rest.split_whitespace().next().unwrap_or_default().parse()?)
    };
    (0..cluster.node_count()).map(of).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn most_nodes_have_several_threads_unless_a_test_sets_them() -> Result<()> {
    let mut cluster = Cluster::builder(3).setting_of(3, "threads", "3").start().await?;
    cluster.start_spare().await?;
    assert_eq!(threads(&cluster)?, [4, 2, 1, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nodes_of_users_and_benchmarks_have_half_the_cores() -> Result<()> {
    let cluster = Cluster::builder(1).default_threads().start().await?;
    let cores = std::thread::available_parallelism()?.get();
    assert_eq!(threads(&cluster)?, [(cores / 2).max(1)]);
    Ok(())
}
