//! Ordering: holds back a request until the earlier ones of its sequence are known to be in the log.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use quorate_core::ids::ClientId;
use quorate_raft::{Appended, Epoch};

/// A sequence of requests that enter the log in submission order. Once one is refused or has an unknown
/// outcome, all later ones are refused. Clones share the same sequence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sequence {
    state: Arc<SequenceState>,
}

#[derive(Debug, Default)]
struct SequenceState {
    /// A request of the sequence was refused or has an unknown outcome.
    broken: AtomicBool,
    /// Number of the last proposed entry that contains a request of the sequence.
    last: AtomicU64,
    /// The virtual time at which its last publish ends.
    finish: AtomicU64,
    first_client: OnceLock<ClientId>,
}

impl Sequence {
    pub(crate) fn is_broken(&self) -> bool {
        self.state.broken.load(Ordering::Relaxed)
    }

    pub(crate) fn fail(&self) {
        self.state.broken.store(true, Ordering::Relaxed);
    }

    /// The client id of its first request, given that of the current one. A stream may change its client id.
    pub(crate) fn first_client(&self, current: ClientId) -> ClientId {
        *self.state.first_client.get_or_init(|| current)
    }

    /// The virtual time at which its next publish starts: now, or at the end of its previous one.
    pub(super) fn start(&self, virtual_time: u64, weight: u64) -> u64 {
        let start = self.state.finish.load(Ordering::Relaxed).max(virtual_time);
        self.state.finish.store(start + weight, Ordering::Relaxed);
        start
    }

    pub(super) fn last(&self) -> u64 {
        self.state.last.load(Ordering::Relaxed)
    }

    pub(super) fn hand_over(&self, number: u64) {
        self.state.last.store(number, Ordering::Relaxed);
    }
}

/// Proposed entries that are not yet known to be appended or refused.
#[derive(Debug, Default)]
pub(super) struct Undecided {
    numbers: Vec<u64>,
    /// The leadership under which the newest was proposed.
    epoch: Epoch,
    /// All are in the log once the count of appended batches reaches this. A lower count does not show which
    /// are.
    all_at: u64,
}

impl Undecided {
    /// Records a proposed entry. `appended` is the state of the log at that moment.
    pub(super) fn hand_over(&mut self, number: u64, epoch: Epoch, appended: Appended) {
        self.all_at = if self.numbers.is_empty() {
            appended.batches + 1
        } else if self.epoch == epoch {
            self.all_at.saturating_add(1)
        } else {
            // Followers append batches too, so the count says nothing across leaderships. The earlier entries
            // stay undecided until they complete.
            u64::MAX
        };
        self.epoch = epoch;
        self.numbers.push(number);
    }

    /// Clears the entries if `appended` shows that all are in the log.
    pub(super) fn look_at(&mut self, appended: Appended) {
        if appended.epoch == self.epoch && appended.batches >= self.all_at {
            self.numbers.clear();
        }
    }

    /// An entry was applied, or has failed.
    pub(super) fn end(&mut self, number: u64) {
        self.numbers.retain(|undecided| *undecided != number);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Whether an undecided entry contains a request of this sequence.
    pub(super) fn holds(&self, sequence: &Sequence) -> bool {
        self.numbers.contains(&sequence.last())
    }
}
