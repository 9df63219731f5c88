//! [`MachineAdapter`]: openraft's state machine over [`quorate_core::StateMachine`].
//!
//! The state is in memory and is made durable by the log and snapshots: on start, openraft installs the last
//! snapshot and replays the log after it, up to the last entry known to be committed.
//!
//! Entries are applied in order: decode the batch, change the state under the write lock, respond to the
//! proposer, and pass effects and events to the [`Observer`]. Apply reads neither a clock nor the disk. An
//! entry that cannot be decoded, or that breaks the broker's invariants, stops the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use quorate_core::batch;
use quorate_core::command::Request;
use quorate_core::effect::Effect;
use quorate_core::event::Event;
use quorate_core::ids::NodeId;
use quorate_core::{Applied, MachineVersion};
use quorate_mutants::mutant;
use quorate_storage::{Journal, Store};
use tokio::sync::{Notify, watch};

use crate::environment::blocking;
use crate::error::Failure;
use crate::machine::divergence::RecentHashes;
use crate::machine::history::History;
use crate::machine::long_apply::Applying;
use crate::machine::revisions::Revisions;
use crate::machine::state_lock::StateLock;
use crate::members::redundancy::Condition;
use crate::recovery::superseded::FormerMembers;
use crate::snapshot::{self, Builder, SnapshotData, View};
use crate::status::Alarm;
use crate::types::{Answer, Batch, LogId, Member, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

/// Apply yields after this many bytes of entries, so that a node that is far behind handles heartbeats while
/// it catches up.
const BYTES_PER_TURN: usize = 64 << 10;
/// Bytes that each message event counts for in that limit, because a small entry can change many messages.
const BYTES_PER_EVENT: usize = 16;

/// Observes the state machine in log order, including entries replayed after a restart. Called by the apply
/// task, so it must not block and should return quickly.
pub trait Observer: Send + Sync + 'static {
    /// Called once, before all other methods, when the node's data is open. The journal can store data
    /// derived from the log.
    fn opened(&self, node: NodeId, journal: Journal);
    /// Called under the state's write lock, after an entry or a snapshot has changed it. No other thread sees the new state
    /// before this returns, so it is the place to copy values into atomics. It must take no lock that a reader may hold.
    fn changed(&self, _state: &quorate_core::StateMachine) {}
    /// Called after an entry is applied and before its proposer gets the response, which this delays. `state`
    /// is the resulting state. Called for every entry, including blank and membership entries.
    fn before_reply(&self, _entry: BeforeReply<'_>, _state: &quorate_core::StateMachine) {}
    /// An entry was applied, and `state` is the resulting state.
    fn applied(&self, entry: Observed<'_>, state: &quorate_core::StateMachine);
    /// The state was replaced by a snapshot whose last entry has `index` and `term`. Effects and events of
    /// the entries that it skips will never be reported.
    fn restored(&self, index: u64, term: u64, state: &quorate_core::StateMachine);
    /// A restart is about to begin after `index`, so the effects and events reported up to there will not be
    /// replayed. Data derived from them should be durable before this returns. Called on a thread that may
    /// block for a few seconds.
    fn keep(&self, index: u64);
}

/// An applied entry, before its proposer gets the response.
#[derive(Clone, Copy, Debug)]
pub struct BeforeReply<'a> {
    /// Its log index.
    pub index: u64,
    /// Term of the leader that wrote it.
    pub term: u64,
    /// What it holds.
    pub payload: Payload<'a>,
}

/// What an entry holds.
#[derive(Clone, Copy, Debug)]
pub enum Payload<'a> {
    /// The blank entry of a new leader.
    Blank,
    /// A new membership.
    Members {
        /// The voter sets that each need a quorum: one, or two during a membership change.
        voters: &'a [BTreeSet<u64>],
        /// The non-voting members.
        learners: &'a [u64],
    },
    /// Requests and their results.
    Batch {
        /// In order.
        requests: &'a [Request],
        /// The contents of the requests' messages, in order.
        contents: &'a [bytes::Bytes],
        /// The outcome of each request, with the entry's effects and events.
        applied: &'a Applied,
    },
}

