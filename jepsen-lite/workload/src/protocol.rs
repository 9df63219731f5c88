//! A workload's protocol-independent interface to the broker.
//!
//! The [queue workload](crate::queue) uses only this trait. [`Native`](crate::native::Native) implements it for the
//! `quorate.v1` API through the Rust client, [`Amqp`](crate::amqp::Amqp) for AMQP 0-9-1, and
//! [`Gateway`](crate::gateway::Gateway) for the simulator's gateway. A protocol without message ids returns
//! [`MessageId::UNTOLD`].
//!
//! An adapter must classify errors carefully: either the request had no effect ([`Outcome::Refused`]) or it may
//! have had one ([`Outcome::Unknown`]). Timeouts, broken connections and unrecognized errors are unknown.

use std::fmt;
use std::time::Duration;

use jepsen_lite_core::history::{Delivery, MessageId, Outcome, Place, RequestId, SettleKind};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::letter::Letter;

/// What a request came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer<T> {
    /// What came of it.
    pub outcome: Outcome<T>,
    /// Where in the log, if that is told.
    pub place: Option<Place>,
    /// The name under which it can be repeated, if that is told.
    pub request: Option<RequestId>,
}

/// One message of a publish that was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    /// Its id; of a duplicate, that of the first.
    pub message: MessageId,
    /// It was not taken because its dedup id was known.
    pub duplicate: bool,
}

/// What to do with a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settlement {
    /// What.
    pub wish: SettleKind,
    /// Of a nack: ready again after this. Of an extend: how long from now.
    pub span: Option<Duration>,
}

/// A way to talk to the broker, on connections of its own.
pub trait Protocol: Clone + fmt::Debug + Send + Sync + 'static {
    /// A message in hand.
    type Lease: Leased;
    /// A stream of publishes.
    type Publisher: Publishing;
    /// A stream of deliveries.
    type Consumer: Consuming<Lease = Self::Lease>;

    /// One on connections of its own, whose calls may take this long.
    fn connect(access: &Access, timeout: Duration) -> Self;

    /// Publishes messages as one; an answer for each, in their order.
    fn publish(&self, queue: &str, letters: &[Letter]) -> impl Future<Output = Answer<Vec<Placed>>> + Send;

    /// Starts a stream of publishes that may have so many without an answer.
    fn publisher(&self, queue: &str, window: usize) -> Self::Publisher;

    /// Opens a stream of deliveries with so many unsettled at a time. `None` = not now.
    fn consume(
        &self,
        queue: &str,
        prefetch: u32,
        lease: Duration,
    ) -> impl Future<Output = Option<Self::Consumer>> + Send;

    /// Fetches messages, and waits for a first one.
    fn pull(
        &self,
        queue: &str,
        max: u32,
        lease: Duration,
        wait: Duration,
    ) -> impl Future<Output = Answer<Vec<Self::Lease>>> + Send;

    /// Settles a lease by its token alone. Done = when the lease now ends, after an extend.
    fn settle(&self, token: &str, settlement: Settlement)
    -> impl Future<Output = Answer<Option<u64>>> + Send;
}

/// A stream of publishes.
pub trait Publishing: Send + Sync + 'static {
    /// Hands over a message, waits while the window is full, and gives what will come of it.
    fn send(
        &self,
        letter: &Letter,
    ) -> impl Future<Output = impl Future<Output = Answer<Placed>> + Send + 'static> + Send;

    /// Waits for all answers, and ends it.
    fn close(self) -> impl Future<Output = ()> + Send;
}

/// A stream of deliveries.
pub trait Consuming: Send + 'static {
    /// A message in hand.
    type Lease: Leased;

    /// The next delivery. `None` = the stream is over.
    fn next(&mut self) -> impl Future<Output = Option<Self::Lease>> + Send;

    /// Gives back what it still holds, and ends it.
    fn close(self) -> impl Future<Output = ()> + Send;
}

/// A message in hand.
pub trait Leased: Send + 'static {
    /// What is recorded of it, but for who got it and when.
    fn delivery(&self) -> Delivery;

    /// Settles it. Done = when the lease now ends, after an extend.
    fn settle(&mut self, settlement: Settlement) -> impl Future<Output = Answer<Option<u64>>> + Send;
}

/// A message in hand that can be acked in a transaction.
pub trait Transacting: Leased {
    /// Acks it and publishes letters to a queue, or does neither.
    fn ack_and_publish(
        &mut self,
        queue: &str,
        letters: &[Letter],
    ) -> impl Future<Output = Answer<Vec<Placed>>> + Send;
}

impl<T> Answer<T> {
    /// Nobody knows.
    #[must_use]
    pub fn unknown() -> Self {
        Self::without_place(Outcome::Unknown)
    }

    /// An answer that has neither a log position nor a request id.
    #[must_use]
    pub fn without_place(outcome: Outcome<T>) -> Self {
        Self {
            outcome,
            place: None,
            request: None,
        }
    }

    /// The same of another value.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Answer<U> {
        Answer {
            outcome: self.outcome.map(change),
            place: self.place,
            request: self.request,
        }
    }
}

impl Settlement {
    /// One without a time.
    #[must_use]
    pub fn of(wish: SettleKind) -> Self {
        Self { wish, span: None }
    }
}
