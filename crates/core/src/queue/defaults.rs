//! The defaults of a new queue that its stored settings cannot have, because a stored default never changes.
//!
//! They are stored as values, and marked as *implied*: nobody has asked for them, so they give way to a policy and to a limit
//! that is set in Quorate's own terms.

use crate::command::{Overflow, Settings, SettingsPatch};
use crate::limits::{BACKOFF_INITIAL_DEFAULT, QUORUM_DELIVERIES_DEFAULT};
use crate::version::MachineVersion;

impl Settings {
    /// What happens at `max_length` and `max_bytes`. RabbitMQ's default, which drops messages, holds only for RabbitMQ's limits.
    #[must_use]
    #[inline]
    pub fn length_overflow(&self) -> Overflow {
        match self.has_length_limit() && self.is_overflow_implied() {
            true => Overflow::Reject,
            false => self.overflow,
        }
    }

    /// Of declared settings: whether a new queue like this gets a backoff. One that an AMQP client declares has none, as in RabbitMQ.
    #[must_use]
    pub fn has_native_defaults(&self) -> bool {
        !self.dead_letter_history && !self.is_stream()
    }

    /// Adds the defaults that a declare with this patch leaves to the broker.
    pub(crate) fn imply_defaults(&mut self, patch: &SettingsPatch) {
        self.has_implied_overflow = self.has_default_overflow_of_amqp().then_some(());
        if self.has_native_defaults() && patch.backoff_initial.is_none() {
            self.backoff_initial = BACKOFF_INITIAL_DEFAULT;
            self.has_implied_backoff = Some(());
        }
    }

    /// Adds the defaults of RabbitMQ 4.4 that a declare with this patch leaves to the broker, if this is a quorum queue of an AMQP client.
    pub fn imply_quorum_defaults(&mut self, patch: &SettingsPatch) {
        self.has_implied_limit = None;
        if !self.two_priorities || !self.dead_letter_history {
            return;
        }
        self.count_only_failures = patch.count_only_failures.unwrap_or(true);
        self.strict_priorities = patch.strict_priorities.unwrap_or(true);
        let has_own_limit = self.deliveries_max != 0 || self.arguments.contains_key("x-delivery-limit");
        if !has_own_limit && patch.has_implied_limit != Some(false) {
            self.deliveries_max = QUORUM_DELIVERIES_DEFAULT;
            self.has_implied_limit = Some(true);
        }
    }

    /// The settings that an update names are no longer implied. A limit on ready messages that no AMQP argument sets rejects.
    pub(crate) fn adopt_named(&mut self, patch: &SettingsPatch) {
        let mut arguments = patch.arguments.iter().flat_map(|arguments| arguments.keys());
        let is_own_limit = patch.limits_ready() && !arguments.any(|name| name.starts_with("x-max-length"));
        if is_own_limit && patch.overflow.is_none() && self.has_implied_overflow.is_some() {
            self.overflow = Overflow::Reject;
            self.has_implied_overflow = None;
        }
        self.has_implied_overflow.take_if(|()| patch.overflow.is_some());
        self.has_implied_backoff
            .take_if(|()| patch.backoff_initial.is_some());
        self.has_implied_limit.take_if(|_| patch.deliveries_max.is_some());
    }

    /// Whether neither a declare, an update nor a policy has named the overflow.
    pub(crate) fn is_overflow_implied(&self) -> bool {
        self.has_implied_overflow.is_some() && self.overridden_by("overflow").is_none()
    }

    pub(crate) fn has_length_limit(&self) -> bool {
        self.length_max != 0 || self.bytes_max != 0
    }

    /// Of declared settings: whether an AMQP client has declared the queue without `x-overflow`.
    pub(crate) fn has_default_overflow_of_amqp(&self) -> bool {
        self.dead_letter_history
            && self.overflow == Overflow::DropHead
            && !self.arguments.contains_key("x-overflow")
    }
}

impl SettingsPatch {
    /// Whether it has a setting that release 0.6.0 cannot decode.
    pub(crate) fn needs_version_7(&self) -> bool {
        self.count_only_failures.is_some()
            || self.strict_priorities.is_some()
            || self.has_implied_limit.is_some()
    }

    /// The same without the flags that are off, if the version in force does not have them.
    #[must_use]
    pub fn under(mut self, in_force: MachineVersion) -> Self {
        for flag in [
            &mut self.count_only_failures,
            &mut self.strict_priorities,
            &mut self.has_implied_limit,
        ] {
            flag.take_if(|is_set| !*is_set && in_force < MachineVersion::V7);
        }
        self
    }

    /// Whether it sets a limit on the ready messages.
    pub(crate) fn limits_ready(&self) -> bool {
        self.ready_max.flatten().is_some() || self.ready_bytes_max.flatten().is_some()
    }
}
