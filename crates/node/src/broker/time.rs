//! Cluster time and wall time, as gateways need them.

use quorate_core::ids::Timestamp;
use quorate_core::{Broker as State, WallOffset};

use super::Broker;

impl Broker {
    /// Cluster time: the running clock on a leader, and the last applied timestamp on other nodes.
    #[must_use]
    pub fn cluster_time(&self) -> Timestamp {
        self.shard().time()
    }

    /// [`cluster_time`](Self::cluster_time) as wall time.
    #[must_use]
    pub fn wall_time(&self) -> Timestamp {
        self.wall_offset().to_wall(self.cluster_time())
    }

    /// Converts the times of all Raft groups, which share the root's cluster time. Read it once for a response, so that the
    /// differences between the times in that are right. It takes no lock.
    #[must_use]
    pub fn wall_offset(&self) -> WallOffset {
        self.root().observers.wall_offset()
    }

    /// Cluster time on any node, also while nothing is written.
    pub(crate) fn running_time(&self, root: &State) -> Timestamp {
        let consensus = &self.root().consensus;
        let by_own_clock = || {
            root.wall_offset()
                .to_cluster(Timestamp(consensus.clock().wall_ms()))
        };
        root.now()
            .max(consensus.estimated_time().unwrap_or_else(by_own_clock))
    }
}
