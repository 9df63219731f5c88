//! Requeues dead letters by filter, in batches and with an optional rate limit.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use quorate_proto::v1;
use tokio::time::Instant;

use crate::batches::{Pace, Shutdown};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::filter::MessageFilter;
use crate::message::{Commit, commit, nonzero};
use crate::operate::OperateResult;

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
    pace: Pace,
    continues: Option<u64>,
    from: u64,
}

/// The result of a redrive.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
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
#[non_exhaustive]
pub struct RedriveBatch {
    /// The log entry that applied the batch. `None` if no message was selected.
    pub commit: Option<Commit>,
    /// The redrive id, the same for all batches of one partition. `None` until a message has been selected.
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
#[non_exhaustive]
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
            pace: Pace::default(),
            continues: None,
            from: 0,
        }
    }

    /// Reverses a redrive: the redriven messages still waiting in `queue` become dead letters again, as they
    /// were before. If the messages went to [several queues](Redriven::queues), call this once per queue.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`, or with `CROSS_PLACEMENT` if the queue has several
    /// partitions. [`Unknown`](crate::Error::Unknown) or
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
        self.undo_redrive_until(queue, redrive, pending()).await
    }

    /// As [`undo_redrive_with_report`](Self::undo_redrive_with_report), but stops as [`Redrive::send_until`] does.
    ///
    /// # Errors
    ///
    /// Fails only if the first batch fails.
    pub async fn undo_redrive_until(
        &self,
        queue: impl Into<String>,
        redrive: u64,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<UndoReport> {
        let shutdown = Shutdown::new(shutdown);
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
            let answer = match shutdown.run_batch(Instant::now(), self.call(request)).await {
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
    /// The redrive id of the latest batch. Each partition of a queue assigns its own.
    name: Option<u64>,
    handled: u64,
    start: Instant,
    shutdown: Shutdown,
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
        self.pace.max = Some(messages);
        self
    }

    /// Limits the rate in messages per second, at least 1. The default is no limit.
    pub fn rate(self, messages_per_second: u32) -> Self {
        self.rate_per(messages_per_second, Duration::from_secs(1))
    }

    /// Limits the rate to this many messages, at least 1, in each period.
    pub fn rate_per(mut self, messages: u32, period: Duration) -> Self {
        self.pace.set_rate(messages, period);
        self
    }

    /// Continues the redrive with this [id](Redriven::redrive), at the position that [`send_until`](Self::send_until)
    /// returned. One undo then covers all parts.
    pub fn resume(mut self, redrive: u64, from: u64) -> Self {
        (self.continues, self.from) = (Some(redrive), from);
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
        Ok(self.send_until(pending()).await?.0)
    }

    /// As [`send`](Self::send), but sends no further batch once `shutdown` resolves: it is then
    /// [stopped](Redriven::stopped) with `SHUTTING_DOWN`, or with an unknown outcome if a batch stays unanswered for
    /// a second. If it ends at its [`max`](Self::max), it also returns the position to [`resume`](Self::resume) at.
    ///
    /// # Errors
    ///
    /// Same as [`send`](Self::send).
    pub async fn send_until(
        self,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(Redriven, Option<u64>)> {
        let mut progress = Progress::new(self, Shutdown::new(shutdown));
        let mut redriven = Redriven::default();
        let mut first = true;
        while let Some(batch) = progress.next().boxed().await {
            match batch {
                Ok(batch) => redriven.add(batch),
                Err(error) if first => return Err(error),
                Err(error) => redriven.stopped = Some(error),
            }
            first = false;
        }
        Ok((redriven, progress.from.and_then(nonzero)))
    }

    /// Runs the redrive one batch at a time, as the stream is polled. The stream ends after the first error;
    /// see [`send`](Self::send) for the errors.
    pub fn batches(self) -> impl Stream<Item = Result<RedriveBatch>> + Send + Unpin + 'static {
        self.batches_until(pending())
    }

    /// As [`batches`](Self::batches), but once `shutdown` resolves, the error `SHUTTING_DOWN` takes the place of the next batch.
    /// A batch that was sent is still awaited.
    pub fn batches_until(
        self,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> impl Stream<Item = Result<RedriveBatch>> + Send + Unpin + 'static {
        let progress = Progress::new(self, Shutdown::between_batches(shutdown));
        stream::unfold(progress, |mut progress| async {
            Some((progress.next().await?, progress))
        })
        .boxed()
    }
}

impl Progress {
    fn new(redrive: Redrive, shutdown: Shutdown) -> Self {
        Self {
            from: Some(redrive.from),
            name: redrive.continues,
            redrive,
            handled: 0,
            start: Instant::now(),
            shutdown,
        }
    }

    async fn next(&mut self) -> Option<Result<RedriveBatch>> {
        let from = self.from?;
        let max = self.redrive.pace.batch_max(self.handled);
        if max == 0 {
            return None;
        }
        let due = self.start + self.redrive.pace.time_for(self.handled);
        let request = v1::RedriveRequest {
            request_id: None,
            queue: self.redrive.queue.clone(),
            filter: Some(self.redrive.filter.clone().into_wire()),
            max_messages: u32::try_from(max).unwrap_or(u32::MAX),
            to: self.redrive.to.clone(),
            from,
            continues: self.name.unwrap_or_default(),
        };
        let call = self.redrive.client.call(request);
        let batch = match self.shutdown.run_batch(due, call).await {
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
        Some(batch)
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