/// The results of an entry, as reported to an [`Observer`].
#[derive(Debug)]
pub struct Observed<'a> {
    /// Its log index.
    pub index: u64,
    /// Term of the leader that wrote it.
    pub term: u64,
    /// The effects to perform, in order.
    pub effects: Vec<Effect>,
    /// What happened to messages, in order.
    pub events: &'a [Event],
}

/// The state machine. Cheap to clone.
#[derive(Clone)]
pub struct MachineAdapter {
    shared: Arc<Shared>,
}

/// What the state machine, the snapshots and readers have in common.
pub(crate) struct Shared {
    pub(crate) node_id: u64,
    pub(crate) store: Arc<Store>,
    pub(crate) broker: StateLock<quorate_core::StateMachine>,
    /// Where apply runs. A task of another runtime that reads `broker` may block its thread for a whole entry.
    pub(crate) runtime: tokio::runtime::Handle,
    position: Mutex<Position>,
    observer: Arc<dyn Observer>,
    /// Held while contents or the snapshot pointer are being changed, on a
    /// thread that may block.
    pub(crate) maintenance: Mutex<()>,
    /// Last entry covered by the snapshot on disk; 0 if there is none.
    pub(crate) snapshot_index: AtomicU64,
    /// Cluster time there, in milliseconds.
    pub(crate) snapshot_at: AtomicU64,
    /// Bytes of the contents of all messages there.
    pub(crate) snapshot_content_bytes: AtomicU64,
    /// Set when an entry broke an invariant or has a newer machine version.
    pub(crate) broken: OnceLock<Failure>,
    pub(crate) hashes: Mutex<RecentHashes>,
    pub(crate) history: Mutex<History>,
    /// Set when a leader's log has turned out to lack entries that are applied here, or a new cluster has superseded this one.
    pub(crate) forked: watch::Sender<Option<Failure>>,
    pub(crate) applying: Applying,
    #[cfg(feature = "simulation")]
    pub(crate) simulated_disk: OnceLock<crate::environment::simulation::Disk>,
    /// What was committed when this process first heard from a leader.
    pub(crate) committed_at_start: OnceLock<u64>,
    /// Set while this node is past a watermark.
    pub(crate) alarm: Mutex<Option<Alarm>>,
    /// See [`Consensus::set_condition`](crate::Consensus::set_condition).
    pub(crate) condition: Mutex<Condition>,
    pub(crate) former_members: Mutex<FormerMembers>,
    /// Empty in a shard.
    pub(crate) revisions: Arc<Revisions>,
    /// Set while this node is close to a watermark, or past one.
    pub(crate) is_under_pressure: AtomicBool,
    /// Set while this node is elected, but no majority answers it.
    pub(crate) lacks_quorum: AtomicBool,
    /// See [`Consensus::hold_additions`](crate::Consensus::hold_additions).
    pub(crate) holds_additions: watch::Sender<bool>,
    /// Woken when the log has grown.
    pub(crate) grown: Notify,
    /// True once a membership without this node was applied.
    removed: watch::Sender<bool>,
}

/// How far the state is, in openraft's terms.
#[derive(Clone, Default)]
struct Position {
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl MachineAdapter {
    /// An empty state over an open store.
    #[must_use]
    pub fn new(node_id: u64, store: Arc<Store>, observer: Arc<dyn Observer>) -> Self {
        let shared = Shared {
            node_id,
            store,
            broker: StateLock::new(quorate_core::StateMachine::before_log()),
            runtime: tokio::runtime::Handle::current(),
            position: Mutex::default(),
            observer,
            maintenance: Mutex::new(()),
            snapshot_index: AtomicU64::new(0),
            snapshot_at: AtomicU64::new(0),
            snapshot_content_bytes: AtomicU64::new(0),
            broken: OnceLock::new(),
            hashes: Mutex::default(),
            history: Mutex::default(),
            forked: watch::Sender::new(None),
            applying: Applying::default(),
            #[cfg(feature = "simulation")]
            simulated_disk: OnceLock::new(),
            committed_at_start: OnceLock::new(),
            alarm: Mutex::default(),
            condition: Mutex::default(),
            former_members: Mutex::default(),
            revisions: Arc::default(),
            is_under_pressure: AtomicBool::new(false),
            lacks_quorum: AtomicBool::new(false),
            holds_additions: watch::Sender::new(false),
            grown: Notify::new(),
            removed: watch::Sender::new(false),
        };
        shared
            .observer
            .opened(NodeId(node_id), shared.store.journal.clone());
        Self {
            shared: Arc::new(shared),
        }
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }
}

impl Shared {
    /// Whether the group only replays its log. It then writes no snapshot.
    pub(crate) fn is_below_floor(&self) -> bool {
        self.broker.read().machine_version() < MachineVersion::FLOOR
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.position.lock().applied
    }

