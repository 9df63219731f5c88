//! Timeouts that follow the network and the load, instead of assuming that both are fast.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

/// A grown timeout is halved after this time in which nothing needed it.
const HALF_LIFE: Duration = Duration::from_secs(30);

/// A timeout of twice the longest recent wait that ended well, within bounds. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct AdaptiveTimeout {
    min: Duration,
    max: Duration,
    /// The last length that was needed, and when.
    grown: Arc<Mutex<(Duration, Instant)>>,
}

impl AdaptiveTimeout {
    pub(crate) fn new(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max: max.max(min),
            grown: Arc::new(Mutex::new((min, Instant::now()))),
        }
    }

    pub(crate) fn get(&self) -> Duration {
        let (length, at) = *self.grown.lock();
        let halvings = (at.elapsed().as_secs() / HALF_LIFE.as_secs()).min(16);
        (length / (1 << halvings)).max(self.min)
    }

    /// By how much it has grown.
    pub(crate) fn extension(&self) -> Duration {
        self.get().saturating_sub(self.min)
    }

    /// Records a wait that ended well. One that is longer than the maximum was an outage, and changes nothing.
    pub(crate) fn observe(&self, wait: Duration) {
        let needed = (2 * wait).min(self.max);
        if needed > self.min && wait <= self.max && needed >= self.get() {
            *self.grown.lock() = (needed, Instant::now());
        }
    }

    /// Doubles it, after it has ended work that might have succeeded.
    pub(crate) fn grow(&self) {
        self.observe(self.get());
    }

    /// Waits for `work` for this timeout, and for at least `floor`. The error is the time waited.
    ///
    /// Work that is late goes on in a task. If it then succeeds, the timeout has fired in vain, and grows. So a peer that is
    /// down does not lengthen it.
    pub(crate) async fn wait<T: Send + 'static, E: Send + 'static>(
        &self,
        floor: Duration,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<Result<T, E>, Duration> {
        let (began, limit, this) = (Instant::now(), self.get().max(floor), self.clone());
        let mut work = Box::pin(async move { work.await.inspect(|_| this.observe(began.elapsed())) });
        timeout(limit, &mut work).await.map_err(|_| {
            tokio::spawn(timeout_at(began + self.max, work));
            limit
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn succeeds_after(time: Duration) -> Result<(), ()> {
        sleep(time).await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn it_grows_after_it_fired_in_vain_and_shrinks_again() {
        let limit = AdaptiveTimeout::new(SECOND, 8 * SECOND);
        let call = || limit.wait(Duration::ZERO, succeeds_after(3 * SECOND));
        assert_eq!(call().await, Err(SECOND));
        sleep(3 * SECOND).await;
        assert_eq!(call().await, Ok(Ok(())));
        assert_eq!(limit.get(), 6 * SECOND);
        sleep(HALF_LIFE).await;
        assert_eq!(limit.get(), 3 * SECOND);
        sleep(100 * HALF_LIFE).await;
        assert_eq!(limit.get(), SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_does_not_lengthen_it() {
        let limit = AdaptiveTimeout::new(SECOND, 8 * SECOND);
        let late = limit.wait(Duration::ZERO, succeeds_after(20 * SECOND));
        assert_eq!(late.await, Err(SECOND));
        sleep(20 * SECOND).await;
        limit.observe(20 * SECOND);
        assert_eq!(limit.get(), SECOND);
    }
}
