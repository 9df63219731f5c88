//! A client connection, logged in to one vhost, for the protocols that every node serves.
//!
//! Its commands take effect exactly once and in call order, across any number of leader changes. Its
//! deliveries come from the entries that this node applies. A gateway that uses a [`Connection`] does not
//! handle leaders, request ids or retries. Once a publish has failed after its submission, later ones are refused, so that
//! none overtakes it. The gateway must then close its channel; a connection without channels is [closed](Availability::Closed). Calls may run concurrently. Their commands then take
//! effect in the order in which they are submitted.
//!
//! | file | purpose |
//! | --- | --- |
//! | `calls` | publishes that share commits, and fail as single calls do |
//! | `consumers` | the connection's consumers, over its [session](crate::services::session) |
//! | `expiry` | a connection whose token expires or is renewed |
//! | `logins` | the logins of a socket whose requests carry their own credentials |
//! | `runs` | publishes in a row that become one command |
//! | `transact` | the connection's transactions |

mod calls;
mod consumers;
mod expiry;
mod logins;
mod runs;
mod sole;
mod transact;

pub use self::runs::Run;
pub use self::sole::SoleName;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_core::command::{
    self, Command, ExchangeKind, ExchangeSettings, Settings, SettingsPatch, Settlement,
};
use quorate_core::effect::Leased;
use quorate_core::history::LeaseDetails;
use quorate_core::ids::{ExchangeName, QueueName, SessionId, ShardId, Token, VhostName};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::policy::QueueType;
use quorate_core::{QueueCounts, StateMachine};
use tokio::sync::{OnceCell, watch};

pub use self::logins::{LoggedIn, Logins};
use crate::access::{Action, Identity};
use crate::broker::Broker;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::publication::{Encoder, Publish};
use crate::common::task::Task;
use crate::groups::Counter;
pub use crate::groups::Pending;
use crate::net::panics;
use crate::requests::Requester;
use crate::services::registry::Registration;
pub use crate::services::registry::{
    Availability, ChannelConsumer, ChannelInfo, ChannelMode, ChannelSetup, ChannelStatus, Client,
    ConnectionInfo, Handshake,
};
use crate::services::session::Session;
use crate::shard::stats::activity::Count;

/// See the [module](self). Dropping it counts as a broken connection.
pub struct Connection {
    /// For the operations that other callers have too.
    broker: Broker,
    /// For its own commands and its order.
    requester: Requester,
    entry: Registration,
    /// Opened by the first consumer, lease or exclusive queue.
    session: Arc<OnceCell<Mutex<Session>>>,
    /// Follows the expiry of its token, if that has one.
    _expiry: Option<Task>,
    session_id: SessionId,
    /// Set once it has looked for nodes that are gone.
    has_checked_nodes: OnceCell<()>,
}

