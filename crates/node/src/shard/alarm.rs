//! The start of an alarm, during which publishes wait instead of being refused.

use std::time::Duration;

use tokio::time::Instant;

use crate::shard::Shard;

/// How often disk space and memory are measured.
pub(crate) const MEASURE_EVERY: Duration = Duration::from_millis(100);

/// Publishes wait for the first part of an alarm instead of being refused. On a small node at full speed, an alarm lasts
/// until the next snapshot has released the log.
pub(crate) const SHORT_ALARM: Duration = Duration::from_secs(3);

impl Shard {
    /// Waits for the end of an alarm that began less than [`SHORT_ALARM`] ago.
    pub(crate) async fn wait_out_short_alarm(&self) {
        let until = self.alarm_since.lock().unwrap_or_else(Instant::now) + SHORT_ALARM;
        while self.consensus.alarm().is_some() && Instant::now() < until {
            tokio::time::sleep(MEASURE_EVERY / 4).await;
        }
    }
}
