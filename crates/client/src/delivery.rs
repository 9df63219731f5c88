//! A delivered message and its lease.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Result;
use crate::lease_timer::LeaseTimer;
use crate::message::{Commit, commit, given};
use crate::settle::{QueuedSettlement, Settled, Verdict, unknown, wire};

/// A leased message.
///
/// Settle it with [`ack`](Self::ack), [`nack`](Self::nack), [`release`](Self::release) or
/// [`dead_letter`](Self::dead_letter). If it is dropped unsettled, its lease expires, which counts as a
/// failed attempt, and the message is redelivered.
pub struct Delivery {
    wire: v1::Delivery,
    origin: Origin,
    /// Set only for a push consumer's deliveries.
    timer: Option<Arc<LeaseTimer>>,
    /// If true, dropping the delivery does not notify the consumer.
    settled: bool,
}

/// The origin of a dead-lettered message, and why it was dead-lettered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = DeadLetter))]
pub struct DeadLetterInfo {
    /// The queue that the message came from.
    pub origin_queue: String,
    /// `rejected`, `max-deliveries`, `expired` or `dropped-by-limit`.
    pub reason: String,
    /// The number of delivery attempts in the origin queue.
    pub attempts: u32,
    /// The error that the consumer reported for the first failed attempt, if any.
    pub first_error: Option<String>,
    /// The error that the consumer reported for the last failed attempt, if any.
    pub last_error: Option<String>,
    /// When the message left the origin queue, in cluster time (milliseconds since the Unix epoch).
    pub at_ms: u64,
}

impl From<v1::DeadLetterInfo> for DeadLetterInfo {
    fn from(wire: v1::DeadLetterInfo) -> Self {
        Self {
            origin_queue: wire.origin_queue,
            reason: wire.reason,
            attempts: wire.attempts,
            first_error: given(wire.first_error),
            last_error: given(wire.last_error),
            at_ms: wire.at_ms,
        }
    }
}

/// The path that a delivery's settlement takes.
#[derive(Clone)]
pub(crate) enum Origin {
    /// Unary calls through the client.
    Leased(Client),
    /// The consumer's stream, or its client once the consumer is closed.
    Consumed(Arc<ConsumerOrigin>),
}

pub(crate) struct ConsumerOrigin {
    pub(crate) client: Client,
    /// An unbounded channel, limited in practice by the consumer's credit: each delivery has one settlement,
    /// and an extend waits for its response.
    pub(crate) notices: mpsc::UnboundedSender<Notice>,
}

/// A notification from a delivery to its consumer's task.
pub(crate) enum Notice {
    Settle(QueuedSettlement),
    /// The lease with this fence was settled by a transaction.
    Settled(u64),
    /// The delivery with this fence was dropped unsettled.
    Dropped(u64),
    /// The lease with this fence was extended by the application.
    Extended(u64),
}

/// A future for the result of a settlement.
///
/// The settlement is sent whether or not this future is polled, batched with others made at about the same
/// time. Await it for the result, or drop it to ignore the result.
#[derive(Debug)]
pub struct SettleFuture {
    reply: oneshot::Receiver<Result<Settled>>,
}

impl Delivery {
    pub(crate) fn new(wire: v1::Delivery, origin: Origin) -> Self {
        Self {
            wire,
            origin,
            timer: None,
            settled: false,
        }
    }

    pub(crate) fn consumed(wire: v1::Delivery, origin: Arc<ConsumerOrigin>, timer: Arc<LeaseTimer>) -> Self {
        Self {
            wire,
            origin: Origin::Consumed(origin),
            timer: Some(timer),
            settled: false,
        }
    }

    /// The message id, which is the same for every delivery of the message.
    #[must_use]
    pub fn message_id(&self) -> &str {
        &self.wire.message_id
    }

    /// The AMQP properties, as in [`MessageDetails`](crate::MessageDetails::properties_json). `None` unless they were
    /// requested by [`Lease::with_properties`](crate::Lease::with_properties) or
    /// [`Consume::with_properties`](crate::Consume::with_properties).
    #[must_use]
    pub fn properties_json(&self) -> Option<&str> {
        given(self.wire.properties_json.as_str())
    }

