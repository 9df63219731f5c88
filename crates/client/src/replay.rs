//! Publishes the messages of a history or a stream again, in batches and with an optional rate limit.

use std::future::pending;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use quorate_proto::v1;
use tokio::time::Instant;

use crate::batches::{Pace, Shutdown};
use crate::client::Client;
use crate::error::{Error, Refusal, Result};
use crate::filter::MessageFilter;
use crate::message::given;
use crate::reason::Reason;
use crate::request_id::RequestId;

/// The pause before a batch is sent again that its target had no room for.
const FULL_PAUSE: Duration = Duration::from_millis(200);
/// A replay with a rate makes up for a delay of at most this, so that no burst follows an outage.
const CATCH_UP_MAX: Duration = Duration::from_millis(100);

/// Builder for a replay; see [`Client::replay`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` or `progress` is called"]
pub struct Replay {
    client: Client,
    request: v1::ReplayRequest,
    pace: Pace,
    /// Of the next call that publishes, if the caller has chosen the client id.
    next_id: Option<RequestId>,
}

/// What a replay has done so far.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Replayed {
    /// The messages that it has published, or that a dry run would have.
    pub replayed: u64,
    /// Total length of their bodies.
    pub bytes: u64,
    /// Whether retention, a trim or a recovery has removed messages before the replay reached them.
    pub has_missed: bool,
    /// About how many kept messages are still to be examined, matching or not. Unset while that is unknown.
    pub remaining: Option<u64>,
    /// Resumes the replay, with the same filter. Unset when the replay is complete, or has not begun.
    pub cursor: Option<String>,
    /// Set while the replay waits, because its target is full or a node is short of disk space or memory.
    #[cfg_attr(feature = "json", serde(skip))]
    pub waits_for: Option<Refusal>,
    /// The error that has stopped it early, if any. After an unknown outcome, one more batch may have been
    /// published, and a resume then publishes that batch again.
    #[cfg_attr(feature = "json", serde(skip))]
    pub stopped: Option<Error>,
}

/// A replay between two batches.
struct Run {
    replay: Replay,
    shutdown: Shutdown,
    done: Replayed,
    is_over: bool,
    due: Instant,
    /// The most messages of a batch. It falls while the target refuses them.
    room: u64,
    /// When the target began to refuse.
    refused_since: Option<Instant>,
}

impl Client {
    /// Publishes the acked messages that a queue has [kept](crate::UpdateQueue::keep_acked) again, or those of a stream to another
    /// queue. They keep their order within each partition, and get new ids and the header `x-replay-of`. The replay covers the
    /// messages that are kept when it begins.
    ///
    /// Each batch is retried under its request id, so a failover publishes no message twice. While the target is full or a node
    /// is short of space, the replay waits for up to the client's timeout. A [base timeout](crate::Builder::base_timeout) is
    /// extended for a batch that the leader is working on, because it may have a large message.
    ///
    /// ```no_run
    /// use quorate_client::MessageFilter;
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let of_acme = MessageFilter::new().header("tenant", "acme");
    /// let replayed = client.replay("jobs").filter(of_acme).rate(50).send().await?;
    /// if let Some(error) = replayed.stopped {
    ///     println!("stopped: {error}; resume at {:?}", replayed.cursor);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn replay(&self, queue: impl Into<String>) -> Replay {
        Replay {
            client: self.clone(),
            request: v1::ReplayRequest {
                queue: queue.into(),
                ..Default::default()
            },
            pace: Pace::default(),
            next_id: None,
        }
    }
}

impl Replay {
    /// Replays only the messages that match `filter`. Its states are ignored, and for a history its times apply to the ack.
    pub fn filter(mut self, filter: MessageFilter) -> Self {
        self.request.filter = Some(filter.into_wire());
        self
    }

    /// Publishes to this queue instead of the one that has kept the messages.
    pub fn to(mut self, queue: impl Into<String>) -> Self {
        self.request.to = queue.into();
        self
    }

    /// Ends after this many messages, with a [cursor](Replayed::cursor) for the rest. The default is no limit.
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

    /// Only counts the messages, regardless of the rate.
    pub fn dry_run(mut self) -> Self {
        self.request.dry_run = true;
        self
    }

    /// Continues at the [cursor](Replayed::cursor) of an earlier replay. Give it the same target and filter; only the times are in the cursor.
    pub fn resume(mut self, cursor: impl Into<String>) -> Self {
        self.request.cursor = cursor.into();
        self
    }

    /// Makes a [resumed](Self::resume) replay safe to repeat, as after a lost answer. A repeat with the same key, cursor and options
    /// publishes nothing again, for ten minutes. Choose a random key for each cursor, and make at most a thousand batches with it.
    pub fn idempotency_key(mut self, key: u64) -> Self {
        self.next_id = Some(RequestId {
            client: key.max(1),
            sequence: 1,
        });
        self
    }

