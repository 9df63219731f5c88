//! The pace and the shutdown of an operation that the client runs in batches: a redrive or a replay.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{Error, Refusal, Result};
use crate::reason::Reason;

/// Maximum messages per command, to keep each command short.
const BATCH_MAX: u64 = 1_000;
/// With a rate limit, a batch has the messages of this time, and at least one.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
/// A longer period counts as this one, so that the time of a batch cannot overflow.
const PERIOD_MAX: Duration = Duration::from_hours(366 * 24);
/// How long a shutdown waits for the response to a batch that was sent.
const LAST_BATCH_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    /// Most messages in all.
    pub(crate) max: Option<u64>,
    /// Most messages, at least 1, in each period.
    pub(crate) rate: Option<(u32, Duration)>,
}

impl Pace {
    pub(crate) fn set_rate(&mut self, messages: u32, period: Duration) {
        self.rate = Some((messages.max(1), period.min(PERIOD_MAX)));
    }

    /// The most messages of the next batch, after `handled` ones.
    pub(crate) fn batch_max(self, handled: u64) -> u64 {
        let paced = self.rate.map_or(BATCH_MAX, |(messages, period)| {
            let in_batch = (BATCH_PERIOD * messages)
                .as_nanos()
                .div_ceil(period.as_nanos().max(1));
            u64::try_from(in_batch).map_or(BATCH_MAX, |in_batch| in_batch.min(BATCH_MAX))
        });
        let left = self.max.map_or(u64::MAX, |max| max.saturating_sub(handled));
        paced.min(left)
    }

    /// Returns how long `handled` messages take at the configured rate.
    pub(crate) fn time_for(self, handled: u64) -> Duration {
        self.rate.map_or(Duration::ZERO, |(messages, period)| {
            period.mul_f64(handled as f64 / f64::from(messages))
        })
    }
}

/// Ends an operation when the caller shuts down.
pub(crate) struct Shutdown {
    signal: Shared<BoxFuture<'static, ()>>,
    last_batch_within: Duration,
}

impl Shutdown {
    pub(crate) fn new(signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            signal: signal.boxed().shared(),
            last_batch_within: LAST_BATCH_WITHIN,
        }
    }

    /// Lets a batch that was sent take its whole timeout.
    pub(crate) fn between_batches(signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            last_batch_within: Duration::MAX,
            ..Self::new(signal)
        }
    }

    /// Makes a call when it is due, unless the shutdown comes first.
    pub(crate) async fn run_batch<T>(
        &self,
        due: Instant,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = self.signal.clone() => return Err(Error::from(Refusal {
                retryable: true,
                ..Refusal::of(
                    Reason::ShuttingDown,
                    "interrupted by a shutdown; repeat the request for the remaining messages".to_owned(),
                )
            })),
            () = sleep_until(due) => {}
        }
        tokio::select! {
            answer = call => answer,
            () = self.signal.clone().then(|()| sleep(self.last_batch_within)) => Err(Error::Unknown {
                action: "the last batch",
                cause: "interrupted by a shutdown".to_owned(),
                request_id: None,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace(rate: Option<u32>, max: Option<u64>) -> Pace {
        let rate = rate.map(|messages| (messages, Duration::from_secs(1)));
        Pace { max, rate }
    }

    #[test]
    fn a_rate_below_one_a_second_sends_single_messages() {
        let mut pace = Pace::default();
        pace.set_rate(10, Duration::from_secs(60));
        assert_eq!(pace.batch_max(0), 1);
        assert_eq!(pace.time_for(5), Duration::from_secs(30));
    }

    #[test]
    fn a_batch_is_a_tenth_of_a_second_at_most() {
        assert_eq!(pace(None, None).batch_max(0), 1_000);
        assert_eq!(pace(Some(50), None).batch_max(0), 5);
        assert_eq!(pace(Some(1), None).batch_max(0), 1);
        assert_eq!(pace(Some(1_000_000), None).batch_max(0), 1_000);
        assert_eq!(pace(Some(50), Some(12)).batch_max(10), 2);
        assert_eq!(pace(None, Some(12)).batch_max(12), 0);
    }

    #[test]
    fn messages_take_their_time() {
        assert_eq!(pace(None, None).time_for(1_000_000), Duration::ZERO);
        assert_eq!(pace(Some(200), None).time_for(500), Duration::from_millis(2_500));
    }
}
