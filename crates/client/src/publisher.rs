//! Pipelined publishing over one stream.
//!
//! [`Publisher::send`] passes a message to the task that owns the stream. Messages that arrive while a frame
//! is being sent are batched into the next frame. If the stream breaks, the task finds the leader and resends
//! all unconfirmed messages in order, with the same request ids, so nothing is published twice.
//!
//! An overloaded broker ends the stream. The publisher then restarts with a small window, and refuses unsent
//! messages that have used half their timeout, while it is still certain that they were not published.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::confirm::Outcome;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::client::Client;
use crate::error::{Error, Refusal, Result};
use crate::failure::{Failure, RetryHint};
use crate::login::Credentials;
use crate::message::{Message, Published};
use crate::method::broker;
use crate::pipeline::{Pipeline, RetryDecision};
use crate::reason::Reason;
use crate::request_id::UNANSWERED_MAX;
use crate::retry_policy::RetryPolicy;
use crate::route::Route;
use crate::target::Target;
use crate::traffic::transfer_time;
use crate::watchdog::Watchdog;

/// A frame is closed when it holds this many bytes of messages.
const FRAME_BYTES: usize = 256 << 10;
/// Maximum publishes per frame. A frame goes into one log entry, and acks wait behind earlier entries.
const FRAME_PUBLISHES: usize = 80;
/// Maximum frames queued for the connection. More would only add latency.
const FRAMES_WAITING: usize = 2;
/// The interval between checks for expired deadlines.
const TICK: Duration = Duration::from_millis(100);

/// Builder for a [`Publisher`]; see [`Client::publisher`].
#[derive(Debug)]
#[must_use = "nothing happens until `start` is called"]
pub struct PublisherBuilder {
    client: Client,
    target: Target,
    window: usize,
    window_bytes: usize,
}

/// Publishes to one queue or exchange with many messages in flight.
///
/// Messages are committed in the order of the [`send`](Self::send) calls, even across a failover. If the
/// publisher is dropped without [`close`](Self::close), it still sends the messages that it has accepted.
#[derive(Debug)]
pub struct Publisher {
    requests: mpsc::Sender<Outgoing>,
    window: Arc<Window>,
    timeout: Duration,
    task: JoinHandle<()>,
}

/// A future for the result of a publish.
///
/// The message is sent whether or not this future is polled. Dropping it does not cancel the publish.
#[derive(Debug)]
#[must_use = "await the confirm to learn whether the message was published"]
pub struct Confirm {
    state: ConfirmState,
}

#[derive(Debug)]
enum ConfirmState {
    Waiting(oneshot::Receiver<Result<Published>>),
    Invalid(Option<Error>),
}

/// Limits the number and size of unconfirmed publishes.
#[derive(Debug)]
struct Window {
    count: Semaphore,
    count_max: u32,
    bytes: Semaphore,
    bytes_max: u32,
}

#[derive(Debug)]
struct Outgoing {
    messages: Vec<v1::OutgoingMessage>,
    bytes: usize,
    deadline: Instant,
    reply: oneshot::Sender<Result<Published>>,
}

impl Client {
    /// Creates a pipelined publisher for one queue or exchange.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let publisher = client.publisher("jobs").start();
    /// let mut confirms = Vec::new();
    /// for n in 0..10_000 {
    ///     confirms.push(publisher.send(format!("job {n}")).await);
    /// }
    /// for confirm in confirms {
    ///     confirm.await?;
    /// }
    /// publisher.close().await;
    /// # Ok(()) }
    /// ```
    pub fn publisher(&self, target: impl Into<Target>) -> PublisherBuilder {
        PublisherBuilder {
            client: self.clone(),
            target: target.into(),
            window: UNANSWERED_MAX,
            window_bytes: 32 << 20,
        }
    }
}

