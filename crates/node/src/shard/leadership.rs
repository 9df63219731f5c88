//! Starts a leadership: sets cluster time and commits the first entry, before any client request is proposed.

use std::time::Duration;

use quorate_core::command::{Command, Request};
use quorate_core::ids::Timestamp;
use quorate_core::{MachineVersion, StateMachine, WallOffset, batch};
use quorate_raft::{Consensus, Epoch};

use super::upgrade;

/// Pause while the time is unknown, and after a refused first entry, which usually means that the leadership is ending.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Determines cluster time, and commits the entry that extends active leases by the time without a leader.
/// The same entry upgrades a new group to the newest machine version, and any other to the floor. None means that the
/// caller should retry.
pub(crate) async fn begin(consensus: &Consensus, epoch: Epoch) -> Option<Timestamp> {
    let (last_entry_at, in_force) = consensus.with_state(|state| (state.now(), state.machine_version()));
    let is_new = last_entry_at == Timestamp(0);
    let newest = consensus.version_max();
    // If a member keeps a new group from the newest version, `upgrade::run` raises it later.
    let version = if is_new && newest > in_force && consensus.allow_upgrade(newest).await.is_ok() {
        newest
    } else if in_force < MachineVersion::FLOOR {
        upgrade::wait_until_floor_is_allowed(consensus).await;
        MachineVersion::FLOOR
    } else {
        in_force
    };
    let mut commands = vec![Command::BeginLeadership];
    if version > in_force {
        commands.push(Command::Upgrade { to: version });
    }
    // A new shard begins with the root's offset.
    let offset = match is_new {
        true => consensus.root_wall_offset(),
        false => consensus.with_state(StateMachine::wall_offset),
    };
    let Some(at) = consensus.sample_time(offset).await else {
        tokio::time::sleep(RETRY_PAUSE).await;
        return None;
    };
    if is_new && offset != WallOffset::default() {
        commands.push(Command::SetWallOffset(offset));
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
