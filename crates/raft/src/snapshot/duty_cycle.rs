//! Paces the writing of a snapshot, so that it does not add to client latency.
//!
//! A confirm wakes a dozen threads in sequence, and on a busy machine each would wait for the snapshot
//! writer's time slice to end. So the writer works in short bursts and sleeps between them. It does not sleep
//! while the log is idle, because no client would benefit, nor when the log outgrows the image, because a
//! restart has to replay that log. A low-priority thread would do the opposite and starve when the log grows
//! fastest. PostgreSQL spreads its checkpoints in a similar way.

use std::time::{Duration, Instant};

use quorate_storage::{Log, LogEngine, Store};

/// Work between two pauses, unless a single step takes longer.
const BURST: Duration = Duration::from_micros(500);
/// A pause is this many times as long as the preceding burst.
const REST: u32 = 7;
/// The longest pause. A longer burst was mostly spent waiting for the disk or a CPU.
const REST_MAX: Duration = Duration::from_millis(40);
/// A log that has not grown for this long is idle.
const QUIET: Duration = Duration::from_millis(100);
/// Bytes by which the log after a snapshot may exceed the written part of the snapshot before pauses stop.
const LEAD_BYTES: u64 = 64 << 20;

/// The pace of one snapshot. For a thread that may block.
pub(crate) struct DutyCycle<'a> {
    log: &'a Log,
    /// The last entry that the snapshot covers.
    index: u64,
    written_bytes: u64,
    /// Whether the log may grow by what is written of the snapshot. A log in sled may not: its file keeps the peak size.
    credits_written_bytes: bool,
    /// Bytes of log after the snapshot, and when they last grew.
    log_bytes: u64,
    grown_at: Instant,
    burst_began: Instant,
}

impl<'a> DutyCycle<'a> {
    pub(crate) fn new(store: &'a Store, index: u64) -> Self {
        let now = Instant::now();
        Self {
            log: &store.log,
            index,
            written_bytes: 0,
            credits_written_bytes: store.log_engine() == LogEngine::Segments,
            log_bytes: 0,
            grown_at: now,
            burst_began: now,
        }
    }

    /// Records a small step that writes `bytes`, and sleeps if a pause is due. Never sleeps in a simulation.
    pub(crate) fn step(&mut self, bytes: usize) {
        if self.credits_written_bytes {
            self.written_bytes += bytes as u64;
        }
        let burst = self.burst_began.elapsed();
        if burst < BURST || !self.log.blocks() {
            return;
        }
        let log_bytes = self.log.log_bytes(self.index + 1);
        if log_bytes != self.log_bytes {
            (self.log_bytes, self.grown_at) = (log_bytes, Instant::now());
        }
        let lead_bytes = log_bytes.saturating_sub(self.written_bytes);
        std::thread::sleep(rest(burst, self.grown_at.elapsed(), lead_bytes));
        self.burst_began = Instant::now();
    }
}

fn rest(burst: Duration, quiet: Duration, lead_bytes: u64) -> Duration {
    if quiet >= QUIET || lead_bytes > LEAD_BYTES {
        return Duration::ZERO;
    }
    (burst * REST).min(REST_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_rests_only_beside_a_log_that_grows_and_does_not_run_away() {
        let ms = Duration::from_millis;
        assert_eq!(rest(ms(1), ms(2), 1 << 20), ms(7));
        assert_eq!(rest(ms(5_000), ms(2), 1 << 20), REST_MAX, "the disk hung");
        assert_eq!(rest(ms(1), ms(500), 1 << 20), ms(0), "idle, or stopping");
        assert_eq!(rest(ms(1), ms(2), 1 << 30), ms(0), "overloaded");
    }
}
