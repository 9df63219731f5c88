//! Asks every other member which machine versions it supports and which state it has.
//!
//! The question is `Hello`, which nodes of every release answer. Fields that a node does not know are zero.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use quorate_proto::internal as wire;

use crate::bootstrap;
use crate::membership::Membership;
use crate::state_machine::members;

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
    /// Its name and id, for messages.
    pub(crate) label: String,
    /// None if it did not answer, or another node did at its address.
    pub(crate) hello: Option<wire::HelloResponse>,
}

impl Membership {
    pub(crate) async fn survey(&self) -> Survey {
        let (membership, leader) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.membership_config.clone(), metrics.current_leader)
        };
        let mut others = members(&membership);
        others.remove(&self.identity.node_id);
        let asked = others.into_iter().map(|(id, member)| async move {
            let address = &member.peer_address;
            let hello = bootstrap::hello(&self.pool, &self.identity, Some(id), address, ANSWER_WITHIN).await;
            let is_that_node =
                |hello: &wire::HelloResponse| hello.node.as_ref().is_some_and(|node| node.node_id == id);
            Peer {
                id,
                label: format!("{} ({id})", member.name),
                hello: hello.ok().filter(is_that_node),
            }
        });
        Survey {
            voters: membership.voter_ids().collect(),
            leader,
            peers: join_all(asked).await,
        }
    }
}
