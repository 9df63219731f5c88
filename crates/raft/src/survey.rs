//! Asks every other member for its addresses, machine versions, state hash and alarm.
//!
//! The request is `Hello`, which every release supports. Fields that a node's release does not have are zero.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use quorate_proto::internal as wire;

use crate::bootstrap;
use crate::membership::Membership;
use crate::state_machine::members;
use crate::types::Member;

const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The answers of one round.
pub(crate) struct Survey {
    /// This node included, if it is one.
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) leader: Option<u64>,
    /// All other voters and learners.
    pub(crate) peers: Vec<Peer>,
}

pub(crate) struct Peer {
    pub(crate) id: u64,
    /// As the membership has it.
    pub(crate) member: Member,
    /// None if it did not answer, or another node did at its address.
    pub(crate) hello: Option<wire::HelloResponse>,
}

impl Peer {
    /// Its name and id, for messages.
    pub(crate) fn label(&self) -> String {
        format!("{} ({})", self.member.name, self.id)
    }
}

impl Membership {
    /// The `Hello` response at an address, if it comes from node `id` and not from another cluster. With
    /// `dial_as`, that node's address overrides apply.
    pub(crate) async fn ask(
        &self,
        id: u64,
        dial_as: Option<u64>,
        address: &str,
    ) -> Option<wire::HelloResponse> {
        let hello = bootstrap::hello(&self.pool, &self.identity, dial_as, address, ANSWER_WITHIN).await;
        hello.ok().filter(|hello| {
            let is_that_node = hello.node.as_ref().is_some_and(|node| node.node_id == id);
            is_that_node && (hello.cluster_id.is_empty() || self.identity.is_own_cluster(&hello.cluster_id))
        })
    }

    pub(crate) async fn survey(&self) -> Survey {
        let (membership, leader) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.membership_config.clone(), metrics.current_leader)
        };
        let mut others = members(&membership);
        others.remove(&self.identity.node_id);
        let asked = others.into_iter().map(|(id, member)| async move {
            let hello = self.ask(id, Some(id), &member.peer_address).await;
            Peer { id, member, hello }
        });
        Survey {
            voters: membership.voter_ids().collect(),
            leader,
            peers: join_all(asked).await,
        }
    }
}
