//! The features that a seed chooses from, and the queue settings that belong to each.
//!
//! A new command or queue setting must be used here or by a participant: `sim/tests/seeds/coverage.rs` fails until it is.

use std::time::Duration;

use amq_protocol::types::{AMQPValue, FieldTable};
use jepsen_lite_core::definition::Permit;
use quorate_client::{Overflow, QUEUE_SETTINGS, QueueSettings, SettingKind, SettingValue};
use serde_json::{Map, Value};

macro_rules! features {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// Something that a run may use. Its name is a parameter of the workload.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])* $variant,)*
        }

        impl Feature {
            /// All features.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name of its parameter.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

features! {
    /// Queues in placements.
    Placements "placements",
    /// A placement with several partitions.
    Partitions "partitions",
    /// Moves between placements, of which some are cancelled.
    Moves "moves",
    /// Placements that are created for a move, and deleted after the next.
    PlacementChanges "placement_changes",
    /// Queues, exchanges and bindings that come and go. Some binds move an exchange.
    NewBindings "new_bindings",
    /// Exclusive, auto-delete and expiring queues.
    TemporaryQueues "temporary_queues",
    /// Topic, headers, hash and random exchanges, and a binding between exchanges.
    ExchangeKinds "exchange_kinds",
    /// An alternate exchange.
    AlternateExchange "alternate_exchange",
    /// A delayed-message exchange, and delayed messages.
    Delays "delays",
    /// `CC` keys.
    FurtherKeys "further_keys",
    /// Dead-letter exchanges and queues.
    DeadLetters "dead_letters",
    /// A queue whose messages expire into the queues that their own keys name.
    WaitQueue "wait_queue",
    /// TTLs of queues and of messages.
    Ttls "ttls",
    /// Limits on length and bytes, with each kind of overflow.
    Limits "limits",
    /// Attempt limits and backoffs.
    Retries "retries",
    /// Priorities of messages and of consumers.
    Priorities "priorities",
    /// Message groups.
    Groups "groups",
    /// Dedup ids, and publishes that are sent again.
    Dedup "dedup",
    /// Rate limits.
    RateLimits "rate_limits",
    /// Single active and exclusive consumers.
    SingleConsumers "single_consumers",
    /// Consumer timeouts, which some workers exceed.
    ConsumerTimeouts "consumer_timeouts",
    /// A stream, with readers and trims.
    Streams "streams",
    /// Histories of acked messages, and replays.
    Histories "histories",
    /// Transactions, of publishers and of workers.
    Transactions "transactions",
    /// Nacks and rejects.
    Rejects "rejects",
    /// Consumers with automatic acks.
    AutomaticAcks "automatic_acks",
    /// `basic.get`, and a prefetch for a whole channel.
    Gets "gets",
    /// Channels that close, fail, cancel or recover while they hold messages.
    ChannelCloses "channel_closes",
    /// Connections that close or break, also by an operator.
    Reconnects "reconnects",
    /// A publisher and a worker of the native API.
    NativeClients "native_clients",
    /// Schedules.
    Schedules "schedules",
    /// Policies, and updates of settings.
    Policies "policies",
    /// Pauses, purges, redrives, and changes of single messages.
    Interventions "interventions",
    /// Changes of vhosts, users and replicas.
    Administration "administration",
    /// Readers of the stream that fall behind.
    SlowReaders "slow_readers",
    /// A queue that replaces by dedup id, with cancels.
    Replacements "replacements",
    /// Readers of the stream that share the name of a stored offset.
    NamedReaders "named_readers",
    /// Workers and a publisher of AMQP 1.0.
    LinkCredit "link_credit",
    /// Two users who race for the names of readers.
    ReaderOwners "reader_owners",
    /// A TTL queue through which some messages reach the queue that replaces.
    DelayQueues "delay_queues",
    /// A queue that is bound beside the one that replaces, and must get every message.
    KeyFanOut "key_fan_out",
    /// Workers of the queue that replaces, which retry a message by publishing it again.
    Republishes "republishes",
    /// Resets of the stored offset that readers share.
    ReaderResets "reader_resets",
    /// Workers of AMQP 1.0 that return messages with a token, and claim those while they wait for their retry.
    Deferrals "deferrals",
}

impl Feature {
    /// The probability that a run has it, if the run has about this share of all features.
    pub(super) fn probability(self, share: f64) -> f64 {
        match self {
            // Most other features have rules of their own for these.
            Self::Placements | Self::Moves => 0.9,
            _ => share,
        }
    }
}

/// Settings that a queue can be given together, in either of two ways.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) feature: Feature,
    /// As AMQP arguments, in JSON.
    pub(super) arguments: &'static str,
    /// As native settings, in JSON. A policy takes the same names.
    pub(super) settings: &'static str,
    pub(super) permit: Option<Permit>,
}

const fn row(
    feature: Feature,
    arguments: &'static str,
    settings: &'static str,
    permit: Option<Permit>,
) -> Row {
    Row {
        feature,
        arguments,
        settings,
        permit,
    }
}

