//! Paces replication to a follower that is far behind.
//!
//! Reading and sending old entries at full speed would take capacity from the leader's clients. So while the
//! other nodes commit without the follower, its lag shrinks by about [`GAIN_BYTES_PER_SECOND`]. A cap on the
//! send rate, like Kafka's replication throttle (KIP-73), would never let it catch up under a load above the
//! cap; a cap on the rate of catching up always does.
//!
//! While nothing is committed there are no pauses: either the cluster is idle, or the quorum needs this
//! follower.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use quorate_storage::Log;
use tokio::time::{Instant, sleep};

use crate::types::TypeConfig;

type Request = AppendEntriesRequest<TypeConfig>;

const GAIN_BYTES_PER_SECOND: u64 = 16 << 20;
/// A follower that lags the commit index by fewer bytes is not paced.
const LAG_BYTES_MIN: u64 = 4 << 20;
/// A commit index that has not moved for this long is idle. Also the longest pause.
const QUIET: Duration = Duration::from_millis(100);

/// The same requests, with pauses between them while they are far behind what is committed.
pub(super) fn paced(
    requests: impl Stream<Item = Request> + Send,
    log: Log,
) -> impl Stream<Item = Request> + Send {
    let mut pace = Pace::default();
    requests.then(move |request| {
        let committed = request.leader_commit.map_or(0, |id| id.index);
        let lag_bytes = match request.entries.last().map(|entry| entry.log_id.index) {
            Some(sent) if sent < committed => log
                .log_bytes(sent + 1)
                .saturating_sub(log.log_bytes(committed + 1)),
            _ => 0,
        };
        let pause = pace.pause(committed, lag_bytes, Instant::now());
        async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            request
        }
    })
}

/// The pacing state of one follower since it fell far behind.
#[derive(Default)]
struct Pace {
    /// The commit index of the last request, and the least lag so far in bytes.
    seen: Option<(u64, u64)>,
    /// When the commit index was last seen to move.
    moved_at: Option<Instant>,
}

impl Pace {
    /// The pause before a request that leaves the follower `lag_bytes` behind the commit index `committed`.
    fn pause(&mut self, committed: u64, lag_bytes: u64, now: Instant) -> Duration {
        if lag_bytes < LAG_BYTES_MIN {
            *self = Self::default();
            return Duration::ZERO;
        }
        let (committed_before, least) = self.seen.unwrap_or((committed, lag_bytes));
        self.seen = Some((committed, least.min(lag_bytes)));
        if committed > committed_before {
            self.moved_at = Some(now);
        }
        if self.moved_at.is_none_or(|at| now - at >= QUIET) {
            return Duration::ZERO;
        }
        let gained = least.saturating_sub(lag_bytes);
        Duration::from_secs_f64(gained as f64 / GAIN_BYTES_PER_SECOND as f64).min(QUIET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Total seconds of pauses until a follower that lags by `mib` MiB has caught up. Sending a MiB takes a
    /// millisecond, and `committed` maps elapsed milliseconds to the bytes that the others have added.
    fn pauses(mib: u64, committed: impl Fn(u64) -> u64) -> f64 {
        let (mut pace, began) = (Pace::default(), Instant::now());
        let mut paused = Duration::ZERO;
        for sent in 1..100_000 {
            let elapsed = paused + Duration::from_millis(sent);
            let end = mib * MIB + committed(elapsed.as_millis() as u64);
            let Some(lag) = end.checked_sub(sent * MIB) else {
                return paused.as_secs_f64();
            };
            paused += pace.pause(end, lag, began + elapsed);
        }
        panic!("it never catches up");
    }

    #[test]
    fn a_follower_gains_at_one_pace_however_fast_the_log_grows() {
        for bytes_per_ms in [1, 5_000, 100_000, 800_000] {
            let paused = pauses(165, |ms| ms * bytes_per_ms);
            assert!((9.5..10.5).contains(&paused), "{paused} s at {bytes_per_ms}");
        }
    }

    #[test]
    fn a_quorum_that_comes_to_need_the_follower_does_not_wait_for_its_pace() {
        let paused = pauses(500, |ms| ms.min(1_000) * 5_000);
        assert!((0.9..1.3).contains(&paused), "{paused} s");
    }

    #[test]
    fn nothing_waits_in_an_idle_cluster_or_for_a_follower_that_is_near() {
        assert!(pauses(500, |_| 0) <= 0.0);
        assert!(pauses(4, |ms| ms * 5_000) <= 0.0);
    }
}
