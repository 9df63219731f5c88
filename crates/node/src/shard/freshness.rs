//! Keeps the state against which this node checks access current.
//!
//! The leader authorizes every command. This node itself decides on logins, connections, pub/sub and local reads, so
//! before those it catches up with the leader, at most once a second. It refuses a caller only after it has caught up
//! for that refusal; if it cannot, it says that it is unavailable.

use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_core::StateMachine;
use quorate_core::ids::Timestamp;
use tokio::time::Instant;

use crate::common::error::BrokerError;
use crate::shard::Shard;

/// How long the state counts as current after catching up.
const CURRENT_FOR: Duration = Duration::from_secs(1);

/// How long a caller waits for this node to catch up, and how long a starting node expects to find a leader.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);

pub(crate) struct Freshness {
    started_at: Instant,
    /// The state includes everything that was committed before this time.
    current_at: Mutex<Option<Instant>>,
    /// Held while catching up, so that concurrent callers share one read index.
    turn: tokio::sync::Mutex<()>,
}

impl Default for Freshness {
    fn default() -> Self {
        Self {
            started_at: Instant::now(),
            current_at: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }
}

impl Shard {
    /// Catches up unless that was done within [`CURRENT_FOR`]. Without a leader, the local state stays as it is.
    pub(crate) async fn refresh(&self) {
        if !self.is_leading() {
            self.catch_up_within(CURRENT_FOR).await;
        }
    }

    /// Catches up before a refusal is checked again. Fails if this node cannot tell whether the refusal stands.
    pub(crate) async fn confirm_refusal(&self) -> Result<(), BrokerError> {
        match self.catch_up_if_possible().await {
            true => Ok(()),
            false => Err(BrokerError::NotCurrent),
        }
    }

    /// Catches up with everything committed so far. False if there is no leader, or it takes too long.
    pub(crate) async fn catch_up_if_possible(&self) -> bool {
        self.is_leading() || self.catch_up_within(Duration::ZERO).await
    }

    /// [`catch_up_if_possible`](Self::catch_up_if_possible), unless that was done since this time.
    pub(crate) async fn catch_up_since(&self, time: Instant) -> bool {
        let is_current = self.freshness.current_at.lock().is_some_and(|at| at >= time);
        is_current || self.catch_up_if_possible().await
    }

    /// Returns whether the state includes everything that was committed `age` before this call.
    #[inline(never)]
    fn catch_up_within(&self, age: Duration) -> BoxFuture<'_, bool> {
        let (freshness, asked_at) = (&self.freshness, Instant::now());
        let is_current = move || freshness.current_at.lock().is_some_and(|at| at + age > asked_at);
        let caught_up = async move {
            let _turn = freshness.turn.lock().await;
            if is_current() {
                return true;
            }
            let began_at = Instant::now();
            let is_done = self.catch_up().await.is_ok();
            if is_done {
                *freshness.current_at.lock() = Some(began_at);
            }
            is_done
        };
        Box::pin(async move {
            let from = if self.consensus.hears_leader() {
                asked_at
            } else {
                freshness.started_at
            };
            let until = from + CATCH_UP_WITHIN + self.consensus.recent_delay();
            // Discarded: false tells the caller that the state may be old.
            is_current()
                || (asked_at < until && tokio::time::timeout_at(until, caught_up).await.unwrap_or(false))
        })
    }

    /// On the root: cluster time on any node, also while nothing is written.
    pub(crate) fn running_time(&self, root: &StateMachine) -> Timestamp {
        let consensus = &self.consensus;
        let by_own_clock = || {
            root.wall_offset()
                .to_cluster(Timestamp(consensus.clock().wall_ms()))
        };
        root.now()
            .max(consensus.estimated_time().unwrap_or_else(by_own_clock))
    }
}
