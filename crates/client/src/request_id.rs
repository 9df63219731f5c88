//! Request ids, which make retries safe.
//!
//! The broker stores its response to each (client, sequence) pair and returns it to a retry instead of
//! applying the request again. It stores a bounded number of responses per client, so each request reports
//! the client's oldest unanswered sequence, and the client limits how many requests are pending.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use quorate_proto::v1;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::random::Random;

/// Maximum pending requests per client id. The broker remembers 4,096 outcomes per client id.
pub(crate) const UNANSWERED_MAX: usize = 1_000;

/// Maximum range of sequences from the oldest unanswered to the newest. It leaves a margin below the number
/// of outcomes that the broker remembers.
pub(crate) const SPREAD_MAX: u64 = 3_000;

/// Allocates request ids for unary calls, which may be answered in any order.
#[derive(Debug)]
pub(crate) struct RequestIds {
    current: Mutex<Arc<Series>>,
    room: Arc<Semaphore>,
    random: Random,
}

/// The requests under one client id.
#[derive(Debug)]
struct Series {
    client: u64,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    last: u64,
    unanswered: BTreeSet<u64>,
}

/// Identifies a mutating request, across all its attempts and in the broker's log. Displayed as
/// `client-sequence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// The random client id.
    pub client: u64,
    /// The request's number under that client id, starting at 1.
    pub sequence: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.client, self.sequence)
    }
}

impl From<v1::RequestId> for RequestId {
    fn from(wire: v1::RequestId) -> Self {
        Self {
            client: wire.client,
            sequence: wire.sequence,
        }
    }
}

/// A pending request. Dropping it marks its sequence as answered.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    series: Arc<Series>,
    sequence: u64,
    room: Option<OwnedSemaphorePermit>,
}

impl RequestIds {
    pub(crate) fn new(random: Random) -> Self {
        Self {
            current: Mutex::new(Arc::new(Series::new(&random))),
            room: Arc::new(Semaphore::new(UNANSWERED_MAX)),
            random,
        }
    }

    /// Allocates an id for a new request. Waits while [`UNANSWERED_MAX`] requests are in flight.
    pub(crate) async fn begin(&self) -> PendingRequest {
        let room = Arc::clone(&self.room)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        self.dense().pending_request(Some(room))
    }

    /// Allocates a new id for a request that was definitely not applied and whose client id the broker has
    /// forgotten.
    pub(crate) fn renew(&self, mut pending_request: PendingRequest) -> PendingRequest {
        let series = {
            let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
            if Arc::ptr_eq(&current, &pending_request.series) {
                *current = Arc::new(Series::new(&self.random));
            }
            Arc::clone(&current)
        };
        tracing::debug!("the broker has forgotten this client id; switching to a new one");
        series.pending_request(pending_request.room.take())
    }

    /// Returns the series for the next request. One unanswered request makes the broker retain all later
    /// outcomes of its series, so a new series starts when the range reaches [`SPREAD_MAX`].
    fn dense(&self) -> Arc<Series> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.lock().spread() >= SPREAD_MAX {
            *current = Arc::new(Series::new(&self.random));
        }
        Arc::clone(&current)
    }
}

impl Progress {
    /// The number of sequences from the oldest unanswered to the newest.
    fn spread(&self) -> u64 {
        self.unanswered.first().map_or(0, |oldest| self.last - oldest + 1)
    }
}

impl Series {
    fn new(random: &Random) -> Self {
        Self {
            client: random.id(),
            progress: Mutex::default(),
        }
    }

    fn pending_request(self: Arc<Self>, room: Option<OwnedSemaphorePermit>) -> PendingRequest {
        let sequence = {
            let mut progress = self.lock();
            progress.last += 1;
            let sequence = progress.last;
            progress.unanswered.insert(sequence);
            sequence
        };
        PendingRequest {
            series: self,
            sequence,
            room,
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PendingRequest {
    /// A request under an id that its caller has chosen. The broker keeps the outcomes of all requests of that client id.
    pub(crate) fn chosen(RequestId { client, sequence }: RequestId) -> Self {
        let progress = Mutex::new(Progress {
            last: sequence,
            unanswered: [1].into(),
        });
        Self {
            series: Arc::new(Series { client, progress }),
            sequence,
            room: None,
        }
    }

    /// Returns the wire id: the same client and sequence on every attempt, with the current oldest unanswered
    /// sequence.
    pub(crate) fn id(&self) -> v1::RequestId {
        let oldest = self.series.lock().unanswered.first().copied();
        v1::RequestId {
            client: self.series.client,
            sequence: self.sequence,
            oldest_unanswered: oldest.unwrap_or(self.sequence),
        }
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        self.series.lock().unanswered.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oldest_unanswered_follows_the_answers() {
        let ids = RequestIds::new(Random::default());
        let (first, second, third) = (ids.begin().await, ids.begin().await, ids.begin().await);
        assert_eq!(
            (
                third.id().client,
                third.id().sequence,
                third.id().oldest_unanswered
            ),
            (first.id().client, 3, 1)
        );
        drop(second);
        assert_eq!(third.id().oldest_unanswered, 1);
        drop(first);
        assert_eq!(third.id().oldest_unanswered, 3);
    }

    #[tokio::test]
    async fn a_forgotten_client_id_is_replaced_once() {
        let ids = RequestIds::new(Random::default());
        let (first, second) = (ids.begin().await, ids.begin().await);
        let forgotten = first.id().client;
        let first = ids.renew(first);
        let second = ids.renew(second);
        assert_ne!(first.id().client, forgotten);
        assert_eq!(first.id().client, second.id().client);
        assert_eq!((first.id().sequence, second.id().sequence), (1, 2));
    }
    #[tokio::test]
    async fn one_request_without_an_answer_does_not_use_up_what_the_broker_remembers() {
        let ids = RequestIds::new(Random::default());
        let waits = ids.begin().await;
        for _ in 1..SPREAD_MAX {
            assert_eq!(ids.begin().await.id().client, waits.id().client);
        }
        let next = ids.begin().await;
        assert_ne!(next.id().client, waits.id().client);
        assert_eq!((next.id().sequence, next.id().oldest_unanswered), (1, 1));
    }
}
