//! The quantum: how many messages a consumer receives per round-robin turn.
//!
//! It is usually one. But a burst that is spread singly over a thousand consumers needs a frame and an ack per message,
//! which doubles its cost. So on a queue with many consumers, those that ack quickly receive several messages per turn.
//! The quantum grows like TCP's window in slow start, and only as far as it was used (RFC 5681 §3.1, RFC 7661). A slow
//! consumer stays at one.

use serde::{Deserialize, Serialize};

use crate::ids::Millis;
use crate::limits::{BURST_PER_TURN, QUANTUM_MAX, QUICK_ACK};

/// Of one consumer. Persisted in snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Quantum {
    /// Most messages per turn. A turn always has at least one.
    earned: u32,
    /// Messages taken in the current turn.
    taken: u32,
    /// Messages taken in the last finished turn.
    last: u32,
}

impl Quantum {
    /// Records that the consumer takes message number `burst` of a burst. Returns true if its turn continues.
    pub(crate) fn take(&mut self, burst: u32, has_credit: bool) -> bool {
        self.taken = self.taken.saturating_add(1);
        let goes_on = has_credit && self.taken < self.earned.min(burst / BURST_PER_TURN);
        if !goes_on {
            self.last = std::mem::take(&mut self.taken);
        }
        goes_on
    }

    /// Records an ack of a message that was held for `held`. `is_idle`: the consumer has no other in flight.
    pub(crate) fn acked(&mut self, held: Millis, is_idle: bool) {
        if held >= QUICK_ACK {
            *self = Self::default();
        } else if is_idle {
            // Later messages do not queue behind those taken so far, so they are no evidence for a larger quantum.
            self.taken = 0;
            self.earned = self.earned.max(self.last.saturating_mul(2)).min(QUANTUM_MAX);
        }
    }
}

/// Counts the deliveries of one queue in one entry. It is meaningless afterwards, so snapshots omit it.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    index: u64,
    count: u32,
}

impl Burst {
    /// One more in the entry of that index: its number, from 1.
    pub(crate) fn add(&mut self, index: u64) -> u32 {
        if self.index != index {
            *self = Self { index, count: 0 };
        }
        self.count = self.count.saturating_add(1);
        self.count
    }
}
