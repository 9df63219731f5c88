//! Runs blocking disk work outside the runtime's worker threads.
//!
//! Everything in this crate that may block goes through here. A store on a simulated disk never blocks
//! ([`Log::blocks`]), and a simulation has only one thread, so there the work runs inline.

use quorate_storage::Log;

use crate::health::Waits;

/// The work panicked, or the runtime stops.
#[derive(Debug, thiserror::Error)]
#[error("work on the disk ended early: {0}")]
pub(crate) struct Ended(tokio::task::JoinError);

impl From<Ended> for std::io::Error {
    fn from(ended: Ended) -> Self {
        Self::other(ended)
    }
}

/// Does work that blocks on the disk of a log's store.
pub(crate) async fn run<T: Send + 'static>(
    log: &Log,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Ended> {
    if !log.blocks() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(Ended)
}

/// [`run`] for a read. It counts among `reads` until its thread returns, also if its caller has given up.
pub(crate) async fn read<T: Send + 'static>(
    log: &Log,
    reads: &Waits,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Ended> {
    let wait = reads.begin();
    run(log, move || {
        let read = work();
        wait.done();
        read
    })
    .await
}

/// Drops a value that takes long to free, without waiting for that.
pub(crate) fn free(log: &Log, garbage: impl Send + 'static) {
    if log.blocks() {
        tokio::task::spawn_blocking(move || drop(garbage));
    }
}
