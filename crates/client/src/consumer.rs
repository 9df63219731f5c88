//! Push consumers: one stream carries both deliveries and settlements.
//!
//! Each consumer has a *session*, a random id under which the broker keeps its prefetch and leases. If the
//! stream breaks, the client resumes the session on a new stream to the current leader. The broker resends
//! all the session's deliveries, and the client skips those it has already received. Unanswered settlements
//! are resent with the same request ids. If the session is lost, its leases are lost too, and the client
//! opens a new session.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::BoxFuture;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::client::Client;
use crate::delivery::{ConsumerOrigin, Delivery};
use crate::error::{Error, Result};
use crate::message::millis;
use crate::prefetch::{self, BUFFER_BYTES, Reader};
use crate::session::{Command, Session};

/// The maximum prefetch of a consumer.
pub const CREDIT_MAX: u32 = 65_535;

/// Builder for a [`Consumer`]; see [`Client::consume`].
#[derive(Debug)]
#[must_use = "nothing happens until `open` is called"]
pub struct Consume {
    client: Client,
    open: v1::ConsumeOpen,
    hold_max: Option<Duration>,
    buffer_bytes: usize,
}

/// A stream of deliveries from one queue.
///
/// The consumer survives failovers, lost connections and lost sessions. The stream ends after an error: the
/// queue was deleted (`CONSUMER_CANCELLED`), or no leader was found within the client's timeout.
///
/// A delivery whose lease expires in the prefetch buffer is skipped. The consumer releases it, in case the
/// broker still considers the lease valid, and the message is redelivered. Leases are timed on the local
/// monotonic clock from the delivery's arrival, so time spent in the network or an unread socket is not
/// counted. An expired lease counts as a failed attempt; [`Consume::auto_extend`] prevents that.
///
/// The buffer is also limited in [bytes](Consume::buffer_bytes), so a consumer that is not polled uses bounded
/// memory.
///
/// Dropping the consumer [closes](Self::close) it in the background. Call `close` before the process exits,
/// or the broker sees a broken connection.
#[derive(Debug)]
pub struct Consumer {
    deliveries: Reader,
    commands: mpsc::Sender<Command>,
    task: JoinHandle<()>,
}

impl Client {
    /// Creates a push consumer for a queue.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let mut consumer = client.consume("jobs").prefetch(64).open().await?;
    /// while let Some(delivery) = consumer.next().await {
    ///     let delivery = delivery?;
    ///     println!("{:?}", delivery.body());
    ///     // The ack is sent in the background. Await it to get the result.
    ///     let _ = delivery.ack();
    /// }
    /// # Ok(()) }
    /// ```
    pub fn consume(&self, queue: impl Into<String>) -> Consume {
        let open = v1::ConsumeOpen {
            queue: queue.into(),
            credit: 64,
            ..Default::default()
        };
        Consume {
            client: self.clone(),
            open,
            hold_max: None,
            buffer_bytes: BUFFER_BYTES,
        }
    }
}

impl Consume {
    /// Sets the maximum number of unsettled deliveries: 1 to 65,535; default 64.
    pub fn prefetch(mut self, deliveries: u32) -> Self {
        self.open.credit = deliveries.into();
        self
    }

