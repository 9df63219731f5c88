//! An operator's actions on simulated nodes, for the runbooks.

use anyhow::{Error, Result, bail, ensure};
use jepsen_lite_core::control::{Action, CORRUPTED_QUEUE, NodeControl};
use quorate_node::types::MachineVersion;
use quorate_raft::Recovery;
use tokio::time::{Instant, sleep};

use super::{PAUSE, READY_LIMIT, SimCluster};
use crate::net::Plane;
use crate::net::rule::What;
use crate::world::World;

/// So many that some are in data that a start reads.
const DAMAGED_BITS: u64 = 100;

impl NodeControl for SimCluster {
    async fn peer_address(&self, node: usize) -> Result<String> {
        let address = self.orders.order(move |world| world.place(node).peer_address);
        Ok(address.await.to_string())
    }

    async fn readiness(&self, node: usize) -> Result<()> {
        self.is_ready(node).await.map_err(Error::msg)
    }

    async fn forget_shard(&mut self, shard: u32) {
        let forgotten = self.orders.order(move |world| world.watch().forget_shard(shard));
        forgotten.await;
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
            Action::LiftVersionLimit => {
                self.each(&[node], |world, node| {
                    world.place(node).machine_version_max = MachineVersion::NEWEST;
                })
                .await;
            }
            Action::StartAndFail => {
                self.start(&[node]).await;
                let give_up = Instant::now() + READY_LIMIT;
                while self.orders.running()[node] {
                    ensure!(Instant::now() < give_up, "it still runs");
                    sleep(PAUSE).await;
                }
            }
            Action::Damage => {
                self.flip(&[node], DAMAGED_BITS, node as u64).await;
            }
            Action::CorruptEntry => {
                self.each(&[node], |world, node| world.watch().diverges(node))
                    .await;
                let (inward, text) = (self.directions(&[node], false, true).await, CORRUPTED_QUEUE);
                self.impose(inward, Some(Plane::Peers), What::Corrupt { text });
            }
            Action::StartRestoring
            | Action::InstallNew
            | Action::InstallOld
            | Action::ShrinkDisk
            | Action::CopyFiles
            | Action::PutBackFiles => bail!("the simulator has one build, and no files or watermarks"),
        }
        Ok(())
    }
}
