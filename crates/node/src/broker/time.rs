//! Cluster time and wall time, as gateways need them.

use quorate_core::WallOffset;
use quorate_core::ids::Timestamp;

use super::Broker;

impl Broker {
    /// Cluster time: the running clock on a leader, and the last applied timestamp on other nodes.
    #[must_use]
    pub fn cluster_time(&self) -> Timestamp {
        self.root().time()
    }

    /// [`cluster_time`](Self::cluster_time) as wall time.
    #[must_use]
    pub fn wall_time(&self) -> Timestamp {
        self.groups().wall_time()
    }

    /// Converts the times of all Raft groups, which share the root's cluster time. Read it once for a response, so that the
    /// differences between the times in that are right. It takes no lock.
    #[must_use]
    pub fn wall_offset(&self) -> WallOffset {
        self.groups().wall_offset()
    }
}