    /// By the last applied membership.
    pub(crate) fn is_learner(&self, node: u64) -> bool {
        let position = self.position.lock();
        let members = position.membership.membership();
        members.get_node(&node).is_some() && members.voter_ids().all(|voter| voter != node)
    }

    /// By the last applied membership.
    pub(crate) fn is_voter(&self, node: u64) -> bool {
        (self.position.lock().membership.voter_ids()).any(|voter| voter == node)
    }

    /// Lets the observer persist its data up to `index`, where the next start will begin. Blocks on the disk.
    pub(crate) fn let_keep(&self, index: u64) {
        self.observer.keep(index);
    }

    pub(crate) fn removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    pub(crate) fn set_removed(&self, is_removed: bool) {
        self.removed.send_replace(is_removed);
    }

    /// The view of the state for the next snapshot.
    fn view(&self) -> View {
        let position = self.position.lock().clone();
        let (state, at, content_bytes) = {
            let broker = self.broker.read();
            (broker.snapshot(), broker.now(), broker.content_bytes())
        };
        View {
            state,
            at,
            content_bytes,
            meta: SnapshotMeta {
                last_log_id: position.applied,
                last_membership: position.membership,
            },
        }
    }

    /// Replaces the state.
    pub(crate) fn replace(&self, broker: quorate_core::StateMachine, meta: &SnapshotMeta) {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        // Set before the state is replaced, so that a reader of the new state also sees its snapshot index.
        self.snapshot_index.store(index, Ordering::Release);
        self.snapshot_at.store(broker.now().0, Ordering::Release);
        self.snapshot_content_bytes
            .store(broker.content_bytes(), Ordering::Release);
        self.replace_unsaved(broker, meta);
    }