impl PublisherBuilder {
    /// Sets the maximum number of unconfirmed publishes: 1 to 1,000; default 1,000. At the limit,
    /// [`Publisher::send`] waits.
    pub fn window(mut self, publishes: usize) -> Self {
        self.window = publishes.clamp(1, UNANSWERED_MAX);
        self
    }

    /// Sets the maximum bytes of unconfirmed messages: up to 1 GiB; default 32 MiB. A larger message waits
    /// until nothing else is in flight.
    pub fn window_bytes(mut self, bytes: usize) -> Self {
        self.window_bytes = bytes.clamp(1, 1 << 30);
        self
    }

    /// Starts the publisher, which connects on the first send. Must be called within a Tokio runtime.
    pub fn start(self) -> Publisher {
        let window = Arc::new(Window {
            count: Semaphore::new(self.window),
            count_max: self.window as u32,
            bytes: Semaphore::new(self.window_bytes),
            bytes_max: self.window_bytes as u32,
        });
        // Never full: the window is the bound.
        let (requests, receiver) = mpsc::channel(self.window);
        let timeout = self.client.timeout();
        let random = self.client.random().clone();
        let v1::PublishRequest { queue, exchange, .. } = self.target.request(Vec::new());
        let task = Task {
            route: Route::new(queue, exchange),
            retry_policy: RetryPolicy::new(&self.client.caller.config),
            client: self.client,
            target: self.target,
            requests: receiver,
            pipeline: Pipeline::new("publish", random.id(), random),
            window: Arc::clone(&window),
            permits: Permits::default(),
            overload: None,
        };
        Publisher {
            requests,
            window,
            timeout,
            task: tokio::spawn(task.run()),
        }
    }
}

impl Publisher {
    /// Queues a message for publishing, waiting while the window is full. The returned [`Confirm`] resolves
    /// within the client's timeout.
    ///
    /// # Errors of the confirm
    ///
    /// Same as [`Client::publish`].
    pub async fn send(&self, message: impl Into<Message>) -> Confirm {
        self.send_all([message.into()]).await
    }

    /// Queues 1 to 4,096 messages, up to 16 MiB in total, as one atomic publish.
    ///
    /// # Errors of the confirm
    ///
    /// Same as [`Client::publish_all`].
    pub async fn send_all<I>(&self, messages: I) -> Confirm
    where
        I: IntoIterator<Item = Message>,
    {
        let messages: Vec<Message> = messages.into_iter().collect();
        let bytes = messages.iter().map(Message::bytes).sum();
        let messages = match Message::into_wire(messages) {
            Ok(messages) => messages,
            Err(error) => {
                return Confirm {
                    state: ConfirmState::Invalid(Some(error)),
                };
            }
        };
        let (reply, receiver) = oneshot::channel();
        let deadline = Instant::now() + self.timeout;
        if self.window.enter(bytes).await {
            // A send error means that the task has ended; the confirm reports that.
            let _ = self
                .requests
                .send(Outgoing {
                    messages,
                    bytes,
                    deadline,
                    reply,
                })
                .await;
        }
        Confirm {
            state: ConfirmState::Waiting(receiver),
        }
    }

    /// Waits until every publish sent so far is confirmed or has failed.
    pub async fn flush(&self) {
        // An error means that the task has ended, so every confirm has resolved.
        let _ = self.window.count.acquire_many(self.window.count_max).await;
    }

    /// Waits until every publish is confirmed or has failed, then ends the stream.
    pub async fn close(self) {
        drop(self.requests);
        // An error means that the runtime is shutting down.
        let _ = self.task.await;
    }
}

impl Future for Confirm {
    type Output = Result<Published>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.state {
            ConfirmState::Waiting(receiver) => {
                let reply = ready!(Pin::new(receiver).poll(context));
                Poll::Ready(reply.unwrap_or_else(|_| {
                    let cause = "the publisher was shut down".to_owned();
                    Err(Error::Unknown {
                        action: "publish",
                        cause,
                        request_id: None,
                    })
                }))
            }
            ConfirmState::Invalid(error) => Poll::Ready(Err(error
                .take()
                .expect("a confirm is not polled after it is ready"))),
        }
    }
}

