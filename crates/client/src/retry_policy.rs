//! The retry policy: redirects, backoff and stall detection.

use std::time::Duration;

use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::config::Config;
use crate::failure::RetryHint;
use crate::pool::Pool;
use crate::route::Route;

/// Maximum consecutive redirects followed without delay. More suggest a redirect loop, so the next attempt
/// backs off and probes all nodes.
const REDIRECTS_MAX: u32 = 3;

/// Backoff and redirect state across attempts.
#[derive(Debug)]
pub(crate) struct RetryPolicy {
    backoff: Backoff,
    redirects: u32,
}

impl RetryPolicy {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            backoff: Backoff::new(config),
            redirects: 0,
        }
    }

    /// Handles a failed attempt at `address`: switches to another node if needed, and returns the delay
    /// before the next attempt.
    pub(crate) fn turn(&mut self, pool: &Pool, address: &str, hint: &RetryHint) -> Duration {
        if hint.moved {
            pool.lost(address);
        }
        if let Some(leader) = &hint.leader
            && leader != address
            && self.redirects < REDIRECTS_MAX
        {
            self.redirects += 1;
            pool.follow(leader);
            return Duration::ZERO;
        }
        self.redirects = 0;
        self.backoff.pause().max(hint.after)
    }

    /// Returns the delay before the next attempt when no leader was found.
    pub(crate) fn pause(&mut self) -> Duration {
        self.backoff.pause()
    }

    /// Resets the state after a success.
    pub(crate) fn reset(&mut self) {
        self.backoff.reset();
        self.redirects = 0;
    }
}

/// Detects a stream that has requests in flight but receives no responses.
#[derive(Debug)]
pub(crate) struct Stall {
    heard: Instant,
    patience: Duration,
}

impl Stall {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            heard: Instant::now(),
            patience: config.attempt_timeout,
        }
    }

    /// Restarts the timer, because a response arrived or none is expected.
    pub(crate) fn heard(&mut self) {
        self.heard = Instant::now();
    }

    /// Returns whether the stream to `address` has stalled and another node should serve it. Otherwise that node is only
    /// slow, and the stall timeout doubles.
    pub(crate) async fn is_elsewhere(&mut self, pool: &Pool, route: &Route, address: &str) -> bool {
        if self.heard.elapsed() < self.patience {
            return false;
        }
        let elsewhere = match route.is_directed() {
            // A busy node may miss the probe's timeout, and resending would add to its load. Keepalives detect a dead one.
            true => pool
                .status(address)
                .await
                .is_ok_and(|status| status.not_ready.is_some()),
            false => pool.rediscover().await.is_ok_and(|leader| leader != address),
        };
        self.patience *= 2;
        self.heard();
        elsewhere
    }
}
