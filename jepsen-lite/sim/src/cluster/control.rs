//! An operator's actions on simulated nodes, for the runbooks.

use anyhow::{Error, Result, bail};
use jepsen_lite_core::control::{Action, NodeControl};
use quorate_raft::Recovery;

use super::SimCluster;
use crate::world::World;

impl NodeControl for SimCluster {
    async fn peer_address(&self, node: usize) -> Result<String> {
        let address = self.orders.order(move |world| world.place(node).peer_address);
        Ok(address.await.to_string())
    }

    async fn readiness(&self, node: usize) -> Result<()> {
        self.is_ready(node).await.map_err(Error::msg)
    }

    async fn act(&mut self, node: usize, action: Action) -> Result<()> {
        match action {
            Action::Stop => self.stop(node).await,
            Action::Erase => {
                self.crash(&[node], false, 0).await;
                self.each(&[node], World::erase).await;
            }
            Action::Start => self.start(&[node]).await,
            Action::StartForced => {
                self.each(&[node], |world, node| {
                    world.place(node).recovery = Some(Recovery::ForceNewCluster);
                    world.start(node);
                })
                .await;
            }
            Action::ChangeAddress => self.each(&[node], World::change_peer_address).await,
            Action::StartRestoring | Action::InstallNew | Action::InstallOld => {
                bail!("the simulator has no files, and one build")
            }
        }
        Ok(())
    }
}
