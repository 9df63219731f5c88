//! An idempotence store backed by SQLite.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension as _, Transaction, TransactionBehavior};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use super::{Applied, HandlerError, Store};
use crate::delivery::Delivery;

/// An SQLite database that holds a handler's data and the ids of the messages it has processed.
///
/// A handler is a function that takes a transaction and a delivery. It must do its work through that
/// transaction, must not commit or roll it back, and must propagate database errors.
///
/// Several workers, in one or more processes, can share a database file; their transactions are serialized. A
/// worker waits up to 5 s for the lock (see [`Connection::busy_timeout`]), and then the store fails.
///
/// A transaction blocks its thread. Other tasks keep running on a multi-threaded Tokio runtime, but wait on a
/// single-threaded one.
pub struct SqliteStore {
    connection: Connection,
    handler: String,
}

/// The table of processed ids, and the index used to delete old ones.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS quorate_processed (
        handler TEXT NOT NULL,
        message_id TEXT NOT NULL,
        -- Of the delivery whose work is committed.
        fence INTEGER NOT NULL,
        -- Seconds since the Unix epoch, by the clock of this machine.
        processed_at INTEGER NOT NULL DEFAULT (unixepoch()),
        PRIMARY KEY (handler, message_id)
    ) WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS quorate_processed_by_age ON quorate_processed (processed_at);
";

/// Added to a new table as to one of a release without stamps, whose rows get 0.
const STAMP_COLUMN: &str = "ALTER TABLE quorate_processed ADD COLUMN stamp INTEGER NOT NULL DEFAULT 0";

/// Changes no row if the message has been processed. Another stamp means another message, which takes the row over.
const RECORD: &str = "
    INSERT INTO quorate_processed (handler, message_id, fence, stamp) VALUES (?1, ?2, ?3, ?4)
    ON CONFLICT DO UPDATE SET fence = ?3, stamp = ?4, processed_at = unixepoch() WHERE ?4 != 0 AND stamp NOT IN (0, ?4)
";

impl SqliteStore {
    /// Opens or creates a database file for the handler with this name. Enables write-ahead logging, so that
    /// readers do not wait for workers.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or is not a database.
    pub fn open(path: impl AsRef<Path>, handler: impl Into<String>) -> rusqlite::Result<Self> {
        let connection = Connection::open(path)?;
        connection.pragma_update(None, "journal_mode", "wal")?;
        Self::new(connection, handler)
    }

    /// Uses an existing connection for the handler with this name. Creates the table `quorate_processed` if
    /// needed and sets `synchronous` to `FULL`, because a commit lost to a power failure after the ack could
    /// never be redone.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be written.
    pub fn new(mut connection: Connection, handler: impl Into<String>) -> rusqlite::Result<Self> {
        connection.pragma_update(None, "synchronous", "full")?;
        let setup = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        setup.execute_batch(SCHEMA)?;
        if !setup.column_exists(None, "quorate_processed", "stamp")? {
            setup.execute_batch(STAMP_COLUMN)?;
        }
        setup.commit()?;
        Ok(Self {
            connection,
            handler: handler.into(),
        })
    }

    /// Returns the connection, for creating or reading your own tables.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns the [fence](Delivery::fence) of the delivery whose work was committed. `None` if this handler
    /// has not processed the message, or the id has been deleted.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub fn fence(&self, message_id: &str) -> rusqlite::Result<Option<u64>> {
        let fence: Option<i64> = self
            .connection
            .query_row(
                "SELECT fence FROM quorate_processed WHERE handler = ?1 AND message_id = ?2",
                [self.handler.as_str(), message_id],
                |row| row.get(0),
            )
            .optional()?;
        Ok(fence.map(i64::cast_unsigned))
    }

    /// Deletes the ids older than `age`, for all handlers, and returns their number. A message that is
    /// redelivered after that is processed again; see [Retention](super#retention).
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be written.
    pub fn forget(&mut self, age: Duration) -> rusqlite::Result<usize> {
        let seconds = i64::try_from(age.as_secs()).unwrap_or(i64::MAX);
        self.connection.execute(
            "DELETE FROM quorate_processed WHERE processed_at < unixepoch() - ?1",
            [seconds],
        )
    }

    fn apply_blocking<H>(&mut self, delivery: &Delivery, handler: &mut H) -> rusqlite::Result<Applied>
    where
        H: FnMut(&Transaction<'_>, &Delivery) -> Result<(), HandlerError>,
    {
        // Take the write lock up front rather than midway through the transaction.
        let transaction = self
            .connection
            .transaction_with_behavior(TransactionBehavior::Immediate)?;
        let added = transaction.execute(
            RECORD,
            (
                self.handler.as_str(),
                delivery.message_id(),
                delivery.fence().cast_signed(),
                delivery.publish_stamp().cast_signed(),
            ),
        )?;
        if added == 0 {
            return Ok(Applied::Before);
        }
        // A transaction that is dropped is rolled back.
        if let Err(error) = handler(&transaction, delivery) {
            return Ok(Applied::Failed(error.to_string()));
        }
        transaction.commit()?;
        Ok(Applied::Now)
    }
}