impl Connection {
    /// Opens a connection for the user of a handle, without writing to the log. `name` is the client's own name
    /// for it.
    #[inline(never)]
    pub fn open(broker: &Broker, vhost: VhostName, name: String) -> BoxFuture<'_, Result<Self, BrokerError>> {
        Box::pin(async move {
            let session_id = SessionId(rand::random::<u64>().max(1));
            let (broker, requester, entry) = broker.open_connection(vhost, name, session_id).await?;
            let (login, session) = (requester.login().clone(), Arc::default());
            let follow = || expiry::follow(login.clone(), Arc::downgrade(&session), entry.0.clone());
            Ok(Self {
                _expiry: login.can_expire().then(|| panics::spawn_owned(follow())),
                entry,
                broker,
                requester,
                session,
                session_id,
                has_checked_nodes: OnceCell::new(),
            })
        })
    }

    /// The connected client.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.entry.0.client
    }

    /// The connection's user in this node's state.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        self.broker.identity()
    }

    /// Watches whether the connection is open, blocked or closed.
    #[must_use]
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.entry.0.availability.subscribe()
    }

    /// Waits while it is [blocked](Availability::Blocked). Fails if it must close.
    pub async fn wait_until_open(&self) -> Result<(), BrokerError> {
        let mut availability = self.availability();
        match availability
            .wait_for(|now| !matches!(now, Availability::Blocked(_)))
            .await
            .as_deref()
        {
            Ok(Availability::Open) => Ok(()),
            _ => Err(BrokerError::ShuttingDown),
        }
    }

    /// For a gateway that refuses a publish instead of waiting. `why` is that of [`Availability::Blocked`].
    #[must_use]
    pub fn blocked_error(&self, why: &str) -> BrokerError {
        match self.entry.0.has_alarm() {
            true => BrokerError::ResourcesLow(why.to_owned()),
            false => BrokerError::NoLeader,
        }
    }

    /// Records the handshake for listings, once.
    pub fn set_handshake(&self, handshake: Handshake) {
        self.entry.0.handshake.get_or_init(|| handshake);
    }

    /// Registers a new channel, if the quotas allow one.
    pub fn open_channel(&self, number: u16) -> Result<Arc<ChannelStatus>, BrokerError> {
        self.broker.open_channel(&self.entry, number)
    }

    /// Counts an AMQP 1.0 link until the result is dropped. It takes about the memory of a channel, and a node that is short of memory
    /// limits both together.
    pub fn count_link(&self) -> Result<Box<dyn Send + Sync>, BrokerError> {
        Ok(Box::new(self.broker.count_link()?))
    }

    /// Removes a closed channel.
    pub fn close_channel(&self, number: u16) {
        self.entry.0.publisher.close_channel(number);
        let closed = self.entry.0.channels.lock().remove(&number);
        self.counter().add(Count::ChannelsClosed, closed.is_some().into());
    }

    /// The handle of its user, for queries.
    #[must_use]
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Counts on this node.
    #[must_use]
    pub fn counter(&self) -> Counter<'_> {
        self.broker.counter()
    }

    /// Checks that the user may inspect the queue, and that it is not exclusive to another connection.
    pub fn check_may_inspect_queue(&self, name: &QueueName) -> Result<(), BrokerError> {
        let rights = self.requester.login().rights()?;
        rights.check(Action::Inspect, name)?;
        rights.owner(name)
    }

    /// Checks that the user may inspect the exchange.
    pub fn check_may_inspect_exchange(&self, name: &ExchangeName) -> Result<(), BrokerError> {
        self.requester.login().rights()?.check(Action::Inspect, name)
    }

    /// Checks that the user may write to the exchange. The routing key counts only for the default exchange.
    pub fn check_may_write(&self, name: &ExchangeName, routing_key: &str) -> Result<(), BrokerError> {
        self.requester
            .login()
            .rights()?
            .write_to_exchange(name, [routing_key].into_iter())
    }

    /// Checks that the exchange takes the publishes of clients.
    pub fn check_not_internal(&self, name: &ExchangeName) -> Result<(), BrokerError> {
        self.requester.login().rights()?.takes_publishes(name)
    }

    /// Checks that the user may run a command, without running it.
    pub fn authorize(&self, command: &Command) -> Result<(), BrokerError> {
        self.requester.login().rights()?.command(command)
    }

    /// Parses a queue name in the connection's vhost.
    pub fn queue_name(&self, name: &str) -> Result<QueueName, BrokerError> {
        QueueName::in_vhost(&self.client().vhost, name).map_err(|error| invalid("queue", &error))
    }

    /// Parses an exchange name in the connection's vhost.
    pub fn exchange_name(&self, name: &str) -> Result<ExchangeName, BrokerError> {
        ExchangeName::in_vhost(&self.client().vhost, name).map_err(|error| invalid("exchange", &error))
    }

    /// Runs a command that publishes nothing, and waits until this node has applied it.
    pub async fn execute(&self, command: Command) -> Result<Reply, BrokerError> {
        self.end_sessions_of_gone_nodes().await;
        self.wait_for_shards().await;
        if matches!(command, Command::DeleteQueueIgnoringLeases { .. }) {
            let (_, (count, _)) = self.broker.propose_delete(None, command).await?;
            return Ok(Reply::Deleted { count });
        }
        Ok(self.broker.propose(None, command).await?.1)
    }

    /// Once, before the first command that an earlier connection of the same client could refuse or undo: ends the
    /// sessions of nodes that are gone.
    #[inline(never)]
    fn end_sessions_of_gone_nodes(&self) -> BoxFuture<'_, &()> {
        Box::pin(
            self.has_checked_nodes
                .get_or_init(|| self.requester.end_sessions_of_gone_nodes()),
        )
    }

    /// Declares a queue. If it is exclusive to a connection whose node is silent, this waits until that connection's
    /// session has ended: the caller is most likely the same client, which has connected again.
    #[inline(never)]
    pub fn declare_queue(
        &self,
        name: QueueName,
        settings: SettingsPatch,
    ) -> BoxFuture<'_, Result<Reply, BrokerError>> {
        self.counter().add(Count::QueuesDeclared, 1);
        Box::pin(self.declare_when_free(name, settings))
    }

    async fn declare_when_free(
        &self,
        name: QueueName,
        settings: SettingsPatch,
    ) -> Result<Reply, BrokerError> {
        let is_declared = |state: &StateMachine| state.is_declared(&name, &settings);
        let declare = Command::DeclareQueue {
            name: name.clone(),
            settings: Box::new(settings.clone()),
        };
        if self.look(is_declared) {
            self.end_sessions_of_gone_nodes().await;
            self.catch_up().await?;
            if self.look(is_declared) && self.authorize(&declare).is_ok() {
                // Its first declare may still be on its way to the partitions.
                self.requester.wait_until_queue_defined(name).await?;
                return Ok(Reply::Declared { created: false });
            }
        }
        match self.execute(declare.clone()).await {
            Err(BrokerError::Rejected(Rejection::QueueLocked(_))) => self.catch_up().await?,
            answer => return answer,
        }
        self.requester.wait_for_silent_owner(&name).await;
        self.execute(declare).await
    }

    /// [Declares](Broker::declare_queue_on_use) a queue unless it exists. Only creating it requires the configure permission.
    pub async fn ensure_queue(&self, name: &QueueName) -> Result<(), BrokerError> {
        let exists = || self.queue_settings(name, |_| ()).is_some();
        if exists() {
            return Ok(());
        }
        match Box::pin(self.broker.declare_queue_on_use(name)).await {
            Err(_) if exists() => Ok(()),
            declared => declared,
        }
    }

    /// Waits until this node has applied this connection's commands, and everything else that was committed before this call.
    pub async fn catch_up(&self) -> Result<(), BrokerError> {
        self.wait_for_shards().await;
        self.requester.execute_own(None).await.map(drop)
    }

    async fn wait_for_shards(&self) {
        self.requester.wait_for_shards(self.entry.0.used_shards()).await;
    }

    /// This node's limits.
    #[must_use]
    pub fn limits(&self) -> &crate::common::config::Limits {
        self.broker.limits()
    }

    /// Waits for the connection's earlier publishes and settlements, which a move may have delayed: see
    /// [`Broker::wait_for_answers`].
    pub async fn wait_for_answers(&self) {
        self.requester.wait_for_answers().await;
    }

    /// Submits a publish, waiting for buffer space. The gateway must hold publishes back while the connection
    /// is [blocked](Availability::Blocked).
    pub async fn publish(&self, publish: Publish) -> Result<Pending, BrokerError> {
        self.submit(0, Command::Publish, publish).await
    }

    /// Like [`publish`](Self::publish), as an [offer](Command::Offer).
    pub async fn offer(&self, publish: Publish) -> Result<Pending, BrokerError> {
        self.submit(0, Command::Offer, publish).await
    }

    async fn submit(
        &self,
        channel: u16,
        command: fn(command::Publish) -> Command,
        publish: Publish,
    ) -> Result<Pending, BrokerError> {
        let encoding = self.broker.encoding_of(std::slice::from_ref(&publish));
        let mut encoder = Encoder::new(&encoding, self.broker.limits());
        let command = command(encoder.publish(publish)?);
        self.enqueue(channel, command, encoder.contents).await
    }

    async fn enqueue(
        &self,
        channel: u16,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Result<Pending, BrokerError> {
        self.broker
            .declare_on_use(self.broker.missing_for(&command))
            .await;
        let publisher = &self.entry.0.publisher;
        let on_group = |group| self.entry.0.note_use(group);
        self.requester
            .enqueue_on_channel((publisher, channel), command, contents, on_group)
            .await
    }

    /// Sends its keyless messages to the partition that single calls from its client's host use, so that they stay in order.
    pub fn share_partition_with_host(&self) {
        self.entry
            .0
            .publisher
            .number(|| self.requester.publisher_of(None));
    }

    /// Settles leases without waiting for the result. Stale leases are ignored.
    pub fn settle(&self, settlements: &[Settlement]) {
        let submitter = self.requester.submitter();
        submitter.settle_own(settlements, |group| self.note_settlement_in(group));
    }

    /// Settles one lease. The reply is [`Reply::Settled`], with its result first.
    #[must_use]
    pub fn settle_one(&self, settlement: Settlement) -> Pending {
        self.requester
            .submit_own_settlement(settlement, |group| self.note_settlement_in(group))
    }

    /// A move may have taken leases to a shard that the connection has not used.
    fn note_settlement_in(&self, group: ShardId) {
        if group != ShardId::ROOT {
            self.entry.0.note_use(group);
        }
    }

    /// Reads a queue's settings from this node's state.
    pub fn queue_settings<T>(&self, name: &QueueName, read: impl FnOnce(&Settings) -> T) -> Option<T> {
        self.look(|state| state.settings(name).map(read))
    }

    /// The default queue type of its vhost in this node's state.
    #[must_use]
    pub fn default_queue_type(&self) -> Option<QueueType> {
        self.look(|state| state.default_queue_type(self.client().vhost.as_str()))
    }

    /// Reads the settings of a lease's queue from this node's state.
    pub fn settings_of_lease<T>(&self, token: Token, read: impl FnOnce(&Settings) -> T) -> Option<T> {
        self.look(|state| state.settings(state.name_of_queue(token.queue)?).map(read))
    }

    /// Whether no other delivery and no publish can be waiting for the ack of a message.
    #[must_use]
    pub fn may_delay_ack(&self, leased: &Leased, content: &Content) -> bool {
        let has_no_limit = |state: &StateMachine| {
            state.is_unlimited(&leased.queue)
                && state
                    .settings(&leased.queue)
                    .is_some_and(|it| !it.limits_deliveries())
        };
        content.group.is_empty()
            && content.dedup_id.is_empty()
            && !leased.redelivered
            && self.look(has_no_limit)
    }

    /// Whether something in this node's state routes by a header whose name starts with this.
    #[must_use]
    pub fn routes_by_header(&self, prefix: &str) -> bool {
        self.broker.routes_by_header(prefix)
    }

    /// A queue's message counts. While a partition does not answer, at least one message counts as ready.
    pub async fn queue_counts(&self, name: &QueueName) -> Option<QueueCounts> {
        self.broker.queue_counts(name).await
    }

    /// A queue's message counts. It fails rather than report no ready message while a partition does not answer.
    pub async fn known_queue_counts(&self, name: &QueueName) -> Result<QueueCounts, BrokerError> {
        self.broker.known_queue_counts(name).await
    }

    /// At least the bytes of a queue's largest message in this node's state. None if the queue is placed.
    #[must_use]
    pub fn largest_message_bytes(&self, name: &QueueName) -> Option<u64> {
        self.look(|state| state.largest_message_bytes(name))
    }

    /// An exchange's kind and settings in this node's state.
    #[must_use]
    pub fn exchange(&self, name: &ExchangeName) -> Option<(ExchangeKind, ExchangeSettings)> {
        self.look(|state| {
            state
                .exchange_settings(name)
                .map(|(kind, settings)| (kind, settings.clone()))
        })
    }

    /// See [`Broker::lease_details`].
    #[must_use]
    pub fn lease_details(&self, token: Token, content: &Content) -> Option<LeaseDetails> {
        self.broker.lease_details(token, content)
    }

    /// None if the message is gone. If it cannot be read, its lease is released.
    pub async fn content(&self, leased: &Leased) -> Result<Option<Content>, BrokerError> {
        let content = self.broker.read_content(leased).await;
        if !matches!(content, Ok(Some(_))) {
            self.release([leased]);
        }
        content
    }

    /// Whether publishes can be answered in another order than they were submitted in, because they go to several Raft groups.
    #[must_use]
    pub fn may_answer_out_of_order(&self) -> bool {
        self.requester.has_placements()
    }

    /// Closes the connection gracefully. On return its leases are released, and its exclusive and auto-delete
    /// queues are deleted.
    pub async fn close(&mut self) {
        let taken = std::mem::take(&mut self.session);
        let Some(session) = taken.get() else {
            return;
        };
        if matches!(
            self.requester.login().socket().and_then(|socket| socket.closed()),
            Some(BrokerError::ClientGone)
        ) {
            session.lock().connection_broke();
        } else if self.entry.0.is_interrupted() {
            session.lock().interrupt();
        }
        let queues: Vec<_> = session.lock().queues().cloned().collect();
        let ended = session.lock().end();
        if let Some(ended) = ended {
            ended.await;
            #[expect(clippy::let_underscore_must_use, reason = "the ticker deletes them later")]
            let _ = self.finish_auto_deletes(&queues).await;
        }
        // Until here, a node that is cut off must not let the client believe in its last settlements.
        self.entry.0.set_session(None);
    }

    fn look<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
        self.requester.look_at_root(look)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let is_interrupted = self.entry.0.is_interrupted();
        let end = if is_interrupted {
            Session::interrupt
        } else {
            Session::connection_broke
        };
        if let Some(session) = self.session.get() {
            end(&mut session.lock());
        }
    }
}

fn invalid(field: &'static str, problem: &dyn ToString) -> BrokerError {
    BrokerError::Invalid {
        field,
        problem: problem.to_string(),
    }
}
