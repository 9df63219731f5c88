//! Diagnoses why a queue is not delivering messages.

use std::time::Duration;

use quorate_proto::v1;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::queue::{QueueInfo, read_at};
use crate::wire::from_wire;

/// How long to look for a leader before asking any node.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);

/// The reasons why a queue's messages are not being delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Explanation {
    /// The queue's settings and counts at the same log index.
    pub queue: QueueInfo,
    /// The obstacles, in the order to investigate them. Empty if nothing blocks delivery.
    pub obstacles: Vec<Obstacle>,
    /// The response reflects all log entries up to this index.
    pub read_index: u64,
}

/// A condition that blocks delivery from a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Obstacle {
    /// `paused`, `empty`, `no-consumer`, `no-credit`, `isolation`, `groups-busy`, `delayed`,
    /// `all-leased`, `single-active-busy`, `dead-letter-backlog`, `full`, `no-leader`,
    /// `rate-limit`, `group-rate-limit`, `max-leased` or `moving`.
    pub kind: String,
    /// A human-readable description, with figures and a suggested action.
    pub message: String,
    /// The number of affected messages, or 0 if not applicable.
    pub messages: u64,
    /// When the condition clears without intervention, in cluster time (milliseconds since the Unix epoch).
    /// `None` if it does not.
    pub until_ms: Option<u64>,
}

impl Client {
    /// Explains why a queue's messages are not being delivered.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// for obstacle in client.explain_queue("jobs").await?.obstacles {
    ///     println!("{}: {}", obstacle.kind, obstacle.message);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// The read is linearizable. If no leader is found within 3 s, any node answers from its local state and
    /// reports the missing leader as the first obstacle.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives.
    pub async fn explain_queue(&self, name: impl Into<String>) -> Result<Explanation> {
        let request = v1::ExplainQueueRequest { name: name.into() };
        let brief = self.with_timeout(self.timeout().min(LEADER_PATIENCE));
        let answer = match brief.call(request.clone()).await {
            Err(Error::Unreachable { .. }) => self.caller.call_any(request).await?,
            answer => answer?,
        };
        let obstacles = answer.obstacles.into_iter().map(Obstacle::from);
        Ok(Explanation {
            queue: read_at(answer.queue.unwrap_or_default(), answer.read_index),
            obstacles: obstacles.collect(),
            read_index: answer.read_index,
        })
    }
}

from_wire! {
    Obstacle => Obstacle { kind, message, messages, until_ms }
}
