//! Raises the machine version once every member supports it, and holds back commands that need a newer one.

use std::time::Duration;

use quorate_core::command::{Command, Request};
use quorate_core::ids::Timestamp;
use quorate_core::{Broker as State, MachineVersion, batch};
use quorate_raft::{Consensus, Epoch};
use tokio::time::Instant;

use crate::batcher::Proposal;
use crate::broker::Broker;
use crate::error::BrokerError;

const ASK_EVERY: Duration = Duration::from_millis(500);

/// While leading, raises the version one step at a time. Ends at the newest.
pub(crate) async fn run(broker: Broker) {
    let mut logged = String::new();
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let in_force = broker.consensus().with_state(State::machine_version);
        if in_force == MachineVersion::NEWEST {
            return;
        }
        if !broker.consensus().leadership().borrow().leading {
            continue;
        }
        let to = MachineVersion(in_force.0 + 1);
        let proposal = Proposal {
            requests: vec![upgrade(to)],
            contents: Vec::new(),
        };
        let deadline = Instant::now() + broker.limits().request_timeout;
        let outcome = match broker.batcher().propose(proposal, deadline).await {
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

/// Makes the upgrade to the newest version the first batch of a new cluster. If that fails, [`run`] upgrades later.
///
/// For a leader whose batcher has not proposed anything yet.
pub(crate) async fn start_at_newest(consensus: &Consensus, epoch: Epoch, at: Timestamp) {
    let to = MachineVersion::NEWEST;
    if consensus.with_state(State::index) == 0 && consensus.allow_upgrade(to).await.is_ok() {
        let entry = batch::encode(to, at, &[upgrade(to)], &[]);
        let _ = consensus.propose(entry, epoch).await;
    }
}

/// Refuses requests that a member could not apply, with a reason that names it.
pub(crate) async fn check(consensus: &Consensus, requests: &[Request]) -> Result<(), BrokerError> {
    for Request { command, .. } in requests {
        let needed = command.machine_version();
        if needed == MachineVersion::V1 || needed <= consensus.with_state(State::machine_version) {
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

fn upgrade(to: MachineVersion) -> Request {
    Request {
        id: None,
        command: Command::Upgrade { to },
    }
}
