//! Passes applied entries, in log order, to dispatch, the journal, metrics, pub/sub, the scheduler and the audit log.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_core::ids::{NodeId, ShardId, Timestamp};
use quorate_core::outcome::Reply;
use quorate_core::{StateMachine, WallOffset};
use quorate_raft::{BeforeReply, Journal as Chunks, Leadership, Observed, Observer, Payload};
use tokio::sync::watch;

use crate::common::audit::Audit;
use crate::common::position::Position;
use crate::shard::dispatch::Dispatch;
use crate::shard::journal::Journal;
use crate::shard::last_trim::LastTrim;
use crate::shard::stats::activity::{Activity, Count};
use crate::shard::stats::{Flow, History, Meter, Progress, Unroutable};
use crate::shard::tails::Tails;

/// Sees each entry before it is answered.
pub(crate) type OnPayload = Box<dyn Fn(Payload<'_>) + Send + Sync>;

/// Everything in a node that follows the log.
pub(crate) struct Observers {
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) flow: Flow,
    pub(crate) meter: Meter,
    /// The node's. An entry is counted there by the leader that wrote it.
    pub(crate) activity: Arc<Activity>,
    /// The group, this member and the leadership, once the group has started.
    pub(super) group: OnceLock<(ShardId, NodeId, watch::Receiver<Leadership>)>,
    /// The queues after the last entry.
    queue_count: AtomicU64,
    pub(crate) history: Mutex<History>,
    pub(crate) progress: Mutex<Progress>,
    pub(crate) unroutable: Unroutable,
    /// Signals a change of [`StateMachine::next_advance`], in cluster time.
    pub(crate) next_advance: watch::Sender<Option<Timestamp>>,
    /// Signals a change of [`StateMachine::has_runs`].
    pub(crate) has_runs: watch::Sender<bool>,
    pub(crate) tails: Tails,
    pub(crate) last_trim: LastTrim,
    /// Signals a change of the placements. 0 while there has never been one.
    pub(crate) placements_changed_at: watch::Sender<u64>,
    /// There has been a placement.
    pub(crate) has_placements: AtomicBool,
    /// The state lists this node as a standby.
    pub(crate) is_standby: AtomicBool,
    node: OnceLock<NodeId>,
    /// A copy of [`Moves::regrouped_at`](quorate_core::placement::Moves::regrouped_at).
    pub(crate) regrouped_at: AtomicU64,
    /// A copy of [`StateMachine::wall_offset`].
    wall_offset: AtomicI64,
    audit: Audit,
    on_payload: OnPayload,
}

impl Observers {
    pub(crate) fn new(
        dispatch: Arc<Dispatch>,
        activity: Arc<Activity>,
        audit: Audit,
        on_payload: OnPayload,
    ) -> Self {
        Self {
            dispatch,
            journal: Arc::default(),
            flow: Flow::default(),
            meter: Meter::default(),
            activity,
            group: OnceLock::new(),
            queue_count: AtomicU64::new(0),
            history: Mutex::default(),
            progress: Mutex::default(),
            unroutable: Unroutable::default(),
            next_advance: watch::Sender::new(None),
            has_runs: watch::Sender::new(false),
            tails: Tails::default(),
            last_trim: LastTrim::default(),
            placements_changed_at: watch::Sender::new(0),
            has_placements: AtomicBool::new(false),
            is_standby: AtomicBool::new(false),
            node: OnceLock::new(),
            regrouped_at: AtomicU64::new(0),
            wall_offset: AtomicI64::new(0),
            audit,
            on_payload,
        }
    }

    /// Marks the end of replay: later entries are new to this incarnation.
    pub(crate) fn start(&self, node: NodeId) {
        self.dispatch.set_node(node);
        self.flow.start();
    }

    pub(crate) fn wall_offset(&self) -> WallOffset {
        WallOffset(self.wall_offset.load(Ordering::Relaxed))
    }

    fn follow_placements(&self, state: &StateMachine) {
        let changed_at = state.placements().changed_at;
        if changed_at != 0 {
            self.placements_changed_at
                .send_if_modified(|known| std::mem::replace(known, changed_at) != changed_at);
        }
    }

