//! Compares the logs of a group's members, to choose the one from which a recovery continues.

use serde::{Deserialize, Serialize};

use crate::status::Status;

/// The last entry of a log. The default is that of an empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The cluster id of its group, which every recovery replaces.
    pub cluster: Option<[u8; 16]>,
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

impl LogEnd {
    /// A sort key that is greatest for the latest of `all`.
    ///
    /// Under one cluster id, Raft's rule applies: the term decides first, because a deposed leader can have the longest
    /// log. Terms of different cluster ids are unrelated. Between those the index decides, which a recovery raises.
    #[must_use]
    pub fn rank_among(self, all: &[Self]) -> impl Ord + use<> {
        let related = all.iter().filter(|other| other.cluster == self.cluster);
        (related.map(|other| other.index).max(), self.term, self.index)
    }
}

impl Status {
    /// The last entry of this node's log.
    #[must_use]
    pub fn log_end(&self) -> LogEnd {
        LogEnd {
            cluster: self.cluster_id.map(|id| id.0),
            term: self.last_log_term,
            index: self.last_log_index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each log is a cluster id, a term and an index.
    fn latest<const N: usize>(logs: [(u8, u64, u64); N]) -> Option<usize> {
        let all = logs.map(|(cluster, term, index)| LogEnd {
            cluster: Some([cluster; 16]),
            term,
            index,
        });
        (0..N).max_by_key(|at| all[*at].rank_among(&all))
    }

    #[test]
    fn a_later_term_outranks_the_longer_log_of_a_deposed_leader() {
        assert_eq!(latest([(1, 3, 12), (1, 3, 11), (1, 2, 90)]), Some(0));
    }

    #[test]
    fn a_recovered_log_outranks_a_higher_term_from_before_the_recovery() {
        assert_eq!(latest([(1, 4, 5_001), (1, 3, 5_009), (2, 9, 90)]), Some(0));
    }
}
