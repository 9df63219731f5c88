//! Makes a move of queues a pause for their clients: a request that it refuses waits for its end, and is routed again. So is a request
//! that the [fence](super::fence) refuses, once this node has caught up with the root.
//!
//! The commands that a connection does not wait for are [held by its pipeline](super::pipeline) instead, and its
//! [`Order`](super::Order) keeps later ones behind them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::ids::{QueueName, ShardId};
use quorate_core::placement::Move;

use super::RaftGroups;
use crate::common::error::BrokerError;

/// The pause before a request is sent again while this node may not know of the move that has refused it.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl RaftGroups {
    /// Repeats a call for as long as moves refuse it.
    pub(crate) async fn across_moves<T, F>(&self, mut call: impl FnMut() -> F) -> Result<T, BrokerError>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        loop {
            let result = call().await;
            match result.as_ref().err().and_then(BrokerError::refusing_move) {
                Some(id) => self.wait_for_move(id).await?,
                None => return result,
            }
        }
    }

    /// Waits until the move that has refused a request has ended, and this node routes by its result.
    #[inline(never)]
    pub(crate) fn wait_for_move(&self, id: u64) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            self.root().catch_up_if_possible().await;
            if !self.is_running_move(id) {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            tokio::select! {
                biased;
                () = self.until_closing() => Err(BrokerError::ShuttingDown),
                () = self.until_move_ends(id) => Ok(()),
            }
        })
    }

    pub(crate) async fn until_move_ends(&self, id: u64) {
        let mut changes = self.placement_changes();
        // The sender is in `self`, so this cannot fail.
        while self.is_running_move(id) && changes.changed().await.is_ok() {}
    }

    /// Whether a queue exists, and is no longer in these groups. Waits for the end of a running move.
    pub(crate) async fn has_left(&self, queue: &QueueName, groups: &[ShardId]) -> bool {
        if let Some(running) = self.current_move() {
            // Discarded: it fails only when the node stops.
            drop(self.wait_for_move(running.id).await);
        }
        self.look_at_root(|state| state.queue_named(queue).is_some()) && self.known_groups_of(queue) != groups
    }

    pub(crate) fn current_move(&self) -> Option<Move> {
        self.read_root_if_placed(|state| state.moves().current.clone())?
    }

    fn is_running_move(&self, id: u64) -> bool {
        self.look_at_root(|state| state.moves().current.as_ref().is_some_and(|it| it.id == id))
    }

    /// Whether a group can hold a message that was published in another.
    pub(crate) fn has_moved_messages(&self) -> bool {
        self.read_root_if_placed(|state| state.moves().switched_at > 0) == Some(true)
    }

    /// See [`Moves::regrouped_at`](quorate_core::placement::Moves::regrouped_at). It takes no lock.
    #[inline]
    pub(crate) fn regrouped_at(&self) -> u64 {
        self.root().observers.regrouped_at.load(Ordering::Acquire)
    }
}
