//! The leases and cancellations that the state machine has addressed to a session, until its connection takes them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, QueueName, Timestamp};

use crate::common::content::Content;
use crate::common::position::Position;

/// An event for a session's connection.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // almost all are deliveries
pub enum Event<C = Content> {
    /// A lease for one of its consumers.
    Deliver {
        /// Which consumer.
        consumer: ConsumerId,
        /// The lease.
        leased: Leased,
        /// The log position of the grant, or of the resume if the session was resumed since.
        position: Position,
        /// The message's properties and body.
        content: C,
    },
    /// A consumer was cancelled, because its queue was deleted.
    Cancelled {
        /// Which consumer.
        consumer: ConsumerId,
        /// The queue that is gone.
        queue: QueueName,
    },
}

/// An event whose content has not been read yet.
pub(crate) type Notice = Event<()>;

/// Bounded by its consumers' credit: an unsettled lease uses credit, and an expired one is dropped here when
/// its successor arrives.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    notices: Mutex<VecDeque<(u64, Notice)>>,
    changed: AtomicWaker,
    /// Attachments up to this epoch have ended.
    lost: AtomicU64,
}

impl Outbox {
    pub(crate) fn push(&self, epoch: u64, notice: Notice, now: Timestamp) {
        let mut notices = self.notices.lock();
        while notices.front().is_some_and(|(_, notice)| notice.has_expired(now)) {
            notices.pop_front();
        }
        notices.push_back((epoch, notice));
        drop(notices);
        self.changed.wake();
    }

    /// The connection has lost its session, whatever its epoch.
    pub(crate) fn lose(&self) {
        self.lose_epoch(u64::MAX);
    }

    /// Ends the attachment of this epoch and all earlier ones.
    pub(crate) fn lose_epoch(&self, epoch: u64) {
        self.lost.fetch_max(epoch, Ordering::AcqRel);
        self.changed.wake();
    }

    pub(crate) fn wake(&self) {
        self.changed.wake();
    }

    pub(crate) fn has_lost(&self, epoch: u64) -> bool {
        self.lost.load(Ordering::Acquire) >= epoch
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.notices.lock().is_empty()
    }

    pub(crate) fn wake_on_change(&self, waker: &Waker) {
        self.changed.register(waker);
    }

    /// Takes notices of this epoch, up to `count_max` and, after the first, `bytes_max` of contents. Drops those of
    /// earlier epochs, and leases that ended before `now`.
    pub(crate) fn take(&self, epoch: u64, count_max: usize, bytes_max: usize, now: Timestamp) -> Vec<Notice> {
        let mut notices = self.notices.lock();
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some((_, next)) = notices.front()
            && (taken.is_empty() || taken.len() < count_max && bytes + next.content_bytes() <= bytes_max)
            && let Some((of, notice)) = notices.pop_front()
        {
            if of == epoch && !notice.has_expired(now) {
                bytes += notice.content_bytes();
                taken.push(notice);
            }
        }
        taken
    }
}

impl<C> Event<C> {
    fn has_expired(&self, now: Timestamp) -> bool {
        matches!(self, Self::Deliver { leased, .. } if leased.leased_until <= now)
    }

    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Self::Deliver { leased, .. } => leased.content_bytes as usize,
            Self::Cancelled { .. } => 0,
        }
    }
}
