//! A task that ends with its owner.

use tokio::task::JoinHandle;

/// Aborts its task when it is dropped.
pub(crate) struct Task<T = ()>(pub(crate) JoinHandle<T>);

impl Task {
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(tracing::Instrument::in_current_span(task)))
    }

    /// Spawns a task that serves only the current connection, which its panic [closes](crate::panics).
    pub(crate) fn spawn_for_connection(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self::spawn(crate::panics::inherit(task))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
