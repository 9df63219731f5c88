//! An operator's actions on processes, for the runbooks.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use jepsen_lite_core::control::{Action, NodeControl};

use super::Machines;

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
                // The restored cluster uses log indexes again, so its audit logs are kept apart.
                for node in 0..self.nodes.node_count() {
                    let file = self.folder.join("cluster").join(format!("restored-{node}.jsonl"));
                    self.nodes
                        .set_setting(node, "audit-file", file.display().to_string());
                }
                let flag = format!("--restore={}", self.backup_file()?.display());
                self.start_with(node, &[&flag]).await?;
            }
            Action::InstallOld => self.nodes.set_binary(node, &self.binaries[0]),
            Action::InstallNew => self.nodes.set_binary(node, &self.binaries[1]),
            Action::ChangeAddress => bail!("the proxies have fixed addresses"),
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
}
