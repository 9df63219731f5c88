//! Access to queue settings by name, for programs that handle all of them alike.

use std::collections::BTreeMap;
use std::convert::identity;
use std::time::Duration;

use quorate_proto::v1;

use crate::error::{Error, Result};
use crate::message::millis;
use crate::queue_settings::{Overflow, QUEUE_SETTINGS, QueueSettings};

/// A row of [`QUEUE_SETTINGS`].
#[derive(Debug)]
pub struct Setting {
    /// The name in the protocol, in JSON and in errors.
    pub name: &'static str,
    /// The values that it takes.
    pub kind: SettingKind,
    /// The section of a form or a help text that has it.
    pub purpose: SettingPurpose,
    /// The command-line flag, without `--`.
    pub flag: &'static str,
    /// The label in a form.
    pub label: &'static str,
    /// The help text of the flag.
    pub help: &'static str,
    pub(crate) get: fn(&QueueSettings) -> Option<SettingValue>,
    /// Returns `None` if the value does not fit the type.
    pub(crate) set: fn(&mut QueueSettings, SettingValue) -> Option<()>,
}

/// The values that a setting takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SettingKind {
    /// [`SettingValue::Duration`].
    Duration,
    /// [`SettingValue::Number`], from the first to the second number. The broker may have narrower bounds.
    Count(u64, u64),
    /// [`SettingValue::Number`] of bytes.
    Size,
    /// [`SettingValue::Number`] from 0 to 255.
    Priority,
    /// [`SettingValue::Limit`] of messages.
    CountLimit,
    /// [`SettingValue::Limit`] of bytes.
    SizeLimit,
    /// [`SettingValue::Text`], with its placeholder in a help text.
    Text(&'static str),
    /// [`SettingValue::Overflow`].
    Overflow,
    /// [`SettingValue::Weights`].
    Weights,
    /// [`SettingValue::Flag`].
    Flag,
}

/// What a setting is for. The purposes are ordered with the most used one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum SettingPurpose {
    /// How much the queue holds.
    Limits,
    /// How fast it delivers.
    Rate,
    /// When a failed message is delivered again.
    Retries,
    /// Where dead letters go.
    DeadLetters,
    /// How long messages and the queue are kept.
    Retention,
    /// Which message and which consumer come next.
    Order,
    /// Groups of messages.
    Groups,
    /// Deduplication.
    Dedup,
    /// The type of the queue, and the nodes that hold it.
    Storage,
}

/// The value of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SettingValue {
    /// A duration, in whole milliseconds.
    Duration(Duration),
    /// A count, size or priority.
    Number(u64),
    /// A limit for which zero is a valid value. `None` is unlimited.
    Limit(Option<u64>),
    /// A name, a key or a rate. Empty means none.
    Text(String),
    /// An overflow policy.
    Overflow(Overflow),
    /// Weights by group.
    Weights(BTreeMap<String, u32>),
    /// On or off.
    Flag(bool),
}

impl Setting {
    /// Returns all settings in the order of their purposes.
    #[must_use]
    pub fn by_purpose() -> Vec<&'static Self> {
        let mut settings = Vec::from_iter(QUEUE_SETTINGS);
        settings.sort_by_key(|setting| setting.purpose);
        settings
    }

    /// Returns whether a stream has this setting, or else whether any other queue has it.
    #[must_use]
    pub fn applies(&self, is_stream: bool) -> bool {
        match self.name {
            "type" | "max_bytes" | "dedup_window_ms" | "dedup_max_ids" | "placement" => true,
            "max_age_ms" => is_stream,
            _ => !is_stream,
        }
    }
}

impl SettingPurpose {
    /// Returns the heading of its section.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            Self::Limits => "Size limits",
            Self::Rate => "Delivery rate",
            Self::Retries => "Retries",
            Self::DeadLetters => "Dead letters",
            Self::Retention => "Expiry and retention",
            Self::Order => "Order",
            Self::Groups => "Message groups",
            Self::Dedup => "Deduplication",
            Self::Storage => "Type and placement",
        }
    }
}

impl QueueSettings {
    /// Returns whether the type is `stream`.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.queue_type.as_deref() == Some("stream")
    }

    /// Returns whether the queue keeps its acked messages.
    #[must_use]
    pub fn keeps_history(&self) -> bool {
        self.keep_acked > Some(Duration::ZERO)
    }

    /// Returns whether a limit of the history is set, also to zero.
    #[must_use]
    pub fn sets_history(&self) -> bool {
        self.keep_acked.is_some() || self.keep_bytes.is_some()
    }

    /// Returns the value of a setting, if it is set.
    #[must_use]
    pub fn get(&self, setting: &Setting) -> Option<SettingValue> {
        (setting.get)(self)
    }

    /// Sets the value of a setting.
    ///
    /// # Errors
    ///
    /// [`Invalid`](Error::Invalid) if the value does not fit the setting's type. The broker checks its bounds.
    pub fn set(&mut self, setting: &Setting, value: SettingValue) -> Result<()> {
        let invalid = || {
            Error::Invalid(format!(
                "{}: the value is too large or of another type",
                setting.name
            ))
        };
        (setting.set)(self, value).ok_or_else(invalid)
    }
}

/// The Rust type of a setting.
pub(crate) trait Field: Sized {
    type Wire;
    fn into_wire(self) -> Self::Wire;
    fn from_wire(wire: Self::Wire) -> Option<Self>;
    fn into_value(self) -> SettingValue;
    fn from_value(value: SettingValue) -> Option<Self>;
}

macro_rules! fields {
    ($($type:ty as $variant:ident, $wire:ty: $into_wire:expr, $from_wire:expr;)*) => {$(
        #[allow(clippy::useless_conversion, clippy::redundant_closure_call, reason = "only for some types")]
        impl Field for $type {
            type Wire = $wire;

            fn into_wire(self) -> $wire {
                $into_wire(self)
            }

            fn from_wire(wire: $wire) -> Option<Self> {
                $from_wire(wire)
            }

            fn into_value(self) -> SettingValue {
                SettingValue::$variant(self.into())
            }

            fn from_value(value: SettingValue) -> Option<Self> {
                match value {
                    SettingValue::$variant(value) => value.try_into().ok(),
                    _ => None,
                }
            }
        }
    )*};
}

fields! {
    Duration as Duration, u64: millis, |ms| Some(Duration::from_millis(ms));
    u32 as Number, u32: identity, Some;
    u64 as Number, u64: identity, Some;
    Option<u64> as Limit, v1::Limit: |value| v1::Limit { value }, |limit: v1::Limit| Some(limit.value);
    String as Text, String: identity, Some;
    Overflow as Overflow, i32: overflow_to_wire, overflow_from_wire;
    BTreeMap<String, u32> as Weights, v1::GroupWeights:
        |weights| v1::GroupWeights { weights }, |groups: v1::GroupWeights| Some(groups.weights);
    bool as Flag, bool: identity, Some;
}

fn overflow_to_wire(overflow: Overflow) -> i32 {
    match overflow {
        Overflow::Reject => v1::Overflow::Reject.into(),
        Overflow::DropHead => v1::Overflow::DropHead.into(),
    }
}

fn overflow_from_wire(wire: i32) -> Option<Overflow> {
    match v1::Overflow::try_from(wire).ok()? {
        v1::Overflow::Reject => Some(Overflow::Reject),
        v1::Overflow::DropHead => Some(Overflow::DropHead),
        v1::Overflow::Unspecified => None,
    }
}
