//! Starts a leadership: sets cluster time and commits the first entry, before any client request is proposed.

use std::time::Duration;

use quorate_core::command::{Command, Request};
use quorate_core::ids::Timestamp;
use quorate_core::{MachineVersion, StateMachine, WallOffset, batch};
use quorate_raft::{Consensus, Epoch};

/// Pause while the time is unknown, and after a refused first entry, which usually means that the leadership is ending.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Determines cluster time, and commits the entry that extends active leases by the time without a leader.
/// The same entry upgrades a new cluster to the newest machine version. None means that the caller should
/// retry.
pub(crate) async fn begin(consensus: &Consensus, epoch: Epoch) -> Option<Timestamp> {
    let (index, mut version) =
        consensus.with_state(|state| (StateMachine::index(state), state.machine_version()));
    let mut commands = vec![Command::BeginLeadership];
    // If that fails, `upgrade::run` raises the version later.
    let newest = consensus.version_max();
    if index == 0 && newest > version && consensus.allow_upgrade(newest).await.is_ok() {
        version = newest;
        commands.push(Command::Upgrade { to: version });
    }
    // A new shard begins with the root's offset.
    let offset = (version >= MachineVersion::V4).then(|| match index {
        0 => consensus.root_wall_offset(),
        _ => consensus.with_state(StateMachine::wall_offset),
    });
    let Some(at) = consensus.sample_time(offset).await else {
        tokio::time::sleep(RETRY_PAUSE).await;
        return None;
    };
    if let Some(offset) = offset.filter(|offset| index == 0 && *offset != WallOffset::default()) {
        commands.push(Command::SetWallOffset(offset));
    }
    if version < Command::BeginLeadership.machine_version() {
        return Some(at);
    }
    let requests: Vec<_> = commands
        .into_iter()
        .map(|command| Request { id: None, command })
        .collect();
    let entry = batch::encode(version, at, &requests, &[]);
    if consensus.propose(entry, epoch).await.is_err() {
        tokio::time::sleep(RETRY_PAUSE).await;
        return None;
    }
    Some(at)
}
