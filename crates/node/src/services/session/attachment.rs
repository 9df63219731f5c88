//! A session in one Raft group, and the delivery loop of all protocols.
//!
//! An attachment that is renewed gets all its leases again. Those that were [passed on](super::passed) are dropped.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use quorate_core::ids::{ConsumerId, Millis, ShardId, Timestamp};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::hosted::Hosted;
use super::local::Local;
use super::{Consumer, Session};
use crate::common::error::BrokerError;
use crate::net::memory::Charge;
use crate::net::panics;
use crate::shard::outbox::Event;

pub(super) struct Attachment {
    pub(super) shard: ShardId,
    pub(super) feed: Feed,
    chunk: Chunk,
}

/// Where the events of an attachment come from.
pub(super) enum Feed {
    /// The group of the session's requester. Its state is on this thread.
    Local(Local),
    /// A replica on another thread or node.
    Hosted(Hosted),
}

/// Events with their contents.
#[derive(Default)]
pub(super) struct Chunk {
    pub(super) events: VecDeque<Event>,
    /// A host's cluster time, and when the chunk arrived.
    pub(super) time: Option<(Timestamp, Instant)>,
    /// Their memory, and the chunk's place among those that a host may send.
    pub(super) _held: (Option<Charge>, Option<OwnedSemaphorePermit>),
}

impl Session {
    /// Waits until [`next_event`](Self::next_event) has one. Without `can_deliver` it only keeps the session attached.
    /// Cancel-safe.
    ///
    /// # Errors
    ///
    /// If the session has ended or moved, or its caller may not read a delivered queue any more.
    pub async fn wait_for_event(&mut self, can_deliver: bool) -> Result<(), BrokerError> {
        poll_fn(|context| self.poll_event(context, can_deliver, &[])).await
    }

    /// The next delivery or cancellation, if one is available without waiting. An expired lease is not returned.
    ///
    /// # Errors
    ///
    /// Those of [`wait_for_event`](Self::wait_for_event).
    pub fn next_event(&mut self) -> Result<Option<Event>, BrokerError> {
        self.next_event_before(&[])
    }

    /// The events of a group stop before the first one of a `starting` consumer.
    pub(crate) fn next_event_before(
        &mut self,
        starting: &[ConsumerId],
    ) -> Result<Option<Event>, BrokerError> {
        let context = &mut Context::from_waker(Waker::noop());
        while self.poll_event(context, true, starting)?.is_ready() {
            let (place, may_repeat) = (self.turn, self.reattaches());
            let Attachment { chunk, shard, .. } = &mut self.attachments[place];
            let shard = *shard;
            let mut event = chunk.events.pop_front().expect("an event is ready");
            let now = match chunk.time {
                Some((time, arrived)) => time.after(Millis(arrived.elapsed().as_millis() as u64)),
                None => self.requester.shard().time(),
            };
            let may_repeat = may_repeat || chunk.time.is_some();
            if chunk.events.is_empty() {
                (*chunk, self.turn) = (Chunk::default(), place + 1);
            }
            match &mut event {
                Event::Deliver {
                    consumer,
                    leased,
                    content,
                    ..
                } => {
                    // The group to which a queue has moved sends its leases again.
                    let Some(Consumer {
                        passed, link_credit, ..
                    }) = self
                        .consumers
                        .get_mut(consumer)
                        .filter(|it| it.shards.contains(&shard))
                    else {
                        continue;
                    };
                    let grant = leased.token.grant;
                    let has_moved = passed.granted_elsewhere(grant).is_some();
                    let may_repeat = may_repeat || has_moved;
                    if leased.leased_until > now && !(may_repeat && passed.contains(shard, grant)) {
                        passed.insert(shard, grant);
                        content.add_origin(leased);
                        let user = self.login.user().map_or("", |user| user.as_str());
                        panics::inject("delivery", user.as_bytes());
                        if let Some(link_credit) = link_credit {
                            link_credit.note_passed((!has_moved).then_some((shard, grant)));
                        }
                        return Ok(Some(event));
                    }
                }
                Event::Cancelled { consumer, .. } => {
                    if self.remove_consumer(*consumer).is_some() {
                        return Ok(Some(event));
                    }
                }
            }
        }
        Ok(None)
    }

    /// How many events are available without reading more.
    #[must_use]
    pub fn ready_events(&self) -> usize {
        self.attachments.iter().map(|it| it.chunk.events.len()).sum()
    }

    /// The attachments take turns, a chunk at a time. If it is ready, `turn` is at one that has an event.
    pub(crate) fn poll_event(
        &mut self,
        context: &mut Context<'_>,
        can_deliver: bool,
        starting: &[ConsumerId],
    ) -> Poll<Result<(), BrokerError>> {
        self.follow_moves();
        let regrouped_at = self.regrouped_at;
        for _ in 0..self.attachments.len() {
            self.turn %= self.attachments.len();
            let Attachment { feed, chunk, .. } = &mut self.attachments[self.turn];
            match feed {
                Feed::Local(feed) => feed.fill(context, chunk, can_deliver, &self.consumers)?,
                Feed::Hosted(feed) => feed.fill(context, chunk, can_deliver)?,
            }
            // A move may have switched before the chunk was read, or before the waker was registered.
            if self.requester.groups().regrouped_at() != regrouped_at {
                return self.poll_event(context, can_deliver, starting);
            }
            if can_deliver
                && let Some(Event::Deliver { consumer, .. } | Event::Cancelled { consumer, .. }) =
                    chunk.events.front()
                && !starting.contains(consumer)
            {
                return Poll::Ready(Ok(()));
            }
            self.turn += 1;
        }
        Poll::Pending
    }
}

impl Attachment {
    pub(super) fn new(shard: ShardId, feed: Feed) -> Self {
        Self {
            shard,
            feed,
            chunk: Chunk::default(),
        }
    }

    /// Whether a shard has ended the session while the root still has it.
    pub(super) fn is_lost(&self) -> bool {
        matches!(&self.feed, Feed::Hosted(feed) if feed.is_lost())
    }

    /// Whether another stream on this node has begun to resume the session.
    pub(super) fn is_replaced(&self) -> bool {
        matches!(&self.feed, Feed::Local(feed) if feed.outbox.is_replaced())
    }

    /// Stops its events. Returns the group and the epoch in which to end the session, if it was attached.
    pub(super) fn close(self) -> Option<(ShardId, u64)> {
        let epoch = match self.feed {
            Feed::Local(feed) => feed.close(),
            Feed::Hosted(feed) => feed.epoch()?,
        };
        Some((self.shard, epoch))
    }
}
