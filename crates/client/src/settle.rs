//! Ack, nack, release, dead-letter and extend, by lease token.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::failure::Failure;
use crate::message::{Commit, commit, millis, nonzero};
use crate::request_id::RequestId;

/// The maximum number of settlements in one request.
pub const SETTLE_MAX: usize = 4_096;

/// How to settle a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Acknowledges the message, which removes it from the queue.
    Ack,
    /// Reports a failed attempt. The message is redelivered.
    Nack {
        /// The delay before redelivery. `None` uses the queue's backoff policy.
        delay: Option<Duration>,
        /// Kept as the message's last error, shortened to 1,024 bytes.
        reason: String,
    },
    /// Returns the message to the queue without counting an attempt.
    Release,
    /// Moves the message to the queue's dead-letter target or dead set, with no further retries.
    DeadLetter {
        /// Kept as the message's last error.
        reason: String,
    },
    /// Sets the lease to end `lease` from now, in cluster time.
    Extend {
        /// The new duration: 100 ms to 12 h. `None` uses the queue's default.
        lease: Option<Duration>,
    },
}

/// The result of a successful settlement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settled {
    /// For an extend, the new end of the lease in cluster time (milliseconds since the Unix epoch).
    pub leased_until_ms: Option<u64>,
    /// The log entry that applied the settlement.
    pub commit: Commit,
    /// The id of the request, which may have carried other settlements too.
    pub request_id: Option<RequestId>,
}

/// The result of each settlement, in request order. A refusal, usually
/// [`Reason::StaleLease`](crate::Reason::StaleLease), affects only that settlement.
pub type SettleResults = Vec<Result<Settled>>;

impl Client {
    /// Settles 1 to 4,096 leases by their tokens. Each succeeds or fails independently.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::Error::Invalid) if the number of settlements is out of range.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives. Per-lease errors are in the results.
    pub async fn settle<I, T>(&self, settlements: I) -> Result<SettleResults>
    where
        I: IntoIterator<Item = (T, Verdict)>,
        T: Into<String>,
    {
        let settlements = settlements
            .into_iter()
            .map(|(token, verdict)| wire(token.into(), verdict));
        self.settle_wire(settlements.collect()).await
    }

    /// Acknowledges messages, which removes them from their queues. See [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// Same as [`settle`](Self::settle).
    pub async fn ack<I>(&self, tokens: I) -> Result<SettleResults>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.settle_all(tokens, Verdict::Ack).await
    }

    /// Reports failed attempts. The messages are redelivered after `delay`, or according to their queue's
    /// backoff policy if it is `None`. See [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// Same as [`settle`](Self::settle).
    pub async fn nack<I>(
        &self,
        tokens: I,
        delay: Option<Duration>,
        reason: impl Into<String>,
    ) -> Result<SettleResults>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.settle_all(
            tokens,
            Verdict::Nack {
                delay,
                reason: reason.into(),
            },
        )
        .await
    }

    /// Returns messages to their queues without counting an attempt. See [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// Same as [`settle`](Self::settle).
    pub async fn release<I>(&self, tokens: I) -> Result<SettleResults>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.settle_all(tokens, Verdict::Release).await
    }

    /// Moves messages to their queue's dead-letter target or dead set. See [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// Same as [`settle`](Self::settle).
    pub async fn dead_letter<I>(&self, tokens: I, reason: impl Into<String>) -> Result<SettleResults>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.settle_all(
            tokens,
            Verdict::DeadLetter {
                reason: reason.into(),
            },
        )
        .await
    }

    /// Sets leases to end `lease` from now, or after their queue's default duration if it is `None`. See
    /// [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// Same as [`settle`](Self::settle).
    pub async fn extend<I>(&self, tokens: I, lease: Option<Duration>) -> Result<SettleResults>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.settle_all(tokens, Verdict::Extend { lease }).await
    }

    async fn settle_all<I>(&self, tokens: I, verdict: Verdict) -> Result<SettleResults>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        let settlements = tokens
            .into_iter()
            .map(|token| wire(token.into(), verdict.clone()));
        self.settle_wire(settlements.collect()).await
    }

    async fn settle_wire(&self, settlements: Vec<v1::Settlement>) -> Result<SettleResults> {
        if settlements.is_empty() || settlements.len() > SETTLE_MAX {
            let count = settlements.len();
            return Err(Error::Invalid(format!(
                "a request must settle 1 to {SETTLE_MAX} leases, not {count}"
            )));
        }
        let count = settlements.len();
        let (answer, request_id) = self
            .call_named(v1::SettleRequest {
                request_id: None,
                settlements,
            })
            .await?;
        Ok(results(answer, count, request_id).collect())
    }
}

