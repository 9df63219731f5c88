//! The table of queue settings.
//!
//! It defines the fields of [`QueueSettings`], the builder methods and [`QUEUE_SETTINGS`], from which the command
//! line, the JSON, the HTTP API and the dashboard take their flags, fields and forms.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;

use crate::queue::{DeclareQueue, UpdateQueue};
use crate::setting::{Field, Setting, SettingKind, SettingPurpose};

type Weights = BTreeMap<String, u32>;
type Limit = Option<u64>;

/// A row is `method: type = protocol field, kind, purpose, flag, label, help`.
macro_rules! queue_settings {
    ($(
        $(#[$doc:meta])* $field:ident: $type:ident = $wire:ident,
        $kind:ident $(($($argument:expr),*))?, $purpose:ident, $flag:literal, $label:literal, $help:literal;
    )*) => {
        /// Settings of a queue. Later releases add fields, so end a struct literal with `..Default::default()`.
        ///
        /// In a declare, an unset field takes the default for a new queue and matches any value of an existing
        /// one. In an update, an unset field is unchanged. In a response, an unset field is empty.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct QueueSettings {
            $($(#[$doc])* pub $field: Option<$type>,)*
        }

        impl From<QueueSettings> for v1::QueueSettings {
            fn from(settings: QueueSettings) -> Self {
                Self { $($wire: settings.$field.map(Field::into_wire),)* }
            }
        }

        impl From<v1::QueueSettings> for QueueSettings {
            fn from(wire: v1::QueueSettings) -> Self {
                Self { $($field: wire.$wire.and_then(Field::from_wire),)* }
            }
        }

        /// All settings of a queue, in the order in which they are shown.
        pub static QUEUE_SETTINGS: &[Setting] = &[$(Setting {
            name: without_raw_prefix(stringify!($wire)),
            kind: SettingKind::$kind $(($($argument),*))?,
            purpose: SettingPurpose::$purpose,
            flag: $flag,
            label: $label,
            help: $help,
            get: |settings| Clone::clone(&settings.$field).map(Field::into_value),
            set: |settings, value| {
                settings.$field = Some(<$type>::from_value(value)?);
                Some(())
            },
        },)*];

        queue_settings!(@setters DeclareQueue $($(#[$doc])* $field $type)*);
        queue_settings!(@setters UpdateQueue $($(#[$doc])* $field $type)*);
    };
    (@setters $builder:ident $($(#[$doc:meta])* $field:ident $type:ident)*) => {
        impl $builder {
            /// Replaces all settings given so far.
            pub fn settings(mut self, settings: QueueSettings) -> Self {
                self.settings = settings;
                self
            }

            /// Sets the retry delay: `initial` after the first failed attempt, doubling up to `max`.
            pub fn backoff(self, initial: Duration, max: Duration) -> Self {
                self.backoff_initial(initial).backoff_max(max)
            }

            $(queue_settings!(@setter $(#[$doc])* $field $type);)*
        }
    };
    (@setter $(#[$doc:meta])* $field:ident String) => {
        $(#[$doc])*
        pub fn $field(mut self, text: impl Into<String>) -> Self {
            self.settings.$field = Some(text.into());
            self
        }
    };
    (@setter $(#[$doc:meta])* $field:ident Weights) => {
        $(#[$doc])*
        pub fn $field<I, G>(mut self, weights: I) -> Self
        where
            I: IntoIterator<Item = (G, u32)>,
            G: Into<String>,
        {
            let weights = weights.into_iter().map(|(group, weight)| (group.into(), weight));
            self.settings.$field = Some(weights.collect());
            self
        }
    };
    (@setter $(#[$doc:meta])* $field:ident $type:ident) => {
        $(#[$doc])*
        pub fn $field(mut self, value: $type) -> Self {
            self.settings.$field = Some(value);
            self
        }
    };
}

queue_settings! {
    /// The lease duration for consumers that do not request one: 100 ms to 12 h; default 30 s.
    lease: Duration = lease_ms, Duration, Retries, "lease",
        "Lease",
        "Default lease duration: 100ms to 12h [new queue: 30s]";
    /// The number of failed attempts after which a message is dead-lettered: 1 to 1,000, or 0 for unlimited;
    /// default 5.
    max_deliveries: u32 = max_deliveries, Count(0, u32::MAX as u64), Retries, "max-deliveries",
        "Max deliveries (0: unlimited)",
        "Failed attempts before a message is dead-lettered: 1 to 1,000, 0 = unlimited [new queue: 5]";
    /// The queue that receives dead letters. If empty (default), they go to this queue's dead set.
    dead_letter_queue: String = dead_letter_queue, Text("QUEUE"), DeadLetters, "dead-letter",
        "Dead-letter queue",
        "Queue that receives dead letters; '' = keep them in this queue's dead set [new queue: '']";
    /// The exchange that routes dead letters. Empty (default) means none. Cannot be combined with a
    /// dead-letter queue.
    dead_letter_exchange: String = dead_letter_exchange, Text("EXCHANGE"), DeadLetters, "dead-letter-exchange",
        "Dead-letter exchange",
        "Exchange that routes dead letters, instead of a queue; '' = none [new queue: '']";
    /// The routing key for dead letters. If empty (default), the message's own key is used, or this queue's
    /// name if it has none.
    dead_letter_routing_key: String = dead_letter_routing_key, Text("KEY"), DeadLetters, "dead-letter-key",
        "Dead-letter routing key",
        "Routing key of dead letters; '' = the message's own, or the name of this queue [new queue: '']";
    /// The maximum number of ready, delayed and leased messages; 0 (default) for unlimited.
    max_length: u64 = max_length, Count(0, u64::MAX), Limits, "max-length",
        "Max length (0: unlimited)",
        "Maximum number of ready, delayed and leased messages, 0 = unlimited [new queue: 0]";
    /// The maximum bytes of ready, delayed and leased messages; 0 (default) for unlimited.
    max_bytes: u64 = max_bytes, Size, Limits, "max-bytes",
        "Max bytes (0: unlimited)",
        "Maximum total size of ready, delayed and leased messages, such as 1GiB, 0 = unlimited [new \
         queue: 0]";
    /// The policy for a publish that exceeds a limit. The default is to reject it.
    overflow: Overflow = overflow, Overflow, Limits, "overflow",
        "On overflow",
        "What to do when a publish would exceed a limit [new queue: reject]";
    /// The message TTL: up to 10 years; zero (default) for none. A message does not expire while it is leased.
    message_ttl: Duration = message_ttl_ms, Duration, Retention, "message-ttl",
        "Message TTL (0: none)",
        "Time to live of a message that is not leased, 0s = unlimited [new queue: 0s]";
    /// The delay before the first retry after an expired lease or a nack without a delay; default 6 s. Zero
    /// retries immediately.
    backoff_initial: Duration = backoff_initial_ms, Duration, Retries, "backoff-initial",
        "First retry delay",
        "Delay before the first retry of a failed message [new queue: 6s]";
    /// The maximum retry delay; default 60 s. The delay doubles with each attempt.
    backoff_max: Duration = backoff_max_ms, Duration, Retries, "backoff-max",
        "Longest retry delay",
        "Maximum retry delay; the delay doubles with each attempt [new queue: 60s]";
    /// A waiting message gains one priority level per interval of this length. Zero (default) keeps
    /// priorities strict.
    priority_ageing: Duration = priority_ageing_ms, Duration, Order, "priority-ageing",
        "Priority ageing (0: strict)",
        "Raise the priority of a waiting message by one per this interval, 0s = never [new queue: 0s]";
    /// The maximum number of messages per group that are leased or awaiting a retry: 1 to 1,000. The default,
    /// 1, keeps each group in order.
    group_concurrency: u32 = group_concurrency, Count(0, u32::MAX as u64), Groups, "group-concurrency",
        "Group concurrency",
        "Maximum messages per group that are leased or await a retry: 1 (in order) to 1,000 [new queue: 1]";
    /// Each group's relative share of deliveries: 1 to 1,000. Unlisted groups have weight 1.
    group_weights: Weights = group_weights, Weights, Groups, "group-weight",
        "Group weights (group=weight)",
        "Weight of a group in deliveries: 1 to 1,000, other groups have 1; may be repeated, and replaces \
         all existing weights";
    /// Whether only one consumer at a time receives messages; default false.
    single_active_consumer: bool = single_active_consumer, Flag, Order, "single-active-consumer",
        "Single active consumer",
        "Deliver to one consumer at a time; =false turns this off [new queue: false]";
    /// How long dedup ids are remembered; default 5 min. Zero disables deduplication.
    dedup_window: Duration = dedup_window_ms, Duration, Dedup, "dedup-window",
        "Dedup window (0: none)",
        "How long dedup ids are kept, 0s = no deduplication [new queue: 5m]";
    /// The maximum number of remembered dedup ids: 1 to 1,000,000; default 100,000. The oldest are evicted
    /// first.
    dedup_max_ids: u32 = dedup_max_ids, Count(1, 1_000_000), Dedup, "dedup-max-ids",
        "Max dedup ids",
        "Maximum number of dedup ids kept, oldest evicted first: 1 to 1,000,000 [new queue: 100,000]";
    /// Higher priorities count as this one: 0 (first in, first out) to 255; default 9.
    max_priority: u32 = max_priority, Priority, Order, "max-priority",
        "Max priority (0: no priorities)",
        "Higher priorities count as this one: 0 (first in, first out) to 255 [new queue: 9]";
    /// The queue is deleted with its messages when it has had no consumer, declare, update or lease for
    /// this long; zero (default) for never.
    idle_ttl: Duration = idle_ttl_ms, Duration, Retention, "idle-ttl",
        "Idle TTL (0: none)",
        "Delete the queue and its messages after this long without a consumer, declare, update or lease, \
         0s = never [new queue: 0s]";
    /// The maximum number of ready messages; `None` (default) for unlimited. Zero is a limit.
    max_ready: Limit = max_ready, CountLimit, Limits, "max-ready",
        "Max ready (empty: unlimited)",
        "Maximum number of ready messages, or unlimited; 0 is a limit [new queue: unlimited]";
    /// The maximum bytes of ready messages; `None` (default) for unlimited. Zero is a limit.
    max_ready_bytes: Limit = max_ready_bytes, SizeLimit, Limits, "max-ready-bytes",
        "Max ready bytes (empty: unlimited)",
        "Maximum total size of ready messages, or unlimited; 0 is a limit [new queue: unlimited]";
    /// The maximum rate of deliveries over all consumers, including retries, such as `20/s`, `100/min` or
    /// `5/10s`. Empty (default) or `none` for unlimited.
    rate_limit: String = rate_limit, Text("RATE"), Rate, "rate-limit",
        "Rate limit (such as 20/s; empty: unlimited)",
        "Maximum rate of deliveries over all consumers, such as 20/s, 100/min or 5/10s; none = unlimited \
         [new queue: none]";
    /// The number of deliveries that may come at once after an idle time: up to 1,000,000. Zero (default) is
    /// as many as the rate allows in 100 ms, and at least 1.
    rate_burst: u32 = rate_burst, Count(0, 1_000_000), Rate, "rate-burst",
        "Rate burst (0: automatic)",
        "Deliveries that may come at once under --rate-limit; 0 or none = those of 100ms, at least 1 [new \
         queue: 0]";
    /// Like the rate limit, for each message group. Messages without a group are exempt.
    group_rate_limit: String = group_rate_limit, Text("RATE"), Groups, "group-rate-limit",
        "Group rate limit (such as 100/min; empty: unlimited)",
        "Maximum rate of deliveries of each message group; none = unlimited [new queue: none]";
    /// Like the rate burst, for each message group.
    group_rate_burst: u32 = group_rate_burst, Count(0, 1_000_000), Groups, "group-rate-burst",
        "Group rate burst (0: automatic)",
        "Like --rate-burst, for --group-rate-limit [new queue: 0]";
    /// The maximum number of leased messages of the whole queue; 0 (default) for unlimited.
    max_leased: u32 = max_leased, Count(0, u32::MAX as u64), Rate, "max-leased",
        "Max leased (0: unlimited)",
        "Maximum number of leased messages over all consumers; 0 or none = unlimited [new queue: 0]";
    /// The [placement](crate::placement) that holds its messages, or `root` for none. The first declare sets it,
    /// and a move changes it. The default is that of the objects that it is linked to, of its policy, or else of its vhost.
    /// In a response, unset means none.
    placement: String = placement, Text("NAME"), Storage, "placement",
        "Placement (root: none)",
        "Placement that holds its messages, root = none; `placement move` changes it [new queue: that of its \
         links, policy or vhost]";
    /// `classic`, `quorum` (default) or `stream`. Only the first declare sets it.
    queue_type: String = r#type, Text("TYPE"), Storage, "type",
        "Type (classic, quorum or stream)",
        "classic, quorum, or stream, which keeps its messages for `quorate read`; it cannot be changed [new \
         queue: quorum]";
    /// A stream removes messages that are older than this; zero (default) for no limit.
    max_age: Duration = max_age_ms, Duration, Retention, "max-age",
        "Max age in a stream (0: unlimited)",
        "A stream removes older messages, 0s = unlimited; --max-bytes limits its size [new queue: 0s]";
    /// Acked messages stay in the queue's history for this long; zero (default) for no history. It needs a limit on the
    /// bytes too, and the role admin.
    keep_acked: Duration = keep_acked_ms, Duration, Retention, "keep-acked",
        "Keep acked messages for (0: no history)",
        "Keep acked messages this long for `quorate replay`, 0s = no history; needs --keep-bytes and the \
         role admin [new queue: 0s]";
    /// The maximum bytes of the history. Its oldest messages are removed first.
    keep_bytes: u64 = keep_bytes, Size, Retention, "keep-bytes",
        "Max bytes of the history",
        "Maximum total size of the kept acked messages, such as 10GiB; the oldest are removed first";
    /// What a publish with a known dedup id does: `drop` (default) discards it, and `replace` removes the waiting message.
    dedup_mode: String = dedup_mode, Text("MODE"), Dedup, "dedup-mode",
        "Dedup mode (drop or replace)",
        "drop discards a message whose dedup id is known; with replace, it replaces the waiting message with that id \
         [new queue: drop]";
    /// A replacement is delayed until at most this long after the first of the replaced publishes. Default: zero, no limit.
    dedup_delay_max: Duration = dedup_delay_max_ms, Duration, Dedup, "dedup-delay-max",
        "Longest delay by replacements (0: unlimited)",
        "With --dedup-mode replace: the longest wait from the first of the replaced publishes, 0s = unlimited [new \
         queue: 0s]";
    /// Whether only a failure uses an attempt, and not a message that an AMQP consumer returns or holds past its timeout.
    /// Default: false, except in a quorum queue that an AMQP client declares.
    count_only_failures: bool = count_only_failures, Flag, Retries, "count-only-failures",
        "Count only failures as attempts",
        "A message that an AMQP consumer returns, as with basic.nack, or holds past its timeout uses no attempt [new queue: \
         false, and true for AMQP's quorum queues]";
    /// Whether a queue whose `max_priority` is 0 has the 32 priorities of RabbitMQ's quorum queues. Default: false, except in a
    /// quorum queue that an AMQP client declares.
    strict_priorities: bool = strict_priorities, Flag, Order, "strict-priorities",
        "32 priorities, as in RabbitMQ",
        "With --max-priority 0: priorities from 0 to 31, where a message without one has 4 [new queue: false, and true for \
         AMQP's quorum queues]";
}

/// A field that is named like a keyword is a raw identifier.
const fn without_raw_prefix(name: &str) -> &str {
    match name.as_bytes() {
        [b'r', b'#', ..] => name.split_at(2).1,
        _ => name,
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_survive_the_wire() {
        let settings = QueueSettings {
            lease: Some(Duration::from_secs(30)),
            max_deliveries: Some(0),
            dead_letter_queue: Some("failed".to_owned()),
            max_bytes: Some(1 << 30),
            overflow: Some(Overflow::DropHead),
            message_ttl: Some(Duration::ZERO),
            backoff_max: Some(Duration::from_secs(60)),
            dead_letter_exchange: Some("failures".to_owned()),
            dead_letter_routing_key: Some(String::new()),
            priority_ageing: Some(Duration::from_secs(10)),
            group_concurrency: Some(3),
            group_weights: Some(BTreeMap::from([("gold".to_owned(), 5)])),
            single_active_consumer: Some(false),
            dedup_window: Some(Duration::from_secs(300)),
            dedup_max_ids: Some(1_000),
            max_ready: Some(None),
            max_ready_bytes: Some(Some(0)),
            rate_limit: Some("20/s".to_owned()),
            queue_type: Some("classic".to_owned()),
            ..QueueSettings::default()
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
