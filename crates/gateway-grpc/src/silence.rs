//! Timeouts that measure the silence of a client's connection, so that they do not end a large transfer on a slow link.
//!
//! They count checks instead of time, so a pause of this node is not taken for the client's.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_node::socket::Control;
use tokio::time::{Instant, sleep};

use crate::REQUEST_BYTES_MAX;

/// A client that has sent nothing for this long is pinged.
pub(crate) const PING_AFTER: Duration = Duration::from_secs(10);
/// The longest wait behind a transfer. At 1 Mbit/s the largest message needs half of it.
pub(crate) const TRANSFER_MAX: Duration = Duration::from_secs(300);
/// A transfer has moved when this many bytes have. A socket takes smaller writes for long, also if the client is gone.
const STEP_BYTES: usize = 16 << 10;
/// The checks in one timeout.
const CHECKS: u32 = 5;

/// Waits for `work`. None once a connection's count of `bytes` has not moved for `limit`. Its other streams move the count too, so the
/// wait also ends after more bytes or time than the largest message needs.
pub(crate) async fn timeout<T>(
    limit: Duration,
    bytes: impl Fn() -> usize,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    if let Some(done) = work.as_mut().now_or_never() {
        return Some(done);
    }
    let (began, first) = (Instant::now(), bytes());
    let (mut last, mut silent_checks) = (first, 0);
    while silent_checks < CHECKS {
        if let Ok(done) = tokio::time::timeout(limit / CHECKS, &mut work).await {
            return Some(done);
        }
        silent_checks += 1;
        let now = bytes();
        if now - last >= STEP_BYTES && now - first <= REQUEST_BYTES_MAX && began.elapsed() < TRANSFER_MAX {
            (last, silent_checks) = (now, 0);
        }
    }
    None
}

/// Returns when the client has sent nothing and taken no transfer for twice [`PING_AFTER`]. HTTP/2's own timeout cannot
/// tell that, because its ping waits behind the data that was sent before.
pub(crate) async fn of_client(control: &Control) {
    let (mut last, mut silent_checks) = (control.info(), 0);
    while silent_checks < CHECKS {
        sleep(2 * PING_AFTER / CHECKS).await;
        silent_checks += 1;
        let now = control.info();
        if now.received_bytes != last.received_bytes || now.sent_bytes - last.sent_bytes >= STEP_BYTES {
            (last, silent_checks) = (now, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_outlasts_its_limit_only_while_bytes_move_and_not_for_ever() {
        let limit = Duration::from_secs(5);
        let waited = async |bytes_per_second: usize| {
            let began = Instant::now();
            let bytes = || usize::try_from(began.elapsed().as_secs()).unwrap() * bytes_per_second;
            assert_eq!(timeout(limit, bytes, pending::<()>()).await, None);
            began.elapsed()
        };
        assert_eq!(waited(100).await, limit);
        assert_eq!(waited(REQUEST_BYTES_MAX / 5).await, 2 * limit);
        assert!((TRANSFER_MAX..TRANSFER_MAX + limit).contains(&waited(STEP_BYTES).await));
    }
}
