//! Publishes that share commits as those of a connection do, and that fail as single calls do.

use futures_util::future::BoxFuture;

use super::{Availability, Connection};
use crate::broker::publish::published;
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::common::publication::{Publish, Published};
use crate::requests::propose::CALL_WITHIN;

/// The bodies of a publish that needs no time of its own for its transfer.
const BODY_BYTES_MAX: usize = 1 << 20;

impl Connection {
    /// Whether a publish may go through [`submit_call`](Self::submit_call). Otherwise it would wait where a call is refused, or would
    /// block the connection while its shard is unavailable.
    #[must_use]
    pub fn takes_call(&self, publish: &Publish) -> bool {
        let bytes: usize = publish
            .messages
            .iter()
            .map(|message| message.content.body.len())
            .sum();
        bytes <= BODY_BYTES_MAX
            && *self.availability().borrow() == Availability::Open
            && !self.requester.is_target_placed(publish)
    }

    /// Submits a publish behind the earlier ones, and returns the future of its answer.
    pub async fn submit_call(
        &self,
        publish: Publish,
    ) -> Result<BoxFuture<'static, Answered<Published>>, BrokerError> {
        let deadline = tokio::time::Instant::now() + CALL_WITHIN;
        let submitted = tokio::time::timeout_at(deadline, self.publish(publish)).await;
        let pending = submitted.map_err(|_| BrokerError::Overloaded)??;
        Ok(Box::pin(async move {
            let answer = tokio::time::timeout_at(deadline, pending.with_position()).await;
            published(answer.map_err(|_| BrokerError::Unknown("no leader has answered".to_owned()))??)
        }))
    }
}
