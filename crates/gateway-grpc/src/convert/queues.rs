//! Converts queue settings, queue counts and the states that a purge removes.

use std::collections::BTreeMap;

use quorate_node::BrokerError;
use quorate_node::rates::Rates;
use quorate_node::types::{
    DedupMode, ExchangeName, Millis, Overflow, Partial, PlacementName, PurgeStates, QueueCounts, QueueName,
    QueueType, QueueView, Rate, Settings, SettingsPatch, VhostName, WallOffset,
};
use quorate_proto::v1;

use super::policies::applied;
use super::{named, optional};
use crate::error::invalid;

/// Each row pairs a field of the API with the field of the core.
macro_rules! settings {
    ($($wire:ident => $core:ident,)*) => {
        /// The fields of `v1::QueueSettings`.
        pub(crate) const QUEUE_SETTINGS: &[&str] = &[$(stringify!($wire),)* "placement", "type"];

        pub(crate) fn settings_patch(
            vhost: &VhostName,
            settings: Option<v1::QueueSettings>,
        ) -> Result<SettingsPatch, BrokerError> {
            let settings = settings.unwrap_or_default();
            Ok(SettingsPatch {
                $($core: match settings.$wire {
                    Some(wire) => Setting::parse(wire, stringify!($wire), vhost)?,
                    None => None,
                },)*
                placement: placement(settings.placement)?,
                queue_type: optional(settings.r#type.unwrap_or_default().trim(), queue_type)?,
                ..Default::default()
            })
        }

        pub(crate) fn settings(settings: &Settings) -> v1::QueueSettings {
            let mut shown = v1::QueueSettings {
                $($wire: settings.$core.wire(),)*
                placement: settings.placement.as_ref().map(ToString::to_string),
                r#type: Some(settings.type_of_queue().name().to_owned()),
            };
            // This API has only `max_length` and `max_bytes` as limits.
            shown.overflow = settings.length_overflow().wire();
            shown
        }
    };
}

settings! {
    lease_ms => lease,
    max_deliveries => deliveries_max,
    dead_letter_queue => dead_letter_queue,
    dead_letter_exchange => dead_letter_exchange,
    dead_letter_routing_key => dead_letter_routing_key,
    max_length => length_max,
    max_bytes => bytes_max,
    overflow => overflow,
    message_ttl_ms => message_ttl,
    backoff_initial_ms => backoff_initial,
    backoff_max_ms => backoff_max,
    priority_ageing_ms => priority_ageing,
    group_concurrency => group_concurrency,
    group_weights => group_weights,
    single_active_consumer => single_active_consumer,
    dedup_window_ms => dedup_window,
    dedup_max_ids => dedup_count_max,
    max_priority => priority_max,
    idle_ttl_ms => idle_ttl,
    max_ready => ready_max,
    max_ready_bytes => ready_bytes_max,
    rate_limit => rate_limit,
    rate_burst => rate_burst,
    group_rate_limit => group_rate_limit,
    group_rate_burst => group_rate_burst,
    max_leased => leased_max,
    max_age_ms => max_age,
    keep_acked_ms => keep_acked,
    keep_bytes => keep_bytes,
    dedup_mode => dedup_mode,
    dedup_delay_max_ms => dedup_delay_max,
    count_only_failures => count_only_failures,
    strict_priorities => strict_priorities,
}

/// A type of the core's settings.
trait Setting: Sized {
    type Wire;
    /// `None` leaves the setting unchanged.
    fn parse(wire: Self::Wire, field: &'static str, vhost: &VhostName) -> Result<Option<Self>, BrokerError>;
    fn wire(&self) -> Option<Self::Wire>;
}

macro_rules! setting_types {
    ($($type:ty as $wire:ty: |$given:ident, $field:pat, $vhost:pat_param| $parse:expr, |$value:ident| $show:expr;)*) => {$(
        impl Setting for $type {
            type Wire = $wire;

            fn parse($given: $wire, $field: &'static str, $vhost: &VhostName) -> Result<Option<Self>, BrokerError> {
                $parse
            }

            fn wire(&self) -> Option<$wire> {
                let $value = self;
                $show
            }
        }
    )*};
}

setting_types! {
    bool as bool: |flag, _, _| Ok(Some(flag)), |flag| Some(*flag);
    u32 as u32: |count, _, _| Ok(Some(count)), |count| Some(*count);
    u64 as u64: |count, _, _| Ok(Some(count)), |count| Some(*count);
    u8 as u32:
        |count, field, _| count.try_into().map(Some).map_err(|_| invalid(field, format!("0 to 255, not {count}"))),
        |count| Some((*count).into());
    Millis as u64: |ms, _, _| Ok(Some(Millis(ms))), |span| Some(span.0);
    Option<u64> as v1::Limit: |limit, _, _| Ok(Some(limit.value)), |limit| Some(v1::Limit { value: *limit });
    BTreeMap<String, u32> as v1::GroupWeights:
        |groups, _, _| Ok(Some(groups.weights)),
        |weights| Some(v1::GroupWeights { weights: weights.clone() });
    Overflow as i32: |policy, _, _| overflow(policy), |policy| Some(wire_overflow(*policy).into());
    DedupMode as String:
        |text, field, _| optional(text.trim(), |text| {
            DedupMode::named(text).ok_or_else(|| invalid(field, format!("drop or replace, not {text:?}")))
        }),
        |mode| Some(mode.name().to_owned());
    Option<Rate> as String:
        |text, field, _| Rate::parse(&text).map(Some).ok_or_else(|| invalid(field, format!("expected {}", Rate::EXPECTED))),
        |rate| Some(rate.map_or_default(|rate| rate.to_string()));
    Option<String> as String:
        |text, _, _| cleared_if_empty(Some(text), |text| Ok(text.to_owned())),
        |text| text.clone();
    Option<QueueName> as String:
        |name, field, vhost| cleared_if_empty(Some(name), |name| {
            named(field, name, |name| QueueName::in_vhost(vhost, name))
        }),
        |name| name.as_ref().map(ToString::to_string);
    Option<ExchangeName> as String:
        |name, field, vhost| cleared_if_empty(Some(name), |name| {
            named(field, name, |name| ExchangeName::in_vhost(vhost, name))
        }),
        |name| name.as_ref().map(ToString::to_string);
}

/// Of a patch: unset leaves a setting, and empty clears it.
pub(super) fn cleared_if_empty<T>(
    text: Option<String>,
    parse: impl FnOnce(&str) -> Result<T, BrokerError>,
) -> Result<Option<Option<T>>, BrokerError> {
    text.map(|text| optional(&text, parse)).transpose()
}

/// A placement cannot be cleared, so empty means unset.
pub(super) fn placement(name: Option<String>) -> Result<Option<PlacementName>, BrokerError> {
    optional(&name.unwrap_or_default(), |name| {
        named("placement", name, PlacementName::new)
    })
}

fn queue_type(name: &str) -> Result<QueueType, BrokerError> {
    let found = (QueueType::ALL.into_iter()).find(|it| it.name().eq_ignore_ascii_case(name));
    found.ok_or_else(|| invalid("type", "must be classic, quorum or stream"))
}

fn overflow(overflow: i32) -> Result<Option<Overflow>, BrokerError> {
    match v1::Overflow::try_from(overflow) {
        Ok(v1::Overflow::Unspecified) => Ok(None),
        Ok(v1::Overflow::Reject) => Ok(Some(Overflow::Reject)),
        Ok(v1::Overflow::DropHead) => Ok(Some(Overflow::DropHead)),
        Err(_) => Err(invalid("overflow", "not a known policy")),
    }
}

fn wire_overflow(overflow: Overflow) -> v1::Overflow {
    match overflow {
        Overflow::Reject => v1::Overflow::Reject,
        Overflow::DropHead => v1::Overflow::DropHead,
    }
}

pub(crate) fn queue_info(view: &QueueView, offset: WallOffset) -> v1::QueueInfo {
    v1::QueueInfo {
        name: view.name.to_string(),
        id: view.id.0,
        settings: Some(settings(&view.settings)),
        counts: Some(counts(&view.counts)),
        paused: view.paused,
        policies: Some(applied(&view.policies, view.settings.sources())),
        oldest_ready_published_at_ms: offset.show(view.oldest.ready),
        oldest_leased_published_at_ms: offset.show(view.oldest.leased),
        active_consumer: view.active_consumer.clone().unwrap_or_default(),
        partial: view.partial.map(partial),
    }
}

pub(crate) fn queue_activity(view: &QueueView, rates: &Rates, offset: WallOffset) -> v1::QueueActivity {
    v1::QueueActivity {
        in_per_second: rates.published,
        out_per_second: rates.left,
        drain_ms: rates.time_to_drain(view).map(|it| it.as_millis() as u64),
        oldest_ready_due_at_ms: offset.show(view.oldest.ready_due),
        oldest_leased_due_at_ms: offset.show(view.oldest.leased_due),
        partial: view.partial.map(partial),
    }
}

pub(crate) fn partial(mark: Partial) -> v1::Partial {
    v1::Partial {
        age_ms: mark.age_ms(),
    }
}

fn counts(counts: &QueueCounts) -> v1::QueueCounts {
    v1::QueueCounts {
        ready: counts.ready,
        delayed: counts.delayed,
        leased: counts.leased,
        dead: counts.dead,
        bytes: counts.bytes,
        consumers: counts.consumers,
        published: counts.published,
        acked: counts.acked,
        expired: counts.expired,
        dead_lettered: counts.dead_lettered,
        dropped: counts.dropped,
        deleted: counts.deleted,
        redelivered: counts.redelivered,
        moved: counts.moved,
        replaced: counts.replaced,
        duplicates: counts.duplicates,
        dead_letter_backlog: counts.dead_letter_backlog,
        groups: counts.groups,
    }
}

/// An empty list means the states that wait to be leased.
pub(crate) fn purge_states(states: &[i32]) -> Result<PurgeStates, BrokerError> {
    if states.is_empty() {
        return Ok(PurgeStates::WAITING);
    }
    let mut purge = PurgeStates {
        ready: false,
        delayed: false,
        dead: false,
    };
    for state in states {
        match v1::MessageState::try_from(*state) {
            Ok(v1::MessageState::Ready) => purge.ready = true,
            Ok(v1::MessageState::Delayed) => purge.delayed = true,
            Ok(v1::MessageState::Dead) => purge.dead = true,
            _ => return Err(invalid("states", "only ready, delayed and dead can be purged")),
        }
    }
    Ok(purge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_text_clears_and_an_unset_one_leaves() {
        let patch = settings_patch(
            &VhostName::default(),
            Some(v1::QueueSettings {
                dead_letter_queue: Some(String::new()),
                dead_letter_exchange: Some("letters".to_owned()),
                ..v1::QueueSettings::default()
            }),
        )
        .unwrap();
        assert_eq!(patch.dead_letter_queue, Some(None));
        assert_eq!(
            patch.dead_letter_exchange,
            Some(Some(ExchangeName::new("letters").unwrap()))
        );
        assert_eq!(patch.dead_letter_routing_key, None);
        assert_eq!(patch.group_weights, None);
        assert_eq!(
            settings_patch(&VhostName::default(), None).unwrap(),
            SettingsPatch::default()
        );
    }

    #[test]
    fn a_malformed_setting_is_named() {
        let named = |settings| {
            settings_patch(&VhostName::default(), Some(settings))
                .unwrap_err()
                .to_string()
        };
        let exchange = named(v1::QueueSettings {
            dead_letter_exchange: Some(" x".to_owned()),
            ..v1::QueueSettings::default()
        });
        assert!(exchange.starts_with("dead_letter_exchange: "), "{exchange}");
        let overflow = named(v1::QueueSettings {
            overflow: Some(77),
            ..v1::QueueSettings::default()
        });
        assert!(overflow.starts_with("overflow: "), "{overflow}");
        let priority = named(v1::QueueSettings {
            max_priority: Some(256),
            ..v1::QueueSettings::default()
        });
        assert_eq!(priority, "max_priority: 0 to 255, not 256");
        let placement = named(v1::QueueSettings {
            placement: Some(" x".to_owned()),
            ..v1::QueueSettings::default()
        });
        assert!(placement.starts_with("placement: "), "{placement}");
    }

    #[test]
    fn settings_come_back_as_they_were_given() {
        let asked = v1::QueueSettings {
            dedup_mode: Some("replace".to_owned()),
            dedup_delay_max_ms: Some(9),
            count_only_failures: Some(true),
            strict_priorities: Some(true),
            lease_ms: Some(1),
            max_deliveries: Some(2),
            dead_letter_queue: None,
            max_length: Some(3),
            max_bytes: Some(4),
            overflow: Some(v1::Overflow::DropHead.into()),
            message_ttl_ms: Some(5),
            backoff_initial_ms: Some(6),
            backoff_max_ms: Some(7),
            dead_letter_exchange: Some("x".to_owned()),
            dead_letter_routing_key: Some("k".to_owned()),
            priority_ageing_ms: Some(8),
            group_concurrency: Some(9),
            group_weights: Some(v1::GroupWeights {
                weights: BTreeMap::from([("g".to_owned(), 10)]),
            }),
            single_active_consumer: Some(true),
            dedup_window_ms: Some(11),
            dedup_max_ids: Some(12),
            max_priority: Some(255),
            idle_ttl_ms: Some(13),
            max_ready: Some(v1::Limit { value: Some(0) }),
            max_ready_bytes: Some(v1::Limit { value: None }),
            rate_limit: Some("20/s".to_owned()),
            rate_burst: Some(14),
            group_rate_limit: Some("5/10min".to_owned()),
            group_rate_burst: Some(15),
            max_leased: Some(16),
            placement: Some("orders".to_owned()),
            r#type: Some("stream".to_owned()),
            max_age_ms: Some(17),
            keep_acked_ms: Some(18),
            keep_bytes: Some(19),
        };
        let patch = settings_patch(&VhostName::default(), Some(asked.clone())).unwrap();
        let kept = Settings::default().patched(&patch);
        assert_eq!(settings(&kept), asked);
    }

    #[test]
    fn only_what_nobody_holds_can_be_purged() {
        assert_eq!(purge_states(&[]).unwrap(), PurgeStates::WAITING);
        let dead = purge_states(&[v1::MessageState::Dead.into()]).unwrap();
        assert!(dead.dead && !dead.ready && !dead.delayed);
        for state in [v1::MessageState::Leased, v1::MessageState::Acked] {
            let error = purge_states(&[state.into()]).unwrap_err().to_string();
            assert!(error.starts_with("states: "), "{error}");
        }
    }
}
