//! Detects that this node has formed a cluster of its own at the address of a member of another one.
//!
//! That happens when a `--standalone` node whose cluster has grown loses its data, and starts before the other members.
//! Those call its address once a second, which is how it learns of them.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::bootstrap::{self, SeenPeers};
use crate::membership::Membership;
use crate::survey::Survey;

/// The finding stands for this many rounds of the monitor after the last call of the other cluster.
const VALID_ROUNDS: u32 = 3;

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
        let is_alone = survey.peers.is_empty() && !survey.voters.is_empty();
        let caller = is_alone.then(|| self.seen.lock().caller.take()).flatten();
        if let Some(caller) = caller
            && has_lost_member_here(cluster, &caller).await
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

/// Whether the cluster of `caller` has another node at this node's address, and a leader besides. What is left of a
/// cluster that was recovered or restored here has no leader, and must not stop its successor.
async fn has_lost_member_here(cluster: &Membership, caller: &str) -> bool {
    let identity = &cluster.identity;
    let Ok(other) = bootstrap::join_info(&cluster.pool, identity.envelope(0), None, caller).await else {
        return false;
    };
    other.members.iter().any(|member| {
        member.peer_address == identity.member.peer_address
            && member.node_id != identity.node_id
            && ![0, member.node_id].contains(&other.leader)
    })
}
