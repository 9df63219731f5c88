//! The interface that a layer implements so that an operator can follow runbooks on its nodes.

use std::path::PathBuf;

use anyhow::{Result, bail};

/// What an operator does on a node's machine.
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

    /// Does this on the node's machine.
    async fn act(&mut self, node: usize, action: Action) -> Result<()> {
        bail!("this layer cannot do {action:?} on node {node}")
    }
}
