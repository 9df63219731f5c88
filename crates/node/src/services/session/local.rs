//! The events of a session in a Raft group whose state is on this thread: takes leases from the outbox, checks that the caller
//! may still read them, and reads their contents within the memory budget.
//!
//! The leader detaches the sessions of a node that is silent for a second, and a node that installs a snapshot misses
//! deliveries. In both cases the session of a connection is attached again.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, SessionId};
use quorate_core::outcome::Reply;

use super::Consumer;
use super::attachment::Chunk;
use crate::common::caller::Route;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::common::task::Task;
use crate::net::memory::{ALLOWANCE_BYTES, Use};
use crate::net::panics::Scope;
use crate::requests::Requester;
use crate::shard::dispatch::Registered;
use crate::shard::outbox::{Event, Notice};

/// Maximum events, and bytes of contents, that are read at a time. A larger content is read alone.
const EVENTS_AT_ONCE: usize = 256;

pub(super) const BYTES_AT_ONCE: usize = 256 * 1024;

pub(super) struct Local {
    requester: Requester,
    id: SessionId,
    pub(super) epoch: u64,
    pub(super) outbox: Registered,
    /// The session existed before this attach.
    pub(super) is_resumed: bool,
    /// A step that has to wait. It runs as a task, because a gateway stops polling while its client does not read, and a
    /// suspended read would keep other sessions from the disk.
    step: Option<Task<Result<Done, BrokerError>>>,
}

enum Done {
    Reattached(Local),
    Read(Chunk),
}

