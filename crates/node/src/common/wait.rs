//! Waits whose caller goes on in the same way whether or not they end in time.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// The output of a future that only signals that something has happened. Any other result must be handled.
pub trait Signal {}

impl Signal for () {}

impl<T> Signal for Result<T, watch::error::RecvError> {}

/// Waits for a signal, for at most this long.
pub fn at_most(duration: Duration, signal: impl Future<Output: Signal>) -> impl Future<Output = ()> {
    timeout(duration, signal).map(drop)
}

/// Waits for a signal, until this time at the latest.
pub fn until(deadline: Instant, signal: impl Future<Output: Signal>) -> impl Future<Output = ()> {
    timeout_at(deadline, signal).map(drop)
}
