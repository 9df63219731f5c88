//! Sessions (connections that hold leases) and their outboxes of pending deliveries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, QueueName, SessionId, Timestamp};
use quorate_mutants::mutant;
use tokio::sync::Notify;

use crate::broker::Broker;
use crate::position::Position;

/// An event for a session's connection.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // almost all are deliveries
pub enum Event {
    /// A lease for one of its consumers.
    Deliver {
        /// Which consumer.
        consumer: ConsumerId,
        /// The lease and its message.
        leased: Leased,
        /// The log position of the grant, or of the resume if the session was resumed since.
        position: Position,
    },
    /// A consumer was cancelled, because its queue was deleted.
    Cancelled {
        /// Which consumer.
        consumer: ConsumerId,
        /// The queue that is gone.
        queue: QueueName,
    },
}

/// Pending deliveries for one connection.
///
/// Bounded by its consumers' credit: an unsettled lease uses credit, and an expired one is dropped here when
/// its successor arrives.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    events: Mutex<VecDeque<(u64, Event)>>,
    ready: Notify,
    /// Attachments up to this epoch have ended.
    lost: AtomicU64,
}

impl Outbox {
    pub(crate) fn push(&self, epoch: u64, event: Event, now: Timestamp) {
        let mut events = self.events.lock();
        while let Some((_, Event::Deliver { leased, .. })) = events.front() {
            if leased.leased_until > now {
                break;
            }
            events.pop_front();
        }
        events.push_back((epoch, event));
        drop(events);
        self.ready.notify_one();
    }

    /// The connection has lost its session, whatever its epoch.
    pub(crate) fn lose(&self) {
        self.lose_epoch(u64::MAX);
    }

    /// Ends the attachment of this epoch and all earlier ones.
    pub(crate) fn lose_epoch(&self, epoch: u64) {
        self.lost.fetch_max(epoch, Ordering::AcqRel);
        self.ready.notify_one();
    }

    /// Waits until there is an event, or the attachment of this epoch has ended.
    pub(crate) async fn wait(&self, epoch: u64) {
        loop {
            let ready = self.ready.notified();
            if self.has_lost(epoch) || !self.events.lock().is_empty() {
                return;
            }
            ready.await;
        }
    }

    pub(crate) fn has_lost(&self, epoch: u64) -> bool {
        self.lost.load(Ordering::Acquire) >= epoch
    }

    /// Takes up to `count_max` events of this epoch; drops older ones and
    /// leases that ended before `now`.
    pub(crate) fn take(&self, epoch: u64, count_max: usize, now: Timestamp) -> Vec<Event> {
        let mut events = self.events.lock();
        let mut taken = Vec::new();
        while taken.len() < count_max {
            let Some((of, event)) = events.pop_front() else {
                break;
            };
            let stale = matches!(&event, Event::Deliver { leased, .. } if leased.leased_until <= now);
            if of == epoch && !stale {
                taken.push(event);
            }
        }
        taken
    }
}

/// A session that is attached to this node. Dropping it ends the session. After
/// [`keep_for_resume`](Self::keep_for_resume), the session instead ends after a grace period unless the
/// client resumes it.
pub struct Session {
    pub(crate) broker: Broker,
    pub(crate) id: SessionId,
    pub(crate) epoch: u64,
    pub(crate) resumed: bool,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) ending: Ending,
}

/// What becomes of a session when its [`Session`] is dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ending {
    Close,
    Detach,
    Abort,
}

impl Session {
    /// The session id that the client chose.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// The session existed before this attach.
    #[must_use]
    pub fn resumed(&self) -> bool {
        self.resumed
    }

    /// Waits for events and takes up to `count_max` of them. None: the session
    /// ended or moved to another stream.
    pub async fn next(&self, count_max: usize) -> Option<Vec<Event>> {
        loop {
            let ready = self.outbox.ready.notified();
            let events = self
                .outbox
                .take(self.epoch, count_max, self.broker.cluster_time());
            if !events.is_empty() {
                return Some(events);
            }
            if self.outbox.has_lost(self.epoch) {
                return None;
            }
            ready.await;
        }
    }

    /// Keeps the session for a grace period after the drop, so that its client can resume it on another node.
    pub fn keep_for_resume(&mut self) {
        self.ending = Ending::Detach;
    }

    /// Records that the connection broke without a graceful close. The session's leases count as failed
    /// attempts, unless a recent stall of this node may be the cause.
    pub fn connection_broke(&mut self) {
        self.ending = Ending::Abort;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if mutant!("lease-leaked") {
            return;
        }
        self.broker
            .end_session(self.id, self.epoch, &self.outbox, self.ending);
    }
}