impl Local {
    #[inline(never)]
    pub(super) fn attach(requester: Requester, id: SessionId) -> BoxFuture<'static, Answered<Self>> {
        Box::pin(async move {
            let (session, outbox) = (id, requester.shard().dispatch().register(id));
            let (node, incarnation) = (requester.consensus().node_id(), requester.shard().incarnation());
            let command = match requester.route() {
                Route::Pipeline => Command::AttachConnection {
                    session,
                    node,
                    incarnation,
                },
                Route::Redirect | Route::Forward => Command::AttachSession {
                    session,
                    node,
                    incarnation,
                },
            };
            let (position, _, reply) = requester.propose_as_member(None, command, Vec::new()).await?;
            let Reply::Attached { epoch, resumed } = reply else {
                return Err(unexpected(&reply));
            };
            let attached = Self {
                requester,
                id,
                epoch,
                outbox,
                is_resumed: resumed,
                step: None,
            };
            Ok((position, attached))
        })
    }

    /// Keeps the session attached, and with `can_deliver` fills an empty chunk. Otherwise it registers the waker.
    pub(super) fn fill(
        &mut self,
        context: &mut Context<'_>,
        chunk: &mut Chunk,
        can_deliver: bool,
        consumers: &BTreeMap<ConsumerId, Consumer>,
    ) -> Result<(), BrokerError> {
        while !can_deliver || chunk.events.is_empty() {
            let done = if let Some(step) = &mut self.step {
                let Poll::Ready(done) = step.0.poll_unpin(context) else {
                    break;
                };
                self.step = None;
                done.unwrap_or(Err(BrokerError::ShuttingDown))
            } else {
                let Poll::Ready(notices) = self.poll_notices(context, can_deliver) else {
                    break;
                };
                let (requester, id) = (self.requester.clone(), self.id);
                let mut step: BoxFuture<'static, _> = match notices {
                    Some(notices) => Box::pin(async move { read(&requester, notices).await.map(Done::Read) }),
                    None if requester.route() == Route::Pipeline => {
                        Box::pin(async move { Ok(Done::Reattached(Self::attach(requester, id).await?.1)) })
                    }
                    None => return Err(BrokerError::SessionLost),
                };
                // Most reads come from a cache and need no task.
                let Some(done) = (&mut step).now_or_never() else {
                    self.step = Some(Task(tokio::spawn(Scope::current().around(step))));
                    continue;
                };
                done
            };
            *chunk = match done? {
                Done::Read(read) => read,
                Done::Reattached(attached) => {
                    *self = attached;
                    self.cancellations(consumers)?
                }
            };
        }
        Ok(())
    }

    /// With `can_deliver`, takes the notices of one chunk. None if this attach has ended.
    pub(super) fn poll_notices(&self, context: &Context<'_>, can_deliver: bool) -> Poll<Option<Vec<Notice>>> {
        self.outbox.wake_on_change(context.waker());
        if can_deliver && !self.outbox.is_empty() {
            let bytes_max = match self.requester.login().account().is_budget_tight() {
                true => ALLOWANCE_BYTES / 2,
                false => BYTES_AT_ONCE,
            };
            let notices = self.outbox.take(
                self.epoch,
                EVENTS_AT_ONCE,
                bytes_max,
                self.requester.shard().time(),
            );
            // After a snapshot is installed, earlier leases may be missing, and these would hide them as duplicates.
            if self.requester.route() == Route::Redirect || !self.outbox.has_lost(self.epoch) {
                return Poll::Ready(Some(notices));
            }
        }
        match self.outbox.has_lost(self.epoch) {
            true => Poll::Ready(None),
            false => Poll::Pending,
        }
    }

    /// Returns the epoch to end, which is that of a step that has just attached the session again.
    pub(super) fn close(mut self) -> u64 {
        match self.step.take().and_then(|mut step| (&mut step.0).now_or_never()) {
            Some(Ok(Ok(Done::Reattached(attached)))) => attached.epoch,
            _ => self.epoch,
        }
    }

    /// The consumers that were cancelled while the session was detached.
    fn cancellations(&self, consumers: &BTreeMap<ConsumerId, Consumer>) -> Result<Chunk, BrokerError> {
        // If the session has ended, other consumers may hold its messages by now.
        let known = self
            .requester
            .consensus()
            .with_state(|state| state.session(self.id));
        let known = known
            .filter(|_| self.is_resumed)
            .ok_or(BrokerError::SessionLost)?
            .consumers;
        let gone = consumers
            .iter()
            .filter(|(id, _)| known.binary_search_by_key(*id, |it| it.id).is_err());
        let events = gone.map(|(id, consumer)| Event::Cancelled {
            consumer: *id,
            queue: consumer.asked.queue.clone(),
        });
        Ok(Chunk {
            events: events.collect(),
            ..Chunk::default()
        })
    }
}

pub(super) async fn read(requester: &Requester, notices: Vec<Notice>) -> Result<Chunk, BrokerError> {
    authorize(requester, &notices)?;
    let bytes = notices.iter().map(Notice::content_bytes).sum();
    let charge = requester.login().account().reserve(Use::Output, bytes).await;
    let mut events = VecDeque::with_capacity(notices.len());
    for notice in notices {
        events.extend(match notice {
            Event::Cancelled { consumer, queue } => Some(Event::Cancelled { consumer, queue }),
            Event::Deliver {
                consumer,
                leased,
                position,
                ..
            } => requester
                .read_leased(&leased)
                .await
                .map(|content| Event::Deliver {
                    consumer,
                    leased,
                    position,
                    content,
                }),
        });
    }
    let _held = ((!events.is_empty()).then_some(charge), None);
    Ok(Chunk {
        events,
        time: None,
        _held,
    })
}

/// This node has applied the grants, so it has also applied every revocation before them.
pub(super) fn authorize(requester: &Requester, notices: &[Notice]) -> Result<(), BrokerError> {
    let (rights, mut checked) = (requester.login().rights()?, None);
    for notice in notices.iter().filter(|_| rights.is_limited()) {
        if let Event::Deliver { leased, .. } = notice
            && checked.replace(leased.token.queue) != Some(leased.token.queue)
        {
            rights.subscriber(&leased.queue)?;
        }
    }
    Ok(())
}
