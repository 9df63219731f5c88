//! The consumers of a connection, over its [`Session`].

use std::collections::BTreeSet;

use futures_util::future::join_all;
use quorate_core::command::{Command, SettingsPatch, Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, QueueName, ShardId};
use quorate_core::outcome::Reply;

use super::Connection;
use crate::broker::unexpected;
use crate::error::BrokerError;
use crate::session::{Event, Session, Subscription};
use crate::shard::stats::activity::Count;

impl Connection {
    /// Declares a queue that ends with the connection. If that has no session yet, one round of consensus does both.
    pub async fn declare_exclusive_queue(
        &mut self,
        name: QueueName,
        mut settings: SettingsPatch,
    ) -> Result<Reply, BrokerError> {
        settings.owner = Some(Some(self.session_id));
        self.end_sessions_of_gone_nodes().await;
        let declare = self.declare_queue(name, settings);
        if self.session.is_some() {
            return declare.await;
        }
        // The attach is polled first, so it is submitted first.
        let (attached, declared) = tokio::join!(biased; self.broker.attach(self.session_id), declare);
        self.keep_session(attached?.1);
        declared
    }

    /// Its session, which this opens if there is none.
    async fn session(&mut self) -> Result<&mut Session, BrokerError> {
        self.end_sessions_of_gone_nodes().await;
        let session = match self.session.take() {
            Some(session) => session,
            None => self.broker.attach(self.session_id).await?.1,
        };
        Ok(self.keep_session(session))
    }

    fn keep_session(&mut self, session: Session) -> &mut Session {
        self.entry.0.set_session(Some(session.id()));
        self.session.insert(session)
    }

    /// Adds a consumer.
    pub async fn subscribe(&mut self, asked: Subscription) -> Result<(), BrokerError> {
        let queue = asked.queue.clone();
        self.session().await?.subscribe(asked).await?;
        for shard in self.broker.known_groups_of(&queue) {
            self.entry.0.note_use(shard);
        }
        Ok(())
    }

    /// Removes consumers. Returns their leases that were not passed on yet, for the caller to deliver or release.
    pub async fn cancel(
        &mut self,
        consumers: &[ConsumerId],
    ) -> Result<Vec<(ConsumerId, Leased)>, BrokerError> {
        let mut leases = self.remove_consumers(consumers).await?;
        leases.retain(|(_, leased)| {
            self.session
                .as_ref()
                .is_some_and(|session| !session.has_delivered(leased))
        });
        Ok(leases)
    }

    /// Removes a consumer and releases all its leases.
    pub async fn unsubscribe(&mut self, consumer: ConsumerId) -> Result<(), BrokerError> {
        let leases = self.remove_consumers(&[consumer]).await?.into_iter();
        let released = leases.map(|(_, leased)| Settlement {
            token: leased.token,
            verdict: Verdict::Release,
        });
        self.settle(&released.collect::<Vec<_>>());
        self.catch_up().await
    }

    /// Returns the leases that the consumers still hold.
    async fn remove_consumers(
        &mut self,
        consumers: &[ConsumerId],
    ) -> Result<Vec<(ConsumerId, Leased)>, BrokerError> {
        let (Some(attached), false) = (&mut self.session, consumers.is_empty()) else {
            return Ok(Vec::new());
        };
        let (session, mut queues, mut shards) = (attached.id(), Vec::new(), BTreeSet::from([ShardId::ROOT]));
        for (queue, groups) in consumers.iter().filter_map(|consumer| attached.cancel(*consumer)) {
            queues.push(queue);
            shards.extend(groups);
        }
        self.catch_up().await?;
        self.finish_auto_deletes(&queues).await?;
        // The leases in a shard that does not answer stay with the session.
        let reads = shards
            .into_iter()
            .map(|shard| self.broker.query_outstanding(shard, session));
        let mut leases = Vec::from_iter(join_all(reads).await.into_iter().flatten().flatten());
        leases.retain(|(consumer, _)| consumers.contains(consumer));
        Ok(leases)
    }

    /// An auto-delete queue ends with the entry after the one in which its last consumer left. This writes that entry.
    pub(super) async fn finish_auto_deletes(&self, left: &[QueueName]) -> Result<(), BrokerError> {
        if left
            .iter()
            .any(|queue| self.queue_settings(queue, |settings| settings.auto_delete) == Some(true))
        {
            self.execute_own(Some(Command::Tick)).await?;
        }
        Ok(())
    }

    /// Sets a consumer's credit, if the consumer is still there.
    pub fn set_credit(&self, consumer: ConsumerId, credit: u32) {
        self.session
            .iter()
            .for_each(|session| session.set_credit(consumer, credit));
    }

    /// Limits the unsettled deliveries of a [group](ConsumerId::group) of consumers together.
    pub async fn set_shared_credit(&mut self, group: u16, credit: Option<u32>) -> Result<(), BrokerError> {
        self.session().await?.set_shared_credit(group, credit).await
    }

    /// Leases the next message of a queue until it is settled or the connection ends.
    pub async fn get(&mut self, queue: QueueName) -> Result<Option<Leased>, BrokerError> {
        let (session, consumer) = (self.session().await?.id(), ConsumerId::GET);
        let shards = self.broker.groups_of(&queue).await;
        let get = Command::Get {
            session,
            consumer,
            queue: queue.clone(),
        };
        self.broker.check_before_forwarding(&get).await?;
        self.broker.renew_idle_time(&queue);
        // Its own requeues may still be on their way to a partition.
        self.wait_for_shards().await;
        let shard = self.broker.choose_partition(&queue, &shards, None).await?;
        self.session().await?.attach_in(shard).await?;
        self.entry.0.note_use(shard);
        match self.broker.propose_in(shard, None, get, Vec::new()).await?.1 {
            Reply::Leased(mut leased) => {
                if leased.is_empty()
                    && let Some(id) = self.look(|state| state.queue_named(&queue))
                {
                    self.counter().add_to_queue(id, Count::GotEmpty, 1);
                }
                Ok(leased.pop())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// [`Session::wait_for_event`]. If the session fails, the connection becomes [closed](super::Availability::Closed).
    /// Cancel-safe.
    pub async fn wait_for_event(&mut self, can_deliver: bool) {
        match self.session.as_mut().filter(|_| !self.entry.0.is_closed()) {
            Some(session) => {
                if let Err(error) = session.wait_for_event(can_deliver).await {
                    self.entry.0.close(&error);
                }
            }
            None => std::future::pending().await,
        }
    }

    /// The next delivery or cancellation, if there is one. No lease is returned twice.
    pub fn next_event(&mut self) -> Option<Event> {
        let session = self.session.as_mut().filter(|_| !self.entry.0.is_closed())?;
        session
            .next_event()
            .inspect_err(|error| self.entry.0.close(error))
            .ok()?
    }
}
