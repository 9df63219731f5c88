//! The thread of a replica.
//!
//! Apply holds its thread and the state's lock, and one entry can take long, as a large purge does. So everything that
//! reads a replica's state runs on that replica's own thread, and the node's runtime only awaits it.

use std::io;

use quorate_core::ids::ShardId;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::member::Member;
use crate::common::error::BrokerError;
use crate::common::task::Task;

/// Dropping it ends the thread and its tasks.
pub(crate) struct Thread {
    pub(crate) runtime: Handle,
    _running: Option<oneshot::Sender<()>>,
}

impl Thread {
    pub(crate) fn start(shard: ShardId) -> io::Result<Self> {
        let ((running, stopped), (started, runtime)) = (oneshot::channel(), std::sync::mpsc::channel());
        let name = format!("shard-{shard}");
        std::thread::Builder::new().name(name.clone()).spawn(move || {
            match Builder::new_current_thread()
                .thread_name(name)
                .enable_all()
                .build()
            {
                Ok(runtime) => {
                    // Discarded: the caller waits for this message.
                    drop(started.send(Ok(runtime.handle().clone())));
                    drop(runtime.block_on(stopped));
                }
                // Discarded: the caller waits for this message.
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self {
            runtime: runtime.recv().map_err(io::Error::other)??,
            _running: Some(running),
        })
    }

    /// A simulated node has one thread.
    pub(crate) fn current() -> Self {
        Self {
            runtime: Handle::current(),
            _running: None,
        }
    }
}

impl Member {
    /// Runs a future on the thread of this member. Dropping the result cancels it.
    pub(crate) async fn on_own_thread<
        T: Send + 'static,
        F: Future<Output = Result<T, BrokerError>> + Send + 'static,
    >(
        &self,
        work: impl FnOnce(Self) -> F,
    ) -> Result<T, BrokerError> {
        let mut task = Task(self.consensus().runtime().spawn(work(self.clone())));
        let stopped = |_| BrokerError::Unknown("the replica has stopped".to_owned());
        (&mut task.0).await.map_err(stopped)?
    }
}
