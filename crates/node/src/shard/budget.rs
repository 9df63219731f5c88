//! A byte budget for the requests that wait in the batcher or the pipeline.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::common::error::BrokerError;

/// Clones share the same budget.
#[derive(Clone)]
pub(crate) struct ByteBudget {
    free: Arc<Semaphore>,
    bytes: usize,
}

/// Reserved bytes of a budget, released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    _permit: OwnedSemaphorePermit,
}

impl ByteBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        let free = Arc::new(Semaphore::new(bytes));
        Self { free, bytes }
    }

    /// Takes bytes, or the whole budget if that is less, without waiting.
    pub(crate) fn try_take(&self, bytes: usize) -> Result<Reservation, BrokerError> {
        let permit = self.free.clone().try_acquire_many_owned(self.permits(bytes));
        permit
            .map(|_permit| Reservation { _permit })
            .map_err(|_| BrokerError::Overloaded)
    }

    /// Takes bytes, waiting in FIFO order until the deadline.
    pub(crate) async fn take(&self, bytes: usize, deadline: Instant) -> Result<Reservation, BrokerError> {
        if let Ok(taken) = self.try_take(bytes) {
            return Ok(taken);
        }
        let permit = self.free.clone().acquire_many_owned(self.permits(bytes));
        let _permit = tokio::time::timeout_at(deadline, permit)
            .await
            .map_err(|_| BrokerError::Overloaded)?
            .map_err(|_| BrokerError::ShuttingDown)?;
        Ok(Reservation { _permit })
    }

    /// Takes bytes, waiting without a deadline.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Reservation {
        let permit = self.free.clone().acquire_many_owned(self.permits(bytes)).await;
        Reservation {
            _permit: permit.expect("the semaphore is never closed"),
        }
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.bytes)).unwrap_or(u32::MAX)
    }
}
