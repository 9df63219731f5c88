//! Requeues dead letters by filter, in batches and with an optional rate limit.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use quorate_proto::v1;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::filter::MessageFilter;
use crate::message::{Commit, commit, nonzero};
use crate::operate::OperateResult;

/// Maximum messages per command, to keep each command short.
const BATCH_MAX: u64 = 1_000;
/// Batches per second when a rate limit is set.
const BATCHES_PER_SECOND: u64 = 10;
/// Maximum number of individual refusals kept in [`Redriven`].
const REFUSALS_KEPT: usize = 1_000;

/// Builder for a redrive; see [`Client::redrive`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` or `batches` is called"]
pub struct Redrive {
    client: Client,
    queue: String,
    filter: MessageFilter,
    to: String,
    max: Option<u64>,
    rate: Option<u32>,
}

/// The result of a redrive.
#[derive(Clone, Debug, Default)]
pub struct Redriven {
    /// The number of messages requeued.
    pub redriven: u64,
    /// The number of selected messages that were refused and left in place.
    pub refused: u64,
    /// The first 1,000 refusals, each with its reason: the destination queue is full or missing.
    pub refusals: Vec<OperateResult>,
    /// The redrive id, for [`Client::undo_redrive`]. `None` if no message was selected.
    pub redrive: Option<u64>,
    /// The queues that received the requeued messages.
    pub queues: BTreeSet<String>,
    /// The error that stopped the redrive early, if any. Everything counted above was still applied. After an
    /// [unknown](Error::Unknown) outcome, one more batch may have been applied.
    pub stopped: Option<Error>,
}

/// One batch of a redrive.
#[derive(Clone, Debug, Default)]
pub struct RedriveBatch {
    /// The log entry that applied the batch. `None` if no message was selected.
    pub commit: Option<Commit>,
    /// The redrive id, the same for all batches. `None` until a message has been selected.
    pub redrive: Option<u64>,
    /// The number of messages requeued.
    pub redriven: u64,
    /// The queues that received the requeued messages, without duplicates.
    pub queues: Vec<String>,
    /// The selected messages that were refused, each with its reason.
    pub refused: Vec<OperateResult>,
}

/// The result of [`Client::undo_redrive`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Undone {
    /// The log entry that applied the undo, or the last one if it took several.
    pub commit: Commit,
    /// The number of messages restored to where they were before the redrive.
    pub count: u64,
}

/// The result of [`Client::undo_redrive_with_report`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct UndoReport {
    /// The messages that were restored.
    pub undone: Undone,
    /// The number of messages that were refused and left in place.
    pub refused: u64,
    /// The first 1,000 refusals, each with its reason: the former queue is full or missing.
    pub refusals: Vec<OperateResult>,
    /// As [`Redriven::stopped`].
    pub stopped: Option<Error>,
}

impl Client {
    /// Requeues dead letters and resets their attempts. Messages in the queue's dead set become ready at
    /// their original position. Messages that were dead-lettered into the queue return to their origin queue.
    ///
    /// ```no_run
    /// use quorate_client::MessageFilter;
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let failed = MessageFilter::new().reason("max-deliveries");
    /// let redriven = client.redrive("jobs").filter(failed).max(10_000).rate(200).send().await?;
    /// println!("{} redriven, {} refused", redriven.redriven, redriven.refused);
    /// // Undo the redrive for the messages that are still waiting.
    /// if let Some(redrive) = redriven.redrive {
    ///     for queue in redriven.queues {
    ///         client.undo_redrive(queue, redrive).await?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn redrive(&self, queue: impl Into<String>) -> Redrive {
        Redrive {
            client: self.clone(),
            queue: queue.into(),
            filter: MessageFilter::new(),
            to: String::new(),
            max: None,
            rate: None,
        }
    }

    /// Reverses a redrive: the redriven messages still waiting in `queue` become dead letters again, as they
    /// were before. If the messages went to [several queues](Redriven::queues), call this once per queue.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives. With more than 4,096 messages, a
    /// failed call may have restored some of them; call again to finish.
    pub async fn undo_redrive(&self, queue: impl Into<String>, redrive: u64) -> Result<Undone> {
        let report = self.undo_redrive_with_report(queue, redrive).await?;
        report.stopped.map_or(Ok(report.undone), Err)
    }

    /// As [`undo_redrive`](Self::undo_redrive), but also reports refused messages, and the progress before an error.
    ///
    /// # Errors
    ///
    /// Fails only if the first batch fails. A later batch's error is reported in [`UndoReport::stopped`].
    pub async fn undo_redrive_with_report(
        &self,
        queue: impl Into<String>,
        redrive: u64,
    ) -> Result<UndoReport> {
        let queue = queue.into();
        let mut report = UndoReport::default();
        let mut next = Some(0);
        while let Some(from) = next {
            let request = v1::UndoRedriveRequest {
                request_id: None,
                queue: queue.clone(),
                redrive,
                from,
            };
            let answer = match self.call(request).await {
                Ok(answer) => answer,
                Err(error) if from == 0 => return Err(error),
                Err(error) => {
                    report.stopped = Some(error);
                    break;
                }
            };
            report.undone.count += answer.undone;
            report.refused += answer.refused.len() as u64;
            report
                .refusals
                .extend(answer.refused.into_iter().map(OperateResult::from));
            report.refusals.truncate(REFUSALS_KEPT);
            if answer.commit.is_some() {
                report.undone.commit = commit(answer.commit);
            }
            next = nonzero(answer.next);
        }
        Ok(report)
    }
}

