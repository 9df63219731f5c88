//! Extends a timeout by the time that its bytes need between nodes.
//!
//! A node that forwards a request cannot see the leader replicate it. A connection between nodes fails by itself when it is silent.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A transfer is given up when this many checks in a row find no leader. A lease may lapse for a moment.
const LEADERLESS_CHECKS_MAX: u32 = 3;

/// The time allowed for this many bytes: at 1 Mbit/s they reach the leader, and from there three other nodes.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(32 * bytes as u64)
}

/// The [`transfer_time`] of contents.
pub(crate) fn time_for(contents: &[Bytes]) -> Duration {
    transfer_time(contents.iter().map(Bytes::len).sum())
}

/// Waits for `work` until `deadline`, and for up to `extension` more while its Raft group `has_leader`.
pub(crate) async fn within<T>(
    deadline: Instant,
    extension: Duration,
    has_leader: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> Option<T> {
    let (mut work, mut until, mut leaderless_checks) = (pin!(work), deadline, 0);
    loop {
        if let Ok(done) = timeout_at(until, &mut work).await {
            return Some(done);
        }
        leaderless_checks = if has_leader() { 0 } else { leaderless_checks + 1 };
        if until >= deadline + extension || leaderless_checks == LEADERLESS_CHECKS_MAX {
            return None;
        }
        until = (Instant::now() + CHECK_EVERY).min(deadline + extension);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_large_request_gets_its_time_while_its_group_has_a_leader() {
        let seconds = Duration::from_secs;
        let waited = async |bytes, has_leader| {
            let (began, never) = (Instant::now(), std::future::pending::<()>());
            let answer = within(began + seconds(10), transfer_time(bytes), || has_leader, never).await;
            assert_eq!(answer, None);
            began.elapsed()
        };
        assert_eq!(waited(0, true).await, seconds(10));
        assert_eq!(waited(1_000_000, true).await, seconds(42));
        assert_eq!(waited(1_000_000, false).await, seconds(12));
    }
}
