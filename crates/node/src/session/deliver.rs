//! The delivery loop of all protocols: reattaches the session, takes leases from its outbox, checks that the
//! caller may still read them, and reads their contents within the memory budget.
//!
//! The leader detaches the sessions of a node that is silent for a second, and a node that installs a
//! snapshot misses deliveries. In both cases the session is reattached, and the state machine delivers all of
//! its leases again. Leases arrive in grant order, so those up to the highest grant already passed on are
//! dropped as duplicates.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

use super::{Attachment, Event, Notice, Session};
use crate::broker::Broker;
use crate::error::BrokerError;
use crate::memory::{ALLOWANCE_BYTES, Charge, Use};

/// Maximum events, and bytes of contents, that are read at a time. A larger content is read alone.
const EVENTS_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 256 * 1024;

/// A step that has to wait. It runs as a task, because a gateway stops polling while its client does not read, and a
/// suspended read would keep other sessions from the disk.
pub(super) struct Step(JoinHandle<Done>);

enum Done {
    Reattached(Attachment),
    Read(VecDeque<Event>, Charge),
    Failed(BrokerError),
}

impl Session {
    /// Waits until [`next_event`](Self::next_event) has one. Without `can_deliver` it only keeps the session attached.
    /// Cancel-safe.
    ///
    /// # Errors
    ///
    /// If the session has ended or moved, or its caller may not read a delivered queue any more.
    pub async fn wait_for_event(&mut self, can_deliver: bool) -> Result<(), BrokerError> {
        poll_fn(|context| self.poll_event(context, can_deliver)).await
    }

    /// The next delivery or cancellation, if one is available without waiting. An expired lease is not returned.
    ///
    /// # Errors
    ///
    /// Those of [`wait_for_event`](Self::wait_for_event).
    pub fn next_event(&mut self) -> Result<Option<Event>, BrokerError> {
        loop {
            if self
                .poll_event(&mut Context::from_waker(Waker::noop()), true)?
                .is_pending()
            {
                return Ok(None);
            }
            if let Some(placed) = self.placed.as_mut().filter(|placed| placed.ready_events() > 0) {
                match placed.take_event() {
                    Some(event) => return Ok(Some(event)),
                    None => continue,
                }
            }
            let event = self.ready.pop_front().expect("an event is ready");
            let is_new = match &event {
                Event::Deliver { .. } if event.has_expired(self.broker.cluster_time()) => false,
                Event::Deliver { consumer, leased, .. } => {
                    let is_duplicate = self.reattaches() && self.has_delivered(leased);
                    // A host does not know the consumers; its origin does.
                    let is_wanted =
                        self.consumers.contains_key(consumer) || self.broker.is_bound_to_replica();
                    let is_new = !is_duplicate && is_wanted;
                    if is_new {
                        self.last_grant = leased.token.grant;
                    }
                    is_new
                }
                Event::Cancelled { consumer, .. } => {
                    self.placed
                        .iter_mut()
                        .for_each(|placed| drop(placed.cancel(*consumer)));
                    self.consumers.remove(consumer).is_some()
                }
            };
            if self.ready.is_empty() {
                (self.ready, self.charge) = (VecDeque::new(), None);
            }
            if is_new {
                return Ok(Some(event));
            }
        }
    }

    /// How many events are available without reading more.
    #[must_use]
    pub fn ready_events(&self) -> usize {
        self.ready.len() + self.placed.as_ref().map_or(0, |placed| placed.ready_events())
    }

    /// The root and the shards take turns, a chunk at a time.
    fn poll_event(&mut self, context: &mut Context<'_>, can_deliver: bool) -> Poll<Result<(), BrokerError>> {
        let Some(placed) = &mut self.placed else {
            return self.poll_root(context, can_deliver);
        };
        let is_their_turn = placed.ready_events() > 0 || self.prefers_shards && self.ready.is_empty();
        if is_their_turn && let ready @ Poll::Ready(_) = placed.poll_event(context, can_deliver) {
            self.prefers_shards = false;
            return ready;
        }
        self.prefers_shards = true;
        match (self.poll_root(context, can_deliver), &mut self.placed) {
            (Poll::Pending, Some(placed)) => placed.poll_event(context, can_deliver),
            (polled, _) => polled,
        }
    }

