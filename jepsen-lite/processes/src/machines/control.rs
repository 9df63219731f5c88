//! An operator's actions on processes, for the runbooks.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use jepsen_lite_core::control::{Action, NodeControl};

use super::Machines;
use super::exits::DAMAGED;
use crate::damage;

/// The smallest file system that a new node accepts.
const SMALL_DISK_BYTES: u64 = 200 << 20;
/// So many that some are in data that a start reads.
const DAMAGED_BITS: u64 = 1_000;

impl NodeControl for Machines {
    fn backup_file(&self) -> Result<PathBuf> {
        Ok(self.folder.join("cluster").join("quorate.backup"))
    }

    async fn peer_address(&self, node: usize) -> Result<String> {
        Ok(self.peer(node))
    }

    async fn readiness(&self, node: usize) -> Result<()> {
        let (status, text) = self.nodes.http(node, "/readyz").await?;
        ensure!(status == 200, "{text}");
        Ok(())
    }

    async fn act(&mut self, node: usize, action: Action) -> Result<()> {
        match action {
            Action::Stop => self.stop(node).await?,
            Action::Erase => {
                self.kill(&[node]).await?;
                self.empty(node)?;
            }
            Action::Start => self.start_with(node, &[]).await?,
            Action::StartForced => self.start_with(node, &["--force-new-cluster"]).await?,
            Action::StartRestoring => {
                self.begin_new_audit_logs();
                let flag = format!("--restore={}", self.backup_file()?.display());
                self.start_with(node, &[&flag]).await?;
            }
            Action::InstallOld => self.nodes.set_binary(node, &self.binaries[0]),
            Action::InstallNew => self.nodes.set_binary(node, &self.binaries[1]),
            Action::StartAndFail => self.start_and_fail(node).await?,
            Action::Damage => {
                damage::flip_bits(&self.nodes.node_dir(node), DAMAGED_BITS, node as u64)?;
                self.disks.of(node).forget_journal()?;
            }
            Action::ShrinkDisk => self.disks.of(node).control()?.set_size(Some(SMALL_DISK_BYTES))?,
            Action::CopyFiles => self.keep_copy(node)?,
            Action::PutBackFiles => {
                self.begin_new_audit_logs();
                damage::copy(&self.copy_of(node), &self.nodes.node_dir(node))?;
                self.disks.of(node).forget_journal()?;
            }
            Action::ChangeAddress => bail!("the proxies have fixed addresses"),
            Action::CorruptEntry | Action::LiftVersionLimit => bail!("only the simulator can do that"),
        }
        Ok(())
    }
}

impl Machines {
    async fn start_with(&mut self, node: usize, flags: &[&str]) -> Result<()> {
        self.clocks[node].start_over()?;
        self.network.node_is_up(node);
        self.nodes.start_with(node, flags).await?;
        self.call_the_roll();
        Ok(())
    }

    async fn start_and_fail(&mut self, node: usize) -> Result<()> {
        self.damaged.insert(node);
        let code = match self.start_nodes(&[node]).await?.first() {
            Some(&(_, code)) => code,
            None => self.nodes.wait_exit(node).await?.code(),
        };
        self.damaged.remove(&node);
        self.network.node_is_down(node);
        self.call_the_roll();
        ensure!(code == Some(DAMAGED), "the exit code is {code:?}");
        Ok(())
    }

    /// A cluster that returns to an earlier state uses log indexes again, so its audit logs are kept apart.
    fn begin_new_audit_logs(&mut self) {
        for node in 0..self.nodes.node_count() {
            let file = self.folder.join("cluster").join(format!("restored-{node}.jsonl"));
            self.nodes
                .set_setting(node, "audit-file", file.display().to_string());
        }
    }
}
