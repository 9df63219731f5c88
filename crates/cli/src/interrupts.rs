//! Listens for Ctrl-C and SIGTERM, so that a command can shut down cleanly.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use tokio::sync::Notify;

use crate::exit::Failure;

/// How long the reader of standard output has to take the current message after an interrupt.
pub(crate) const READER_GRACE: Duration = Duration::from_secs(1);

/// Ctrl-C and SIGTERM.
pub(crate) struct Interrupts {
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
    first: Arc<Notify>,
}

impl Interrupts {
    /// Waits for the next batch of a redrive or a replay. The first interrupt lets the batch finish; the second stops waiting.
    pub(crate) async fn next_batch<T>(
        &mut self,
        batches: &mut (impl Stream<Item = T> + Unpin),
        interrupted: &mut bool,
    ) -> Option<T> {
        loop {
            tokio::select! {
                biased;
                () = self.next() => {
                    if *interrupted {
                        note!("quorate: one more batch than reported may have been applied");
                        return None;
                    }
                    note!("quorate: waiting for the batch to end; interrupt again to exit immediately");
                    *interrupted = true;
                    self.first.notify_one();
                }
                batch = batches.next() => return batch,
            }
        }
    }

    /// Resolves when [`next_batch`](Self::next_batch) has seen an interrupt. It ends the pause before a batch, which a low rate makes long.
    ///
    /// A second listener would not do: it may get the signal sooner, and the end of the batches would then look like a failure.
    pub(crate) fn first(&self) -> impl Future<Output = ()> + Send + use<> {
        Arc::clone(&self.first).notified_owned()
    }

    #[cfg(unix)]
    pub(crate) fn listen() -> Result<Self, Failure> {
        use tokio::signal::unix::{SignalKind, signal};
        let listen = |kind| signal(kind).map_err(Failure::io("listen for signals"));
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            first: Arc::default(),
        })
    }

    #[cfg(not(unix))]
    pub(crate) fn listen() -> Result<Self, Failure> {
        Ok(Self {
            first: Arc::default(),
        })
    }

    #[cfg(unix)]
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    #[cfg(not(unix))]
    pub(crate) async fn next(&mut self) {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
