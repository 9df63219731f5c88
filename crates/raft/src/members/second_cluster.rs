//! Detects that empty nodes have formed a cluster of their own at the addresses of members of another one.
//!
//! That happens when all nodes of a peer list lose their data, such as a standby site or a `--standalone` node whose cluster has grown,
//! and start while the other members cannot reach them. Those call their addresses once a second, which is how they learn of it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use quorate_core::ids::NodeId;
use tokio::sync::watch;

use crate::machine::state_machine::members;
use crate::members::bootstrap::{self, SeenPeers};
use crate::members::membership::Membership;
use crate::members::monitor::Findings;
use crate::members::survey::Survey;
use crate::network::pool::Pool;

/// The finding stands for this many rounds of the monitor after the last call of the other cluster.
const VALID_ROUNDS: u32 = 3;

/// An empty node hears two such calls before it would form a cluster.
const CALL_SILENT_EVERY: Duration = Duration::from_millis(500);

pub(crate) struct SecondCluster {
    seen: Arc<Mutex<SeenPeers>>,
    /// The problem with its remedy, and the rounds for which it still stands.
    found: Option<(String, u32)>,
}

impl SecondCluster {
    pub(crate) fn new(seen: Arc<Mutex<SeenPeers>>) -> Self {
        Self { seen, found: None }
    }

    /// Called once in each round. Returns the problem and its remedy, while this node is a second cluster.
    pub(crate) async fn update(&mut self, cluster: &Membership, survey: &Survey) -> Option<String> {
        let is_voter = survey.voters.contains(&cluster.identity.node_id);
        let caller = is_voter.then(|| self.seen.lock().caller.take()).flatten();
        if let Some(caller) = caller
            && has_lost_members_here(cluster, &caller).await
        {
            let here = &cluster.identity.member.peer_address;
            let problem = format!(
                "this node formed a second cluster at the address of a member of the cluster of {caller}; consume its \
                 messages, restart it with an empty data directory, and run `quorate cluster add {here}`"
            );
            if self.found.is_none() {
                tracing::error!("{problem}");
            }
            self.found = Some((problem, VALID_ROUNDS));
        } else if let Some((problem, rounds)) = self.found.take() {
            self.found = (rounds > 1).then(|| (problem, rounds - 1));
        }
        self.found.as_ref().map(|(problem, _)| problem.clone())
    }
}

/// An empty node with another secret cannot read the members' calls. So they call it `lenient`ly too, which keeps it from
/// [forming](crate::Transport::refused_member) a cluster.
pub(crate) async fn call_silent_members(
    cluster: Membership,
    lenient: Pool,
    findings: watch::Receiver<Findings>,
) {
    loop {
        let silent = findings.borrow().unreachable.clone().unwrap_or_default();
        let mut members = members(&cluster.effective());
        members.retain(|id, _| silent.contains(&NodeId(*id)));
        let calls = (members.values())
            .map(|it| bootstrap::hello(&lenient, &cluster.identity, None, &it.peer_address));
        join(join_all(calls), tokio::time::sleep(CALL_SILENT_EVERY)).await;
    }
}

/// Whether the cluster of `caller` has other nodes at this node's address and at those of most members, and a leader besides. What is
/// left of a cluster that was recovered or restored here has no leader or is superseded, and must not stop its successor.
async fn has_lost_members_here(cluster: &Membership, caller: &str) -> bool {
    let identity = &cluster.identity;
    let Ok(other) = bootstrap::join_info(&cluster.pool, identity.envelope(0), None, caller).await else {
        return false;
    };
    let replaces = |node: u64, address: &str| {
        let mut replaced = other.members.iter().filter(|it| it.peer_address == address);
        replaced.any(|it| it.node_id != node && ![0, it.node_id].contains(&other.leader))
    };
    let members = members(&cluster.effective());
    let replacing = members.iter().filter(|(id, it)| replaces(**id, &it.peer_address));
    let is_superseded = |id| cluster.state.broker.read().has_superseded(id);
    replaces(identity.node_id, &identity.member.peer_address)
        && (members.len() == 1 || replacing.count() > members.len() / 2)
        && !other.cluster_id[..].try_into().is_ok_and(is_superseded)
}
