//! The consumers of a connection, over its [`Session`].

use std::future::poll_fn;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use quorate_core::MachineVersion;
use quorate_core::command::{Command, SettingsPatch, Settlement};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, QueueName};
use quorate_core::outcome::Reply;

use super::Connection;
use crate::broker::{ReadOptions, StreamReader};
use crate::common::error::BrokerError;
use crate::services::session::{Event, Session, Subscription, Wanted};
use crate::shard::stats::activity::Count;

impl Connection {
    /// Declares a queue that ends with the connection. If that has no session yet, one round of consensus does both.
    pub async fn declare_exclusive_queue(
        &self,
        name: QueueName,
        mut settings: SettingsPatch,
    ) -> Result<Reply, BrokerError> {
        settings.owner = Some(Some(self.session_id));
        self.end_sessions_of_gone_nodes().await;
        let (mut declare, mut declared) = (self.declare_queue(name, settings), None);
        let attach_and_declare = async || {
            // The attach is polled first, so it is submitted first.
            let (attached, reply) = tokio::join!(biased; self.attach(), &mut declare);
            declared = Some(reply);
            attached
        };
        self.session.get_or_try_init(attach_and_declare).await?;
        match declared {
            Some(reply) => reply,
            None => declare.await,
        }
    }

    /// Its session, which this opens if there is none.
    pub(super) async fn session(&self) -> Result<&Mutex<Session>, BrokerError> {
        self.end_sessions_of_gone_nodes().await;
        self.session.get_or_try_init(|| self.attach()).await
    }

    async fn attach(&self) -> Result<Mutex<Session>, BrokerError> {
        let (_, session) = self.broker.attach(self.session_id).await?;
        self.entry.0.set_session(Some(session.id()));
        Ok(Mutex::new(session))
    }

    /// Adds a consumer, after the connection's earlier settlements.
    pub async fn subscribe(&self, asked: Subscription) -> Result<(), BrokerError> {
        let queue = asked.queue.clone();
        self.wait_for_answers().await;
        Session::subscribe_in(self.session().await?, asked).await?;
        self.entry.0.note_use_of(&queue);
        Ok(())
    }

    /// Opens a reader of a stream, after the connection's earlier publishes. A [consumer](Self::subscribe) without credit lists it
    /// among the consumers of the stream.
    pub async fn read_stream(&self, options: ReadOptions) -> Result<StreamReader, BrokerError> {
        self.catch_up().await?;
        self.broker.read_stream(options).await
    }

    /// Removes consumers. Returns their leases that were not passed on yet, for the caller to deliver or release. Those in a shard that
    /// does not answer are released when it does.
    pub async fn cancel(&self, consumers: &[ConsumerId]) -> Result<Vec<(ConsumerId, Leased)>, BrokerError> {
        self.remove_consumers(consumers, Wanted::Unpassed).await
    }

    /// Removes a consumer and releases all its leases.
    pub async fn unsubscribe(&self, consumer: ConsumerId) -> Result<(), BrokerError> {
        let leases = self.remove_consumers(&[consumer], Wanted::All).await?;
        self.release(leases.iter().map(|(_, leased)| leased));
        self.catch_up().await
    }