impl Window {
    /// Waits for capacity in the window. Returns false if the task has ended.
    async fn enter(&self, bytes: usize) -> bool {
        let Ok(count) = self.count.acquire().await else {
            return false;
        };
        let Ok(bytes) = self.bytes.acquire_many(self.charge(bytes)).await else {
            return false;
        };
        // The task returns the permits in batches.
        count.forget();
        bytes.forget();
        true
    }

    fn charge(&self, bytes: usize) -> u32 {
        u32::try_from(bytes).map_or(self.bytes_max, |bytes| bytes.min(self.bytes_max))
    }

    fn close(&self) {
        self.count.close();
        self.bytes.close();
    }
}

/// Window permits that are waiting to be returned.
#[derive(Debug, Default)]
struct Permits {
    count: usize,
    bytes: usize,
}

struct Task {
    client: Client,
    route: Route,
    target: Target,
    requests: mpsc::Receiver<Outgoing>,
    pipeline: Pipeline<Outgoing>,
    window: Arc<Window>,
    permits: Permits,
    retry_policy: RetryPolicy,
    /// The refusal that ended the last stream, if the broker was overloaded.
    overload: Option<Refusal>,
}

struct Stream {
    address: String,
    frames: mpsc::Sender<v1::PublishStreamRequest>,
    confirms: Streaming<v1::PublishStreamResponse>,
    credentials: Arc<Credentials>,
}

/// Why a stream ended.
enum End {
    /// The publisher is closed and has no pending publishes.
    Done,
    Failed(String, Failure),
}

impl Task {
    async fn run(mut self) {
        let mut taken = Vec::new();
        loop {
            if self.pipeline.is_empty() {
                if self.requests.recv_many(&mut taken, FRAME_PUBLISHES).await == 0 {
                    break;
                }
                self.accept(&mut taken);
            }
            let end = match self.open().await {
                Ok((stream, watchdog)) => self.pump(stream, &watchdog).await,
                Err((address, failure)) => End::Failed(address, failure),
            };
            match end {
                End::Done => break,
                End::Failed(address, failure) => self.recover(&address, failure).await,
            }
        }
        self.window.close();
    }

    fn accept(&mut self, taken: &mut Vec<Outgoing>) {
        for outgoing in taken.drain(..) {
            let deadline = outgoing.deadline;
            self.pipeline.push(outgoing, deadline);
        }
    }

    /// Opens a stream and sends the first frame.
    #[allow(clippy::result_large_err)] // once for each stream
    async fn open(&mut self) -> Result<(Stream, Watchdog), (String, Failure)> {
        let pool = &self.client.caller.pool;
        let link = self
            .route
            .link(pool)
            .await
            .map_err(|cause| (String::new(), Failure::lost(cause, false)))?;
        let watchdog = self.route.watchdog(pool, &link);
        self.pipeline.rewind();
        let (frames, receiver) = mpsc::channel(FRAMES_WAITING);
        // The broker may wait for the first frame before it responds.
        let _ = frames.try_send(self.frame());
        let request = self
            .route
            .request(&link, self.pipeline.id(0).client, ReceiverStream::new(receiver));
        let call = async { broker(&link).publish_stream(request).await };
        let (config, oldest) = (&self.client.caller.config, self.pipeline.oldest());
        let deadline = config.open_deadline(oldest.map_or_else(Instant::now, |(_, deadline)| deadline));
        watchdog.expect_within(config.attempt_timeout());
        let opened = watchdog.guard(call, deadline, false).await;
        match opened {
            Ok(Ok(answer)) => {
                link.credentials.note_accepted();
                let stream = Stream {
                    address: link.address,
                    frames,
                    confirms: answer.into_inner(),
                    credentials: link.credentials,
                };
                Ok((stream, watchdog))
            }
            Ok(Err(status)) if self.route.follow(&status) => {
                self.pipeline.unsend();
                Box::pin(self.open()).await
            }
            Ok(Err(status)) => {
                let failure = Failure::from_status(&status);
                // A node that refuses the call has read none of its frames.
                if matches!(&failure, Failure::Final(refusal) if refusal.reason != Reason::Other) {
                    self.pipeline.unsend();
                }
                Err((link.address, link.credentials.retry_if_renewed(failure)))
            }
            Err(cause) => Err((link.address, Failure::lost(cause, true))),
        }
    }

