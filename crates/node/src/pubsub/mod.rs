//! Pub/sub without consensus: at-most-once delivery to the subscribers that are currently connected.
//!
//! A message goes to this node's subscribers in memory, and to every other node, in publisher order. Its
//! channel is also a routing key of the topic exchange [`EXCHANGE`], in both directions: a queue bound to the
//! exchange gets a copy through the log, and a message published to the exchange reaches subscribers after
//! their node has applied it.
//!
//! | file | purpose |
//! | --- | --- |
//! | `subscriptions` | this node's subscriptions and their mailboxes |
//! | `pattern` | Redis glob patterns |
//! | `pace` | makes matching yield the thread |
//! | `backlog` | messages from the log and from other nodes that wait to be matched |
//! | `counts` | counts the subscribers of all nodes |
//! | `peers` | broadcasts messages to the other nodes |
//! | `exchange` | the bridge to and from the log |

mod backlog;
mod counts;
mod exchange;
mod pace;
mod pattern;
mod peers;
mod subscriptions;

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
pub(crate) use self::peers::Peers;
pub(crate) use self::subscriptions::Subscriptions;
pub use self::subscriptions::{Amount, Delivery, Kind, MAILBOX_BYTES_MAX, Overflowed};

use self::subscriptions::{Mailbox, Stats};
use crate::access::Action;
use crate::broker::Broker;
use crate::config::BODY_BYTES_MAX;
use crate::connection::{Availability, Client, Connection};
use crate::error::BrokerError;

/// The longest channel that can be subscribed to, or that a pattern matches.
pub const CHANNEL_BYTES_MAX: usize = 1024;
/// The longest pattern. Matching takes up to its length times a 64th of that of the channel.
pub const PATTERN_BYTES_MAX: usize = 255;
/// Maximum subscriptions per connection, and maximum distinct patterns or prefixes per vhost on one node.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;

/// A pub/sub message.
#[derive(Debug)]
pub struct Message {
    /// The channel and the body, unless a ZeroMQ publisher sent another number of frames.
    pub frames: Vec<Bytes>,
    /// It is for subscribers of [`Kind::Shard`], and for no others.
    pub is_sharded: bool,
}

/// One client of a pub/sub protocol. Dropping it ends its subscriptions.
pub struct PubSub {
    connection: Connection,
    broker: Broker,
    exchange: ExchangeName,
    mailbox: Arc<Mailbox>,
    /// By [`Kind`].
    subscribed: [BTreeSet<Bytes>; Kind::ALL.len()],
}

impl Message {
    /// Copies the frames, because a slice would keep its whole read buffer alive while it waits for a slow
    /// subscriber.
    #[must_use]
    pub fn copied(frames: &[impl AsRef<[u8]>], is_sharded: bool) -> Self {
        let frames = frames
            .iter()
            .map(|frame| Bytes::copy_from_slice(frame.as_ref()))
            .collect();
        Self { frames, is_sharded }
    }

    /// The first frame. Of a single frame, which by custom is `topic body`, what precedes the first space.
    #[must_use]
    pub fn channel(&self) -> &[u8] {
        match &self.frames[..] {
            [] => &[],
            [only] => only.split(|byte| *byte == b' ').next().unwrap_or_default(),
            [first, ..] => first,
        }
    }

    /// What follows the channel.
    #[must_use]
    pub fn body(&self) -> Bytes {
        match &self.frames[..] {
            [] => Bytes::new(),
            [only] => only.slice(only.len().min(self.channel().len() + 1)..),
            [_, body] => body.clone(),
            [_, parts @ ..] => parts.concat().into(),
        }
    }

    /// Bytes that the message counts for in a buffer.
    fn weight(&self) -> usize {
        64 + self.frames.iter().map(|frame| 32 + frame.len()).sum::<usize>()
    }
}

