//! What it costs a message to be requeued, by the way in which its client requeues it.
//!
//! A requeued message has failed, or is returned. In a queue with `count_only_failures`, as in RabbitMQ 4.4, a return uses no
//! attempt. In any other, as in 4.2, those of AMQP 0-9-1 do. `x-delayed-retry-type` tells the two kinds apart in every queue.

use quorate_node::types::{DelayedReturns, MachineVersion, Millis, Settings, Verdict};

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
    /// The outcome `released` of AMQP 1.0: the message is returned.
    Release,
    /// The client detaches its link of AMQP 1.0: the message is returned at once, and uses no attempt.
    Detach,
}

impl Requeue {
    /// The verdict for a message of a queue with these settings. `asked` is a delay that the client has asked for.
    #[must_use]
    pub fn verdict(self, settings: &Settings, in_force: MachineVersion, asked: Option<Millis>) -> Verdict {
        let has_failed = matches!(self, Self::Reject | Self::Close);
        let is_limited = settings.deliveries_max != 0
            && (settings.count_only_failures
                || settings.has_implied_limit.is_some()
                || settings.arguments.contains_key(DELIVERY_LIMIT)
                || settings.overridden_by("max_deliveries").is_some());
        // Whether it uses an attempt in a queue that counts returns.
        let (delay, is_counted) = match settings.delayed_retry {
            _ if self == Self::Detach => return Verdict::Release,
            _ if asked.is_some() => (asked, true),
            // The state machine computes the delay, from the number of failures.
            Some(retry) if has_failed && retry.of != DelayedReturns::Returned => (None, true),
            Some(retry) if !has_failed && retry.of != DelayedReturns::Failed => (Some(retry.min), true),
            _ if self == Self::Release => (Some(Millis(0)), false),
            None if matches!(self, Self::Reject | Self::Nack) => (None, true),
            _ if matches!(self, Self::Recover | Self::Close) && !is_limited => return Verdict::Release,
            _ => (Some(Millis(0)), true),
        };
        let reason = match self {
            Self::Reject | Self::Nack | Self::Release | Self::Detach => "",
            Self::Recover => "the consumer sent basic.recover",
            Self::Close => "the consumer's channel was closed",
        };
        let reason = reason.to_owned();
        match is_counted && (has_failed || !settings.count_only_failures) {
            true => Verdict::Nack { delay, reason },
            false if in_force < MachineVersion::V7 => Verdict::Release,
            false => Verdict::Return { delay, reason },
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
            match how.verdict(&settings, MachineVersion::NEWEST, None) {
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
        let of_4_2 = Settings {
            deliveries_max: 21,
            has_implied_limit: Some(true),
            ..declared("{}").unwrap()
        };
        let verdict = Requeue::Close.verdict(&of_4_2, MachineVersion::NEWEST, None);
        assert!(matches!(verdict, Verdict::Nack { .. }));
        let of_native = Requeue::Close.verdict(&Settings::default(), MachineVersion::NEWEST, None);
        assert_eq!(of_native, Verdict::Release);
    }

    #[test]
    fn the_setting_decides_whether_a_return_uses_an_attempt() {
        use Requeue::{Close, Nack, Recover, Reject, Release};
        let counted = |count_only_failures, asked| {
            let settings = Settings {
                count_only_failures,
                ..declared(r#"{"x-delivery-limit": 2}"#).unwrap()
            };
            let verdict = |how: &Requeue| how.verdict(&settings, MachineVersion::NEWEST, asked);
            let all = [Reject, Close, Nack, Recover, Release].into_iter();
            Vec::from_iter(all.filter(|how| matches!(verdict(how), Verdict::Nack { .. })))
        };
        assert_eq!(counted(false, None), [Reject, Close, Nack, Recover]);
        assert_eq!(
            counted(false, Some(Millis(5))),
            [Reject, Close, Nack, Recover, Release]
        );
        assert_eq!(counted(true, None), [Reject, Close]);
        assert_eq!(counted(true, Some(Millis(5))), [Reject, Close]);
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
