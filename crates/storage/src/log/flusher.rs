//! The thread that flushes the [bodies](super::bodies) while the writer flushes the log's database.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};

use super::bodies::Bodies;
use crate::error::StorageError;

/// Dropping it ends the thread, which is idle then. The channels never fill, because the writer waits for each result.
pub(super) struct Flusher {
    requests: SyncSender<()>,
    results: Receiver<Result<(), StorageError>>,
}

impl Flusher {
    pub(super) fn start(bodies: Arc<Bodies>) -> Result<Self, StorageError> {
        let (requests, requested) = mpsc::sync_channel(1);
        let (finished, results) = mpsc::sync_channel(1);
        std::thread::Builder::new()
            .name("storage-bodies".into())
            .spawn(move || {
                requested
                    .iter()
                    .all(|()| finished.send(bodies.files().flush()).is_ok())
            })
            .map_err(StorageError::io("start the thread that flushes bodies"))?;
        Ok(Self { requests, results })
    }

    /// Flushes the bodies while `other` runs, and waits for both.
    pub(super) fn during(
        &self,
        other: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let panicked = || StorageError::Engine {
            path: "bodies".into(),
            what: "panic while trying to flush".to_owned(),
        };
        self.requests.send(()).map_err(|_| panicked())?;
        let result = other();
        self.results.recv().map_err(|_| panicked())?.and(result)
    }
}
