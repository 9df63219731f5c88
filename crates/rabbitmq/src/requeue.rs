//! What it costs a message to be requeued, by the way in which its client requeues it.
//!
//! As in RabbitMQ 4.2, every requeue counts towards `x-delivery-limit`. As in 4.3, `x-delayed-retry-type` tells failed
//! messages from returned ones.

use quorate_node::types::{DelayedReturns, Millis, Settings, Verdict};

use crate::arguments::DELIVERY_LIMIT;

/// A way to requeue a delivered message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requeue {
    /// `basic.reject`: the message has failed.
    Reject,
    /// `basic.nack`: the message is returned.
    Nack,
    /// `basic.recover`: the message is returned.
    Recover,
    /// The client closes its channel or connection, or causes an error that closes them: the message has failed.
    Close,
    /// The outcome `released` of AMQP 1.0: the message is returned. That uses an attempt only in a queue that delays returns.
    Release,
    /// The client detaches its link of AMQP 1.0: the message is returned at once, and uses no attempt.
    Detach,
}

impl Requeue {
    /// The verdict for a message of a queue with these settings.
    #[must_use]
    pub fn verdict(self, settings: &Settings) -> Verdict {
        let has_failed = matches!(self, Self::Reject | Self::Close);
        let is_limited = settings.deliveries_max != 0
            && (settings.arguments.contains_key(DELIVERY_LIMIT)
                || settings.overridden_by("max_deliveries").is_some());
        let delay = match settings.delayed_retry {
            _ if self == Self::Detach => return Verdict::Release,
            // The state machine computes the delay, from the number of failures.
            Some(retry) if has_failed && retry.of != DelayedReturns::Returned => None,
            Some(retry) if !has_failed && retry.of != DelayedReturns::Failed => Some(retry.min),
            _ if self == Self::Release => return Verdict::Release,
            None if matches!(self, Self::Reject | Self::Nack) => None,
            _ if matches!(self, Self::Recover | Self::Close) && !is_limited => return Verdict::Release,
            _ => Some(Millis(0)),
        };
        let reason = match self {
            Self::Reject | Self::Nack | Self::Release | Self::Detach => "",
            Self::Recover => "the consumer sent basic.recover",
            Self::Close => "the consumer's channel was closed",
        };
        Verdict::Nack {
            delay,
            reason: reason.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::tests::declared;

    /// For reject, nack, recover and close: `released`, `backoff`, or the delay.
    fn costs(arguments: &str) -> [String; 4] {
        let settings = declared(arguments).unwrap();
        [Requeue::Reject, Requeue::Nack, Requeue::Recover, Requeue::Close].map(|how| {
            match how.verdict(&settings) {
                Verdict::Nack {
                    delay: Some(delay), ..
                } => delay.0.to_string(),
                Verdict::Nack { delay: None, .. } => "backoff".to_owned(),
                _ => "released".to_owned(),
            }
        })
    }

    #[test]
    fn a_close_and_a_recover_use_an_attempt_only_under_a_delivery_limit() {
        for unlimited in ["{}", r#"{"x-delivery-limit": -1}"#] {
            assert_eq!(costs(unlimited), ["backoff", "backoff", "released", "released"]);
        }
        assert_eq!(
            costs(r#"{"x-delivery-limit": 2}"#),
            ["backoff", "backoff", "0", "0"]
        );
        assert_eq!(Requeue::Close.verdict(&Settings::default()), Verdict::Release);
    }

    #[test]
    fn a_delayed_retry_applies_to_the_requeues_of_its_type() {
        let of = |kind| {
            costs(&format!(
                r#"{{"x-delayed-retry-type": "{kind}", "x-delayed-retry-min": 50}}"#
            ))
        };
        assert_eq!(of("failed"), ["backoff", "0", "released", "backoff"]);
        assert_eq!(of("returned"), ["0", "50", "50", "released"]);
        assert_eq!(of("all"), ["backoff", "50", "50", "backoff"]);
        assert_eq!(of("disabled"), costs("{}"));
        assert_eq!(of("unknown"), costs("{}"));
    }
}
