//! The session of a connection: its consumers and their deliveries.
//!
//! The leader detaches the sessions of a node that is silent for a second, and a node that installs a
//! snapshot misses deliveries. In both cases the session is reattached, and the state machine delivers all of
//! the session's leases again. Leases arrive in grant order, so those up to the highest grant already
//! delivered are dropped as duplicates.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_core::command::Command;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, QueueName, SessionId};
use quorate_core::outcome::Reply;

use super::{Connection, Pending};
use crate::broker::unexpected;
use crate::error::BrokerError;
use crate::session::{Ending, Event, Outbox};

/// The consumer id for leases from `get`. No real consumer has it.
const GET: ConsumerId = ConsumerId(0);
/// Events taken from the outbox under one lock.
const EVENTS_AT_ONCE: usize = 64;

/// The settings of a consumer.
#[derive(Clone, Debug)]
pub struct Subscription {
    /// Must not be zero, or the id of a consumer whose leases the connection still holds.
    pub consumer: ConsumerId,
    /// The queue.
    pub queue: QueueName,
    /// Maximum unsettled deliveries.
    pub credit: u32,
    /// Lease duration. None = until the connection ends.
    pub lease: Option<Millis>,
    /// For listings; up to 255 bytes.
    pub name: String,
    /// The consumer gets no message while one with a higher priority can take it.
    pub priority: i32,
    /// Whether it must be the queue's only consumer.
    pub exclusive: bool,
}

pub(super) struct Attachment {
    id: SessionId,
    epoch: u64,
    outbox: Arc<Outbox>,
    events: VecDeque<Event>,
    consumers: BTreeMap<ConsumerId, QueueName>,
    last_grant: u64,
}

impl Connection {
    /// Its session, if it has one.
    #[must_use]
    pub fn session(&self) -> Option<SessionId> {
        self.session.as_ref().map(|session| session.id)
    }

    /// Its session, which this opens if there is none.
    pub async fn open_session(&mut self) -> Result<SessionId, BrokerError> {
        if let Some(id) = self.session() {
            return Ok(id);
        }
        let id = SessionId(rand::random::<u64>().max(1));
        self.session = Some(Attachment {
            id,
            epoch: 0,
            outbox: Arc::default(),
            events: VecDeque::new(),
            consumers: BTreeMap::new(),
            last_grant: 0,
        });
        let attached = self.attach().await;
        if attached.is_err() {
            drop(self.end_session(Ending::Close));
        }
        attached.map(|_| id)
    }

    /// Attaches the session. Returns true if it already existed.
    async fn attach(&mut self) -> Result<bool, BrokerError> {
        let session = self.session.as_mut().ok_or(BrokerError::SessionLost)?;
        session.events.clear();
        session.outbox = self.broker.dispatch().register(session.id);
        self.entry
            .0
            .set_session(Some((session.id, session.outbox.clone())));
        let command = Command::AttachSession {
            session: session.id,
            node: self.broker.consensus().node_id(),
            incarnation: self.broker.incarnation(),
        };
        match (self.execute(command).await?, &mut self.session) {
            (Reply::Attached { epoch, resumed }, Some(session)) => {
                session.epoch = epoch;
                Ok(resumed)
            }
            (other, _) => Err(unexpected(&other)),
        }
    }

    /// Adds a consumer.
    pub async fn subscribe(&mut self, asked: Subscription) -> Result<(), BrokerError> {
        let Subscription {
            consumer,
            queue,
            credit,
            lease,
            name,
            priority,
            exclusive,
        } = asked;
        let session = self.open_session().await?;
        self.execute(Command::Subscribe {
            session,
            consumer,
            queue: queue.clone(),
            credit,
            lease,
            name,
            priority,
            exclusive,
        })
        .await?;
        if let Some(session) = &mut self.session {
            session.consumers.insert(consumer, queue);
        }
        Ok(())
    }

    /// Removes consumers. Returns their leases that were not passed on yet, for the caller to deliver or release.
    pub async fn cancel(
        &mut self,
        consumers: &[ConsumerId],
    ) -> Result<Vec<(ConsumerId, Leased)>, BrokerError> {
        let (Some(attached), false) = (&mut self.session, consumers.is_empty()) else {
            return Ok(Vec::new());
        };
        let (session, last_grant) = (attached.id, attached.last_grant);
        let mut queues = Vec::new();
        for consumer in consumers {
            queues.extend(attached.consumers.remove(consumer));
            let consumer = *consumer;
            drop(
                self.broker
                    .pipeline()
                    .submit(Some(Command::CancelConsumer { session, consumer })),
            );
        }
        self.catch_up().await?;
        self.finish_auto_deletes(&queues).await?;
        let mut leases = self.look(|state| state.outstanding(session));
        leases.retain(|(consumer, leased)| leased.token.grant > last_grant && consumers.contains(consumer));
        Ok(leases)
    }