    /// Runs before an entry is answered, so that its caller's next read includes it.
    fn count(&self, entry: BeforeReply<'_>, state: &StateMachine) {
        let queues = state.queue_count();
        let queues_before = self.queue_count.swap(queues, Ordering::Relaxed);
        // Not `leading`, which is false while the lease has lapsed.
        let led = self.group.get().filter(|(_, own, now)| {
            let now = now.borrow();
            now.term == entry.term && now.leader.as_ref().is_some_and(|leader| leader.node_id == *own)
        });
        let (Some((shard, ..)), Payload::Batch { applied, .. }) = (led, entry.payload) else {
            return;
        };
        self.activity.add_publishes(&applied.events);
        if *shard == ShardId::ROOT {
            let outcomes = applied.outcomes.iter();
            let declared = outcomes.filter(|it| matches!(it, Ok(Reply::Declared { created: true })));
            // The broker creates its own queues without a declare.
            let created = (declared.count() as u64).max(queues.saturating_sub(queues_before));
            if created > 0 || queues != queues_before {
                self.activity.add(Count::QueuesCreated, created);
                self.activity
                    .add(Count::QueuesDeleted, queues_before + created - queues);
            }
        }
    }

    /// Signals the work that the state has for this node's tasks.
    fn follow_duties(&self, state: &StateMachine) {
        let has_runs = state.has_runs();
        (self.has_runs).send_if_modified(|known| std::mem::replace(known, has_runs) != has_runs);
        self.wall_offset.store(state.wall_offset().0, Ordering::Relaxed);
        let next = state.next_advance().map(|at| state.wall_offset().to_cluster(at));
        self.next_advance
            .send_if_modified(|known| std::mem::replace(known, next) != next);
    }
}

impl Observer for Observers {
    fn opened(&self, node: NodeId, journal: Chunks) {
        self.node.get_or_init(|| node);
        self.audit.opened(node);
        self.journal.opened(journal);
    }

    fn changed(&self, state: &StateMachine) {
        let is_standby = self
            .node
            .get()
            .is_some_and(|own| state.sites().standbys.contains(own));
        self.is_standby.store(is_standby, Ordering::Relaxed);
        if state.placements().changed_at != 0 {
            self.has_placements.store(true, Ordering::Relaxed);
            let regrouped_at = state.moves().regrouped_at;
            if self.regrouped_at.swap(regrouped_at, Ordering::AcqRel) != regrouped_at {
                self.dispatch.wake_sessions();
            }
        }
    }

    fn before_reply(&self, entry: BeforeReply<'_>, state: &StateMachine) {
        self.audit.before_reply(entry, state);
        self.follow_placements(state);
        self.count(entry, state);
        self.last_trim.applied(entry.payload, state);
        (self.on_payload)(entry.payload);
    }

    fn applied(&self, entry: Observed<'_>, state: &StateMachine) {
        // Dispatch goes first, because only deliveries are latency-sensitive.
        let position = Position {
            index: entry.index,
            term: entry.term,
            at: state.now(),
        };
        self.dispatch.applied(position, entry.effects);
        self.tails.applied(entry.events);
        self.flow.applied(entry.events);
        self.meter.applied(position.at, entry.events);
        self.unroutable.applied(position.at, entry.events, state);
        self.journal.applied(entry.index, entry.events, state);
        self.follow_duties(state);
    }

    fn restored(&self, index: u64, term: u64, state: &StateMachine) {
        self.audit.restored(index, term, state);
        self.follow_placements(state);
        self.queue_count.store(state.queue_count(), Ordering::Relaxed);
        self.dispatch.restored(state.index());
        self.journal.restored(index);
        self.follow_duties(state);
    }

    fn keep(&self, index: u64) {
        self.journal.keep(index);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Otherwise a loop that waits for the entry after [`StateMachine::index`] never sleeps.
    #[test]
    fn a_snapshot_that_ends_in_entries_without_commands_ends_no_wait_for_the_next_command() {
        let (dispatch, state) = (Dispatch::new().0, StateMachine::new());
        let observers = Observers::new(
            dispatch.clone(),
            Arc::default(),
            Audit::default(),
            Box::new(|_| ()),
        );
        observers.restored(5, 1, &state);
        assert!(dispatch.wait_applied(state.index() + 1).now_or_never().is_none());
    }
}
