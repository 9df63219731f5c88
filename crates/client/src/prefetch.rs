//! The prefetch buffer between a consumer's task and the application, and its byte limit.
//!
//! The credit bounds the running leases, but not the buffer: when a lease ends, the broker sends another delivery.
//! So each arrival removes the deliveries whose lease has expired or was superseded.
//!
//! The task never stops reading, because the responses to settlements share the stream. At the byte limit it
//! sets the credit to zero and releases the deliveries that were already under way. When half of the buffer is
//! free, it resumes with a credit that fits, and doubles that while the application keeps the buffer empty.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use quorate_proto::v1;
use tokio::time::Instant;

use crate::consumer::CREDIT_MAX;
use crate::delivery::Delivery;
use crate::error::{Error, Result};

/// The default byte limit. It holds the default prefetch of messages of up to 2 MiB.
pub(crate) const BUFFER_BYTES: usize = 128 << 20;
/// The approximate memory of a delivery apart from its body and headers.
const DELIVERY_BYTES: usize = 1_024;
/// The approximate memory of a header apart from its name and value.
const HEADER_BYTES: usize = 64;

/// The task's end. Dropping it ends the stream after the buffered deliveries.
#[derive(Debug)]
pub(crate) struct Writer {
    shared: Shared,
    bytes_max: usize,
    flow: Flow,
}

/// The application's end. Dropping it drops the buffered deliveries.
#[derive(Debug)]
pub(crate) struct Reader(Shared);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    /// The application's credit applies.
    Open,
    /// The buffer was full with this many deliveries. All later ones are released, which keeps the order.
    Paused { count: usize },
    /// The credit is at most this.
    Limited { credit: u64 },
}

#[derive(Clone, Debug, Default)]
struct Shared(Arc<Mutex<Buffer>>);

#[derive(Debug, Default)]
struct Buffer {
    /// Each with its bytes.
    deliveries: VecDeque<(Delivery, usize)>,
    bytes: usize,
    error: Option<Error>,
    /// One end was dropped.
    is_closed: bool,
    waker: Option<Waker>,
}

pub(crate) fn buffer(bytes_max: usize) -> (Writer, Reader) {
    let shared = Shared::default();
    let reader = Reader(shared.clone());
    (
        Writer {
            shared,
            bytes_max,
            flow: Flow::Open,
        },
        reader,
    )
}

impl Writer {
    /// Removes the deliveries whose message is among `arrived` with a later attempt.
    pub(crate) fn remove_superseded(&self, arrived: &[v1::Delivery]) {
        let retried = arrived.iter().filter(|wire| wire.attempt > 1);
        let attempts: BTreeMap<&str, u32> = retried
            .map(|wire| (wire.message_id.as_str(), wire.attempt))
            .collect();
        if attempts.is_empty() {
            return;
        }
        let mut buffer = self.shared.lock();
        let mut index = 0;
        while let Some((delivery, _)) = buffer.deliveries.get(index) {
            if attempts
                .get(delivery.message_id())
                .is_some_and(|attempt| *attempt > delivery.attempt())
            {
                // The lease may still run: a queue can hold two copies of a message, which share its id.
                drop(buffer.remove(index).map(Delivery::release));
            } else {
                index += 1;
            }
        }
    }

    /// Removes the expired deliveries at the front. Leases expire in about the order of their arrival.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let mut buffer = self.shared.lock();
        while buffer
            .deliveries
            .front()
            .is_some_and(|(delivery, _)| delivery.has_expired(now))
        {
            // An outage may have extended the lease. If not, the broker refuses the release.
            drop(buffer.remove(0).map(Delivery::release));
        }
    }

    /// Buffers a delivery, or releases it if the buffer is full.
    pub(crate) fn push(&mut self, delivery: Delivery) {
        let mut buffer = self.shared.lock();
        if buffer.is_closed {
            // The consumer is closing, which releases the lease.
            return;
        }
        let is_paused = matches!(self.flow, Flow::Paused { .. });
        if is_paused || buffer.bytes >= self.bytes_max {
            if !is_paused {
                self.flow = Flow::Paused {
                    count: buffer.deliveries.len(),
                };
            }
            drop(delivery.release());
            return;
        }
        let headers = delivery.headers().iter();
        let headers: usize = headers
            .map(|(name, value)| HEADER_BYTES + name.len() + value.len())
            .sum();
        let bytes = DELIVERY_BYTES + delivery.body().len() + headers;
        buffer.bytes += bytes;
        buffer.deliveries.push_back((delivery, bytes));
        wake(buffer);
    }

    /// Returns the credit that the buffer allows, if it restricts the credit.
    pub(crate) fn credit_max(&self) -> Option<u64> {
        match self.flow {
            Flow::Open => None,
            Flow::Paused { .. } => Some(0),
            Flow::Limited { credit } => Some(credit),
        }
    }

    /// Raises a restricted credit if the buffer has space. `leases` counts the buffered deliveries and those
    /// that the application holds.
    pub(crate) fn relax(&mut self, leases: usize, has_settlements: bool) {
        let buffer = self.shared.lock();
        self.flow = match self.flow {
            // The released deliveries must be back in the queue first, or later messages would overtake them.
            Flow::Paused { count } if !has_settlements && buffer.bytes <= self.bytes_max / 2 => {
                let in_use = leases.saturating_sub(buffer.deliveries.len());
                Flow::Limited {
                    credit: (in_use + count.div_ceil(2)) as u64,
                }
            }
            Flow::Limited { credit } if buffer.deliveries.is_empty() => match credit * 2 {
                credit if credit < CREDIT_MAX.into() => Flow::Limited { credit },
                _ => Flow::Open,
            },
            unchanged => unchanged,
        };
    }

    /// Drops the buffered deliveries, whose leases were lost with their session.
    pub(crate) fn clear(&self) {
        self.shared.lock().clear();
    }

    /// Releases the buffered deliveries.
    pub(crate) fn release_all(&self) {
        let mut buffer = self.shared.lock();
        while let Some(delivery) = buffer.remove(0) {
            drop(delivery.release());
        }
    }

    /// Sets the error that follows the buffered deliveries.
    pub(crate) fn fail(&self, error: Error) {
        let mut buffer = self.shared.lock();
        buffer.error = Some(error);
        wake(buffer);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let mut buffer = self.shared.lock();
        buffer.is_closed = true;
        wake(buffer);
    }
}

impl Reader {
    pub(crate) fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Result<Delivery>>> {
        // Yield like a Tokio channel, so that the task sends settlements while the buffer is being emptied.
        let budget = ready!(tokio::task::coop::poll_proceed(context));
        let mut buffer = self.0.lock();
        let next = buffer.remove(0).map(Ok).or_else(|| buffer.error.take().map(Err));
        if next.is_none() && !buffer.is_closed {
            buffer.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        budget.made_progress();
        Poll::Ready(next)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut buffer = self.0.lock();
        buffer.is_closed = true;
        buffer.clear();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Buffer {
    fn remove(&mut self, index: usize) -> Option<Delivery> {
        let (delivery, bytes) = self.deliveries.remove(index)?;
        self.bytes -= bytes;
        Some(delivery)
    }

    fn clear(&mut self) {
        self.deliveries.clear();
        self.bytes = 0;
    }
}

fn wake(mut buffer: MutexGuard<'_, Buffer>) {
    let waker = buffer.waker.take();
    drop(buffer);
    if let Some(waker) = waker {
        waker.wake();
    }
}