    /// Name of the queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.wire.queue
    }

    /// The lease token. Any client, in any process, can use it to settle the lease.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.wire.token
    }

    /// A fencing token that increases with every lease of any message. An external store that records the
    /// highest fence it has seen can reject writes from a worker whose lease has passed to another.
    ///
    /// In a [placement](crate::placement) it increases only within a partition, so compare the fences of one message or
    /// one group.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.wire.fence
    }

    /// The attempt number: 1 for the first lease, plus one for each failed lease.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.wire.attempt
    }

    /// Whether the message had been leased before.
    #[must_use]
    pub fn redelivered(&self) -> bool {
        self.wire.redelivered
    }

    /// The log entry that granted the lease. If the session was resumed or the lease call retried since then,
    /// the entry of that resume or retry.
    #[must_use]
    pub fn commit(&self) -> Commit {
        commit(self.wire.commit)
    }

    /// When the lease ends, in cluster time (milliseconds since the Unix epoch). Updated by every extension,
    /// including [automatic](crate::Consume::auto_extend) ones.
    #[must_use]
    pub fn leased_until_ms(&self) -> u64 {
        self.timer
            .as_ref()
            .map_or(self.wire.leased_until_ms, |timer| timer.until_ms())
    }

    /// The publish time, in cluster time (milliseconds since the Unix epoch).
    #[must_use]
    pub fn published_at_ms(&self) -> u64 {
        self.wire.published_at_ms
    }

    /// Tells this message from one with the same [id](Self::message_id) in another cluster, or before a disk was put back. Compare it
    /// only for equality. It is 0 if the node's release has no stamps.
    #[must_use]
    pub fn publish_stamp(&self) -> u64 {
        self.wire.publish_stamp
    }

    /// The body.
    #[must_use]
    pub fn body(&self) -> &Bytes {
        &self.wire.body
    }

    /// The headers.
    #[must_use]
    pub fn headers(&self) -> &BTreeMap<String, String> {
        &self.wire.headers
    }

    /// The error that the consumer reported for the previous attempt, if any.
    #[must_use]
    pub fn last_error(&self) -> Option<&str> {
        given(self.wire.last_error.as_str())
    }

    /// The message's origin, if it was dead-lettered into this queue.
    #[must_use]
    pub fn dead_letter_info(&self) -> Option<DeadLetterInfo> {
        self.wire.dead_letter.clone().map(DeadLetterInfo::from)
    }

    /// The exchange that the message was published to, if any.
    #[must_use]
    pub fn exchange(&self) -> Option<&str> {
        given(self.wire.exchange.as_str())
    }

    /// The routing key that the message was published with, if any.
    #[must_use]
    pub fn routing_key(&self) -> Option<&str> {
        given(self.wire.routing_key.as_str())
    }

    /// The priority, 0 to 9.
    #[must_use]
    pub fn priority(&self) -> u32 {
        self.wire.priority
    }

    /// The message group, if any.
    #[must_use]
    pub fn group(&self) -> Option<&str> {
        given(self.wire.group.as_str())
    }

    /// The dedup id that the message was published with, if any.
    #[must_use]
    pub fn dedup_id(&self) -> Option<&str> {
        given(self.wire.dedup_id.as_str())
    }

    /// Acknowledges the message, which removes it from the queue.
    pub fn ack(self) -> SettleFuture {
        self.settle(Verdict::Ack)
    }

    /// Reports a failed attempt. The message is redelivered according to the queue's backoff policy. The next
    /// consumer sees `reason` (shortened to 1,024 bytes) as the [last error](Self::last_error).
    pub fn nack(self, reason: impl Into<String>) -> SettleFuture {
        self.settle(Verdict::Nack {
            delay: None,
            reason: reason.into(),
        })
    }

    /// Reports a failed attempt. The message is redelivered after `delay`.
    pub fn nack_after(self, delay: Duration, reason: impl Into<String>) -> SettleFuture {
        self.settle(Verdict::Nack {
            delay: Some(delay),
            reason: reason.into(),
        })
    }

    /// Returns the message to the queue without counting an attempt.
    pub fn release(self) -> SettleFuture {
        self.settle(Verdict::Release)
    }

    /// Moves the message to the queue's dead-letter target or dead set, with no further retries.
    pub fn dead_letter(self, reason: impl Into<String>) -> SettleFuture {
        self.settle(Verdict::DeadLetter {
            reason: reason.into(),
        })
    }

    /// Sets the lease to end `lease` from now.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `STALE_LEASE` if the lease has already ended; another consumer
    /// may have the message. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives.
    pub async fn extend(&mut self, lease: Duration) -> Result<()> {
        let (queued, settling) = self.prepare_settlement(Verdict::Extend { lease: Some(lease) });
        self.origin.place(queued);
        self.extended(Some(&settling.await?));
        Ok(())
    }

    /// Records a successful extension.
    pub(crate) fn extended(&mut self, settled: Option<&Settled>) {
        if let Some(until) = settled.and_then(|settled| settled.leased_until_ms) {
            self.wire.leased_until_ms = until;
        }
        if let (Some(settled), Some(timer), Origin::Consumed(origin)) = (settled, &self.timer, &self.origin) {
            timer.extended_by_holder(settled, Instant::now());
            let _ = origin.notices.send(Notice::Extended(self.wire.fence));
        }
    }

    /// Marks the delivery as returned to the application. Returns false if its lease has expired.
    pub(crate) fn hand_out(&self) -> bool {
        self.timer
            .as_ref()
            .is_none_or(|timer| timer.hand_out(Instant::now()))
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.timer.as_ref().is_some_and(|timer| timer.has_expired(now))
    }

    /// Records a settlement by a transaction, which bypasses the consumer's stream.
    pub(crate) fn settled(&mut self) {
        if let Some(timer) = &self.timer {
            timer.stop_extending();
        }
        if let Origin::Consumed(origin) = &self.origin {
            let _ = origin.notices.send(Notice::Settled(self.wire.fence));
        }
        self.settled = true;
    }

    pub(crate) fn client(&self) -> Client {
        match &self.origin {
            Origin::Leased(client) => client.clone(),
            Origin::Consumed(origin) => origin.client.clone(),
        }
    }

    fn settle(mut self, verdict: Verdict) -> SettleFuture {
        let (queued, settling) = self.prepare_settlement(verdict);
        self.origin.place(queued);
        self.settled = true;
        settling
    }

    fn prepare_settlement(&mut self, verdict: Verdict) -> (QueuedSettlement, SettleFuture) {
        let (reply, receiver) = oneshot::channel();
        let settlement = wire(self.wire.token.clone(), verdict);
        (
            QueuedSettlement {
                settlement,
                fence: self.wire.fence,
                reply: Some(reply),
            },
            SettleFuture { reply: receiver },
        )
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Origin::Consumed(origin) = &self.origin
            && !self.settled
        {
            let _ = origin.notices.send(Notice::Dropped(self.wire.fence));
        }
    }
}

impl Origin {
    fn place(&self, queued: QueuedSettlement) {
        match self {
            Origin::Leased(client) => client.place(queued),
            Origin::Consumed(origin) => {
                let sent = origin.notices.send(Notice::Settle(queued));
                if let Err(mpsc::error::SendError(Notice::Settle(queued))) = sent {
                    origin.client.place(queued);
                }
            }
        }
    }
}

impl Future for SettleFuture {
    type Output = Result<Settled>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = ready!(Pin::new(&mut self.reply).poll(context));
        Poll::Ready(reply.unwrap_or_else(|_| Err(unknown("the client was shut down".to_owned()))))
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("message_id", &self.wire.message_id)
            .field("queue", &self.wire.queue)
            .field("token", &self.wire.token)
            .field("attempt", &self.wire.attempt)
            .field("bytes", &self.wire.body.len())
            .finish_non_exhaustive()
    }
}