    fn poll_root(&mut self, context: &mut Context<'_>, can_deliver: bool) -> Poll<Result<(), BrokerError>> {
        loop {
            if can_deliver && !self.ready.is_empty() {
                return Poll::Ready(Ok(()));
            }
            if let Some(step) = &mut self.step {
                let done = ready!(step.0.poll_unpin(context));
                self.step = None;
                self.finish(done.unwrap_or(Done::Failed(BrokerError::ShuttingDown)))?;
                continue;
            }
            let Attachment { epoch, outbox, .. } = &self.attachment;
            outbox.wake_on_change(context.waker());
            if can_deliver && !outbox.is_empty() {
                let is_tight = self.broker.account().is_budget_tight();
                let bytes_max = if is_tight {
                    ALLOWANCE_BYTES / 2
                } else {
                    BYTES_AT_ONCE
                };
                let notices = outbox.take(*epoch, EVENTS_AT_ONCE, bytes_max, self.broker.cluster_time());
                // After a snapshot is installed, earlier leases may be missing, and these would hide them as duplicates.
                if !(self.reattaches() && outbox.has_lost(*epoch)) {
                    self.start(Box::pin(read(self.broker.clone(), notices)))?;
                }
            } else if !outbox.has_lost(*epoch) {
                return Poll::Pending;
            } else if self.reattaches() {
                let (broker, id) = (self.broker.clone(), self.id);
                self.start(Box::pin(async move {
                    let attached = broker.attach_outbox(id).await;
                    attached.map_or_else(Done::Failed, |(_, attachment)| Done::Reattached(attachment))
                }))?;
            } else {
                return Poll::Ready(Err(BrokerError::SessionLost));
            }
        }
    }

    /// Stops the step in progress. If it has already reattached the session, that attachment is the one to end.
    pub(super) fn abandon_step(&mut self) {
        let done = self.step.take().and_then(|mut step| (&mut step.0).now_or_never());
        if let Some(Ok(Done::Reattached(attachment))) = done {
            self.attachment = attachment;
        }
    }

    /// Most reads come from a cache and need no task.
    fn start(&mut self, mut step: BoxFuture<'static, Done>) -> Result<(), BrokerError> {
        match (&mut step).now_or_never() {
            Some(done) => self.finish(done)?,
            None => self.step = Some(Step(tokio::spawn(step))),
        }
        Ok(())
    }

    fn finish(&mut self, done: Done) -> Result<(), BrokerError> {
        match done {
            Done::Failed(error) => return Err(error),
            Done::Read(events, charge) => (self.ready, self.charge) = (events, Some(charge)),
            Done::Reattached(attachment) => {
                self.attachment = attachment;
                // If the session has ended, other consumers may hold its messages by now.
                let known = self.broker.consensus().with_state(|state| state.session(self.id));
                let known = known
                    .filter(|_| self.resumed())
                    .ok_or(BrokerError::SessionLost)?
                    .consumers;
                let consumers = self.consumers.iter();
                let gone =
                    consumers.filter(|(id, _)| known.binary_search_by_key(*id, |known| known.id).is_err());
                let cancelled = gone.map(|(consumer, queue)| Event::Cancelled {
                    consumer: *consumer,
                    queue: queue.clone(),
                });
                (self.ready, self.charge) = (cancelled.collect(), None);
            }
        }
        Ok(())
    }
}

async fn read(broker: Broker, notices: Vec<Notice>) -> Done {
    if let Err(refused) = authorize(&broker, &notices) {
        return Done::Failed(refused);
    }
    let bytes = notices.iter().map(Notice::content_bytes).sum();
    let charge = broker.account().reserve(Use::Output, bytes).await;
    let mut events = VecDeque::with_capacity(notices.len());
    for notice in notices {
        events.extend(match notice {
            Event::Cancelled { consumer, queue } => Some(Event::Cancelled { consumer, queue }),
            Event::Deliver {
                consumer,
                leased,
                position,
                ..
            } => broker
                .read_leased(&leased, None)
                .await
                .map(|content| Event::Deliver {
                    consumer,
                    leased,
                    position,
                    content,
                }),
        });
    }
    Done::Read(events, charge)
}

/// This node has applied the grants, so it has also applied every revocation before them.
fn authorize(broker: &Broker, notices: &[Notice]) -> Result<(), BrokerError> {
    let (rights, mut checked) = (broker.rights()?, None);
    for notice in notices.iter().filter(|_| rights.is_limited()) {
        if let Event::Deliver { leased, .. } = notice
            && checked.replace(leased.token.queue) != Some(leased.token.queue)
        {
            rights.subscriber(&leased.queue)?;
        }
    }
    Ok(())
}

impl Drop for Step {
    fn drop(&mut self) {
        self.0.abort();
    }
}