    pub(super) fn release<'a>(&self, leases: impl IntoIterator<Item = &'a Leased>) {
        let releases = leases.into_iter().map(|leased| Settlement::release(leased.token));
        self.settle(&Vec::from_iter(releases));
    }

    async fn remove_consumers(
        &self,
        consumers: &[ConsumerId],
        wanted: Wanted,
    ) -> Result<Vec<(ConsumerId, Leased)>, BrokerError> {
        let (Some(session), false) = (self.session.get(), consumers.is_empty()) else {
            return Ok(Vec::new());
        };
        let mut cancelled = session.lock().cancel(consumers, wanted);
        let queues = Vec::from_iter(cancelled.consumers().map(|consumer| consumer.asked.queue.clone()));
        let leases = async {
            self.catch_up().await?;
            self.finish_auto_deletes(&queues).await?;
            Ok(cancelled.take_leases().await)
        };
        let leases = leases.await;
        session.lock().release_rest(cancelled);
        leases
    }

    /// An auto-delete queue ends with the entry after the one in which its last consumer left. This writes that entry.
    pub(super) async fn finish_auto_deletes(&self, left: &[QueueName]) -> Result<(), BrokerError> {
        if left
            .iter()
            .any(|queue| self.queue_settings(queue, |settings| settings.auto_delete) == Some(true))
        {
            self.requester.execute_own(Some(Command::Tick)).await?;
        }
        Ok(())
    }

    /// Sets a consumer's credit, if the consumer is still there.
    pub fn set_credit(&self, consumer: ConsumerId, credit: u32) {
        if let Some(session) = self.session.get() {
            session.lock().set_credit(consumer, credit);
        }
    }

    /// Lets a consumer without a prefetch get this many further deliveries, whether it settles them or not. One may still arrive beyond
    /// them, and the caller must release it.
    pub fn set_link_credit(&self, consumer: ConsumerId, credit: u32) {
        if let Some(session) = self.session.get() {
            session.lock().set_link_credit(consumer, credit);
        }
    }

    /// Resolves when a consumer has got the messages that are ready, and then leaves it without [link credit](Self::set_link_credit). It waits
    /// while the credit is used up, and for a partition that does not answer.
    pub fn drain(&self, consumer: ConsumerId) -> impl Future<Output = ()> + use<> {
        let drained = self.session.get().map(|session| session.lock().drain(consumer));
        // Discarded: the drain or the consumer has ended.
        OptionFuture::from(drained).map(drop)
    }

    /// Sets a consumer's link credit to zero, and resolves when its deliveries in transit have been returned as events. It waits for
    /// the leader of a queue's only partition, but only briefly for one of several. No drain may start or end meanwhile.
    pub fn stop_link(&self, consumer: ConsumerId) -> impl Future<Output = ()> + use<> {
        let stopped = self
            .session
            .get()
            .map(|session| session.lock().stop_link(consumer));
        // Discarded: the consumer has ended.
        OptionFuture::from(stopped).map(drop)
    }

    /// Ends a [drain](Self::drain) early. It may have set the link credit to zero, but does not do so later.
    pub fn end_drain(&self, consumer: ConsumerId) {
        if let Some(session) = self.session.get() {
            session.lock().end_drain(consumer);
        }
    }

    /// Cancels all consumers without waiting, before a close. They keep their leases.
    pub fn stop_consumers(&self) {
        if let Some(session) = self.session.get() {
            session.lock().cancel_all();
        }
    }

    /// Limits the unsettled deliveries of a [group](ConsumerId::group) of consumers together.
    pub async fn set_shared_credit(&self, group: u16, credit: Option<u32>) -> Result<(), BrokerError> {
        self.wait_for_answers().await;
        Session::set_shared_credit(self.session().await?, group, credit).await
    }

    /// Leases the next message of a queue until it is settled or the connection ends. A get that `removes` is one whose caller
    /// acks or rejects the message as soon as that is sent.
    pub async fn get(&self, queue: QueueName, removes: bool) -> Result<Option<Leased>, BrokerError> {
        Ok(self.get_up_to(1, &queue, removes).await?.pop())
    }

    /// As [`get`](Self::get), for several messages that share commits. Finding none counts as one empty get.
    pub async fn get_up_to(
        &self,
        count: usize,
        queue: &QueueName,
        removes: bool,
    ) -> Result<Vec<Leased>, BrokerError> {
        let consumer = match removes && self.broker.machine_version() >= MachineVersion::V7 {
            true => ConsumerId::REMOVING_GET,
            false => ConsumerId::GET,
        };
        let gets = (0..count).map(|_| self.across_moves(|| self.get_once(queue, consumer)));
        let mut leases = Vec::from_iter(try_join_all(gets).await?.into_iter().flatten());
        leases.sort_by_key(|leased| leased.token.grant);
        if leases.is_empty()
            && let Some(id) = self.look(|state| state.queue_named(queue))
        {
            self.counter().add_to_queue(id, Count::GotEmpty, 1);
        }
        Ok(leases)
    }

    /// As [`get`](Self::get), for a message that was deferred under this token. None = the lease does not expire.
    pub async fn get_deferred(
        &self,
        queue: &QueueName,
        token: &Bytes,
        lease: Option<Millis>,
    ) -> Result<Option<Leased>, BrokerError> {
        let session = self.session().await?;
        // The outcome that defers the message may still be on its way.
        self.catch_up().await?;
        self.wait_for_shards().await;
        self.across_moves(|| Session::get_deferred(session, &self.requester, queue, (token, lease)))
            .await
    }

    /// Whether [`get_deferred`](Self::get_deferred) would find another message, after it has found one. True if that is unknown.
    pub async fn may_have_deferred(&self, queue: &QueueName, token: &Bytes) -> bool {
        self.requester.may_have_deferred(queue, token).await
    }

    /// Whether a consumer is the single active one of its queue. None if the queue is placed, because its shard decides that.
    #[must_use]
    pub fn is_active(&self, queue: &QueueName, consumer: ConsumerId) -> Option<bool> {
        self.look(|state| {
            let is_placed = state.settings(queue)?.placement.is_some();
            (!is_placed).then(|| state.is_active(queue, self.session_id, consumer))
        })
    }

    async fn across_moves<F>(&self, get: impl Fn() -> F) -> Result<Option<Leased>, BrokerError>
    where
        F: Future<Output = Result<Option<Leased>, BrokerError>>,
    {
        loop {
            let got = get().await;
            match got.as_ref().err().and_then(BrokerError::refusing_move) {
                Some(id) => self.requester.wait_for_move(id).await?,
                None => return got,
            }
        }
    }

    async fn get_once(&self, queue: &QueueName, consumer: ConsumerId) -> Result<Option<Leased>, BrokerError> {
        let attached = self.session().await?;
        // Its own requeues may still be on their way to a partition, or wait for a move.
        self.wait_for_shards().await;
        Session::get(attached, &self.requester, queue, consumer, |group| {
            self.entry.0.note_use(group);
        })
        .await
    }

    /// [`Session::wait_for_event`]. If the session fails, the connection becomes [closed](super::Availability::Closed).
    /// Cancel-safe.
    pub async fn wait_for_event(&self, can_deliver: bool) {
        self.wait_for_event_before(can_deliver, &[]).await;
    }

    /// The next delivery or cancellation, if there is one. No lease is returned twice.
    #[must_use]
    pub fn next_event(&self) -> Option<Event> {
        self.next_event_before(&[])
    }

    /// [`wait_for_event`](Self::wait_for_event) for [`next_event_before`](Self::next_event_before). It does not notice a session that
    /// another call opens meanwhile.
    pub async fn wait_for_event_before(&self, can_deliver: bool, starting: &[ConsumerId]) {
        let Some(session) = self.session.get().filter(|_| !self.entry.0.is_closed()) else {
            return std::future::pending().await;
        };
        if let Err(error) = poll_fn(|context| session.lock().poll_event(context, can_deliver, starting)).await
        {
            self.entry.0.close(&error);
        }
    }

    /// [`next_event`](Self::next_event) for a caller that takes events while it [subscribes](Self::subscribe) the `starting` consumers.
    /// The events of a Raft group stop before the first one for those.
    #[must_use]
    pub fn next_event_before(&self, starting: &[ConsumerId]) -> Option<Event> {
        let session = self.session.get().filter(|_| !self.entry.0.is_closed())?;
        let event = session.lock().next_event_before(starting);
        event.inspect_err(|error| self.entry.0.close(error)).ok()?
    }
}
