//! Decides when a call or a stream leaves its node.
//!
//! A late response or an unanswered ping proves nothing, because both may wait behind a large message or for a busy node. So they
//! only start probes, while the call goes on. It leaves if the probes show that it would do better elsewhere.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::config::{ANSWER_MAX, BUSY_ANSWER_WITHIN};
use crate::pool::{Link, Pool};
use crate::traffic::transfer_time;

/// The pause between two checks. It starts at the minimum and doubles while they find no node that serves the call.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A node that has just resumed answers on all its connections within this time.
const RESUME_WITHIN: Duration = Duration::from_millis(200);

/// What a call needs of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    Leader,
    ReadyNode,
    RunningNode,
}

#[derive(Debug)]
pub(crate) struct Watchdog {
    pool: Pool,
    link: Link,
    needs: Needs,
    /// When the next response is late. None while none is expected.
    late_at: Mutex<Option<Instant>>,
}

impl Watchdog {
    pub(crate) fn new(pool: &Pool, link: &Link, needs: Needs) -> Self {
        Self {
            pool: pool.clone(),
            link: link.clone(),
            needs,
            late_at: Mutex::default(),
        }
    }

    /// A response is expected within this time, unless one is expected already.
    pub(crate) fn expect_within(&self, time: Duration) {
        self.late_at().get_or_insert_with(|| Instant::now() + time);
    }

    /// A response has arrived, or none is expected any more.
    pub(crate) fn expect_none(&self) {
        *self.late_at() = None;
    }

    /// Waits for a call until `deadline`. If that `is_extended`, the time for the bytes that move meanwhile is added. The error says
    /// why the call was given up.
    pub(crate) async fn guard<T>(
        &self,
        call: impl Future<Output = T>,
        deadline: Instant,
        is_extended: bool,
    ) -> Result<T, String> {
        let before = self.pool.transferred_bytes();
        let timeout = async {
            sleep_until(deadline).await;
            let extended = || deadline + transfer_time(self.pool.transferred_bytes() - before);
            while is_extended && Instant::now() < extended() {
                sleep_until(extended()).await;
            }
        };
        tokio::select! {
            biased;
            answer = call => Ok(answer),
            () = timeout => Err(format!("{} did not answer in time", self.link.address)),
            cause = self.fired() => Err(cause),
        }
    }

    /// Returns when the call should leave its node, with the cause.
    pub(crate) async fn fired(&self) -> String {
        let (config, began) = (self.pool.config(), Instant::now());
        let (mut pause, mut served_at) = (PAUSE_MIN, began);
        loop {
            let (now, late_at) = (Instant::now(), *self.late_at());
            let due = self.quiet_at(began).into_iter().chain(late_at).min();
            if due.is_none_or(|due| now < due) {
                // A response that is expected from now on is not late before this.
                let soonest = now + config.attempt_timeout().max(PAUSE_MIN);
                sleep_until(due.map_or(soonest, |due| due.min(soonest))).await;
                continue;
            }
            match Box::pin(self.check(began, served_at)).await {
                Err(cause) => return cause,
                Ok(true) => {
                    (pause, served_at) = (PAUSE_MIN, Instant::now());
                    sleep(PAUSE_MAX).await;
                }
                Ok(false) => {
                    sleep(pause).await;
                    pause = (2 * pause).min(PAUSE_MAX);
                }
            }
        }
    }

    /// Probes the cluster. Returns whether the node still serves the call, or why the call should leave it.
    async fn check(&self, began: Instant, served_at: Instant) -> Result<bool, String> {
        let (pool, address, asked_at) = (&self.pool, self.link.address.as_str(), Instant::now());
        let has_passed = |at: Option<Instant>| at.is_some_and(|at| at <= Instant::now());
        let is_quiet = || has_passed(self.quiet_at(began));
        // No transfer explains it.
        let is_silent = || has_passed(self.quiet_at(began.max(self.link.traffic.busy_until())));
        let unheard_for = |since: Instant| self.link.traffic.read_at().max(since).elapsed();
        if is_quiet() {
            pool.retire(&self.link);
        }
        let serves = match self.needs {
            Needs::Leader => match pool.rediscover().await {
                Ok(leader) if !pool.is_same_node(&leader, address) => {
                    return Err("another node leads".to_owned());
                }
                found => found.is_ok(),
            },
            Needs::ReadyNode | Needs::RunningNode => match pool.probe(address).await {
                Ok(status) if self.needs == Needs::ReadyNode && status.not_ready.is_some() => {
                    return Err(format!("{address} is not ready"));
                }
                status => status.is_ok(),
            },
        };
        let silent = || Err(format!("{address} has stopped answering"));
        let seems_down = || {
            (self.needs == Needs::ReadyNode && is_silent()) || unheard_for(served_at) >= BUSY_ANSWER_WITHIN
        };
        if !serves && self.needs != Needs::Leader && is_quiet() && seems_down() {
            // If the other nodes are late too, the client's own link is slow.
            drop(pool.rediscover().await);
            let answered = pool.answered_since(asked_at);
            if is_quiet() && !answered.is_empty() && !answered.iter().any(|it| pool.is_same_node(it, address))
            {
                return silent();
            }
        }
        if is_silent() {
            let answered = pool.answered_since(asked_at);
            if answered.iter().any(|it| pool.is_same_node(it, address)) || unheard_for(began) >= ANSWER_MAX {
                sleep(RESUME_WITHIN).await;
                if is_silent() {
                    return silent();
                }
            }
        }
        Ok(serves)
    }

    /// When a ping is overdue, unless a byte arrives. None if the application has configured keepalive, which then closes the connection.
    fn quiet_at(&self, since: Instant) -> Option<Instant> {
        Some(self.link.traffic.read_at().max(since) + self.pool.config().quiet_after()?)
    }

    fn late_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.late_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
