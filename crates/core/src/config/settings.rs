//! The settings of queues and exchanges, each declared once.
//!
//! A row has the setting's tag in the [encoding](crate::entry::codec::tagged), its field, its name in the public API and in
//! rejections, its type and its default. A tag is never reused, and a default never changes. Bounds are checked in
//! `queue::settings` and `exchange::settings`. An unlisted field is stored with the settings, but is neither shown nor
//! compared.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::{DedupMode, Overflow};
use crate::config::setting_value::{Given, Literal, Value};
use crate::entry::codec::tagged::tagged;
use crate::ids::{ExchangeName, Millis, PlacementName, QueueName, SessionId, UserName};
use crate::limits::PRIORITY_MAX;
use crate::policy::Overrides;
use crate::rate_limit::Rate;

macro_rules! settings {
    (
        $(#[$doc:meta])*
        $settings:ident, $patch:ident {
            $($(#[$field_doc:meta])* $tag:literal $field:ident $name:literal: $type:ty = $default:expr,)*
        }
        unlisted {
            $($(#[$unlisted_doc:meta])* $unlisted_tag:literal $unlisted:ident: $unlisted_type:ty,)*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $settings {
            $($(#[$field_doc])* pub $field: $type,)*
            $($(#[$unlisted_doc])* pub $unlisted: Option<$unlisted_type>,)*
            /// What policies have changed.
            pub overrides: Option<Box<Overrides<$patch>>>,
        }

        /// Settings of which each may be left out. `Some(None)` clears one that is optional.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $patch {
            $($(#[$field_doc])* pub $field: Option<$type>,)*
            $($(#[$unlisted_doc])* pub $unlisted: Option<$unlisted_type>,)*
        }

        impl Default for $settings {
            fn default() -> Self {
                Self { $($field: $default,)* $($unlisted: None,)* overrides: None }
            }
        }

        impl $settings {
            pub(crate) const NAMES: &[&str] = &[$($name,)*];

            /// These settings, with what the patch sets.
            #[must_use]
            pub fn patched(&self, patch: &$patch) -> Self {
                Self {
                    $($field: patch.$field.as_ref().unwrap_or(&self.$field).to_owned(),)*
                    $($unlisted: patch.$unlisted.as_ref().or(self.$unlisted.as_ref()).cloned(),)*
                    overrides: self.overrides.clone(),
                }
            }

            /// The patch that gives the named settings these values.
            pub(crate) fn patch_of(&self, names: &[&str]) -> $patch {
                $patch { $($field: names.contains(&$name).then(|| self.$field.to_owned()),)* $($unlisted: None,)* }
            }

            pub(crate) fn names_differing_from(&self, other: &Self) -> Vec<&'static str> {
                [$((self.$field != other.$field).then_some($name),)*].into_iter().flatten().collect()
            }

            /// Each setting by its name in the public API, with its value as text.
            pub fn pairs(&self) -> impl Iterator<Item = (&'static str, String)> {
                [$(($name, self.$field.text()),)*].into_iter()
            }

            /// The settings that differ from `other`, by their names in the public API.
            #[must_use]
            pub fn changes_from(&self, other: &Self) -> Vec<(&'static str, Literal)> {
                [$((self.$field != other.$field).then(|| ($name, self.$field.literal())),)*].into_iter().flatten().collect()
            }

            /// `name: is X, asked Y` for each setting in which `asked` differs.
            #[must_use]
            pub fn differing(&self, asked: &Self) -> Vec<String> {
                self.pairs()
                    .zip(asked.pairs())
                    .filter(|(is, asked)| is != asked)
                    .map(|((name, is), (_, asked))| format!("{name}: is {is}, asked {asked}"))
                    .collect()
            }
        }

        impl $patch {
            /// The names of the settings that it sets.
            pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
                [$(self.$field.is_some().then_some($name),)*].into_iter().flatten()
            }

            /// Takes the named settings from another patch.
            pub(crate) fn take_from(&mut self, other: &Self, names: &[&str]) {
                $(if names.contains(&$name) {
                    self.$field.clone_from(&other.$field);
                })*
            }

            /// Sets a setting by its name in the public API. Returns false if no setting has that name.
            ///
            /// # Errors
            ///
            /// What the setting takes, if `given` is something else.
            pub fn set(&mut self, name: &str, given: &Given<'_>) -> Result<bool, &'static str> {
                match name {
                    $($name => self.$field = Some(Value::parse(given).ok_or(<$type>::EXPECTED)?),)*
                    "placement" => self.placement = Value::parse(given).ok_or(PlacementName::EXPECTED)?,
                    _ => return Ok(false),
                }
                Ok(true)
            }
        }

        tagged!($settings: { $($tag => $field,)* $($unlisted_tag => $unlisted,)* 127 => overrides, });
        tagged!($patch: { $($tag => $field,)* $($unlisted_tag => $unlisted,)* });
    };
}

settings! {
    /// Settings of a queue; see `QueueSettings` in the public API for bounds.
    Settings, SettingsPatch {
        /// Default lease.
        1 lease "lease_ms": Millis = Millis(30_000),
        /// Failed leases before a message is dead-lettered; 0 = unlimited.
        2 deliveries_max "max_deliveries": u32 = 5,
        /// None = this queue's dead set, unless there is an exchange.
        3 dead_letter_queue "dead_letter_queue": Option<QueueName> = None,
        /// Routes dead letters instead. Not both.
        4 dead_letter_exchange "dead_letter_exchange": Option<ExchangeName> = None,
        /// Under this key; None = the message's own, or else the name of this queue.
        5 dead_letter_routing_key "dead_letter_routing_key": Option<String> = None,
        /// Most messages ready, delayed or leased; 0 = unlimited.
        6 length_max "max_length": u64 = 0,
        /// Most bytes of those; 0 = unlimited.
        7 bytes_max "max_bytes": u64 = 0,
        /// When either is reached.
        8 overflow "overflow": Overflow = Overflow::Reject,
        /// TTL of a message that is not leased; zero = none. Applies to messages published after it was set.
        9 message_ttl "message_ttl_ms": Millis = Millis(0),
        /// Delay before the first retry. A new native queue gets [`BACKOFF_INITIAL_DEFAULT`](crate::limits::BACKOFF_INITIAL_DEFAULT).
        10 backoff_initial "backoff_initial_ms": Millis = Millis(0),
        /// Doubling stops here.
        11 backoff_max "backoff_max_ms": Millis = Millis(60_000),
        /// A message rises by one priority for each time this has passed; zero =
        /// priorities are strict.
        12 priority_ageing "priority_ageing_ms": Millis = Millis(0),
        /// Most messages of one group that are leased, or wait for a retry, at one
        /// time. 1 keeps each group in order.
        13 group_concurrency "group_concurrency": u32 = 1,
        /// A group that is not named has weight 1.
        14 group_weights "group_weights": BTreeMap<String, u32> = BTreeMap::new(),
        /// One consumer at a time gets messages.
        15 single_active_consumer "single_active_consumer": bool = false,
        /// A dedup id is remembered for this long; zero = not at all.
        16 dedup_window "dedup_window_ms": Millis = Millis(5 * 60 * 1_000),
        /// Most dedup ids that are remembered.
        17 dedup_count_max "dedup_max_ids": u32 = 100_000,
        /// Most ready messages. Unlike `length_max`, it leaves out leased and delayed ones, and zero is a limit.
        18 ready_max "max_ready": Option<u64> = None,
        /// Most bytes in the bodies of ready messages.
        19 ready_bytes_max "max_ready_bytes": Option<u64> = None,
        /// Higher priorities count as this one; zero = first in, first out.
        20 priority_max "max_priority": u8 = PRIORITY_MAX,
        /// Without a dead-letter target, it drops a message that is [rejected](crate::command::Verdict::Reject).
        21 discard_dead_letters "discard_dead_letters": bool = false,
        /// Its dead letters carry their [history](crate::history), and one that is rejected may go back to queues that
        /// it has left.
        22 dead_letter_history "dead_letter_history": bool = false,
        /// Its client declared it as not durable. It is replicated all the same.
        23 transient "transient": bool = false,
        /// It is deleted when its last consumer leaves.
        24 auto_delete "auto_delete": bool = false,
        /// It is deleted when this session ends. Only a declare sets it.
        25 owner "owner": Option<SessionId> = None,
        /// It is deleted when it was not used for this long; zero = never.
        26 idle_ttl "idle_ttl_ms": Millis = Millis(0),
        /// The arguments that its client declared it with. A declare that sets this is compared only by it, `transient`
        /// and `auto_delete`, so that it still succeeds after an operator has changed other settings.
        27 arguments "arguments": BTreeMap<String, String> = BTreeMap::new(),
        /// The user whose quota it counts for. A later declare by another user does not conflict.
        28 declared_by "declared_by": Option<UserName> = None,
        /// A message that it refuses in an [offer](crate::command::Command::Offer) is dead-lettered.
        29 dead_letter_overflow "dead_letter_overflow": bool = false,
        /// While `priority_max` is zero, it has two priorities that share the deliveries.
        30 two_priorities "two_priorities": bool = false,
        /// The dedup id of a message with this header is taken only while the message is in the queue.
        31 dedup_header "dedup_header": Option<String> = None,
        /// Replaces the backoff.
        32 delayed_retry "delayed_retry": Option<DelayedRetry> = None,
        /// How long an AMQP consumer may hold a delivery.
        33 consumer_timeout "consumer_timeout_ms": Option<Millis> = None,
        /// Most deliveries per period.
        34 rate_limit "rate_limit": Option<Rate> = None,
        /// The deliveries that may come at once; zero = the default for the rate.
        35 rate_burst "rate_burst": u32 = 0,
        /// Most deliveries per period of each group.
        36 group_rate_limit "group_rate_limit": Option<Rate> = None,
        /// As `rate_burst`, of each group.
        37 group_rate_burst "group_rate_burst": u32 = 0,
        /// Most leased messages; 0 = unlimited.
        38 leased_max "max_leased": u32 = 0,
        /// A stream keeps its messages for this long; zero = no limit.
        39 max_age "max_age_ms": Millis = Millis(0),
        /// Acked messages stay in its [history](crate::stream) for this long; zero = it has none.
        40 keep_acked "keep_acked_ms": Millis = Millis(0),
        /// The bytes of its history, which must have this limit.
        41 keep_bytes "keep_bytes": u64 = 0,
        /// Whether a message with a known dedup id is dropped, or replaces the waiting one.
        42 dedup_mode "dedup_mode": DedupMode = DedupMode::Drop,
        /// A replacement is delayed until at most this long after the first of the replaced publishes; zero = no limit.
        43 dedup_delay_max "dedup_delay_max_ms": Millis = Millis(0),
        /// Only a failure uses an attempt. A message that an AMQP consumer returns, or holds past its timeout, uses none.
        44 count_only_failures "count_only_failures": bool = false,
        /// While `priority_max` is zero, it has 32 strict priorities, in place of `two_priorities`.
        45 strict_priorities "strict_priorities": bool = false,
    }
    unlisted {
        /// All arguments of its AMQP declare, as a JSON object.
        100 declared_arguments: String,
        /// Under `OldRule::RoutingInfoInRecords`: messages before this position came while it had no dead-letter exchange, so their routing keys were not kept.
        101 keys_kept_from: u64,
        /// The [placement](crate::placement) that holds its messages. Only the first declare and a move set it.
        102 placement: PlacementName,
        /// Set on a [delay queue](Settings::is_delay_queue).
        103 holds_delayed: (),
        /// Set on a [backlog queue](Settings::is_backlog_queue): the name of the deleted queue.
        104 former_name: QueueName,
        /// In one of several partitions: its current share of the queue's limits.
        105 share: crate::placement::Share,
        /// In the root: what chose its placement.
        106 placed_by: crate::placement::PlacedBy,
        /// Set while it is being moved.
        107 seal: crate::placement::Seal,
        /// Set while it takes no messages, because a delete checks that it is empty.
        108 delete_check: crate::placement::DeleteCheck,
        /// Only the first declare sets it. See [`Settings::type_of_queue`].
        109 queue_type: crate::policy::QueueType,
        /// Of a stream: its next offset is at least this. A recovered root tells it to the shards, which may not have been recovered.
        110 offset_min: u64,
        /// Its overflow is the default of AMQP, and nobody has asked for it. See [`Settings::length_overflow`].
        111 has_implied_overflow: (),
        /// Its `backoff_initial` is the default of a new queue, and nobody has asked for it.
        112 has_implied_backoff: (),
        /// The policies that give it settings beside those that `overrides` names.
        113 further_policies: crate::policy::FurtherPolicies,
        /// Of a backlog queue: a dead letter without a route [waits](crate::limits::ROUTE_WAIT) before it is dropped.
        114 awaits_routes: (),
        /// Its `deliveries_max` is the default of a quorum queue, and nobody has asked for it. In a declare, false forgoes that default.
        115 has_implied_limit: bool,
    }
}

settings! {
    /// Settings of an exchange; see `ExchangeSettings` in the public API for bounds.
    ExchangeSettings, ExchangeSettingsPatch {
        /// Receives the messages that this exchange cannot route.
        1 alternate "alternate_exchange": Option<ExchangeName> = None,
        /// A dedup id is remembered for this long; zero = not at all (default).
        2 dedup_window "dedup_window_ms": Millis = Millis(0),
        /// Most dedup ids that are remembered.
        3 dedup_count_max "dedup_max_ids": u32 = 100_000,
        /// Its client declared it as not durable. It is replicated all the same.
        4 transient "transient": bool = false,
        /// It is deleted when the last binding from it is removed.
        5 auto_delete "auto_delete": bool = false,
        /// Only other exchanges route to it; gateways refuse their clients' publishes.
        6 internal "internal": bool = false,
        /// It also routes to the queue whose name is the routing key.
        7 by_queue_name "by_queue_name": bool = false,
        /// A consistent-hash exchange hashes this header instead of the routing key. Only a declare sets it.
        8 hash_header "hash_header": Option<String> = None,
    }
    unlisted {
        /// All arguments of its AMQP declare, as a JSON object.
        100 declared_arguments: String,
        /// The [placement](crate::placement) in which it routes. Only the first declare and a move set it.
        102 placement: PlacementName,
        /// Holds its messages until their delay ends, if it [is of that type](ExchangeSettings::is_delaying).
        103 delay_queue: QueueName,
        /// The user whose quota those messages count for.
        104 declared_by: UserName,
        /// In the root: what chose its placement.
        106 placed_by: crate::placement::PlacedBy,
        /// The policies that give it settings beside those that `overrides` names.
        113 further_policies: crate::policy::FurtherPolicies,
    }
}

/// A retry delay that grows linearly with a message's failures, without jitter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRetry {
    /// What it applies to.
    pub of: DelayedReturns,
    /// The delay after the first failure, and what each further one adds.
    pub min: Millis,
    /// The longest delay.
    pub max: Millis,
}

/// Which messages a [`DelayedRetry`] delays. The state machine knows only failures. For a message that its consumer
/// gives back without blaming it, the gateway names the delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelayedReturns {
    /// Those that failed.
    Failed,
    /// Those that were given back.
    Returned,
    /// Both.
    All,
}

impl DelayedReturns {
    /// Every one, with its name in the public API.
    pub const NAMED: [(&str, Self); 3] = [
        ("failed", Self::Failed),
        ("returned", Self::Returned),
        ("all", Self::All),
    ];

    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMED[self as usize].0
    }
}
