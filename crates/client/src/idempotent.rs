//! Idempotent consumers: exactly-once effects in an external database.
//!
//! The broker delivers *at least once*. If a worker crashes between its work and its ack, or its lease
//! expires meanwhile, the message is redelivered. A [`Transaction`](crate::Transaction) gives exactly-once
//! effects within the broker. This module gives them in your own database, by committing the work and the
//! message id in *one* database transaction. A message has been processed if and only if its id and its
//! [stamp](crate::Delivery::publish_stamp) are in the database. The stamp tells messages apart if ids repeat,
//! as in a new cluster or on a disk that was put back from a copy.
//!
//! # How it works
//!
//! 1. **Stable id.** A message keeps its id across deliveries, leases, failovers and redrives. Request ids
//!    prevent duplicate publishes within one run of a publisher. A publisher that may publish a message again
//!    after a crash should set a [dedup id](crate::Message::dedup_id).
//! 2. **At-least-once delivery.** A confirmed message stays in its queue until it is acked.
//! 3. **Idempotence.** The worker first looks up the id in its store. If the id is there, it acks the message
//!    without doing the work.
//! 4. **Atomic commit.** The worker commits the id and the work in one transaction, and then acks. The
//!    reverse order would lose the message in a crash between the ack and the commit.
//! 5. **No recovery step.** Work in progress when a worker, node or store crashes is either rolled back and
//!    redone on redelivery, or committed and skipped on redelivery.
//!
//! Two workers can briefly hold the same message, if one has not noticed that its lease expired. Both write
//! the same id, and the store lets only one commit. The store also records the
//! [fence](crate::Delivery::fence) of the committed delivery, which identifies its lease.
//!
//! Only effects *in* the store are covered. An email or a request to another service is not rolled back.
//! Record it in the store and send it from there (the outbox pattern), with the message id as the idempotency
//! key if the receiver supports one.
//!
//! # Several handlers
//!
//! A message has the same id in every queue that an exchange routes it to, so a store also keys ids by
//! *handler name*. Billing and shipping can then share a database and each process the same message.
//!
//! # Retention
//!
//! An id can be deleted once its message cannot be redelivered. That is true after an ack, but an ack can be
//! lost. The message is then redelivered when its lease expires, or stays in a dead set from which it can be
//! redriven later. Keep ids for longer than that: days rather than hours.
//!
//! # With SQLite
//!
//! `SqliteStore` (feature `sqlite`) implements [`Store`]. The `idempotent_consumer` example is a worker that
//! can be killed at any moment:
//!
//! ```no_run
//! # #[cfg(feature = "sqlite")]
//! # mod example {
//! use quorate_client::idempotent::{self, HandlerError, SqliteStore};
//! use quorate_client::{Client, Delivery};
//!
//! fn credit(work: &rusqlite::Transaction<'_>, delivery: &Delivery) -> Result<(), HandlerError> {
//!     let account = std::str::from_utf8(delivery.body())?;
//!     work.execute("UPDATE accounts SET balance = balance + 1 WHERE name = ?1", [account])?;
//!     Ok(())
//! }
//!
//! async fn worker(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//!     let mut store = SqliteStore::open("accounts.db", "credit")?;
//!     let mut consumer = client.consume("credits").open().await?;
//!     idempotent::run(&mut consumer, &mut store, &mut credit).await?;
//!     Ok(())
//! }
//! # }
//! ```

#[cfg(feature = "sqlite")]
mod sqlite;

use crate::consumer::Consumer;
use crate::delivery::Delivery;
use crate::error::Error;

#[cfg(feature = "sqlite")]
pub use self::sqlite::SqliteStore;

/// A handler's error. Its text becomes the nack reason, which the next consumer sees.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// A store that can commit a message id and the handler's work in one transaction.
///
/// `H` is the handler type, usually a function that takes the store's transaction, such as
/// `FnMut(&rusqlite::Transaction<'_>, &Delivery) -> Result<(), HandlerError>`.
pub trait Store<H>: Send {
    /// The store's error type.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Processes a delivery unless its message was already processed. An implementation must do the following
    /// in one durable transaction:
    ///
    /// 1. Insert the [message id](Delivery::message_id) and the [stamp](Delivery::publish_stamp) under the
    ///    handler's name. If they already exist, roll back and return [`Applied::Before`]. A stamp of 0 matches
    ///    every stamp. If another transaction is inserting them, wait for that one to end.
    /// 2. Run the handler. If it fails, roll back and return [`Applied::Failed`].
    /// 3. Commit and return [`Applied::Now`].
    ///
    /// # Errors
    ///
    /// Fails if the store fails. The transaction was then rolled back, or its outcome is unknown and the id
    /// check at the next delivery resolves it.
    fn apply(
        &mut self,
        delivery: &Delivery,
        handler: &mut H,
    ) -> impl Future<Output = Result<Applied, Self::Error>> + Send;
}

/// The outcome of [`Store::apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The handler ran, and its work was committed.
    Now,
    /// The message had already been processed; nothing was changed.
    Before,
    /// The handler failed with this error; nothing was changed.
    Failed(String),
}

/// The error that ended [`run`].
#[derive(Debug, thiserror::Error)]
pub enum RunError<S> {
    /// The consumer ended with an error.
    #[error("the consumer ended: {0}")]
    Consumer(Error),
    /// The store failed. The delivery was released.
    #[error("the store failed: {0}")]
    Store(S),
}

/// Maximum length of a nack reason in bytes.
const REASON_BYTES_MAX: usize = 1_024;

/// Processes a delivery at most once and settles it: acks after [`Applied::Now`] or [`Applied::Before`], and
/// nacks after [`Applied::Failed`].
///
/// A failed settlement is not an error: the message is redelivered and acked then. If this future is dropped,
/// the message stays leased until its lease expires.
///
/// # Errors
///
/// Fails if the store fails. The delivery is released without counting an attempt, because the message is not
/// at fault.
pub async fn process<S, H>(store: &mut S, handler: &mut H, delivery: Delivery) -> Result<Applied, S::Error>
where
    S: Store<H>,
{
    let applied = store.apply(&delivery, handler).await;
    let message_id = delivery.message_id().to_owned();
    let settling = match &applied {
        Ok(Applied::Now | Applied::Before) => delivery.ack(),
        Ok(Applied::Failed(reason)) => delivery.nack(shortened(reason)),
        Err(_) => delivery.release(),
    };
    if let Err(error) = settling.await {
        tracing::debug!(message_id, %error, "settlement failed; the message will be redelivered");
    }
    applied
}

/// Calls [`process`] on each delivery in turn until the consumer ends. If this future is dropped, the current
/// message stays leased until its lease expires.
///
/// # Errors
///
/// Fails if the consumer ends with an error or the store fails.
pub async fn run<S, H>(
    consumer: &mut Consumer,
    store: &mut S,
    handler: &mut H,
) -> Result<(), RunError<S::Error>>
where
    S: Store<H>,
{
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery.map_err(RunError::Consumer)?;
        process(store, handler, delivery).await.map_err(RunError::Store)?;
    }
    Ok(())
}

/// Truncates a nack reason to the size limit, at a character boundary.
fn shortened(reason: &str) -> &str {
    let mut end = reason.len().min(REASON_BYTES_MAX);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    &reason[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_reason_is_cut_between_characters() {
        assert_eq!(shortened("why"), "why");
        let long = format!("x{}", "é".repeat(600));
        let cut = shortened(&long);
        assert_eq!(cut.len(), 1_023);
        assert!(long.starts_with(cut));
    }
}
