//! Names the stream that an offset belongs to, for a client that knows nothing else about its cluster.

use std::fmt;
use std::str::FromStr;

use quorate_core::StateMachine;
use quorate_core::ids::QueueId;
use quorate_core::recovery::RECOVERED_INDEX_MIN;

use crate::groups::RaftGroups;

/// A stream in a cluster. Two clusters that are set up alike give their streams the same ids. Clients store its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamTag {
    stream: QueueId,
    /// The start of the cluster's id.
    cluster: u32,
}

impl StreamTag {
    pub(super) fn of(groups: &RaftGroups, stream: QueueId) -> Self {
        let [a, b, c, d, ..] = groups.root().consensus.cluster_id().map_or([0; 16], |id| id.0);
        Self {
            stream,
            cluster: u32::from_be_bytes([a, b, c, d]),
        }
    }

    /// Whether the offsets of `earlier` hold in this stream. A restore gives a cluster another id, and reuses no offset.
    pub(super) fn continues(self, groups: &RaftGroups, earlier: Self) -> bool {
        let is_recovered = || groups.look_at_root(StateMachine::index) >= RECOVERED_INDEX_MIN;
        self.stream == earlier.stream && (self.cluster == earlier.cluster || is_recovered())
    }
}

impl fmt::Display for StreamTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:08x}", self.stream.0, self.cluster)
    }
}

impl FromStr for StreamTag {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (stream, cluster) = text.split_once('.').unwrap_or((text, ""));
        Ok(Self {
            stream: QueueId(stream.parse()?),
            cluster: u32::from_str_radix(cluster, 16)?,
        })
    }
}
