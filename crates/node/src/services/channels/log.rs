//! Passes the publishes to `amq.pubsub` from the log to subscribers.

use quorate_core::command::PUBSUB_EXCHANGE;
use quorate_core::ids::VhostName;
use quorate_core::outcome::{Outcome, Reply};
use quorate_core::schedule::OccurrenceResult;
use quorate_raft::Payload;

use super::subscriptions::Subscriptions;
use crate::common::content::Content;

impl Subscriptions {
    /// Queues an entry's publishes to `amq.pubsub` for delivery, except copies of pub/sub messages that subscribers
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
            // A command can have contents that it does not publish.
            let mut contents = contents
                .split_off(..request.command.contents())
                .unwrap_or_default();
            for publish in request.command.publishes() {
                let own = contents.split_off(..publish.messages.len()).unwrap_or_default();
                if let Some(exchange) = publish.target.exchange()
                    && exchange.as_str() == PUBSUB_EXCHANGE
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
