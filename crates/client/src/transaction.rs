//! Transactions: settlements and publishes applied atomically.

use std::time::Duration;

use quorate_proto::v1;

use crate::client::Client;
use crate::delivery::Delivery;
use crate::error::{Error, Result};
use crate::message::{
    Commit, Message, PUBLISH_BYTES_MAX, PUBLISH_MESSAGES_MAX, Published, body_bytes, commit,
};
use crate::request_id::RequestId;
use crate::settle::{SETTLE_MAX, Settled, Verdict, is_extend, wire};
use crate::target::Target;

/// Settles leases and publishes messages atomically.
///
/// If a lease is stale, a queue is full or missing, or a message has no route, the whole
/// transaction is refused with [`Reason::TransactionRefused`](crate::Reason::TransactionRefused), and
/// [`Refusal::refused_part`](crate::Refusal::refused_part) identifies the cause. The leases are then
/// unchanged, and the deliveries can still be settled.
///
/// ```no_run
/// use quorate_client::Target;
///
/// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
/// for mut delivery in client.lease("resize").send().await? {
///     let resized = delivery.body().slice(..);
///     let committed = delivery
///         .ack_and()
///         .publish("upload", resized)
///         .publish(Target::exchange("progress"), "resized")
///         .commit()
///         .await;
///     if let Err(error) = committed {
///         delivery.nack(error.to_string()).await?;
///     }
/// }
/// # Ok(()) }
/// ```
///
/// After an unknown outcome, the transaction was applied either entirely or not at all. If it was not, its
/// leases expire and the messages are redelivered.
#[derive(Debug)]
#[must_use = "nothing happens until `commit` is called"]
pub struct Transaction<'a> {
    client: Client,
    settlements: Vec<v1::Settlement>,
    /// Each delivery with the index of its settlement.
    deliveries: Vec<(usize, &'a mut Delivery)>,
    publishes: Vec<(Target, Vec<Message>)>,
}

/// A reference to a lease in a [`Transaction`]: the delivery or its token.
#[derive(Debug)]
pub enum LeaseRef<'a> {
    /// A delivery, which is marked as settled when the transaction commits.
    Delivery(&'a mut Delivery),
    /// A [token](Delivery::token).
    Token(String),
}

/// The result of a committed transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transacted {
    /// The log entry that applied the transaction.
    pub commit: Commit,
    /// One result per settlement, in the order they were added.
    pub settled: Vec<Settled>,
    /// One result per publish, in the order they were added.
    pub published: Vec<Published>,
    /// The id of the request.
    pub request_id: Option<RequestId>,
}

impl Client {
    /// Starts an empty transaction. It can hold up to 4,096 settlements, and up to 4,096 messages of 16 MiB
    /// in total.
    pub fn transaction<'a>(&self) -> Transaction<'a> {
        Transaction {
            client: self.clone(),
            settlements: Vec::new(),
            deliveries: Vec::new(),
            publishes: Vec::new(),
        }
    }
}

impl Delivery {
    /// Starts a transaction that acks this delivery.
    pub fn ack_and(&mut self) -> Transaction<'_> {
        self.client().transaction().ack(self)
    }
}

impl<'a> Transaction<'a> {
    /// Adds an ack, which removes the message from its queue.
    pub fn ack(self, lease: impl Into<LeaseRef<'a>>) -> Self {
        self.settle(lease, Verdict::Ack)
    }

    /// Adds a nack. The message is redelivered after `delay`, or according to its queue's backoff policy if
    /// it is `None`. The broker shortens the reason to 1,024 bytes.
    pub fn nack(
        self,
        lease: impl Into<LeaseRef<'a>>,
        delay: Option<Duration>,
        reason: impl Into<String>,
    ) -> Self {
        let reason = reason.into();
        self.settle(lease, Verdict::Nack { delay, reason })
    }

    /// Adds a release, which returns the message to its queue without counting an attempt.
    pub fn release(self, lease: impl Into<LeaseRef<'a>>) -> Self {
        self.settle(lease, Verdict::Release)
    }

    /// Adds a settlement that moves the message to its queue's dead-letter target or dead set.
    pub fn dead_letter(self, lease: impl Into<LeaseRef<'a>>, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        self.settle(lease, Verdict::DeadLetter { reason })
    }

