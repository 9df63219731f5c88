//! Measures for how long operations have been waiting without any of them ending well.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The operations of one kind that are in flight. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<State>>);

/// An operation in flight. Dropping it ends the wait, and counts as no progress.
#[must_use]
pub struct Wait(Waits);

#[derive(Debug, Default)]
struct State {
    count: usize,
    /// Since when there has always been an operation in flight.
    busy_since: Option<Instant>,
    done_at: Option<Instant>,
}

impl Waits {
    /// An operation begins.
    pub fn begin(&self) -> Wait {
        let mut state = self.0.lock();
        state.count += 1;
        state.busy_since.get_or_insert_with(Instant::now);
        Wait(self.clone())
    }

    /// The time without progress. It is zero while nothing waits.
    #[must_use]
    pub fn silence(&self) -> Duration {
        let state = self.0.lock();
        let since = state
            .busy_since
            .map(|at| state.done_at.map_or(at, |done| done.max(at)));
        since.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Whether an operation has ended well within this time.
    #[must_use]
    pub fn has_progressed_within(&self, span: Duration) -> bool {
        self.0.lock().done_at.is_some_and(|at| at.elapsed() < span)
    }
}

impl Wait {
    /// The operation has ended well.
    pub fn done(self) {
        self.0.0.lock().done_at = Some(Instant::now());
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.count -= 1;
        if state.count == 0 {
            state.busy_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_operation_that_ends_well_is_progress() {
        let (waits, second) = (Waits::default(), Duration::from_secs(1));
        let [first, abandoned, done] = [(); 3].map(|()| waits.begin());
        sleep(second).await;
        drop(abandoned);
        assert_eq!(waits.silence(), second);
        done.done();
        sleep(2 * second).await;
        assert_eq!(waits.silence(), 2 * second);
        drop(first);
        assert_eq!(waits.silence(), Duration::ZERO);
    }
}
