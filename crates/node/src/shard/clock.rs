//! Cluster time, which a leader puts on entries, and its offset to wall time (ADR 0003).
//!
//! Within one leadership, a timestamp is a base plus the time elapsed on the node's monotonic clock, so wall-clock jumps
//! have no effect. The base [continues](quorate_raft::Consensus::sample_time) the time of the previous leader. Wall time is
//! cluster time plus an offset, which the leader keeps in step with the clocks of a majority.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::WallOffset;
use quorate_core::command::Command;
use quorate_core::ids::Timestamp;
use quorate_raft::{Clock, Consensus, RunningTime};

use crate::shard::Shard;

const CHECK_EVERY: Duration = Duration::from_millis(500);
const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
/// Wall time may differ from the quorum's clocks by this much. A smaller difference may be the error of a sample.
const OFFSET_ERROR_MAX_MS: u64 = 1_000;

/// The clock of this node's leadership; stopped while it does not lead.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    own: Clock,
    running: Mutex<Option<RunningTime>>,
}

impl ClusterClock {
    /// A stopped clock that runs at the speed of `own` once started.
    pub(crate) fn new(own: Clock) -> Self {
        Self {
            own,
            running: Mutex::default(),
        }
    }

    /// Starts at a base.
    pub(crate) fn start(&self, base: Timestamp) {
        *self.running.lock() = Some(RunningTime::start(base, &self.own));
    }

    /// The leadership is over.
    pub(crate) fn stop(&self) {
        *self.running.lock() = None;
    }

    /// None while this node does not lead.
    pub(crate) fn now(&self) -> Option<Timestamp> {
        self.running.lock().map(|time| time.now(&self.own))
    }
}

/// While this node leads a Raft group, replicates the offset to the wall clock on which a majority of the root's voters
/// agrees. A shard's own voters do not decide, because a new shard has only one.
pub(crate) async fn follow_wall_clock(shard: Arc<Shard>, root: Consensus) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let consensus = &shard.consensus;
        let agreed = root.quorum_clock().filter(|quorum| quorum.is_agreed);
        let (Some(now), Some(quorum)) = (shard.clock.now(), agreed) else {
            continue;
        };
        let offset = WallOffset::between(now, quorum.time.now(consensus.clock()));
        let before = consensus.with_state(quorate_core::StateMachine::wall_offset);
        if !consensus.with_state(quorate_core::StateMachine::is_wall_offset_fixed)
            && offset.0.abs_diff(before.0) > OFFSET_ERROR_MAX_MS
            && shard
                .propose_own_as_leader(Command::SetWallOffset(offset), PROPOSE_WITHIN)
                .await
        {
            tracing::info!(
                step_ms = offset.0 - before.0,
                "wall time follows the clocks of a majority"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn goes_as_fast_as_the_nodes_own_clock_whatever_the_wall_clock_shows() {
        let own = Clock::starting_at(5_000_000);
        let clock = ClusterClock::new(own.clone());
        clock.start(Timestamp(1_000));
        own.set_rate(1.5);
        own.set_offset_ms(-4_000_000);
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        assert_eq!(clock.now(), Some(Timestamp(4_000)));
    }

    #[test]
    fn runs_from_its_base_and_stops() {
        let clock = ClusterClock::default();
        assert_eq!(clock.now(), None);
        clock.start(Timestamp(1_000));
        let first = clock.now().unwrap();
        assert!(first >= Timestamp(1_000));
        assert!(clock.now().unwrap() >= first);
        clock.stop();
        assert_eq!(clock.now(), None);
    }
}
