//! Queue settings and their builder methods.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;

use crate::message::millis;

/// Settings of a queue.
///
/// In a declare, an unset field takes the default for a new queue and matches any value of an existing one.
/// In an update, an unset field is unchanged. [`Client::describe_queue`](crate::Client::describe_queue)
/// returns every field set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueSettings {
    /// The lease duration for consumers that do not request one: 100 ms to 12 h; default 30 s.
    pub lease: Option<Duration>,
    /// The number of failed attempts after which a message is dead-lettered: 1 to 1,000, or 0 for unlimited;
    /// default 5.
    pub max_deliveries: Option<u32>,
    /// The queue that receives dead letters. If empty (default), they go to this queue's dead set.
    pub dead_letter_queue: Option<String>,
    /// The maximum number of ready, delayed and leased messages; 0 (default) for unlimited.
    pub max_length: Option<u64>,
    /// The maximum bytes of ready, delayed and leased messages; 0 (default) for unlimited.
    pub max_bytes: Option<u64>,
    /// The policy for a publish that exceeds a limit. The default is to reject it.
    pub overflow: Option<Overflow>,
    /// The message TTL: up to 10 years; zero (default) for none. A message does not expire while it is leased.
    pub message_ttl: Option<Duration>,
    /// The delay before the first retry after an expired lease or a nack without a delay. Zero (default)
    /// retries immediately.
    pub backoff_initial: Option<Duration>,
    /// The maximum retry delay; default 60 s. The delay doubles with each attempt.
    pub backoff_max: Option<Duration>,
    /// The exchange that routes dead letters. Empty (default) means none. Cannot be combined with a
    /// dead-letter queue.
    pub dead_letter_exchange: Option<String>,
    /// The routing key for dead letters. If empty (default), the message's own key is used, or this queue's
    /// name if it has none.
    pub dead_letter_routing_key: Option<String>,
    /// A waiting message gains one priority level per interval of this length. Zero (default) keeps
    /// priorities strict.
    pub priority_ageing: Option<Duration>,
    /// The maximum number of messages per group that are leased or awaiting a retry: 1 to 1,000. The default,
    /// 1, keeps each group in order.
    pub group_concurrency: Option<u32>,
    /// Each group's relative share of deliveries: 1 to 1,000. Unlisted groups have weight 1.
    pub group_weights: Option<BTreeMap<String, u32>>,
    /// Whether only one consumer at a time receives messages; default false.
    pub single_active_consumer: Option<bool>,
    /// How long dedup ids are remembered; default 5 min. Zero disables deduplication.
    pub dedup_window: Option<Duration>,
    /// The maximum number of remembered dedup ids: 1 to 1,000,000; default 100,000. The oldest are evicted
    /// first.
    pub dedup_max_ids: Option<u32>,
}

/// The policy for a publish that exceeds a queue's length or byte limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Overflow {
    /// Refuses the publish with [`Reason::QueueFull`](crate::Reason::QueueFull).
    Reject,
    /// Drops ready messages from the head of the queue. They are dead-lettered if the queue has a dead-letter
    /// queue.
    DropHead,
}

macro_rules! settings_setters {
    ($builder:ident) => {
        impl $builder {
            /// Replaces all settings given so far.
            pub fn settings(mut self, settings: QueueSettings) -> Self {
                self.settings = settings;
                self
            }

            /// Sets the lease duration for consumers that do not request one: 100 ms to 12 h.
            pub fn lease(mut self, lease: Duration) -> Self {
                self.settings.lease = Some(lease);
                self
            }

            /// Sets the number of failed attempts after which a message is dead-lettered: 1 to 1,000, or 0
            /// for unlimited.
            pub fn max_deliveries(mut self, count: u32) -> Self {
                self.settings.max_deliveries = Some(count);
                self
            }

            /// Sets the queue that receives dead letters. If empty, they go to this queue's dead set.
            pub fn dead_letter_queue(mut self, name: impl Into<String>) -> Self {
                self.settings.dead_letter_queue = Some(name.into());
                self
            }

            /// Sets the maximum number of ready, delayed and leased messages; 0 for unlimited.
            pub fn max_length(mut self, messages: u64) -> Self {
                self.settings.max_length = Some(messages);
                self
            }

            /// Sets the maximum bytes of ready, delayed and leased messages; 0 for unlimited.
            pub fn max_bytes(mut self, bytes: u64) -> Self {
                self.settings.max_bytes = Some(bytes);
                self
            }

            /// Sets the policy for a publish that exceeds a limit.
            pub fn overflow(mut self, overflow: Overflow) -> Self {
                self.settings.overflow = Some(overflow);
                self
            }

            /// Sets the message TTL; zero for none. A message does not expire while it is leased.
            pub fn message_ttl(mut self, ttl: Duration) -> Self {
                self.settings.message_ttl = Some(ttl);
                self
            }

            /// Sets the retry delay: `initial` after the first failed attempt, doubling up to `max`.
            pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
                self.settings.backoff_initial = Some(initial);
                self.settings.backoff_max = Some(max);
                self
            }

            /// Sets the exchange that routes dead letters. Empty means none. Cannot be combined with a
            /// dead-letter queue.
            pub fn dead_letter_exchange(mut self, name: impl Into<String>) -> Self {
                self.settings.dead_letter_exchange = Some(name.into());
                self
            }

            /// Sets the routing key for dead letters. If empty, the message's own key is used, or this
            /// queue's name if it has none.
            pub fn dead_letter_routing_key(mut self, key: impl Into<String>) -> Self {
                self.settings.dead_letter_routing_key = Some(key.into());
                self
            }

            /// Sets the interval after which a waiting message gains one priority level. Zero keeps
            /// priorities strict.
            pub fn priority_ageing(mut self, ageing: Duration) -> Self {
                self.settings.priority_ageing = Some(ageing);
                self
            }

            /// Sets the maximum number of messages per group that are leased or awaiting a retry: 1 to 1,000.
            /// With 1, each group stays in order.
            pub fn group_concurrency(mut self, messages: u32) -> Self {
                self.settings.group_concurrency = Some(messages);
                self
            }

            /// Replaces all group weights. A weight, 1 to 1,000, is a group's relative share of deliveries.
            pub fn group_weights<I, G>(mut self, weights: I) -> Self
            where
                I: IntoIterator<Item = (G, u32)>,
                G: Into<String>,
            {
                let weights = weights
                    .into_iter()
                    .map(|(group, weight)| (group.into(), weight));
                self.settings.group_weights = Some(weights.collect());
                self
            }

            /// Sets whether only one consumer at a time receives messages.
            pub fn single_active_consumer(mut self, single: bool) -> Self {
                self.settings.single_active_consumer = Some(single);
                self
            }

            /// Sets how long dedup ids are remembered. Zero disables deduplication.
            pub fn dedup_window(mut self, window: Duration) -> Self {
                self.settings.dedup_window = Some(window);
                self
            }

            /// Sets the maximum number of remembered dedup ids: 1 to 1,000,000.
            pub fn dedup_max_ids(mut self, ids: u32) -> Self {
                self.settings.dedup_max_ids = Some(ids);
                self
            }
        }
    };
}
pub(crate) use settings_setters;