    /// An auto-delete queue ends with the entry after the one in which its last consumer left. This writes that entry.
    pub(super) async fn finish_auto_deletes(&self, left: &[QueueName]) -> Result<(), BrokerError> {
        if left
            .iter()
            .any(|queue| self.queue_settings(queue, |settings| settings.auto_delete) == Some(true))
        {
            self.wait_applied(Some(Command::Tick)).await?;
        }
        Ok(())
    }

    pub(super) fn consumed_queues(&self) -> Vec<QueueName> {
        self.session
            .iter()
            .flat_map(|session| session.consumers.values().cloned())
            .collect()
    }

    /// Sets a consumer's credit, if the consumer is still there.
    pub fn set_credit(&self, consumer: ConsumerId, credit: u32) {
        if let Some(session) = self.session() {
            drop(self.broker.pipeline().submit(Some(Command::SetCredit {
                session,
                consumer,
                credit,
            })));
        }
    }

    /// Limits the unsettled deliveries of a [group](ConsumerId::group) of consumers together.
    pub async fn set_shared_credit(&mut self, group: u16, credit: Option<u32>) -> Result<(), BrokerError> {
        let session = self.open_session().await?;
        self.execute(Command::SetSharedCredit {
            session,
            group,
            credit,
        })
        .await
        .map(drop)
    }

    /// Leases the next message of a queue until it is settled or the connection ends.
    pub async fn get(&mut self, queue: QueueName) -> Result<Option<Leased>, BrokerError> {
        let session = self.open_session().await?;
        match self
            .execute(Command::Get {
                session,
                consumer: GET,
                queue,
            })
            .await?
        {
            Reply::Leased(mut leased) => Ok(leased.pop()),
            other => Err(unexpected(&other)),
        }
    }

    /// Waits until [`next_event`](Self::next_event) may have one, or the connection [is detached](Self::is_detached). Cancel-safe.
    pub async fn wait_for_event(&self) {
        match &self.session {
            Some(session) if session.events.is_empty() => session.outbox.wait(session.epoch).await,
            Some(_) => {}
            None => std::future::pending().await,
        }
    }

    /// The next delivery or cancellation, if there is one. No lease is returned twice.
    pub fn next_event(&mut self) -> Option<Event> {
        let session = self.session.as_mut()?;
        loop {
            if session.events.is_empty() {
                let now = self.broker.cluster_time();
                let events = session.outbox.take(session.epoch, EVENTS_AT_ONCE, now);
                // After a snapshot is installed, earlier events may be missing.
                if session.outbox.has_lost(session.epoch) {
                    return None;
                }
                session.events = events.into();
            }
            let event = session.events.pop_front()?;
            let is_new = match &event {
                Event::Deliver { consumer, leased, .. } => {
                    let is_new =
                        leased.token.grant > session.last_grant && session.consumers.contains_key(consumer);
                    if is_new {
                        session.last_grant = leased.token.grant;
                    }
                    is_new
                }
                Event::Cancelled { consumer, .. } => session.consumers.remove(consumer).is_some(),
            };
            if is_new {
                return Some(event);
            }
        }
    }

    /// Whether the session is detached. It then gets no events until it is [reattached](Self::reattach).
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.session
            .as_ref()
            .is_some_and(|session| session.outbox.has_lost(session.epoch))
    }

    /// Resumes the session. Fails if it has ended, because other consumers may hold its messages by now.
    pub async fn reattach(&mut self) -> Result<(), BrokerError> {
        let (true, Some(session)) = (self.attach().await?, &mut self.session) else {
            return Err(BrokerError::SessionLost);
        };
        let known = self
            .broker
            .consensus()
            .with_state(|state| state.session(session.id));
        let known = known.ok_or(BrokerError::SessionLost)?.consumers;
        for (consumer, queue) in &session.consumers {
            if known.binary_search_by_key(consumer, |known| known.id).is_err() {
                let (consumer, queue) = (*consumer, queue.clone());
                session.events.push_back(Event::Cancelled { consumer, queue });
            }
        }
        Ok(())
    }

    /// Ends the session after the connection's other commands.
    pub(super) fn end_session(&mut self, ending: Ending) -> Option<Pending> {
        let Attachment {
            id: session,
            epoch,
            outbox,
            ..
        } = self.session.take()?;
        self.entry.0.set_session(None);
        self.broker.dispatch().unregister(session, &outbox);
        let command = match ending {
            Ending::Abort => Command::AbortSession { session, epoch },
            Ending::Close | Ending::Detach => Command::CloseSession { session, epoch },
        };
        Some(self.broker.pipeline().submit(Some(command)))
    }
}