    /// Runs the replay to completion.
    ///
    /// # Errors
    ///
    /// Fails only if its first call fails: [`Refused`](Error::Refused) with `QUEUE_NOT_FOUND`, `WRONG_QUEUE_TYPE` if the queue
    /// keeps nothing, or `INVALID_ARGUMENT`; or [`Unknown`](Error::Unknown) or [`Unreachable`](Error::Unreachable) if no
    /// response arrives. A later error is reported in [`Replayed::stopped`].
    pub async fn send(self) -> Result<Replayed> {
        self.send_until(pending()).await
    }

    /// As [`send`](Self::send), but stops as [`Redrive::send_until`](crate::Redrive::send_until) does.
    ///
    /// # Errors
    ///
    /// Same as [`send`](Self::send).
    pub async fn send_until(self, shutdown: impl Future<Output = ()> + Send + 'static) -> Result<Replayed> {
        let mut run = Run::new(self, Shutdown::new(shutdown));
        while run.advance().boxed().await {}
        match run.done {
            Replayed {
                remaining: None,
                stopped: Some(error),
                ..
            } => Err(error),
            done => Ok(done),
        }
    }

    /// Runs the replay one batch at a time, as the stream is polled. Each item has the totals so far, and one that is
    /// [stopped](Replayed::stopped) is the last. The first item of a new replay has a cursor, and nothing is published before it.
    pub fn progress(self) -> impl Stream<Item = Replayed> + Send + Unpin + 'static {
        self.progress_until(pending())
    }

    /// As [`progress`](Self::progress), but stops as [`Redrive::batches_until`](crate::Redrive::batches_until) does.
    pub fn progress_until(
        self,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> impl Stream<Item = Replayed> + Send + Unpin + 'static {
        stream::unfold(
            Run::new(self, Shutdown::between_batches(shutdown)),
            |mut run| async { run.advance().await.then(|| (run.done.clone(), run)) },
        )
        .boxed()
    }
}

impl Run {
    fn new(mut replay: Replay, shutdown: Shutdown) -> Self {
        if replay.request.dry_run {
            replay.pace.rate = None;
        }
        Self {
            done: Replayed {
                cursor: given(replay.request.cursor.clone()),
                ..Replayed::default()
            },
            replay,
            shutdown,
            is_over: false,
            due: Instant::now(),
            room: u64::MAX,
            refused_since: None,
        }
    }

    /// Sends the next batch. Returns false if there is none.
    async fn advance(&mut self) -> bool {
        let Replay {
            client,
            request,
            pace,
            next_id,
        } = &mut self.replay;
        let size = pace.batch_max(self.done.replayed).min(self.room);
        if self.is_over || size == 0 {
            return false;
        }
        let request = v1::ReplayRequest {
            cursor: self.done.cursor.clone().unwrap_or_default(),
            max_messages: u32::try_from(size).unwrap_or(u32::MAX),
            ..request.clone()
        };
        let answer = self
            .shutdown
            .run_batch(self.due, client.call_copying(request, *next_id))
            .await;
        // A repeat gets the same outcomes under the same ids, so only an outcome that the broker remembers uses one up.
        let is_remembered = match &answer {
            Ok(answer) => answer.replayed > 0,
            Err(error) => error.reason() == Some(Reason::QueueFull),
        };
        next_id
            .iter_mut()
            .for_each(|id| id.sequence += u64::from(is_remembered));
        let (now, done) = (Instant::now(), &mut self.done);
        done.waits_for = None;
        match answer {
            Ok(answer) => {
                (done.replayed, done.bytes) = (done.replayed + answer.replayed, done.bytes + answer.bytes);
                done.has_missed |= answer.has_missed;
                (done.remaining, done.cursor) = (Some(answer.remaining), given(answer.next));
                self.is_over = done.cursor.is_none();
                self.due = (self.due + pace.time_for(answer.replayed))
                    .max(now.checked_sub(CATCH_UP_MAX).unwrap_or(now));
                (self.room, self.refused_since) = (self.room.saturating_mul(2), None);
            }
            Err(Error::Refused(refusal))
                if matches!(refusal.reason, Reason::QueueFull | Reason::ResourcesLow)
                    && now - *self.refused_since.get_or_insert(now) < client.timeout() =>
            {
                // A batch can be larger than the whole target, so a smaller one is tried at once.
                let is_smallest = size == 1 || refusal.reason == Reason::ResourcesLow;
                self.room = size.div_ceil(2);
                self.due = if is_smallest { now + FULL_PAUSE } else { now };
                done.waits_for = is_smallest.then_some(*refusal);
            }
            Err(error) => (done.stopped, self.is_over) = (Some(error), true),
        }
        true
    }
}
