//! The background tasks of a Raft group.

use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use quorate_core::ids::ShardId;
use quorate_mutants::mutant;
use tokio::sync::watch;
use tracing::Instrument as _;

use super::Inner;
use crate::election::election_hold::ElectionHold;
use crate::election::failover;
use crate::election::leadership::{self, Leadership};
use crate::error::Failure;
use crate::health;
use crate::machine::divergence::Divergence;
use crate::machine::long_apply::Watchdog;
use crate::members::bootstrap::{Bootstrap, SeenPeers};
use crate::members::monitor::{self, Findings};
use crate::members::second_cluster::{SecondCluster, call_silent_members};
use crate::members::transition::begin_in_older_cluster;
use crate::network::pool::Pool;
use crate::snapshot::compaction;

/// What the tasks share with the handle and with the peer service.
pub(super) struct Tasks {
    pub(super) seen: Arc<Mutex<SeenPeers>>,
    pub(super) election_hold: ElectionHold,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) divergence: watch::Sender<Option<Divergence>>,
    pub(super) findings: watch::Sender<Findings>,
}

impl Tasks {
    pub(super) fn new(election_hold: ElectionHold) -> Self {
        Self {
            seen: Arc::default(),
            election_hold,
            leadership: watch::Sender::default(),
            divergence: watch::Sender::default(),
            findings: watch::Sender::default(),
        }
    }

    /// Starts all of them. They run until the group stops.
    pub(super) async fn spawn(self, inner: &Arc<Inner>) {
        let seen = Arc::clone(&self.seen);
        self.spawn_in_every_group(inner);
        if inner.config.shard == ShardId::ROOT {
            spawn_in_root(inner, seen).await;
        }
        if inner.store.log.blocks() {
            let watchdog = Watchdog {
                applying: inner.shared.applying.clone(),
                raft: inner.raft.clone(),
                identity: Arc::downgrade(&inner.identity),
                pool: inner.pool.clone(),
                config: inner.config.clone(),
            };
            inner.spawn(watchdog.run());
        }
        let failing = Arc::downgrade(inner);
        inner.store.log.on_failure(move |error| {
            if let Some(inner) = failing.upgrade() {
                inner.fail(Failure::Storage(error.to_string()));
            }
        });
    }

    fn spawn_in_every_group(self, inner: &Arc<Inner>) {
        let Inner {
            config,
            raft,
            shared,
            membership,
            ..
        } = &**inner;
        let contact = &membership.contact;
        inner.spawn(leadership::run(
            raft.clone(),
            Arc::clone(shared),
            Arc::clone(contact),
            inner.groups.links.clone(),
            self.leadership,
            Arc::clone(&inner.leader_changes),
        ));
        inner.spawn(failover::run(
            raft.clone(),
            Arc::clone(contact),
            inner.pool.clone(),
            config.clone(),
        ));
        inner.spawn(compaction::run(membership.clone(), config.clone()));
        inner.spawn(compaction::measure(Arc::clone(shared), Arc::clone(&inner.disk)));
        let monitor = monitor::run(
            membership.clone(),
            config.peers.clone(),
            SecondCluster::new(self.seen),
            self.findings,
            self.divergence,
        );
        inner.spawn(fail_with(Arc::downgrade(inner), async { Some(monitor.await) }));
        let mut forked = shared.forked.subscribe();
        inner.spawn(fail_with(Arc::downgrade(inner), async move {
            forked.wait_for(Option::is_some).await.ok()?.clone()
        }));
        inner.spawn(membership.clone().finish_changes());
        inner.spawn(watch_failures(Arc::downgrade(inner)));
        inner.spawn(watch_removal(Arc::downgrade(inner)));
        let check = health::Check::new(membership.clone(), inner.progress.clone(), self.election_hold);
        let findings = inner.findings.clone();
        inner.spawn(check.run(move || findings.borrow().behind.is_some()));
    }
}

/// The tasks that concern the whole node.
async fn spawn_in_root(inner: &Inner, seen: Arc<Mutex<SeenPeers>>) {
    let Inner {
        config, membership, ..
    } = inner;
    let lenient = Pool::lenient(config);
    if let Some(transition) = config.transport.transition().cloned() {
        let listed = config.peers.clone();
        inner.spawn(begin_in_older_cluster(
            membership.clone(),
            listed,
            lenient.clone(),
            transition,
        ));
    }
    if let Some(lenient) = lenient.clone() {
        inner.spawn(call_silent_members(
            membership.clone(),
            lenient,
            inner.findings.clone(),
        ));
    }
    let bootstrap = Bootstrap {
        identity: Arc::clone(&inner.identity),
        raft: inner.raft.clone(),
        pool: inner.pool.clone(),
        seen,
        state: Arc::clone(&inner.shared),
        config: config.clone(),
    };
    inner.spawn(bootstrap.run());
    // Only one heartbeat is in flight, so a lease lasts two round trips.
    inner.spawn(health::probes::run(
        membership.clone(),
        config.election_timeout_max / 2,
    ));
    inner.spawn(membership.clone().tell_superseded(lenient));
    membership.ask_standbys().await;
    let superseded = inner.shared.forked.borrow().clone();
    if let Some(failure) = superseded {
        inner.fail(failure);
    }
}

impl Inner {
    /// The log lines of a replica's tasks name its shard.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(tokio::spawn(task.in_current_span()));
    }
}

/// Fails the node if openraft's core stops on its own.
async fn watch_failures(inner: Weak<Inner>) {
    // The server metrics close with the core, but unlike the others they do not change with every entry.
    let Some(mut metrics) = inner.upgrade().map(|inner| inner.raft.server_metrics()) else {
        return;
    };
    while metrics.changed().await.is_ok() {}
    if let Some(inner) = inner.upgrade() {
        let state = inner.raft.metrics().borrow_watched().running_state.clone();
        inner.fail(inner.kind_of(state.err()));
    }
}

/// Stops the node when a watcher finds a reason.
async fn fail_with(inner: Weak<Inner>, watcher: impl Future<Output = Option<Failure>>) {
    if let Some(failure) = watcher.await
        && let Some(inner) = inner.upgrade()
    {
        inner.fail(failure);
    }
}

/// Fails the node once the cluster has removed it.
async fn watch_removal(inner: Weak<Inner>) {
    /// Time for a removed leader to replicate the commit of its removal.
    const LINGER: Duration = Duration::from_secs(1);
    if mutant!("removed-node-serves") {
        return;
    }
    let Some((mut removed, membership)) = inner
        .upgrade()
        .map(|inner| (inner.shared.removed(), inner.membership.clone()))
    else {
        return;
    };
    tokio::select! {
        applied = removed.wait_for(|removed| *removed) => if applied.is_err() { return },
        () = membership.removed_elsewhere() => {}
    }
    tokio::time::sleep(LINGER).await;
    if let Some(inner) = inner.upgrade() {
        inner.shared.set_removed(true);
        inner.fail(Failure::Removed);
    }
}
