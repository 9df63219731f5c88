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
    /// Most messages of a turn; it has one in any case.
    earned: u32,
    /// Messages of the turn that is not over.
    taken: u32,
    /// Messages of the last turn that is.
    last: u32,
}

impl Quantum {
    /// The consumer takes message number `burst` of a burst, and has credit for more or not. True if it is still its turn.
    pub(crate) fn take(&mut self, burst: u32, has_credit: bool) -> bool {
        self.taken = self.taken.saturating_add(1);
        let goes_on = has_credit && self.taken < self.earned.min(burst / BURST_PER_TURN);
        if !goes_on {
            self.last = std::mem::take(&mut self.taken);
        }
        goes_on
    }

    /// The consumer acks a message after so long, and holds no other or does.
    pub(crate) fn acked(&mut self, held: Millis, is_idle: bool) {
        if held >= QUICK_ACK {
            *self = Self::default();
        } else if is_idle {
            // What follows does not wait behind what it has taken so far, and shows nothing more.
            self.taken = 0;
            self.earned = self.earned.max(self.last.saturating_mul(2)).min(QUANTUM_MAX);
        }
    }
}

/// The deliveries of one queue in one entry. Means nothing after that entry, so it is in no snapshot.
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