    /// Replaces the state with one that no stored snapshot has.
    pub(crate) fn replace_unsaved(&self, broker: quorate_core::StateMachine, meta: &SnapshotMeta) {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let mut hashes = RecentHashes::default();
        hashes.record(&broker);
        *self.hashes.lock() = hashes;
        self.history.lock().record(&broker);
        self.revisions.record(&broker);
        // Drop the old state outside the lock, because freeing millions of messages takes time.
        let mut current = self.broker.write();
        let old = std::mem::replace(&mut *current, broker);
        self.observer.changed(&current);
        drop(current);
        *self.position.lock() = Position {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        let term = meta.last_log_id.map_or(0, |id| id.leader_id.term);
        self.observer.restored(index, term, &self.broker.read());
        drop(old);
    }

    fn apply_batch(&self, id: LogId, bytes: bytes::Bytes) -> io::Result<(batch::Batch, Applied)> {
        let batch = batch::Batch::decode(bytes).map_err(|error| {
            if let batch::BatchError::Version(unsupported) = error {
                let _ = self.broken.set(Failure::Version(unsupported));
            }
            io::Error::new(io::ErrorKind::InvalidData, format!("entry {id}: {error}"))
        })?;
        let applied = catch_unwind(AssertUnwindSafe(|| {
            let mut broker = self.broker.write();
            // As if the snapshot did not know its last entry.
            if mutant!("double-apply") && broker.index() == self.snapshot_index.load(Ordering::Acquire) {
                broker.apply_batch(id.index, &batch);
            }
            let applied = broker.apply_batch(id.index, &batch);
            self.hashes.lock().record(&broker);
            self.history.lock().record(&broker);
            if broker.placements().changed_at == id.index {
                self.revisions.record(&broker);
            }
            self.observer.changed(&broker);
            if let Some(garbage) = broker.take_garbage() {
                blocking::free(&self.store.log, garbage);
            }
            applied
        }))
        .map_err(|panic| {
            let broken = format!("applying entry {id}: {}", panic_text(&*panic));
            let _ = self.broken.set(Failure::Consensus(broken.clone()));
            io::Error::other(broken)
        })?;
        Ok((batch, applied))
    }

    /// Notifies the observer before the entry's proposer gets its response.
    fn notify_before_reply(&self, id: LogId, payload: Payload<'_>) {
        let entry = BeforeReply {
            index: id.index,
            term: id.leader_id.term,
            payload,
        };
        self.observer.before_reply(entry, &self.broker.read());
    }

    fn take_membership(&self, id: LogId, membership: crate::types::Membership) {
        let mut position = self.position.lock();
        let before = position.membership.membership().get_node(&self.node_id).is_some();
        let after = membership.get_node(&self.node_id).is_some();
        position.membership = StoredMembership::new(Some(id), membership);
        if before && !after {
            self.removed.send_replace(true);
        }
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("panicked")
}

impl RaftStateMachine<TypeConfig> for MachineAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let position = self.shared.position.lock().clone();
        Ok((position.applied, position.membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        #[cfg(feature = "simulation")]
        if let Some(disk) = self.shared.simulated_disk.get() {
            crate::environment::simulation::delay_apply(disk).await;
        }
        let mut in_turn = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            if in_turn >= BYTES_PER_TURN {
                in_turn = 0;
                tokio::task::yield_now().await;
            }
            let id = entry.log_id;
            let mut observed = None;
            let answer = match entry.payload {
                EntryPayload::Blank => {
                    self.shared.notify_before_reply(id, Payload::Blank);
                    Answer::default()
                }
                EntryPayload::Membership(membership) => {
                    let payload = Payload::Members {
                        voters: membership.get_joint_config(),
                        learners: &membership.non_write_voter_ids().collect::<Vec<_>>(),
                    };
                    self.shared.notify_before_reply(id, payload);
                    self.shared.take_membership(id, membership);
                    Answer::default()
                }
                EntryPayload::Normal(Batch(bytes)) => {
                    in_turn += bytes.len();
                    self.shared.applying.set(id.index);
                    let applied = self.shared.apply_batch(id, bytes);
                    let (batch, applied) = applied.inspect_err(|_| self.shared.applying.set(0))?;
                    in_turn += applied.events.len() * BYTES_PER_EVENT;
                    let payload = Payload::Batch {
                        requests: &batch.requests,
                        contents: &batch.contents,
                        applied: &applied,
                    };
                    self.shared.notify_before_reply(id, payload);
                    observed = Some((applied.effects, applied.events));
                    Answer {
                        outcomes: applied.outcomes,
                        repeated: applied.repeated,
                    }
                }
            };
            self.shared.position.lock().applied = Some(id);
            if let Some(responder) = responder {
                responder.send(answer);
            }
            if let Some((effects, events)) = observed {
                let observed = Observed {
                    index: id.index,
                    term: id.leader_id.term,
                    effects,
                    events: &events,
                };
                self.shared.observer.applied(observed, &self.shared.broker.read());
                self.shared.applying.set(0);
            }
        }
        self.shared.grown.notify_one();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder::new(self.shared(), self.shared.view())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        let (shared, meta) = (self.shared(), meta.clone());
        let install = move || snapshot::install(&shared, &meta, data);
        blocking::run(&self.shared.store.log, install).await?
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        snapshot::current(&self.shared)
    }
}

/// Members by id, as a map: openraft hands them out one by one.
pub(crate) fn members(membership: &StoredMembership) -> BTreeMap<u64, Member> {
    membership
        .membership()
        .nodes()
        .map(|(id, member)| (*id, member.clone()))
        .collect()
}