    /// Builds the next frame from unsent publishes, up to the frame limits.
    fn frame(&mut self) -> v1::PublishStreamRequest {
        self.shed();
        let mut publishes = Vec::new();
        let mut bytes = 0;
        while bytes < FRAME_BYTES
            && publishes.len() < FRAME_PUBLISHES
            && let Some((id, outgoing)) = self.pipeline.next_unsent()
        {
            bytes += outgoing.bytes;
            publishes.push(v1::PublishRequest {
                request_id: Some(id),
                ..self.target.request(outgoing.messages.clone())
            });
        }
        v1::PublishStreamRequest { publishes }
    }

    /// Sends frames and handles confirms until the stream ends.
    async fn pump(&mut self, mut stream: Stream, watchdog: &Watchdog) -> End {
        let mut taken = Vec::new();
        let (mut fired, mut advanced_at) = (pin!(watchdog.fired()), None);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut open = true;
        loop {
            if self.pipeline.is_empty() {
                if !open {
                    return End::Done;
                }
                watchdog.expect_none();
            } else {
                watchdog.expect_within(self.client.caller.config.attempt_timeout());
            }
            tokio::select! {
                biased;
                answer = stream.confirms.message() => {
                    watchdog.expect_none();
                    let oldest = self.pipeline.oldest();
                    let failed = match answer {
                        Ok(Some(answer)) => self.confirm(answer, &stream.credentials),
                        Ok(None) => Some(Failure::lost("the broker ended the stream", true)),
                        Err(status) => Some(stream.credentials.retry_if_renewed(self.ended(&status))),
                    };
                    if self.pipeline.oldest() != oldest {
                        advanced_at = Some(Instant::now());
                    }
                    self.give_back();
                    if let Some(failure) = failed {
                        return End::Failed(stream.address, failure);
                    }
                    self.retry_policy.reset();
                }
                // An error means that the stream has ended; the response branch reports why.
                Ok(permit) = stream.frames.reserve(), if self.pipeline.has_unsent() => permit.send(self.frame()),
                count = self.requests.recv_many(&mut taken, FRAME_PUBLISHES),
                    if open && !self.pipeline.has_unsent() =>
                {
                    open = count > 0;
                    self.accept(&mut taken);
                }
                _ = ticks.tick(), if !self.pipeline.is_empty() => self.expire_unless_progressing(advanced_at),
                cause = &mut fired => return End::Failed(stream.address, Failure::lost(cause, true)),
            }
        }
    }

    /// Classifies the status with which the broker ended the stream, after all its confirms were read.
    fn ended(&mut self, status: &Status) -> Failure {
        let failure = Failure::from_status(status);
        if matches!(&failure, Failure::Retryable(hint) if hint.overload.is_some() && !hint.maybe) {
            self.pipeline.overloaded(FRAME_PUBLISHES as u64);
        }
        failure
    }

