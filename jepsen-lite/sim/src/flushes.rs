//! Drives a simulated disk, whose flushes a fault may delay or hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_raft::simulation::{Disk, Step};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::rng::Rng;

/// How often a delayed flush looks whether its fault has ended.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The durations of one disk's flushes: a millisecond or two, now and then much longer.
pub(crate) struct Flushes {
    pub(crate) rng: Rng,
    /// Every flush takes so much longer.
    pub(crate) delay_ms: Arc<AtomicU64>,
    /// Counts those that did.
    pub(crate) slow_syncs: Arc<AtomicU64>,
}

impl Flushes {
    pub(crate) async fn run(mut self, disk: Disk) {
        let work = Arc::new(Notify::new());
        let waker = Arc::clone(&work);
        disk.on_work(move || waker.notify_one());
        let mut waited = Duration::ZERO;
        loop {
            match disk.step_after(waited) {
                Step::Idle => work.notified().await,
                Step::Written => waited = self.flush().await,
                // Other tasks' writes can then share the next flush.
                Step::Flushed | Step::Purged => tokio::task::yield_now().await,
            }
        }
    }

    /// Returns how long it took.
    async fn flush(&mut self) -> Duration {
        let usual = Duration::from_micros(match self.rng.below(100) {
            0 => self.rng.between(10_000, 40_000),
            1..=9 => self.rng.between(2_000, 6_000),
            _ => self.rng.between(300, 2_000),
        });
        let delay = || Duration::from_millis(self.delay_ms.load(Ordering::Relaxed));
        self.slow_syncs
            .fetch_add(u64::from(!delay().is_zero()), Ordering::Relaxed);
        let mut waited = Duration::ZERO;
        while waited < usual + delay() {
            let pause = (usual + delay()).saturating_sub(waited).min(CHECK_EVERY);
            sleep(pause).await;
            waited += pause;
        }
        waited
    }
}
