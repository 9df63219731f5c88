//! Drives the log writer step by step, without a thread, for simulations.
//!
//! A group commit takes two steps: the writes, then the flush and the callbacks. A simulator models disk latency
//! between them, and a crash at that point can lose any suffix of the writes.

use std::time::Duration;

use parking_lot::Mutex;

use super::writer::{Work, Writer, Written};

/// What a step did, and so what to wait for before the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// There is nothing to do until the waker is called.
    Idle,
    /// A group was written. The next step flushes it and calls back: let a disk's latency pass first.
    Written,
    /// A group was flushed, and its callbacks were called. There may be more to do at once.
    Flushed,
    /// Some purged entries were removed. There may be more to do at once.
    Purged,
}

/// Drives the writer of one log, one step per call.
pub(crate) struct Steps {
    slot: Mutex<Slot>,
    waker: Box<dyn Fn() + Send + Sync>,
}

enum Slot {
    /// Not begun, or ended.
    Empty,
    Ready(Writer),
    Writing(Writer, Written),
    /// A step is running, so this call comes from one of its callbacks.
    Taken,
}

impl Steps {
    /// For a log that is not started yet. `waker` is called for each write and must not call into the store, whose
    /// locks may be held.
    pub(crate) fn new(waker: Box<dyn Fn() + Send + Sync>) -> Self {
        Steps {
            slot: Mutex::new(Slot::Empty),
            waker,
        }
    }

    pub(super) fn begin(&self, writer: Writer) {
        *self.slot.lock() = Slot::Ready(writer);
        // A purge may be left from an earlier run.
        self.wake();
    }

    pub(super) fn wake(&self) {
        (self.waker)();
    }

    /// Runs the next step, including its callbacks. A callback that calls this gets `Idle`. A flush counts as having
    /// taken `latency`.
    pub(crate) fn step(&self, latency: Duration) -> Step {
        // Not locked while a callback runs.
        let slot = std::mem::replace(&mut *self.slot.lock(), Slot::Taken);
        let (slot, step) = match slot {
            Slot::Ready(writer) => next(writer),
            Slot::Writing(mut writer, written) => {
                writer.flush(written, Some(latency));
                writer.tidy_up();
                (Slot::Ready(writer), Step::Flushed)
            }
            same @ (Slot::Empty | Slot::Taken) => (same, Step::Idle),
        };
        *self.slot.lock() = slot;
        step
    }

    /// Runs all pending steps, for a caller that waits for a write.
    pub(super) fn hurry(&self) {
        assert!(
            !matches!(*self.slot.lock(), Slot::Taken),
            "a callback of the log must not wait for the log"
        );
        while self.step(Duration::ZERO) != Step::Idle {}
    }

    /// Executes the writes submitted before the log was closed. When called from a callback, it leaves that to the
    /// running step.
    pub(super) fn end(&self) {
        while self.step(Duration::ZERO) != Step::Idle {}
    }
}

fn next(mut writer: Writer) -> (Slot, Step) {
    let work = {
        let shared = std::sync::Arc::clone(&writer.shared);
        let mut state = shared.state.lock();
        writer.waiting(&mut state)
    };
    match work {
        None => (Slot::Ready(writer), Step::Idle),
        Some(Work::Commit(group)) => {
            let written = writer.write(group);
            (Slot::Writing(writer, written), Step::Written)
        }
        Some(Work::TidyUp) => {
            writer.tidy_up();
            (Slot::Ready(writer), Step::Purged)
        }
        Some(Work::Stop(closing)) => {
            writer.end(closing);
            (Slot::Empty, Step::Idle)
        }
    }
}
