//! A precise timer for pacing publishers.
//!
//! A Tokio timer fires up to a millisecond late, which is as long as the latencies being measured. A dedicated thread
//! that sleeps until the next deadline is about 50 microseconds late.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread;
use std::time::Instant;

use tokio::sync::oneshot;

/// Waiters by deadline. The number distinguishes waiters with the same deadline.
type Waiting = BTreeMap<(Instant, u64), oneshot::Sender<()>>;

#[derive(Debug, Default)]
struct Shared {
    waiting: Mutex<(Waiting, u64)>,
    changed: Condvar,
}

/// Wakes waiters at their deadlines. Its thread ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Timer {
    shared: Arc<Shared>,
}

impl Timer {
    pub(crate) fn new() -> Self {
        let shared = Arc::new(Shared::default());
        let watched = Arc::downgrade(&shared);
        thread::spawn(move || watch(&watched));
        Self { shared }
    }

    /// Returns at `moment`, or immediately if that has passed.
    pub(crate) async fn wait_until(&self, moment: Instant) {
        let (sender, rung) = oneshot::channel();
        {
            let mut waiting = self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            waiting.1 += 1;
            let number = waiting.1;
            waiting.0.insert((moment, number), sender);
            if waiting
                .0
                .first_key_value()
                .is_some_and(|((_, first), _)| *first == number)
            {
                self.shared.changed.notify_one();
            }
        }
        // The thread outlives this.
        let _ = rung.await;
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.shared.changed.notify_one();
    }
}

fn watch(shared: &Weak<Shared>) {
    const PATIENCE: std::time::Duration = std::time::Duration::from_millis(100);
    while let Some(shared) = shared.upgrade() {
        let mut waiting = shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        while let Some(first) = waiting.0.first_entry()
            && first.key().0 <= now
        {
            // The waiter may have been dropped.
            let _ = first.remove().send(());
        }
        let first = waiting.0.first_key_value().map(|((moment, _), _)| *moment - now);
        drop(
            shared
                .changed
                .wait_timeout(waiting, first.map_or(PATIENCE, |first| first.min(PATIENCE))),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn no_waiter_wakes_early_or_waits_for_a_later_one() {
        let (timer, start) = (Timer::new(), Instant::now());
        let wait = async |millis: u64| {
            let moment = start + Duration::from_millis(millis);
            timer.wait_until(moment).await;
            assert!(Instant::now() >= moment);
        };
        let near = async { tokio::join!(wait(30), wait(10), wait(0), wait(20), wait(10)) };
        tokio::select! {
            biased;
            () = wait(600_000) => panic!("the nearer deadlines waited for this one"),
            _ = near => {}
        }
    }
}
