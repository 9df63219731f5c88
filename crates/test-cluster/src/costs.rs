//! Resource usage of a cluster's nodes: CPU time, memory and disk.

use std::fs;
use std::path::Path;

use anyhow::Result;
use quorate_client::Usage;

use crate::Cluster;

impl Cluster {
    /// What each node's process has used since it began.
    ///
    /// # Errors
    ///
    /// If a node does not answer.
    pub async fn usage(&self) -> Result<Vec<Usage>> {
        let nodes = self.client().await?.cluster();
        let mut all = Vec::new();
        for endpoint in self.endpoints() {
            all.push(nodes.usage_of(&endpoint).await?);
        }
        Ok(all)
    }

    /// Bytes of all files of a node.
    #[must_use]
    pub fn disk_bytes(&self, node: usize) -> u64 {
        bytes_below(&self.node_dir(node))
    }
}

/// Files may go away meanwhile.
/// Bytes of all files in a folder, at any depth.
#[must_use]
pub fn bytes_below(directory: &Path) -> u64 {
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