/// The state of a redrive between batches.
struct Progress {
    redrive: Redrive,
    /// The position of the next batch. `None` when the redrive is finished.
    from: Option<u64>,
    /// The redrive id, assigned by the first batch that selects a message.
    name: Option<u64>,
    handled: u64,
    start: Instant,
}

impl Redrive {
    /// Redrives only the dead letters that match `filter`. The default is all of them.
    pub fn filter(mut self, filter: MessageFilter) -> Self {
        self.filter = filter;
        self
    }

    /// Sends the messages to this queue instead of their origin queues.
    pub fn to(mut self, queue: impl Into<String>) -> Self {
        self.to = queue.into();
        self
    }

    /// Limits the number of messages, including refused ones. The default is no limit.
    pub fn max(mut self, messages: u64) -> Self {
        self.max = Some(messages);
        self
    }

    /// Limits the rate in messages per second, at least 1. The default is no limit.
    pub fn rate(mut self, messages_per_second: u32) -> Self {
        self.rate = Some(messages_per_second.max(1));
        self
    }

    /// Runs the redrive to completion. Dropping this future stops it after the batch in flight.
    ///
    /// # Errors
    ///
    /// Fails only if the first batch fails: [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND` or
    /// `INVALID_ARGUMENT`, or [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives. A later batch's error is reported
    /// in [`Redriven::stopped`].
    pub async fn send(self) -> Result<Redriven> {
        let mut batches = self.batches();
        let mut redriven = Redriven::default();
        let mut first = true;
        while let Some(batch) = batches.next().await {
            match batch {
                Ok(batch) => redriven.add(batch),
                Err(error) if first => return Err(error),
                Err(error) => redriven.stopped = Some(error),
            }
            first = false;
        }
        Ok(redriven)
    }

    /// Runs the redrive one batch at a time, as the stream is polled. The stream ends after the first error;
    /// see [`send`](Self::send) for the errors.
    pub fn batches(self) -> impl Stream<Item = Result<RedriveBatch>> + Send + Unpin + 'static {
        let progress = Progress {
            redrive: self,
            from: Some(0),
            name: None,
            handled: 0,
            start: Instant::now(),
        };
        stream::unfold(progress, Progress::next).boxed()
    }

    fn batch_max(&self, handled: u64) -> u64 {
        let paced = self.rate.map_or(BATCH_MAX, |rate| {
            u64::from(rate).div_ceil(BATCHES_PER_SECOND).min(BATCH_MAX)
        });
        let left = self.max.map_or(u64::MAX, |max| max.saturating_sub(handled));
        paced.min(left)
    }

    /// Returns how long `handled` messages take at the configured rate.
    fn time_for(&self, handled: u64) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| {
            Duration::from_secs_f64(handled as f64 / f64::from(rate))
        })
    }
}

impl Progress {
    async fn next(mut self) -> Option<(Result<RedriveBatch>, Self)> {
        let from = self.from?;
        let max = self.redrive.batch_max(self.handled);
        if max == 0 {
            return None;
        }
        sleep_until(self.start + self.redrive.time_for(self.handled)).await;
        let request = v1::RedriveRequest {
            request_id: None,
            queue: self.redrive.queue.clone(),
            filter: Some(self.redrive.filter.clone().into_wire()),
            max_messages: u32::try_from(max).unwrap_or(u32::MAX),
            to: self.redrive.to.clone(),
            from,
            continues: self.name.unwrap_or_default(),
        };
        let batch = match self.redrive.client.call(request).await {
            Ok(answer) => {
                self.from = nonzero(answer.next);
                self.name = nonzero(answer.redrive);
                self.handled += answer.redriven + answer.refused.len() as u64;
                Ok(RedriveBatch::from(answer))
            }
            Err(error) => {
                self.from = None;
                Err(error)
            }
        };
        Some((batch, self))
    }
}

impl Redriven {
    fn add(&mut self, batch: RedriveBatch) {
        self.redriven += batch.redriven;
        self.refused += batch.refused.len() as u64;
        let room = REFUSALS_KEPT - self.refusals.len();
        self.refusals.extend(batch.refused.into_iter().take(room));
        self.redrive = batch.redrive;
        self.queues.extend(batch.queues);
    }
}

impl From<v1::RedriveResponse> for RedriveBatch {
    fn from(wire: v1::RedriveResponse) -> Self {
        Self {
            commit: wire.commit.map(|wire| commit(Some(wire))),
            redrive: nonzero(wire.redrive),
            redriven: wire.redriven,
            queues: wire.queues,
            refused: wire.refused.into_iter().map(OperateResult::from).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redrive() -> Redrive {
        let client = Client::builder().endpoint("nobody:1").connect_lazy();
        client.unwrap().redrive("jobs")
    }

    #[tokio::test]
    async fn a_batch_is_a_tenth_of_a_second_at_most() {
        assert_eq!(redrive().batch_max(0), 1_000);
        assert_eq!(redrive().rate(50).batch_max(0), 5);
        assert_eq!(redrive().rate(0).batch_max(0), 1);
        assert_eq!(redrive().rate(1_000_000).batch_max(0), 1_000);
        assert_eq!(redrive().rate(50).max(12).batch_max(10), 2);
        assert_eq!(redrive().max(12).batch_max(12), 0);
    }

    #[tokio::test]
    async fn messages_take_their_time() {
        assert_eq!(redrive().time_for(1_000_000), Duration::ZERO);
        assert_eq!(redrive().rate(200).time_for(500), Duration::from_millis(2_500));
    }
}
