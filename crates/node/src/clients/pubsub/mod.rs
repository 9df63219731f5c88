//! Pub/sub without consensus: at-most-once delivery to the subscribers that are currently connected.
//!
//! A message goes to this node's subscribers in memory, and to every other node, in publisher order. Its
//! channel is also a routing key of the topic exchange [`EXCHANGE`], in both directions: a queue bound to the
//! exchange gets a copy through the log, and a message published to the exchange reaches subscribers after
//! their node has applied it.
//!
//! | file | purpose |
//! | --- | --- |
//! | `counts` | counts the subscribers of all nodes |
//! | `exchange` | copies messages to the log |

mod counts;
mod exchange;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_core::ids::{ExchangeName, VhostName};
use quorate_core::outcome::Rejection;
use tokio::sync::watch;

pub use self::counts::Names;
pub use self::exchange::EXCHANGE;
use crate::access::Action;
use crate::broker::Broker;
use crate::clients::connection::Connection;
use crate::common::config::BODY_BYTES_MAX;
use crate::common::error::BrokerError;
use crate::common::wait;
use crate::net::growth;
pub use crate::services::channels::{
    Amount, CHANNEL_BYTES_MAX, Delivery, Kind, MAILBOX_BYTES_MAX, Message, Overflowed, SUBSCRIPTIONS_MAX,
};
use crate::services::channels::{Mailbox, Stats};
use crate::services::registry::{Availability, Client};

/// The longest pattern. Matching takes up to its length times a 64th of that of the channel.
pub const PATTERN_BYTES_MAX: usize = 255;

/// One client of a pub/sub protocol. Dropping it ends its subscriptions.
pub struct PubSub {
    connection: Connection,
    broker: Broker,
    exchange: ExchangeName,
    mailbox: Arc<Mailbox>,
    /// By [`Kind`].
    subscribed: [BTreeSet<Bytes>; Kind::ALL.len()],
}

