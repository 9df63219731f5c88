//! Passes applied entries, in log order, to dispatch, the journal, metrics, pub/sub, the scheduler and the audit log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use parking_lot::Mutex;
use quorate_core::ids::{NodeId, Timestamp};
use quorate_core::{Broker as State, WallOffset};
use quorate_raft::{BeforeReply, Journal as Chunks, Observed, Observer, Payload};
use tokio::sync::watch;

use crate::audit::Audit;
use crate::position::Position;
use crate::shard::dispatch::Dispatch;
use crate::shard::journal::Journal;
use crate::shard::stats::{Flow, History, Meter, Progress};

/// Sees each entry before it is answered.
pub(crate) type OnPayload = Box<dyn Fn(Payload<'_>) + Send + Sync>;

/// Everything in a node that follows the log.
pub(crate) struct Observers {
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) flow: Flow,
    pub(crate) meter: Meter,
    pub(crate) history: Mutex<History>,
    pub(crate) progress: Mutex<Progress>,
    /// Signals a change of [`State::next_advance`], in cluster time.
    pub(crate) next_advance: watch::Sender<Option<Timestamp>>,
    /// Signals a change of the placements. 0 while there has never been one.
    pub(crate) placements_changed_at: watch::Sender<u64>,
    /// There has been a placement.
    pub(crate) has_placements: AtomicBool,
    /// A copy of [`State::wall_offset`].
    wall_offset: AtomicI64,
    audit: Audit,
    on_payload: OnPayload,
}

impl Observers {
    pub(crate) fn new(dispatch: Arc<Dispatch>, audit: Audit, on_payload: OnPayload) -> Self {
        Self {
            dispatch,
            journal: Arc::default(),
            flow: Flow::default(),
            meter: Meter::default(),
            history: Mutex::default(),
            progress: Mutex::default(),
            next_advance: watch::Sender::new(None),
            placements_changed_at: watch::Sender::new(0),
            has_placements: AtomicBool::new(false),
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

    /// Runs before an entry is answered, so that its caller's next request is routed by it.
    fn follow_placements(&self, state: &State) {
        let changed_at = state.placements().changed_at;
        if changed_at != 0 {
            self.has_placements.store(true, Ordering::Relaxed);
            self.placements_changed_at
                .send_if_modified(|known| std::mem::replace(known, changed_at) != changed_at);
        }
    }

    fn follow_times(&self, state: &State) {
        self.wall_offset.store(state.wall_offset().0, Ordering::Relaxed);
        let next = state.next_advance().map(|at| state.wall_offset().to_cluster(at));
        self.next_advance
            .send_if_modified(|known| std::mem::replace(known, next) != next);
    }
}

impl Observer for Observers {
    fn opened(&self, node: NodeId, journal: Chunks) {
        self.audit.opened(node);
        self.journal.opened(journal);
    }

    fn before_reply(&self, entry: BeforeReply<'_>, state: &State) {
        self.audit.before_reply(entry, state);
        self.follow_placements(state);
        (self.on_payload)(entry.payload);
    }

    fn applied(&self, entry: Observed<'_>, state: &State) {
        // Dispatch goes first, because only deliveries are latency-sensitive.
        let position = Position {
            index: entry.index,
            term: entry.term,
            at: state.now(),
        };
        self.dispatch.applied(position, entry.effects);
        self.flow.applied(entry.events);
        self.meter.applied(position.at, entry.events);
        self.journal.applied(entry.index, entry.events, state);
        self.follow_times(state);
    }

    fn restored(&self, index: u64, term: u64, state: &State) {
        self.audit.restored(index, term, state);
        self.follow_placements(state);
        self.dispatch.restored(index);
        self.journal.restored(index);
        self.follow_times(state);
    }

    fn keep(&self, index: u64) {
        self.journal.keep(index);
    }
}