impl<H> Store<H> for SqliteStore
where
    H: FnMut(&Transaction<'_>, &Delivery) -> Result<(), HandlerError> + Send,
{
    type Error = rusqlite::Error;

    async fn apply(&mut self, delivery: &Delivery, handler: &mut H) -> rusqlite::Result<Applied> {
        let mut apply = || self.apply_blocking(delivery, handler);
        match Handle::current().runtime_flavor() {
            RuntimeFlavor::CurrentThread => apply(),
            _ => block_in_place(apply),
        }
    }
}

impl fmt::Debug for SqliteStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqliteStore")
            .field("handler", &self.handler)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;

    use super::*;
    use crate::client::Client;
    use crate::delivery::Origin;

    fn delivery(message_id: &str, fence: u64) -> Delivery {
        stamped(message_id, fence, 1_000)
    }

    fn stamped(message_id: &str, fence: u64, publish_stamp: u64) -> Delivery {
        let client = Client::builder().endpoint("nobody:1").connect_lazy();
        let wire = v1::Delivery {
            message_id: message_id.to_owned(),
            fence,
            publish_stamp,
            ..Default::default()
        };
        Delivery::new(wire, Origin::Leased(client.unwrap()))
    }

    fn store(handler: &str) -> SqliteStore {
        let store = SqliteStore::new(Connection::open_in_memory().unwrap(), handler).unwrap();
        prepare(&store);
        store
    }

    fn prepare(store: &SqliteStore) {
        let table = "CREATE TABLE IF NOT EXISTS work (message_id TEXT NOT NULL)";
        store.connection().execute_batch(table).unwrap();
    }

    fn work(transaction: &Transaction<'_>, delivery: &Delivery) -> Result<(), HandlerError> {
        transaction.execute("INSERT INTO work VALUES (?1)", [delivery.message_id()])?;
        Ok(())
    }

    fn worked(store: &SqliteStore) -> i64 {
        let count = store
            .connection()
            .query_row("SELECT count(*) FROM work", [], |row| row.get(0));
        count.unwrap()
    }

    #[tokio::test]
    async fn a_message_is_worked_on_once() {
        let mut store = store("credit");
        let first = store.apply(&delivery("1-0", 7), &mut work).await;
        assert_eq!(first.unwrap(), Applied::Now);
        let hint = store.apply(&delivery("1-0", 9), &mut work).await;
        assert_eq!(hint.unwrap(), Applied::Before);
        assert_eq!((worked(&store), store.fence("1-0").unwrap()), (1, Some(7)));
    }

    #[tokio::test]
    async fn a_new_message_with_a_used_id_is_worked_on() {
        let mut store = store("credit");
        for (stamp, expected) in [
            (5, Applied::Now),
            (6, Applied::Now),
            (6, Applied::Before),
            (0, Applied::Before),
        ] {
            let applied = store.apply(&stamped("1-0", 7, stamp), &mut work).await;
            assert_eq!(applied.unwrap(), expected, "{stamp}");
        }
    }

    #[tokio::test]
    async fn a_row_of_a_release_without_stamps_counts_as_processed() {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(SCHEMA).unwrap();
        let row = "INSERT INTO quorate_processed (handler, message_id, fence) VALUES ('credit', '1-0', 7)";
        connection.execute_batch(row).unwrap();
        let mut store = SqliteStore::new(connection, "credit").unwrap();
        let applied = store.apply(&delivery("1-0", 8), &mut work).await;
        assert_eq!(applied.unwrap(), Applied::Before);
    }

    #[tokio::test]
    async fn work_that_fails_leaves_no_trace() {
        let mut store = store("credit");
        let mut fails = |transaction: &Transaction<'_>, delivery: &Delivery| -> Result<(), HandlerError> {
            work(transaction, delivery)?;
            Err("the other half failed".into())
        };
        let failed = store.apply(&delivery("1-0", 7), &mut fails).await;
        assert_eq!(
            failed.unwrap(),
            Applied::Failed("the other half failed".to_owned())
        );
        assert_eq!((worked(&store), store.fence("1-0").unwrap()), (0, None));
        let hint = store.apply(&delivery("1-0", 8), &mut work).await;
        assert_eq!(hint.unwrap(), Applied::Now);
    }

    #[tokio::test]
    async fn a_handler_that_panics_leaves_no_trace() {
        let mut store = store("credit");
        let mut panics = |transaction: &Transaction<'_>, delivery: &Delivery| -> Result<(), HandlerError> {
            work(transaction, delivery)?;
            panic!("a bug");
        };
        let applied = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            store.apply_blocking(&delivery("1-0", 7), &mut panics)
        }));
        assert!(applied.is_err());
        assert_eq!((worked(&store), store.fence("1-0").unwrap()), (0, None));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_workers_with_the_same_message_commit_one() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("work.db");
        prepare(&SqliteStore::open(&file, "credit").unwrap());
        let worker = |fence| {
            let mut store = SqliteStore::open(&file, "credit").unwrap();
            tokio::spawn(async move {
                let mut applied = Vec::new();
                for n in 0..20 {
                    let delivery = delivery(&format!("{n}-0"), fence);
                    applied.push(store.apply(&delivery, &mut work).await.unwrap());
                }
                applied
            })
        };
        let (a, b) = (worker(1), worker(2));
        for (a, b) in a.await.unwrap().into_iter().zip(b.await.unwrap()) {
            assert!(
                matches!(
                    (&a, &b),
                    (Applied::Now, Applied::Before) | (Applied::Before, Applied::Now)
                ),
                "{a:?}, {b:?}"
            );
        }
        let store = SqliteStore::open(&file, "credit").unwrap();
        assert_eq!(worked(&store), 20);
    }

    #[tokio::test]
    async fn handlers_that_share_a_database_work_on_the_same_message_each() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("work.db");
        for handler in ["billing", "shipping"] {
            let mut store = SqliteStore::open(&file, handler).unwrap();
            prepare(&store);
            let applied = store.apply(&delivery("1-0", 7), &mut work).await;
            assert_eq!(applied.unwrap(), Applied::Now);
        }
        assert_eq!(worked(&SqliteStore::open(&file, "billing").unwrap()), 2);
    }

    #[tokio::test]
    async fn what_is_written_survives_and_is_forgotten_by_its_age() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("work.db");
        let mut first = SqliteStore::open(&file, "credit").unwrap();
        prepare(&first);
        for id in ["old", "new"] {
            first.apply(&delivery(id, 1), &mut work).await.unwrap();
        }
        drop(first);
        let mut store = SqliteStore::open(&file, "credit").unwrap();
        let hour_ago =
            "UPDATE quorate_processed SET processed_at = unixepoch() - 3601 WHERE message_id = 'old'";
        store.connection().execute(hour_ago, []).unwrap();
        assert_eq!(store.forget(Duration::from_secs(3_600)).unwrap(), 1);
        assert_eq!(store.fence("new").unwrap(), Some(1));
        assert_eq!(store.fence("old").unwrap(), None);
        assert_eq!(store.forget(Duration::MAX).unwrap(), 0);
    }

    #[tokio::test]
    async fn a_store_that_cannot_commit_has_failed() {
        let mut store = store("credit");
        let mut commits = |transaction: &Transaction<'_>, _: &Delivery| -> Result<(), HandlerError> {
            // Handlers must not do this.
            transaction.execute_batch("ROLLBACK")?;
            Ok(())
        };
        let applied = store.apply(&delivery("1-0", 7), &mut commits).await;
        assert!(applied.is_err(), "{applied:?}");
        assert_eq!(store.fence("1-0").unwrap(), None);
    }
}