    /// Resolves the confirms in a response. Returns a failure if the stream must be reopened.
    fn confirm(&mut self, answer: v1::PublishStreamResponse, credentials: &Credentials) -> Option<Failure> {
        let mut failed = None;
        for confirm in answer.confirms {
            match confirm.outcome {
                Some(Outcome::Confirmed(published)) => {
                    let request_id = Some(self.pipeline.id(confirm.sequence));
                    if let Some(outgoing) = self.pipeline.answer(confirm.sequence) {
                        let published = Published {
                            request_id,
                            ..published.into()
                        };
                        self.tell(outgoing, Ok(published));
                    }
                }
                Some(Outcome::Error(detail)) => {
                    let failure = credentials.retry_if_renewed(Failure::from_detail(detail));
                    match self.pipeline.fail(confirm.sequence, failure) {
                        Some(RetryDecision::Tell(outgoing, error)) => self.tell(outgoing, Err(error)),
                        Some(RetryDecision::Reopen(hint)) => failed = Some(Failure::Retryable(hint)),
                        Some(RetryDecision::SessionLost(refusal)) => {
                            failed = Some(Failure::SessionLost(refusal));
                        }
                        Some(RetryDecision::Keep) | None => {}
                    }
                }
                None => {}
            }
        }
        failed
    }

    /// Prepares for the next stream: follows a redirect or backs off, and fails the publishes that timed out.
    async fn recover(&mut self, address: &str, failure: Failure) {
        let hint = match failure {
            Failure::Retryable(hint) => hint,
            // The stream itself was refused, not one publish: the broker lacks the method, or an intermediary
            // rejects it.
            Failure::Final(refusal) | Failure::Forgotten(refusal) | Failure::SessionLost(refusal) => {
                for (outgoing, error) in self.pipeline.give_up(&refusal.to_string()) {
                    let error = if error.may_have_applied() {
                        error
                    } else {
                        refusal.clone().into()
                    };
                    self.tell(outgoing, Err(error));
                }
                self.give_back();
                return;
            }
        };
        self.overload.clone_from(&hint.overload);
        let pause = self.pause(address, &hint);
        tracing::debug!(address, cause = hint.cause, ?pause, "publish stream over");
        sleep(pause).await;
        self.expire(Instant::now(), &hint.cause);
    }

    fn pause(&mut self, address: &str, hint: &RetryHint) -> Duration {
        if address.is_empty() {
            return self.retry_policy.pause();
        }
        self.retry_policy.turn(&self.client.caller.pool, address, hint)
    }

    fn shed(&mut self) {
        let Some(refusal) = &self.overload else { return };
        let soon = Instant::now() + self.client.timeout() / 2;
        for (outgoing, error) in self.pipeline.shed(refusal, soon) {
            self.tell(outgoing, Err(error));
        }
        self.give_back();
    }

    /// Fails the overdue publishes of an open stream, on which the oldest was last confirmed at `advanced_at`.
    fn expire_unless_progressing(&mut self, advanced_at: Option<Instant>) {
        let mut now = Instant::now();
        if self.client.is_timeout_extended {
            let largest = self.pipeline.items().map(|it| it.bytes as u64).max();
            match now.checked_sub(transfer_time(largest.unwrap_or(0))) {
                Some(earlier) if advanced_at.is_none_or(|at| at + self.client.timeout() <= earlier) => {
                    now = earlier;
                }
                _ => return,
            }
        }
        self.expire(now, "no confirm came in time");
    }

    fn expire(&mut self, now: Instant, cause: &str) {
        for (outgoing, error) in self.pipeline.expire(now, cause) {
            self.tell(outgoing, Err(error));
        }
        self.give_back();
    }

    fn tell(&mut self, outgoing: Outgoing, result: Result<Published>) {
        self.permits.count += 1;
        self.permits.bytes += self.window.charge(outgoing.bytes) as usize;
        // The receiver may have been dropped.
        let _ = outgoing.reply.send(result);
    }

    /// Returns the freed permits to the window in one batch.
    fn give_back(&mut self) {
        let permits = std::mem::take(&mut self.permits);
        if permits.count > 0 {
            self.window.bytes.add_permits(permits.bytes);
            self.window.count.add_permits(permits.count);
        }
    }
}