    /// Adds an extension. The lease ends `lease_time` from now, or after its queue's default duration if it
    /// is `None`.
    pub fn extend(self, lease: impl Into<LeaseRef<'a>>, lease_time: Option<Duration>) -> Self {
        self.settle(lease, Verdict::Extend { lease: lease_time })
    }

    /// Adds a settlement. A lease may appear only once in a transaction.
    pub fn settle(mut self, lease: impl Into<LeaseRef<'a>>, verdict: Verdict) -> Self {
        let token = match lease.into() {
            LeaseRef::Token(token) => token,
            LeaseRef::Delivery(delivery) => {
                let token = delivery.token().to_owned();
                self.deliveries.push((self.settlements.len(), delivery));
                token
            }
        };
        self.settlements.push(wire(token, verdict));
        self
    }

    /// Publishes a message to a queue or an exchange.
    pub fn publish(self, target: impl Into<Target>, message: impl Into<Message>) -> Self {
        self.publish_all(target, [message.into()])
    }

    /// Publishes several messages to a queue or an exchange.
    pub fn publish_all<I>(mut self, target: impl Into<Target>, messages: I) -> Self
    where
        I: IntoIterator<Item = Message>,
    {
        let messages = messages.into_iter().collect();
        self.publishes.push((target.into(), messages));
        self
    }

    /// Commits the transaction atomically.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `TRANSACTION_REFUSED`. [`Invalid`](crate::Error::Invalid) if
    /// the transaction is empty or exceeds a limit. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn commit(self) -> Result<Transacted> {
        self.check()?;
        let mut publishes = Vec::with_capacity(self.publishes.len());
        for (target, messages) in self.publishes {
            publishes.push(target.request(Message::into_wire(messages)?));
        }
        let extends: Vec<bool> = self.settlements.iter().map(is_extend).collect();
        let request = v1::TransactRequest {
            request_id: None,
            settlements: self.settlements,
            publishes,
        };
        let (answer, request_id) = self.client.call_named(request).await?;
        let transacted = Transacted::new(answer, request_id);
        for (place, delivery) in self.deliveries {
            if extends[place] {
                delivery.extended(transacted.settled.get(place));
            } else {
                delivery.settled();
            }
        }
        Ok(transacted)
    }

    fn check(&self) -> Result<()> {
        let settlements = self.settlements.len();
        let messages: usize = self.publishes.iter().map(|(_, messages)| messages.len()).sum();
        let bytes: usize = self
            .publishes
            .iter()
            .map(|(_, messages)| body_bytes(messages))
            .sum();
        let fault = if settlements == 0 && messages == 0 {
            "the transaction is empty; add a settlement or a publish".to_owned()
        } else if settlements > SETTLE_MAX {
            format!("a transaction can settle at most {SETTLE_MAX} leases, not {settlements}")
        } else if messages > PUBLISH_MESSAGES_MAX {
            format!("a transaction can publish at most {PUBLISH_MESSAGES_MAX} messages, not {messages}")
        } else if bytes > PUBLISH_BYTES_MAX {
            format!("a transaction can publish at most {PUBLISH_BYTES_MAX} bytes of bodies, not {bytes}")
        } else {
            return Ok(());
        };
        Err(Error::Invalid(fault))
    }
}

impl<'a> From<&'a mut Delivery> for LeaseRef<'a> {
    fn from(delivery: &'a mut Delivery) -> Self {
        LeaseRef::Delivery(delivery)
    }
}

impl From<String> for LeaseRef<'_> {
    fn from(token: String) -> Self {
        LeaseRef::Token(token)
    }
}

impl From<&str> for LeaseRef<'_> {
    fn from(token: &str) -> Self {
        LeaseRef::Token(token.to_owned())
    }
}

impl From<&String> for LeaseRef<'_> {
    fn from(token: &String) -> Self {
        LeaseRef::Token(token.clone())
    }
}

impl Transacted {
    fn new(wire: v1::TransactResponse, request_id: Option<RequestId>) -> Self {
        let commit = commit(wire.commit);
        let published = wire.published.into_iter().map(|published| Published {
            commit,
            request_id,
            ..published.into()
        });
        let settled = wire.settled.iter();
        Self {
            commit,
            settled: settled
                .map(|settled| Settled::new(settled, commit, request_id))
                .collect(),
            published: published.collect(),
            request_id,
        }
    }
}