impl PubSub {
    /// Opens a pub/sub connection for the user of a handle. It needs no leader, once this node has caught up since its start.
    #[inline(never)]
    pub fn open(broker: &Broker, vhost: VhostName) -> BoxFuture<'_, Result<Self, BrokerError>> {
        Box::pin(async move {
            let connection = Connection::open(broker, vhost, String::new()).await?;
            let exchange = connection.exchange_name(EXCHANGE)?;
            // Its publishes then see every binding that was made before it connected.
            if !broker.root().catch_up_if_possible().await && broker.root().consensus.hears_leader() {
                return Err(BrokerError::NotCurrent);
            }
            // Pub/sub works without the exchange.
            let declared = broker.declare_on_use(broker.missing_standard([&exchange]));
            wait::at_most(exchange::DECLARE_WITHIN, declared).await;
            Ok(Self {
                connection,
                broker: broker.ignoring_password(),
                exchange,
                mailbox: Arc::new(Mailbox::new(broker.account().clone())),
                subscribed: Default::default(),
            })
        })
    }

    /// The connected client.
    #[must_use]
    pub fn client(&self) -> &Client {
        self.connection.client()
    }

    /// Publishes, and returns how many subscriptions on this node got it. It yields while it matches patterns, and waits if a
    /// queue is bound for the channel and the cluster takes no publishes now.
    pub async fn publish(&self, message: Message) -> Result<usize, BrokerError> {
        self.check_may_write()?;
        let body = message.body();
        if body.len() > BODY_BYTES_MAX {
            return Err(BrokerError::MessageTooLarge {
                bytes: body.len(),
                limit: BODY_BYTES_MAX,
            });
        }
        if let Some(key) = self.bound_key(message.channel()).await {
            Box::pin(self.copy_to_queues(key, body)).await?;
        }
        let (message, vhost) = (Arc::new(message), &self.client().vhost);
        self.broker
            .services()
            .peers
            .send(&self.broker.root().consensus, vhost, &message);
        Ok(self
            .broker
            .services()
            .subscriptions
            .deliver(vhost, &message)
            .await)
    }

    /// Adds a subscription, unless it has that one.
    pub fn subscribe(&mut self, kind: Kind, name: &[u8]) -> Result<(), BrokerError> {
        self.check_may_read()?;
        let max = if kind == Kind::Pattern {
            PATTERN_BYTES_MAX
        } else {
            CHANNEL_BYTES_MAX
        };
        if name.len() > max {
            return Err(BrokerError::Invalid {
                field: "subscription",
                problem: format!("at most {max} bytes, not {}", name.len()),
            });
        }
        if self.subscribed(kind).contains(name) {
            return Ok(());
        }
        self.broker.groups().growth().check(growth::Kind::Subscriptions)?;
        let name = Bytes::copy_from_slice(name);
        let count = self.subscription_count();
        let (subscriptions, vhost) = (&self.broker.services().subscriptions, &self.client().vhost);
        if count >= SUBSCRIPTIONS_MAX || !subscriptions.add(vhost, kind, &name, &self.mailbox) {
            return Err(Rejection::LimitExceeded(format!(
                "a connection has at most {SUBSCRIPTIONS_MAX} subscriptions, and a vhost as many patterns on one node"
            ))
            .into());
        }
        self.subscribed[kind as usize].insert(name);
        self.stats().subscriptions.fetch_add(1, Relaxed);
        self.count_subscriptions();
        self.stats().subscribers.fetch_add(u64::from(count == 0), Relaxed);
        Ok(())
    }

    /// Removes a subscription, if it has that one. Deliveries that wait stay.
    pub fn unsubscribe(&mut self, kind: Kind, name: &[u8]) {
        if self.subscribed[kind as usize].remove(name) {
            self.stats().subscriptions.fetch_sub(1, Relaxed);
            self.count_subscriptions();
            self.stats()
                .subscribers
                .fetch_sub(u64::from(self.subscription_count() == 0), Relaxed);
            self.broker
                .services()
                .subscriptions
                .remove(&self.client().vhost, kind, name, &self.mailbox);
        }
    }

    /// Its subscriptions of one kind.
    #[must_use]
    pub fn subscribed(&self, kind: Kind) -> &BTreeSet<Bytes> {
        &self.subscribed[kind as usize]
    }

    /// Takes the oldest pending deliveries.
    pub fn take(&self, amount: Amount) -> Result<Vec<Delivery>, Overflowed> {
        let deliveries = self.mailbox.take(amount)?;
        if !deliveries.is_empty() {
            self.stats().delivered.fetch_add(deliveries.len() as u64, Relaxed);
        }
        Ok(deliveries)
    }

    /// Waits until [`take`](Self::take) fails or, with `for_deliveries`, has any. Cancel-safe.
    pub async fn wait(&self, for_deliveries: bool) {
        self.mailbox.wait(for_deliveries).await;
    }

    /// Changes when [`closed`](Self::closed) may have a reason.
    #[must_use]
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.connection.availability()
    }

    /// Why the connection must close, if it must. A gateway checks this before it sends deliveries.
    #[must_use]
    pub fn closed(&self) -> Option<String> {
        if let Availability::Closed(_, why) = &*self.availability().borrow() {
            return Some(why.clone());
        }
        let is_subscribed = self.subscribed.iter().any(|names| !names.is_empty());
        is_subscribed
            .then(|| self.check_may_read().err())
            .flatten()
            .map(|refused| refused.to_string())
    }

    /// Fails unless the user may publish.
    pub fn check_may_write(&self) -> Result<(), BrokerError> {
        self.broker.rights()?.channels(Action::Write, &self.exchange)
    }

    /// Fails unless the user may subscribe.
    pub fn check_may_read(&self) -> Result<(), BrokerError> {
        self.broker.rights()?.channels(Action::Read, &self.exchange)
    }

    fn subscription_count(&self) -> usize {
        self.subscribed.iter().map(BTreeSet::len).sum()
    }

    fn count_subscriptions(&self) {
        let count = self.stats().subscriptions.load(Relaxed) as usize;
        (self.broker.groups().growth()).set_count(growth::Kind::Subscriptions, count);
    }

    fn stats(&self) -> &Stats {
        &self.broker.services().subscriptions.stats
    }
}

impl Drop for PubSub {
    fn drop(&mut self) {
        let (stats, count) = (self.stats(), self.subscription_count());
        stats.subscriptions.fetch_sub(count as u64, Relaxed);
        stats.subscribers.fetch_sub(u64::from(count > 0), Relaxed);
        self.count_subscriptions();
        if self.mailbox.take(Amount::Nothing).is_err() {
            stats.slow_subscribers.fetch_add(1, Relaxed);
        }
        for (kind, names) in Kind::ALL.into_iter().zip(&self.subscribed) {
            for name in names {
                self.broker
                    .services()
                    .subscriptions
                    .remove(&self.client().vhost, kind, name, &self.mailbox);
            }
        }
    }
}
