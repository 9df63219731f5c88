//! Detects that this node's state has diverged from the cluster's.
//!
//! Once a second each node asks the others for their index and state hash, and compares them with its own
//! hash at the same index. The hash is rolling, so a difference shows at every later index.
//!
//! A node has diverged if it differs from the leader or from a majority of the voters, unless a majority of
//! the voters shares its state. So a diverged leader is detected too, and it transfers its leadership.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use quorate_core::ids::NodeId;
use quorate_core::{MachineVersion, StateMachine, UnsupportedVersion};
use tokio::sync::watch;

use crate::members::membership::Membership;
use crate::members::survey::{Peer, Survey};
use crate::members::versions;

/// How long a comparison waits for this node to apply what the other has applied.
const CATCH_UP_WITHIN: Duration = Duration::from_millis(500);
/// Number of recent hashes kept. A node that lags by more entries is compared once it has caught up.
const HASHES_MAX: usize = 8_192;

/// This node and another have different states at one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// Where it was noticed; it began there or earlier.
    pub index: u64,
    /// The other node.
    pub other: NodeId,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "its state hash at log index {} differs from that of node {}",
            self.index, self.other.0
        )
    }
}

/// The state hashes after the last entries, by ascending index.
#[derive(Default)]
pub(crate) struct RecentHashes(VecDeque<(u64, u128)>);

impl RecentHashes {
    pub(crate) fn record(&mut self, state: &StateMachine) {
        if self.0.len() == HASHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((state.index(), state.state_hash()));
    }

    fn at(&self, index: u64) -> Option<u128> {
        let found = self.0.binary_search_by_key(&index, |(index, _)| *index).ok()?;
        Some(self.0[found].1)
    }
}

/// Brings `diverged` up to date. Fails if a member has a machine version that this node cannot apply.
pub(crate) async fn update(
    cluster: &Membership,
    survey: &Survey,
    diverged: &watch::Sender<Option<Divergence>>,
) -> Result<(), UnsupportedVersion> {
    let known = *diverged.borrow();
    let found = check(cluster, survey, known).await?;
    if found != known {
        match found {
            Some(found) => tracing::error!(
                "this node has diverged and serves no clients: {found}; keep a copy of its data directory for a \
                 bug report, empty the directory, and add the node again with `quorate cluster add`"
            ),
            None => tracing::info!("this node has the state of the majority again, and serves clients"),
        }
        diverged.send_replace(found);
    }
    if found.is_some()
        && cluster.lead().is_ok()
        && let Err(error) = cluster.transfer(None).await
    {
        tracing::warn!(%error, "hand over the leadership of a diverged node");
    }
    Ok(())
}

/// A mismatch stands unless a later round refutes it: by then the other nodes have reached its index.
async fn check(
    cluster: &Membership,
    survey: &Survey,
    known: Option<Divergence>,
) -> Result<Option<Divergence>, UnsupportedVersion> {
    let suspected = match known {
        Some(known) => Some(known),
        None => Round::of(cluster, survey).await?.mismatch(),
    };
    let Some(suspected) = suspected else {
        return Ok(None);
    };
    let later = Round::of(cluster, &cluster.survey().await).await?;
    Ok((!later.majority_agrees(suspected.index)).then_some(suspected))
}

/// The comparisons that one survey allowed.
struct Round {
    own: u64,
    voters: BTreeSet<u64>,
    leader: Option<u64>,
    comparisons: Vec<Comparison>,
}

struct Comparison {
    node: u64,
    index: u64,
    equal: bool,
}

impl Round {
    async fn of(cluster: &Membership, survey: &Survey) -> Result<Self, UnsupportedVersion> {
        for hello in survey.peers.iter().filter_map(|peer| peer.hello.as_ref()) {
            let version = versions::from_wire(hello.machine_version);
            if version > MachineVersion::NEWEST {
                return Err(UnsupportedVersion(version));
            }
        }
        let compared = survey.peers.iter().map(|peer| compare(cluster, peer));
        Ok(Self {
            own: cluster.identity.node_id,
            comparisons: futures_util::future::join_all(compared)
                .await
                .into_iter()
                .flatten()
                .collect(),
            voters: survey.voters.clone(),
            leader: survey.leader,
        })
    }

    /// A difference from the leader, or from a majority of the voters.
    fn mismatch(&self) -> Option<Divergence> {
        let mut differing = self.comparisons.iter().filter(|other| !other.equal);
        let outvoted = self.is_majority(differing.clone().map(|other| other.node));
        let other = differing.find(|other| outvoted || Some(other.node) == self.leader)?;
        Some(Divergence {
            index: other.index,
            other: NodeId(other.node),
        })
    }

    /// Whether a majority of the voters has this node's state at `index` or later.
    fn majority_agrees(&self, index: u64) -> bool {
        let agreeing = self
            .comparisons
            .iter()
            .filter(|other| other.equal && other.index >= index);
        self.is_majority(agreeing.map(|other| other.node).chain([self.own]))
    }

    fn is_majority(&self, nodes: impl Iterator<Item = u64>) -> bool {
        nodes.filter(|node| self.voters.contains(node)).count() > self.voters.len() / 2
    }
}

/// None if the peer reported no hash, or this node has none for that index.
async fn compare(cluster: &Membership, peer: &Peer) -> Option<Comparison> {
    let hello = peer.hello.as_ref()?;
    let index = hello.state_index;
    let theirs = u128::from_le_bytes(hello.state_hash[..].try_into().ok()?);
    let waiting = cluster.raft.wait(Some(CATCH_UP_WITHIN));
    waiting
        .applied_index_at_least(Some(index), "compare state hashes")
        .await
        .ok()?;
    let own = cluster.state.hashes.lock().at(index)?;
    Some(Comparison {
        node: peer.id,
        index,
        equal: own == theirs,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As node 1 of the voters 1 to 3 sees it.
    fn round(leader: u64, comparisons: &[(u64, u64, bool)]) -> Round {
        let comparisons = comparisons
            .iter()
            .map(|&(node, index, equal)| Comparison { node, index, equal });
        Round {
            own: 1,
            voters: [1, 2, 3].into(),
            leader: Some(leader),
            comparisons: comparisons.collect(),
        }
    }

    #[test]
    fn only_the_leader_or_a_majority_of_voters_makes_a_mismatch() {
        let other = |round: Round| round.mismatch().map(|found| found.other.0);
        assert_eq!(other(round(2, &[(2, 9, false)])), Some(2));
        assert_eq!(other(round(2, &[(2, 9, true), (3, 9, false)])), None);
        assert_eq!(other(round(1, &[(2, 9, false), (3, 9, false)])), Some(2));
        assert_eq!(
            other(round(1, &[(2, 9, false), (4, 9, false)])),
            None,
            "4 is a learner"
        );
    }

    #[test]
    fn agreement_before_the_mismatch_does_not_refute_it() {
        assert!(round(2, &[(2, 9, false), (3, 9, true)]).majority_agrees(9));
        assert!(!round(2, &[(2, 9, false), (3, 8, true)]).majority_agrees(9));
        assert!(!round(2, &[]).majority_agrees(9));
    }
}
