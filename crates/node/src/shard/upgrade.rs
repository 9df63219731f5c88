//! Raises the machine version once every member supports it, and holds back commands that need a newer one.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::command::{Command, Request};
use quorate_core::{MachineVersion, StateMachine};
use quorate_raft::Consensus;
use tokio::time::Instant;

use crate::common::error::BrokerError;
use crate::shard::Shard;
use crate::shard::batcher::Proposal;

const ASK_EVERY: Duration = Duration::from_millis(500);

/// A leader that cannot upgrade its group to the floor for this long hands over.
const HAND_OVER_AFTER: Duration = Duration::from_secs(5);

/// For a new leader below the floor. It logs the reasons for waiting that last for more than a moment. If they go on,
/// it hands over, because a member of the last release can serve under the version in force.
pub(super) async fn wait_until_floor_is_allowed(consensus: &Consensus) {
    let (mut previous, mut logged) = (None, None);
    let mut hand_over_at = Instant::now() + HAND_OVER_AFTER;
    while let Err(blocked) = consensus.allow_upgrade(MachineVersion::FLOOR).await {
        let reasons = Some(blocked.reasons.join("; "));
        if reasons == previous && reasons != logged {
            tracing::warn!(reasons, "serving no client until the data is upgraded");
            logged.clone_from(&reasons);
        }
        previous = reasons;
        if Instant::now() >= hand_over_at {
            // Discarded: without a successor this node stays the leader, and tries again.
            drop(consensus.transfer_leader(None).await);
            hand_over_at = Instant::now() + HAND_OVER_AFTER;
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// While leading, raises the version from the floor to the newest, and then ends.
pub(crate) async fn run(shard: Arc<Shard>) {
    let mut logged = String::new();
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let in_force = shard.consensus.with_state(StateMachine::machine_version);
        if in_force == MachineVersion::NEWEST {
            return;
        }
        if in_force < MachineVersion::FLOOR || !shard.is_leading() {
            continue;
        }
        let to = MachineVersion::NEWEST;
        let proposal = Proposal {
            requests: vec![Request {
                id: None,
                command: Command::Upgrade { to },
            }],
            contents: Vec::new(),
        };

        let outcome = match shard.batcher.propose(proposal, shard.deadline()).await {
            Ok(_) => {
                format!("machine version {to} is in force; older releases cannot run this cluster any more")
            }
            Err(error) => format!("machine version {in_force} stays in force: {error}"),
        };
        if outcome != logged {
            tracing::info!("{outcome}");
            logged = outcome;
        }
    }
}

/// The [form](Command::under) of a command that the version in force can apply, for a connection's command.
pub(crate) fn fitted(command: Command, in_force: MachineVersion) -> Result<Command, BrokerError> {
    if in_force == MachineVersion::NEWEST {
        return Ok(command);
    }
    let command = command.under(in_force);
    match command.machine_version() {
        needed if needed > in_force => Err(BrokerError::UpgradePending(format!(
            "this needs machine version {needed}; upgrade every node first"
        ))),
        _ => Ok(command),
    }
}

/// Refuses requests that a member could not apply, with a reason that names it.
pub(crate) async fn check(consensus: &Consensus, requests: &[Request]) -> Result<(), BrokerError> {
    for Request { command, .. } in requests {
        let needed = command.machine_version();
        if needed == MachineVersion::FLOOR || needed <= consensus.with_state(StateMachine::machine_version) {
            continue;
        }
        let allowed = Box::pin(consensus.allow_upgrade(needed)).await;
        allowed.map_err(|blocked| BrokerError::UpgradePending(blocked.to_string()))?;
        if !matches!(command, Command::Upgrade { .. }) {
            return Err(BrokerError::UpgradePending(format!(
                "the cluster is moving to machine version {needed}"
            )));
        }
    }
    Ok(())
}