impl Broker {
    /// Opens a pub/sub connection for this handle's user. It needs no leader, once this node has caught up since its start.
    #[inline(never)]
    pub fn connect_pubsub(&self, vhost: VhostName) -> BoxFuture<'_, Result<PubSub, BrokerError>> {
        Box::pin(async move {
            let connection = self.connect(vhost, String::new()).await?;
            let exchange = connection.exchange_name(EXCHANGE)?;
            // Its publishes then see every binding that was made before it connected.
            if !self.catch_up_if_possible().await && self.consensus().hears_leader() {
                return Err(BrokerError::NotCurrent);
            }
            // Pub/sub works without the exchange.
            let declared = self.declare_on_use(self.missing_standard([&exchange]));
            let _ = tokio::time::timeout(exchange::DECLARE_WITHIN, declared).await;
            Ok(PubSub {
                connection,
                broker: self.ignoring_password(),
                exchange,
                mailbox: Arc::new(Mailbox::new(self.account().clone())),
                subscribed: Default::default(),
            })
        })
    }
}

impl PubSub {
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
        self.broker.peers().send(self.broker.consensus(), vhost, &message);
        Ok(self.broker.subscriptions().deliver(vhost, &message).await)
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
        let name = Bytes::copy_from_slice(name);
        let count = self.subscription_count();
        let (subscriptions, vhost) = (self.broker.subscriptions(), &self.client().vhost);
        if count >= SUBSCRIPTIONS_MAX || !subscriptions.add(vhost, kind, &name, &self.mailbox) {
            return Err(Rejection::LimitExceeded(format!(
                "a connection has at most {SUBSCRIPTIONS_MAX} subscriptions, and a vhost as many patterns on one node"
            ))
            .into());
        }
        self.subscribed[kind as usize].insert(name);
        self.stats().subscriptions.fetch_add(1, Relaxed);
        self.stats().subscribers.fetch_add(u64::from(count == 0), Relaxed);
        Ok(())
    }

    /// Removes a subscription, if it has that one. Deliveries that wait stay.
    pub fn unsubscribe(&mut self, kind: Kind, name: &[u8]) {
        if self.subscribed[kind as usize].remove(name) {
            self.stats().subscriptions.fetch_sub(1, Relaxed);
            self.stats()
                .subscribers
                .fetch_sub(u64::from(self.subscription_count() == 0), Relaxed);
            self.broker
                .subscriptions()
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
        self.broker.rights()?.check(Action::Write, &self.exchange)
    }

    /// Fails unless the user may subscribe.
    pub fn check_may_read(&self) -> Result<(), BrokerError> {
        self.broker.rights()?.check(Action::Read, &self.exchange)
    }

    fn subscription_count(&self) -> usize {
        self.subscribed.iter().map(BTreeSet::len).sum()
    }

    fn stats(&self) -> &Stats {
        &self.broker.subscriptions().stats
    }
}

impl Drop for PubSub {
    fn drop(&mut self) {
        let (stats, count) = (self.stats(), self.subscription_count());
        stats.subscriptions.fetch_sub(count as u64, Relaxed);
        stats.subscribers.fetch_sub(u64::from(count > 0), Relaxed);
        if self.mailbox.take(Amount::Nothing).is_err() {
            stats.slow_subscribers.fetch_add(1, Relaxed);
        }
        for (kind, names) in Kind::ALL.into_iter().zip(&self.subscribed) {
            for name in names {
                self.broker
                    .subscriptions()
                    .remove(&self.client().vhost, kind, name, &self.mailbox);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_frames_is_a_channel_and_a_body() {
        for (frames, channel, body) in [
            (&["news", "a b"][..], "news", "a b"),
            (&["news a b"], "news", "a b"),
            (&["news"], "news", ""),
            (&["news eu", "a", "b"], "news eu", "ab"),
            (&[], "", ""),
        ] {
            let message = Message::copied(frames, false);
            assert_eq!(
                (message.channel(), &message.body()[..]),
                (channel.as_bytes(), body.as_bytes())
            );
        }
    }
}