/// The JSON of a way that a row does not have.
pub(super) const NONE: &str = "{}";

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    row(Feature::Ttls, r#"{"x-message-ttl":400}"#, r#"{"message_ttl_ms":400}"#, Some(Permit::Expire)),
    row(Feature::Limits, r#"{"x-max-length":8}"#, r#"{"max_ready":8,"overflow":"drop-head"}"#, Some(Permit::Drop)),
    row(Feature::Limits, r#"{"x-max-length-bytes":60000,"x-overflow":"reject-publish"}"#, r#"{"max_ready_bytes":60000}"#, Some(Permit::Drop)),
    row(Feature::Limits, r#"{"x-max-length":12,"x-overflow":"reject-publish-dlx"}"#, NONE, Some(Permit::Drop)),
    row(Feature::Limits, NONE, r#"{"max_length":40,"max_bytes":300000}"#, Some(Permit::Drop)),
    row(Feature::Retries, r#"{"x-delivery-limit":2}"#, r#"{"max_deliveries":3}"#, None),
    row(Feature::Retries, r#"{"x-retry-backoff":50,"x-retry-backoff-max":400}"#, r#"{"backoff_initial_ms":50,"backoff_max_ms":400}"#, None),
    row(Feature::Retries, r#"{"x-delayed-retry-type":"all","x-delayed-retry-min":50,"x-delayed-retry-max":300}"#, NONE, None),
    row(Feature::Retries, NONE, r#"{"count_only_failures":true,"max_deliveries":3}"#, None),
    row(Feature::Deferrals, r#"{"x-delayed-retry-type":"all","x-delayed-retry-min":400}"#, NONE, None),
    row(Feature::Priorities, NONE, r#"{"strict_priorities":true,"max_priority":0}"#, None),
    row(Feature::Priorities, r#"{"x-max-priority":5}"#, r#"{"max_priority":5}"#, None),
    row(Feature::Priorities, r#"{"x-queue-type":"quorum"}"#, NONE, None),
    row(Feature::Priorities, NONE, r#"{"priority_ageing_ms":200}"#, None),
    row(Feature::Groups, r#"{"x-group-concurrency":2}"#, r#"{"group_concurrency":2}"#, None),
    row(Feature::Groups, NONE, r#"{"group_weights":{"g0":3}}"#, None),
    row(Feature::Dedup, r#"{"x-dedup-window":600000}"#, r#"{"dedup_window_ms":600000}"#, None),
    row(Feature::Dedup, r#"{"x-message-deduplication":true}"#, NONE, None),
    row(Feature::Dedup, NONE, r#"{"dedup_max_ids":50000}"#, None),
    row(Feature::RateLimits, r#"{"x-rate-limit":"100/s","x-rate-burst":6,"x-max-leased":12}"#, r#"{"rate_limit":"100/s","rate_burst":6}"#, None),
    row(Feature::RateLimits, r#"{"x-group-rate-limit":"50/s","x-group-rate-burst":3}"#, r#"{"max_leased":12}"#, None),
    row(Feature::SingleConsumers, r#"{"x-single-active-consumer":true}"#, r#"{"single_active_consumer":true}"#, None),
    row(Feature::ConsumerTimeouts, r#"{"x-consumer-timeout":600}"#, NONE, Some(Permit::TimeOut)),
    row(Feature::Histories, NONE, r#"{"keep_acked_ms":600000,"keep_bytes":10000000}"#, Some(Permit::Repeat)),
    row(Feature::NativeClients, NONE, r#"{"lease_ms":1500}"#, None),
];

/// A JSON object of strings, integers and flags, as AMQP arguments or headers.
pub(super) fn table(json: &str) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in object(json) {
        let value = match value {
            Value::Bool(flag) => AMQPValue::Boolean(flag),
            Value::String(text) => AMQPValue::LongString(text.into()),
            number => AMQPValue::LongLongInt(number.as_i64().expect("the workload's arguments are integers")),
        };
        table.insert(name.into(), value);
    }
    table
}

/// JSON objects as native settings. A later one overrides an earlier one.
pub(super) fn setting_values<'a>(objects: impl IntoIterator<Item = &'a str>) -> QueueSettings {
    let mut values = QueueSettings::default();
    for (name, value) in objects.into_iter().flat_map(object) {
        let setting = QUEUE_SETTINGS.iter().find(|setting| setting.name == name);
        let setting = setting.unwrap_or_else(|| panic!("{name} is no queue setting"));
        let number = value.as_u64().unwrap_or_default();
        let value = match (setting.kind, value) {
            (SettingKind::Duration, _) => SettingValue::Duration(Duration::from_millis(number)),
            (SettingKind::CountLimit | SettingKind::SizeLimit, _) => SettingValue::Limit(Some(number)),
            (SettingKind::Overflow, name) if name == Overflow::Reject.as_str() => {
                SettingValue::Overflow(Overflow::Reject)
            }
            (SettingKind::Overflow, _) => SettingValue::Overflow(Overflow::DropHead),
            (SettingKind::Weights, weights) => {
                SettingValue::Weights(serde_json::from_value(weights).expect("weights are numbers"))
            }
            (_, Value::Bool(flag)) => SettingValue::Flag(flag),
            (_, Value::String(text)) => SettingValue::Text(text),
            _ => SettingValue::Number(number),
        };
        values
            .set(setting, value)
            .expect("the workload's settings are valid");
    }
    values
}

fn object(json: &str) -> Map<String, Value> {
    serde_json::from_str(json).expect("the workload writes JSON objects")
}
