//! The bridge between channels and the exchange `amq.pubsub`.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::command::Target;
use quorate_core::limits::ROUTING_KEY_BYTES_MAX;

use super::PubSub;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::publication::{Publication, Publish};
use crate::services::channels::pace;

/// The topic exchange whose routing keys are the channels of its vhost. Permissions for it are those for pub/sub.
pub const EXCHANGE: &str = quorate_core::command::PUBSUB_EXCHANGE;

/// How long a caller waits for it to be declared.
pub(super) const DECLARE_WITHIN: Duration = Duration::from_secs(2);

/// A step of routing in the core, in the [steps](pace) of matching.
const STEPS_PER_ROUTING_STEP: usize = 16;

impl PubSub {
    /// The channel as a routing key, if a queue is bound to it.
    pub(super) async fn bound_key<'a>(&self, channel: &'a [u8]) -> Option<&'a str> {
        let key = str::from_utf8(channel)
            .ok()
            .filter(|key| key.len() <= ROUTING_KEY_BYTES_MAX)?;
        let (has_route, steps) = self
            .broker
            .root()
            .consensus
            .with_state(|state| state.probe_route(&self.exchange, key));
        pace::charge(steps * STEPS_PER_ROUTING_STEP).await;
        has_route.then_some(key)
    }

    /// Publishes a copy through the log, without waiting for its confirm.
    pub(super) async fn copy_to_queues(&self, key: &str, body: Bytes) -> Result<(), BrokerError> {
        let content = Content {
            body,
            routing_key: key.to_owned(),
            is_from_pubsub: true,
            ..Content::default()
        };
        let publish = Publish {
            id: None,
            target: Target::Exchange {
                name: self.exchange.clone(),
                mandatory: false,
            },
            messages: vec![Publication {
                content,
                ..Publication::default()
            }],
        };
        self.connection.wait_until_open().await?;
        self.connection.offer(publish).await.map(drop)
    }
}