pub(crate) fn wire(token: String, verdict: Verdict) -> v1::Settlement {
    use v1::settlement::Verdict as Wire;
    let verdict = match verdict {
        Verdict::Ack => Wire::Ack(v1::Ack {}),
        Verdict::Nack { delay, reason } => Wire::Nack(v1::Nack {
            delay_ms: delay.map(millis),
            reason,
        }),
        Verdict::Release => Wire::Release(v1::Release {}),
        Verdict::DeadLetter { reason } => Wire::DeadLetter(v1::DeadLetter { reason }),
        Verdict::Extend { lease } => Wire::Extend(v1::Extend {
            lease_ms: lease.map_or(0, millis),
        }),
    };
    v1::Settlement {
        token,
        verdict: Some(verdict),
    }
}

/// Whether this settlement extends the lease instead of ending it.
pub(crate) fn is_extend(settlement: &v1::Settlement) -> bool {
    matches!(settlement.verdict, Some(v1::settlement::Verdict::Extend(_)))
}

impl Settled {
    pub(crate) fn new(wire: &v1::SettleResult, commit: Commit, request_id: Option<RequestId>) -> Self {
        Self {
            leased_until_ms: nonzero(wire.leased_until_ms),
            commit,
            request_id,
        }
    }
}

/// Converts the error for one part of a request. Parts are not retried.
pub(crate) fn error_of(detail: v1::ErrorDetail, action: &'static str) -> Error {
    match Failure::from_detail(detail) {
        Failure::Final(refusal) | Failure::Forgotten(refusal) | Failure::SessionLost(refusal) => {
            refusal.into()
        }
        Failure::Retryable(hint) => Error::Unknown {
            action,
            cause: hint.cause,
            request_id: None,
        },
    }
}

/// One result for each of `count` settlements.
pub(crate) fn results(
    answer: v1::SettleResponse,
    count: usize,
    request_id: Option<RequestId>,
) -> impl Iterator<Item = Result<Settled>> {
    let commit = commit(answer.commit);
    let named = move |error: Error| match request_id {
        Some(id) => error.of(id),
        None => error,
    };
    let told = answer.results.into_iter().map(move |result| match result.error {
        None => Ok(Settled::new(&result, commit, request_id)),
        Some(detail) => Err(named(error_of(detail, "settle"))),
    });
    let untold = std::iter::repeat_with(move || {
        Err(named(unknown(
            "the broker's response has no result for this settlement".to_owned(),
        )))
    });
    told.chain(untold).take(count)
}

pub(crate) fn unknown(cause: String) -> Error {
    Error::Unknown {
        action: "settle",
        cause,
        request_id: None,
    }
}

/// A queued settlement and the channel for its result.
#[derive(Debug)]
pub(crate) struct QueuedSettlement {
    pub(crate) settlement: v1::Settlement,
    /// See [`Delivery::fence`](crate::Delivery::fence): identifies the lease.
    pub(crate) fence: u64,
    /// `None` for an automatic extension.
    pub(crate) reply: Option<oneshot::Sender<Result<Settled>>>,
}

impl QueuedSettlement {
    pub(crate) fn answer(self, result: Result<Settled>) {
        if let Some(reply) = self.reply {
            // The receiver may have been dropped.
            let _ = reply.send(result);
        }
    }

    /// Whether this settlement extends the lease instead of ending it.
    pub(crate) fn is_extend(&self) -> bool {
        is_extend(&self.settlement)
    }
}

/// Batches the settlements of pulled deliveries into unary requests. Its task starts with the first
/// settlement and ends when the last handle is dropped.
#[derive(Debug, Default)]
pub(crate) struct SettleBatcher {
    /// An unbounded channel, limited in practice by the leases that this process holds: each has one
    /// settlement, and an extend waits for its response.
    queue: Mutex<Option<mpsc::UnboundedSender<QueuedSettlement>>>,
}

impl SettleBatcher {
    pub(crate) fn place(&self, client: &Client, queued: QueuedSettlement) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let queued = match &*queue {
            None => queued,
            Some(sender) => match sender.send(queued) {
                Ok(()) => return,
                Err(mpsc::error::SendError(queued)) => queued,
            },
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let _ = sender.send(queued);
        *queue = Some(sender);
        tokio::spawn(carry_out(client.without_batcher(), receiver));
    }
}

async fn carry_out(client: Client, mut receiver: mpsc::UnboundedReceiver<QueuedSettlement>) {
    let mut queue = Vec::new();
    while receiver.recv_many(&mut queue, SETTLE_MAX).await > 0 {
        let settlements = queue.iter().map(|queued| queued.settlement.clone()).collect();
        match client.settle_wire(settlements).await {
            Ok(results) => {
                for (queued, result) in queue.drain(..).zip(results) {
                    queued.answer(result);
                }
            }
            Err(error) => {
                for queued in queue.drain(..) {
                    queued.answer(Err(error.clone()));
                }
            }
        }
    }
}