    /// Sets the maximum bytes of buffered deliveries, which one delivery may exceed; default 128 MiB.
    ///
    /// At the limit, the consumer lowers its prefetch until the application has caught up, and releases the
    /// deliveries that were already under way. They are redelivered without counting an attempt.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes.max(1);
        self
    }

    /// Sets the lease duration: 100 ms to 12 h; the default is the queue's. A lease starts when the broker
    /// assigns the message, so it includes the time spent in the prefetch buffer.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.open.lease_ms = millis(lease);
        self
    }

    /// Automatically extends the leases of buffered deliveries, and of returned deliveries that are neither
    /// settled nor dropped. Off by default.
    ///
    /// A lease is extended by its [duration](Self::lease) when about a third of it has passed. Extensions
    /// that are due together share one request. Extension stops `hold_max` after the delivery arrived, so
    /// that a hung handler does not keep its message forever. [`Duration::MAX`] sets no limit.
    ///
    /// A failed extension is retried until the broker reports that the lease has ended. While the application
    /// holds a delivery that is being extended, the consumer keeps looking for a leader beyond the client's
    /// timeout.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let consumer = client.consume("jobs").auto_extend(Duration::from_secs(3_600)).open().await?;
    /// # Ok(()) }
    /// ```
    pub fn auto_extend(mut self, hold_max: Duration) -> Self {
        self.hold_max = Some(hold_max);
        self
    }

    /// Includes the [AMQP properties](Delivery::properties_json) in each delivery.
    pub fn with_properties(mut self) -> Self {
        self.open.with_properties = true;
        self
    }

    /// Sets the name shown in consumer listings, up to 255 bytes.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.open.name = name.into();
        self
    }

    /// Sets the consumer's priority; default 0. A consumer receives nothing while one with a higher priority
    /// is below its prefetch. A lease call has priority 0.
    pub fn priority(mut self, priority: i32) -> Self {
        self.open.priority = priority;
        self
    }

    /// Opens the consumer.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::Error::Invalid) if the prefetch is out of range. [`Refused`](crate::Error::Refused)
    /// with `QUEUE_NOT_FOUND`, `LIMIT_EXCEEDED` or `INVALID_ARGUMENT`.
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn open(self) -> Result<Consumer> {
        self.start().await
    }

    #[inline(never)]
    fn start(mut self) -> BoxFuture<'static, Result<Consumer>> {
        Box::pin(async move {
            check_credit(self.open.credit, 1)?;
            self.open.session = self.client.random().id();
            let (notices, notices_receiver) = mpsc::unbounded_channel();
            let (sender, deliveries) = prefetch::buffer(self.buffer_bytes);
            let (commands, commands_receiver) = mpsc::channel(8);
            let deadline = Instant::now() + self.client.timeout();
            let origin = Arc::new(ConsumerOrigin {
                client: self.client.clone(),
                notices,
            });
            let mut session = Session::new(self.client, self.open, self.hold_max, origin, sender);
            let stream = session.connect(deadline).await?;
            let task = tokio::spawn(session.run(stream, notices_receiver, commands_receiver));
            Ok(Consumer {
                deliveries,
                commands,
                task,
            })
        })
    }
}

impl Consumer {
    /// Waits for the next delivery. Returns `None` after the consumer has ended.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `CONSUMER_CANCELLED` or another reason that ends a consumer.
    /// [`Unreachable`](crate::Error::Unreachable) if no leader is found. An error ends the stream.
    pub async fn next(&mut self) -> Option<Result<Delivery>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Sets the prefetch: 0 (pause) to 65,535. Deliveries that were already sent still arrive. It takes effect before later settlements.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::Error::Invalid) if `credit` is out of range.
    pub async fn set_credit(&self, credit: u32) -> Result<()> {
        check_credit(credit.into(), 0)?;
        // A send error means that the consumer has ended; `next` reports that.
        let _ = self.commands.send(Command::Credit(credit.into())).await;
        Ok(())
    }

    /// Closes the consumer. Waits for the responses to in-flight settlements, ends the request stream, and
    /// waits up to 5 s for the broker to end its side. Unsettled deliveries return to the queue without
    /// counting an attempt; settling them later is refused with `STALE_LEASE`.
    pub async fn close(self) {
        let Self {
            deliveries,
            commands,
            task,
            ..
        } = self;
        drop(deliveries);
        drop(commands);
        // An error means that the runtime is shutting down.
        let _ = task.await;
    }
}

impl Stream for Consumer {
    type Item = Result<Delivery>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.deliveries.poll_next(context)) {
                // An outage may have extended the lease. If not, the broker refuses the release.
                Some(Ok(delivery)) if !delivery.hand_out() => drop(delivery.release()),
                next => return Poll::Ready(next),
            }
        }
    }
}

fn check_credit(credit: u64, min: u64) -> Result<()> {
    if (min..=u64::from(CREDIT_MAX)).contains(&credit) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the prefetch must be {min} to {CREDIT_MAX}, not {credit}"
    )))
}
