//! The retry policy: redirects and backoff.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::config::Config;
use crate::failure::RetryHint;
use crate::pool::Pool;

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
