//! The bridge between channels and the exchange `amq.pubsub`.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::command::Target;
use quorate_core::ids::VhostName;
use quorate_core::limits::ROUTING_KEY_BYTES_MAX;
use quorate_core::outcome::{Outcome, Reply};
use quorate_core::schedule::OccurrenceResult;

use quorate_raft::Payload;

use super::{PubSub, Subscriptions, pace};
use crate::broker::{Publication, Publish};
use crate::content::Content;
use crate::error::BrokerError;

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
            .consensus()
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

impl Subscriptions {
    /// Queues an entry's publishes to [`EXCHANGE`] for delivery, except copies of pub/sub messages that subscribers
    /// already have. It runs while the log is applied, so it matches nothing.
    pub(crate) fn applied(&self, payload: Payload<'_>) {
        let (
            Payload::Batch {
                requests,
                mut contents,
                applied,
            },
            false,
        ) = (payload, self.is_empty())
        else {
            return;
        };
        for ((ordinal, request), outcome) in (0..).zip(requests).zip(&applied.outcomes) {
            for publish in request.command.publishes() {
                let own = contents.split_off(..publish.messages.len()).unwrap_or_default();
                if let Some(exchange) = publish.target.exchange()
                    && exchange.as_str() == EXCHANGE
                    && is_accepted(outcome)
                    && applied
                        .repeated
                        .binary_search_by_key(&ordinal, |repeated| repeated.ordinal)
                        .is_err()
                    && let Ok(vhost) = VhostName::new(exchange.vhost())
                {
                    for content in own
                        .iter()
                        .flat_map(Content::decode)
                        .filter(|content| !content.is_from_pubsub)
                    {
                        let frames = [content.routing_key.as_bytes(), &content.body];
                        self.deliver_later(&vhost, &frames, false);
                    }
                }
            }
        }
    }
}

/// An occurrence of a schedule can be skipped or refused by a command that succeeds.
fn is_accepted(outcome: &Outcome) -> bool {
    match outcome {
        Ok(Reply::Occurred(occurrence)) => !matches!(
            occurrence.result,
            OccurrenceResult::Pending | OccurrenceResult::Refused
        ),
        _ => outcome.is_ok(),
    }
}
