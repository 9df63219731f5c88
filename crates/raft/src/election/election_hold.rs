//! Gives an election the time that the disks need.
//!
//! openraft's core neither sends nor answers anything while it writes a vote or truncates the log, and an election has
//! four such writes in a row: the candidate's vote, a voter's, and the winner's vote on each of them. Its timeouts are
//! fixed, so on slow disks the next election would begin before one has ended.
//!
//! Every election begins with a pre-vote. A node neither asks for one nor grants one during such a write, nor for a
//! multiple of the write's duration afterwards. On a fast disk that is a few milliseconds. Safety does not depend on it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The hold lasts this many times as long as the write: enough for the writes of the others that follow it.
const WRITES_HELD: u32 = 4;
/// The longest hold, so that a single stalled flush does not delay a later failover for minutes. It is also the
/// timeout of a vote request and of a heartbeat.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(10);

/// Whether this node stays out of new elections. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ElectionHold(Arc<Mutex<State>>);

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Open,
    Writing,
    Until(Instant),
}

impl State {
    fn after(write: Duration) -> Self {
        Self::Until(Instant::now() + (write * WRITES_HELD).min(HOLD_MAX))
    }
}

impl ElectionHold {
    /// Runs a write for which openraft's core waits.
    pub(crate) async fn during<T>(&self, write: impl Future<Output = T>) -> T {
        let began = Instant::now();
        *self.0.lock() = State::Writing;
        let result = write.await;
        *self.0.lock() = State::after(began.elapsed());
        result
    }

    /// Another node is about to stand for election, and its write will take about this long.
    pub(crate) fn expect_election(&self, write: Duration) {
        if !self.is_held() {
            *self.0.lock() = State::after(write);
        }
    }

    /// Makes or answers a pre-vote request. None if the hold is in force before the call or after it: the core
    /// answers a request that has waited for a write before it answers the vote that it has just written.
    pub(crate) async fn unless_held<T>(&self, pre_vote: impl Future<Output = T>) -> Option<T> {
        if self.is_held() {
            return None;
        }
        let result = pre_vote.await;
        (!self.is_held()).then_some(result)
    }

    /// Whether openraft's core waits for a write.
    pub(crate) fn is_writing(&self) -> bool {
        matches!(*self.0.lock(), State::Writing)
    }

    fn is_held(&self) -> bool {
        match *self.0.lock() {
            State::Open => false,
            State::Writing => true,
            State::Until(end) => Instant::now() < end,
        }
    }
}

/// Why a pre-vote was not made or answered.
pub(crate) const HELD: &str = "this node stays out of elections for now";
