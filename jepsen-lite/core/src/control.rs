//! The interface that a layer implements so that an operator can follow runbooks on its nodes.

use std::path::PathBuf;

use anyhow::{Result, bail};

/// The queue whose declare [`Action::CorruptEntry`] changes.
pub const CORRUPTED_QUEUE: &str = "corrupted-in-transit";

/// What an operator does on a node's machine, or the fault that a runbook begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sends SIGTERM, and waits for the exit.
    Stop,
    /// Kills the node if it runs, and empties its data directory.
    Erase,
    /// Starts it with its usual settings.
    Start,
    /// Starts it with `--force-new-cluster`.
    StartForced,
    /// Starts it with `--restore`.
    StartRestoring,
    /// Gives it another peer address, also in the `peers` of nodes that start from now on.
    ChangeAddress,
    /// Installs the new build.
    InstallNew,
    /// Installs the old build.
    InstallOld,
    /// Removes `--machine-version-max` from its settings.
    LiftVersionLimit,
    /// Starts it, and waits until it exits because of its data.
    StartAndFail,
    /// Flips so many bits of its data that it cannot start.
    Damage,
    /// Flips a bit in the next entry that it receives with the name [`CORRUPTED_QUEUE`], so that its root diverges.
    CorruptEntry,
    /// Makes its file system as small as a node supports.
    ShrinkDisk,
    /// Copies its data directory, as a snapshot of its volume does.
    CopyFiles,
    /// Replaces its data directory with that copy.
    PutBackFiles,
}

/// An operator's access to the machines of the nodes, which are numbered from 0. Each method fails on a layer that lacks it.
#[allow(async_fn_in_trait, clippy::missing_errors_doc)] // the simulator's futures do not leave their thread
pub trait NodeControl {
    /// The path of the backup.
    fn backup_file(&self) -> Result<PathBuf> {
        bail!("this layer keeps no backup")
    }

    /// The address at which the node listens for its peers.
    async fn peer_address(&self, node: usize) -> Result<String> {
        bail!("this layer does not know the address of node {node}")
    }

    /// Ok if its `/readyz` answers 200; otherwise why not.
    async fn readiness(&self, node: usize) -> Result<()> {
        bail!("this layer cannot ask node {node}")
    }

    /// Tells the layer's own checks that no replica of a shard is left, so that its log begins again.
    async fn forget_shard(&mut self, _shard: u32) {}

    /// Does this on the node's machine.
    async fn act(&mut self, node: usize, action: Action) -> Result<()> {
        bail!("this layer cannot do {action:?} on node {node}")
    }
}
