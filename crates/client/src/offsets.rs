//! The stored offsets of named readers: the calls that change them, and the task that stores those of one reader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::v1;
use tokio::sync::watch;

use crate::client::Client;
use crate::error::Result;
use crate::message::{Commit, commit};
use crate::reason::Reason;
use crate::stream::StreamStart;
use crate::wire::from_wire;

/// The pause after an offset was stored. The acks of that time are stored together.
const STORE_PAUSE: Duration = Duration::from_millis(250);

/// The stored offset of a named reader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct NamedReaderInfo {
    /// Its name.
    pub name: String,
    /// The reader continues here.
    pub offset: u64,
    /// The messages from that offset on.
    pub lag: u64,
    /// A reader has the name now.
    pub is_active: bool,
    /// When the offset last changed, in cluster time (milliseconds since the Unix epoch).
    pub stored_at_ms: u64,
    /// The larger of the lag's shares of the stream's limits on age and size. From 100 on, retention may remove unread messages.
    pub retention_percent: u64,
    /// The stream begins after the offset, so the reader will miss messages.
    pub is_overtaken: bool,
    /// The user whom the name belongs to. Others need the permission to configure the stream to use, reset or delete it. None if
    /// the name has no owner yet.
    pub owner: Option<String>,
}

/// The result of [`Client::reset_reader`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct ReaderReset {
    /// The log entry that applied it.
    #[cfg_attr(feature = "json", serde(flatten))]
    pub commit: Commit,
    /// The reader continues here.
    pub offset: u64,
}

/// Stores the offsets of one named reader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct OffsetStore {
    client: Client,
    queue: String,
    reader: String,
    progress: watch::Receiver<Progress>,
    /// The last token that the broker has refused.
    stale_token: Arc<AtomicU64>,
}

/// What a named reader has acked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// 0 while the reader waits for its name.
    pub(crate) token: u64,
    /// The stored offset when the reader got that token.
    pub(crate) start: u64,
    /// The offset after the acked messages.
    pub(crate) offset: u64,
}

impl Client {
    /// Sets the stored offset of a [named reader](crate::ReadStream::reader), also of a new one. An active reader continues there.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`, `WRONG_QUEUE_TYPE`, `LIMIT_EXCEEDED`, `ACCESS_REFUSED` for another
    /// user's name, or `INVALID_ARGUMENT` for an offset beyond the end.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn reset_reader(
        &self,
        queue: impl Into<String>,
        reader: impl Into<String>,
        to: StreamStart,
    ) -> Result<ReaderReset> {
        let request = v1::ResetReaderRequest {
            request_id: None,
            queue: queue.into(),
            reader: reader.into(),
            to: Some(to.into_wire()),
        };
        let answer = self.call(request).await?;
        Ok(ReaderReset {
            commit: commit(answer.commit),
            offset: answer.offset,
        })
    }

    /// Deletes the stored offset of a named reader.
    ///
    /// # Errors
    ///
    /// As for [`reset_reader`](Self::reset_reader), and `READER_NOT_FOUND` or `READER_ACTIVE`.
    pub async fn delete_reader(&self, queue: impl Into<String>, reader: impl Into<String>) -> Result<Commit> {
        let request = v1::DeleteReaderRequest {
            request_id: None,
            queue: queue.into(),
            reader: reader.into(),
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Raises the stored offset of a named reader, with the token that the reader has got. A [`StreamReader`](crate::StreamReader)
    /// does this by itself.
    ///
    /// # Errors
    ///
    /// As for [`reset_reader`](Self::reset_reader), and `STALE_READER`.
    pub async fn store_offset(
        &self,
        queue: impl Into<String>,
        reader: impl Into<String>,
        token: u64,
        offset: u64,
    ) -> Result<Commit> {
        let request = v1::StoreOffsetRequest {
            queue: queue.into(),
            reader: reader.into(),
            reader_token: token,
            offset,
        };
        Ok(commit(self.call(request).await?.commit))
    }
}

impl OffsetStore {
    /// Starts a task that stores each change of the progress, and ends after the sender is dropped.
    pub(crate) fn start(client: Client, queue: String, reader: String) -> (watch::Sender<Progress>, Self) {
        let (sender, progress) = watch::channel(Progress::default());
        let store = Self {
            client,
            queue,
            reader,
            progress,
            stale_token: Arc::default(),
        };
        tokio::spawn(store.clone().run());
        (sender, store)
    }

    /// Stores the progress, if the reader has acked anything under its token.
    pub(crate) async fn store(&self) -> Result<()> {
        let Progress { token, start, offset } = *self.progress.borrow();
        if offset == start {
            return Ok(());
        }
        let stored = self
            .client
            .store_offset(&self.queue, &self.reader, token, offset)
            .await;
        if stored
            .as_ref()
            .is_err_and(|error| error.reason() == Some(Reason::StaleReader))
        {
            self.stale_token.store(token, Ordering::Relaxed);
        }
        stored.map(drop)
    }

    /// Whether the reader is known to have lost the name that it had under this token.
    pub(crate) fn is_stale(&self, token: u64) -> bool {
        self.stale_token.load(Ordering::Relaxed) == token
    }

    async fn run(mut self) {
        while self.progress.changed().await.is_ok() {
            let has_failed =
                (self.store().await).is_err_and(|error| error.reason() != Some(Reason::StaleReader));
            if has_failed && self.progress.has_changed().is_ok() {
                self.progress.mark_changed();
            }
            tokio::time::sleep(STORE_PAUSE).await;
        }
    }
}

from_wire! {
    NamedReaderInfo => NamedReaderInfo { name, offset, lag, is_active, stored_at_ms, retention_percent, is_overtaken, owner }
}
