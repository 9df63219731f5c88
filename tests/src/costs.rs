//! What the nodes of a cluster take: processor time, memory, disk.

use std::fs;
use std::path::Path;

use anyhow::Result;
use quorate_client::Usage;
use quorate_test_cluster::Cluster;

/// What each node's process has used since it began.
///
/// # Errors
///
/// If a node does not answer.
pub async fn usage(cluster: &Cluster) -> Result<Vec<Usage>> {
    let nodes = cluster.client().await?.cluster();
    let mut all = Vec::new();
    for endpoint in cluster.endpoints() {
        all.push(nodes.usage_of(&endpoint).await?);
    }
    Ok(all)
}

/// Bytes of all files of a node.
#[must_use]
pub fn disk(cluster: &Cluster, node: usize) -> u64 {
    bytes_below(&cluster.node_dir(node))
}

/// Files may go away meanwhile.
fn bytes_below(directory: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(directory) else {
        return 0;
    };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
