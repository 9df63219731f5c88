//! Keeps a long apply, or other work that blocks the runtime, from causing an election.
//!
//! Apply runs on the runtime that sends and handles heartbeats, and some commands are slow, such as purging
//! millions of messages or resuming a queue with thousands of consumers. A watchdog thread outside the
//! runtime steps in when one entry takes longer than half a heartbeat interval. On a leader it sends the
//! heartbeats. On a follower it suspends elections until the node has had time to read the heartbeats that
//! arrived meanwhile.
//!
//! It also sends the heartbeats while a leader's runtime is blocked by anything else, such as decoding a large request. Another
//! node would not be blocked by that, so it does this only for [`SILENCE_MAX`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use quorate_proto::internal as wire;

use crate::config::Config;
use crate::election::contact::SILENCE_MAX;
use crate::machine::state_machine::members;
use crate::members::identity::Identity;
use crate::network::convert;
use crate::network::pool::{ChannelKind, Pool};
use crate::types::Raft;

/// A leader that applies one entry for longer than this is considered hung, and may be replaced.
const APPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// What the runtime shows the watchdog.
#[derive(Clone, Default)]
pub(crate) struct Applying {
    /// Of the entry that is being applied; 0 between entries.
    index: Arc<AtomicU64>,
    /// On a leader it grows four times per lease.
    beats: Arc<AtomicU64>,
}

impl Applying {
    pub(crate) fn set(&self, index: u64) {
        self.index.store(index, Ordering::Relaxed);
    }

    pub(crate) fn beat(&self) {
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    fn index(&self) -> u64 {
        self.index.load(Ordering::Relaxed)
    }

    fn beats(&self) -> u64 {
        self.beats.load(Ordering::Relaxed)
    }
}

pub(crate) struct Watchdog {
    pub(crate) applying: Applying,
    pub(crate) raft: Raft,
    /// Weak, so that the thread does not keep the data directory locked.
    pub(crate) identity: Weak<Identity>,
    /// The node's own, for the addresses that it has learned.
    pub(crate) pool: Pool,
    pub(crate) config: Config,
}

impl Watchdog {
    /// Runs the thread until this future is dropped.
    pub(crate) async fn run(self) {
        let (_running, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new().name("apply-watchdog".to_owned());
        if let Err(error) = thread.spawn(move || self.watch(&stopped)) {
            tracing::warn!(%error, "start the thread that sends heartbeats during a long apply");
        }
        std::future::pending::<()>().await;
    }

    fn watch(&self, stopped: &mpsc::Receiver<()>) {
        let (mut seen, mut beats, mut missed) = (0, 0, 0_u32);
        // A leader's runtime is blocked if it has not beaten for about half a lease.
        let blocked_checks =
            (self.config.election_timeout_max.as_millis() / self.config.heartbeat.as_millis().max(1)).max(3);
        let mut campaign_from: Option<Instant> = None;
        while stopped.recv_timeout(self.config.heartbeat / 2) == Err(RecvTimeoutError::Timeout) {
            let index = self.applying.index();
            if index != 0 && index == seen {
                self.raft.runtime_config().elect(false);
                let took = self.stand_in(APPLY_TIME_MAX, || self.applying.index() == index);
                if took > self.config.election_timeout_max {
                    tracing::warn!(index, ?took, "applying one entry took long; clients had to wait");
                }
                campaign_from = Some(Instant::now() + self.config.election_timeout_max);
            } else if campaign_from.take_if(|from| *from <= Instant::now()).is_some() {
                self.raft.runtime_config().elect(true);
            }
            seen = index;
            let is_blocked = std::mem::replace(&mut beats, self.applying.beats()) == beats
                && self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
            missed = if is_blocked { missed.saturating_add(1) } else { 0 };
            if u128::from(missed) == blocked_checks {
                let began = Instant::now();
                self.stand_in(SILENCE_MAX, || {
                    self.applying.beats() == beats && began.elapsed() < SILENCE_MAX
                });
            }
        }
    }

    /// Sends a leader's heartbeats for at most `limit`. Returns when the runtime is no longer blocked, and how long that took.
    fn stand_in(&self, limit: Duration, is_blocked: impl Fn() -> bool) -> Duration {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
            return Duration::ZERO;
        };
        let began = Instant::now();
        runtime.block_on(async {
            // The node's own connections belong to the runtime that is held up.
            let pool = Pool::new(&self.config);
            let mut interval = tokio::time::interval(self.config.heartbeat);
            while is_blocked() {
                if began.elapsed() < limit {
                    self.send_heartbeats(&pool).await;
                }
                interval.tick().await;
            }
        });
        began.elapsed()
    }

    /// Such a heartbeat names no entry, and its answer is ignored: it renews the follower's timer, and explains why its probes fail.
    async fn send_heartbeats(&self, pool: &Pool) {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let Some(identity) = self
            .identity
            .upgrade()
            .filter(|_| metrics.state == ServerState::Leader)
        else {
            return;
        };
        let mut followers = members(&metrics.membership_config);
        followers.remove(&identity.node_id);
        let calls = followers.iter().filter_map(|(id, member)| {
            let address = self
                .pool
                .address(*id)
                .unwrap_or_else(|| member.peer_address.clone());
            let mut client = pool.client(Some(*id), &address, ChannelKind::Heartbeat)?;
            let request = wire::AppendRequest {
                envelope: Some(identity.envelope(*id)),
                vote: Some(convert::vote(&metrics.vote)),
                applying: self.applying.index() != 0,
                ..wire::AppendRequest::default()
            };
            Some(tokio::time::timeout(self.config.heartbeat, async move {
                client.heartbeat(request).await
            }))
        });
        join_all(calls).await;
    }
}