impl Overflow {
    /// Returns the name used on the command line: `reject` or `drop-head`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Overflow::Reject => "reject",
            Overflow::DropHead => "drop-head",
        }
    }
}

impl From<QueueSettings> for v1::QueueSettings {
    fn from(settings: QueueSettings) -> Self {
        let overflow = settings.overflow.map(|overflow| match overflow {
            Overflow::Reject => v1::Overflow::Reject.into(),
            Overflow::DropHead => v1::Overflow::DropHead.into(),
        });
        Self {
            lease_ms: settings.lease.map(millis),
            max_deliveries: settings.max_deliveries,
            dead_letter_queue: settings.dead_letter_queue,
            max_length: settings.max_length,
            max_bytes: settings.max_bytes,
            overflow,
            message_ttl_ms: settings.message_ttl.map(millis),
            backoff_initial_ms: settings.backoff_initial.map(millis),
            backoff_max_ms: settings.backoff_max.map(millis),
            dead_letter_exchange: settings.dead_letter_exchange,
            dead_letter_routing_key: settings.dead_letter_routing_key,
            priority_ageing_ms: settings.priority_ageing.map(millis),
            group_concurrency: settings.group_concurrency,
            group_weights: settings.group_weights.map(|weights| v1::GroupWeights { weights }),
            single_active_consumer: settings.single_active_consumer,
            dedup_window_ms: settings.dedup_window.map(millis),
            dedup_max_ids: settings.dedup_max_ids,
        }
    }
}

impl From<v1::QueueSettings> for QueueSettings {
    fn from(wire: v1::QueueSettings) -> Self {
        let overflow = match wire.overflow() {
            v1::Overflow::Reject => Some(Overflow::Reject),
            v1::Overflow::DropHead => Some(Overflow::DropHead),
            v1::Overflow::Unspecified => None,
        };
        Self {
            lease: wire.lease_ms.map(Duration::from_millis),
            max_deliveries: wire.max_deliveries,
            dead_letter_queue: wire.dead_letter_queue,
            max_length: wire.max_length,
            max_bytes: wire.max_bytes,
            overflow,
            message_ttl: wire.message_ttl_ms.map(Duration::from_millis),
            backoff_initial: wire.backoff_initial_ms.map(Duration::from_millis),
            backoff_max: wire.backoff_max_ms.map(Duration::from_millis),
            dead_letter_exchange: wire.dead_letter_exchange,
            dead_letter_routing_key: wire.dead_letter_routing_key,
            priority_ageing: wire.priority_ageing_ms.map(Duration::from_millis),
            group_concurrency: wire.group_concurrency,
            group_weights: wire.group_weights.map(|weights| weights.weights),
            single_active_consumer: wire.single_active_consumer,
            dedup_window: wire.dedup_window_ms.map(Duration::from_millis),
            dedup_max_ids: wire.dedup_max_ids,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_survive_the_wire() {
        let settings = QueueSettings {
            lease: Some(Duration::from_secs(30)),
            max_deliveries: Some(0),
            dead_letter_queue: Some("failed".to_owned()),
            max_length: None,
            max_bytes: Some(1 << 30),
            overflow: Some(Overflow::DropHead),
            message_ttl: Some(Duration::ZERO),
            backoff_initial: None,
            backoff_max: Some(Duration::from_secs(60)),
            dead_letter_exchange: Some("failures".to_owned()),
            dead_letter_routing_key: Some(String::new()),
            priority_ageing: Some(Duration::from_secs(10)),
            group_concurrency: Some(3),
            group_weights: Some(BTreeMap::from([("gold".to_owned(), 5)])),
            single_active_consumer: Some(false),
            dedup_window: Some(Duration::from_secs(300)),
            dedup_max_ids: Some(1_000),
        };
        assert_eq!(
            QueueSettings::from(v1::QueueSettings::from(settings.clone())),
            settings
        );
        assert_eq!(
            v1::QueueSettings::from(QueueSettings::default()),
            v1::QueueSettings::default()
        );
    }
}
