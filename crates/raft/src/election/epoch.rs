//! Value types that identify a leadership and its leader.

use std::fmt;

use openraft::vote::RaftLeaderId as _;
use quorate_core::ids::NodeId;

use crate::types::LeaderId;

/// One leadership of one node.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Epoch {
    term: u64,
    node: u64,
}

impl Epoch {
    /// The leadership of a node in a term.
    #[must_use]
    pub fn of(term: u64, node: NodeId) -> Self {
        Self { term, node: node.0 }
    }

    pub(crate) fn leader_id(self) -> LeaderId {
        LeaderId::new(self.term, self.node)
    }
}

impl From<LeaderId> for Epoch {
    fn from(id: LeaderId) -> Self {
        Self {
            term: id.term,
            node: id.node_id,
        }
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Epoch({}, {})", self.term, self.node)
    }
}

/// Where to find a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderInfo {
    /// Its id.
    pub node_id: NodeId,
    /// Its address for clients.
    pub client_address: String,
    /// Its address for other nodes.
    pub peer_address: String,
}
