//! The [`Client`] handle.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::backoff::Backoff;
use crate::call::{Caller, Limits};
use crate::config::{Builder, Config};
use crate::error::{Error, Result};
use crate::message::{Message, PUBLISH_BYTES_MAX, PublishDetails, Published, Replacement};
use crate::method::Call;
use crate::random::Random;
use crate::request_id::RequestId;
use crate::settle::{QueuedSettlement, SettleBatcher};
use crate::target::Target;
use crate::traffic::transfer_time;

/// A client for one cluster. Cloning is cheap: clones share connections and request ids, and can be used
/// concurrently.
#[derive(Clone)]
pub struct Client {
    pub(crate) caller: Arc<Caller>,
    settle_batcher: Arc<SettleBatcher>,
    timeout: Duration,
    /// Whether it is a [base timeout](Builder::base_timeout).
    pub(crate) is_timeout_extended: bool,
}

impl Client {
    /// Connects with the default timeouts, finding the leader through any of the given nodes (`host:port`).
    ///
    /// ```no_run
    /// # async fn example() -> quorate_client::Result<()> {
    /// let client = quorate_client::Client::connect(["127.0.0.1:7400", "127.0.0.1:7410"]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if an endpoint is malformed or none is given;
    /// [`Error::Unreachable`] if no leader was found within 30 s.
    pub async fn connect<I>(endpoints: I) -> Result<Self>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        Self::builder().endpoints(endpoints).connect().await
    }

    /// Returns a builder for endpoints, timeouts and other options.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::new()
    }

    pub(crate) fn new(config: Config) -> Self {
        let timeout = config.timeout;
        Self {
            is_timeout_extended: config.is_timeout_extended,
            caller: Arc::new(Caller::new(config)),
            settle_batcher: Arc::default(),
            timeout,
        }
    }

    /// Returns a clone of this client with a different call timeout; see [`Builder::timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            is_timeout_extended: false,
            ..self.clone()
        }
    }

    /// Returns the bytes that this client and its clones have sent and received, counted in steps of 16 KiB. The count
    /// grows while a large message is on its way.
    #[must_use]
    pub fn transferred_bytes(&self) -> u64 {
        self.caller.pool.transferred_bytes()
    }

    /// Publishes a message to a queue or an exchange. `Ok` is the confirm: the message is on disk on a
    /// majority of the nodes.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let published = client.publish("jobs", "resize 17.png").await?;
    /// println!("{}", published.message_id());
    /// # Ok(()) }
    /// ```
    ///
    /// For throughput, use a [`Publisher`](crate::Publisher), which keeps many publishes in flight.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`, `EXCHANGE_NOT_FOUND`, `QUEUE_FULL` (if any
    /// destination queue is full), `UNROUTABLE`, `MESSAGE_TOO_LARGE`, `HEADERS_TOO_LARGE` or
    /// `INVALID_ARGUMENT`. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives.
    pub async fn publish(&self, target: impl Into<Target>, message: impl Into<Message>) -> Result<Published> {
        self.publish_all(target, [message.into()]).await
    }

    /// Publishes 1 to 4,096 messages, up to 16 MiB in total, atomically: either every message reaches all its
    /// destination queues, or nothing is published.
    ///
    /// # Errors
    ///
    /// Same as [`publish`](Self::publish). [`Invalid`](crate::Error::Invalid) if the number or size of the
    /// messages is out of range.
    pub async fn publish_all<I>(&self, target: impl Into<Target>, messages: I) -> Result<Published>
    where
        I: IntoIterator<Item = Message>,
    {
        Ok(self.publish_with_details(target, messages).await?.published)
    }

    /// As [`publish_all`](Self::publish_all), and also returns the messages that a queue with the `dedup_mode` `replace` has removed.
    ///
    /// # Errors
    ///
    /// Same as [`publish_all`](Self::publish_all).
    pub async fn publish_with_details<I>(
        &self,
        target: impl Into<Target>,
        messages: I,
    ) -> Result<PublishDetails>
    where
        I: IntoIterator<Item = Message>,
    {
        let messages = Message::into_wire(messages.into_iter().collect())?;
        let (mut answer, request_id) = self.call_named(target.into().request(messages)).await?;
        let replacements = answer.replacements.drain(..).map(|wire| Replacement {
            place: wire.place as usize,
            replaced_message_id: wire.replaced_message_id,
        });
        Ok(PublishDetails {
            replacements: replacements.collect(),
            published: Published {
                request_id,
                ..answer.into()
            },
        })
    }

    pub(crate) fn random(&self) -> &Random {
        &self.caller.config.random
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) fn limits(&self) -> Limits {
        Limits {
            is_extended: self.is_timeout_extended,
            ..self.caller.limits(self.timeout)
        }
    }

    pub(crate) async fn call<C: Call>(&self, call: C) -> Result<C::Answer> {
        self.caller.call(call, self.limits()).await
    }

    /// Makes a call and also returns its request id, if it has one.
    pub(crate) async fn call_named<C: Call>(&self, call: C) -> Result<(C::Answer, Option<RequestId>)> {
        self.caller.call_named(call, self.limits()).await
    }

    /// Makes a long poll, which the broker may hold for up to `wait`.
    pub(crate) async fn call_waiting<C: Call>(&self, call: C, wait: Duration) -> Result<C::Answer> {
        let mut limits = self.limits();
        limits.deadline += wait;
        limits.attempt += wait;
        limits.waits = !wait.is_zero();
        self.caller.call(call, limits).await
    }

    /// Makes a call for which the nodes copy messages. The client cannot know their size, so a base timeout allows for the largest.
    pub(crate) async fn call_copying<C: Call>(&self, call: C, id: Option<RequestId>) -> Result<C::Answer> {
        let mut limits = Limits { id, ..self.limits() };
        if limits.is_extended {
            limits.unseen_transfer = transfer_time(PUBLISH_BYTES_MAX as u64);
        }
        self.caller.call(call, limits).await
    }

    /// Makes a call in which a single attempt may use the whole timeout.
    pub(crate) async fn call_slow<C: Call>(&self, call: C) -> Result<C::Answer> {
        let mut limits = self.caller.limits(self.timeout);
        limits.attempt = self.timeout;
        self.caller.call(call, limits).await
    }

    #[inline(never)]
    pub(crate) fn find_leader(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let mut backoff = Backoff::new(&self.caller.config);
            loop {
                let cause = match self.caller.pool.leader().await {
                    Ok(_) => {
                        return self
                            .caller
                            .pool
                            .refusal()
                            .map_or(Ok(()), |refusal| Err(refusal.into()));
                    }
                    Err(cause) => cause,
                };
                let pause = backoff.pause();
                if Instant::now() + pause >= deadline {
                    return Err(Error::no_leader(cause));
                }
                sleep(pause).await;
            }
        })
    }

    pub(crate) fn place(&self, order: QueuedSettlement) {
        self.settle_batcher.place(self, order);
    }

    /// Returns a clone for the settle batcher's task. It has a separate batcher, so the task does not keep
    /// its own channel open.
    pub(crate) fn without_batcher(&self) -> Self {
        Self {
            settle_batcher: Arc::default(),
            ..self.clone()
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("nodes", &self.caller.pool.addresses())
            .finish_non_exhaustive()
    }
}
