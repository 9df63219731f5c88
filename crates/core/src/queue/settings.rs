//! Validation of queue settings.
//!
//! Fields are named as in the public API, because the names appear in rejections that users read.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::{Settings, SettingsPatch};
use crate::exchange::check_routing_key;
use crate::ids::{ExchangeName, Millis, QueueName};
use crate::limits;
use crate::message::dedup::Span;
use crate::outcome::Rejection;
use crate::rate_limit::Rate;

impl Settings {
    /// Dead letters leave the queue, if they can.
    pub(crate) fn sends_dead_letters(&self) -> bool {
        self.dead_letter_queue.is_some() || self.dead_letter_exchange.is_some()
    }

    /// Every field is within its bounds.
    pub fn check(&self) -> Result<(), Rejection> {
        check_lease("lease_ms", Some(self.lease))?;
        if self.deliveries_max > limits::DELIVERIES_MAX {
            let problem = format!("0 to {}, not {}", limits::DELIVERIES_MAX, self.deliveries_max);
            return Err(invalid("max_deliveries", problem));
        }
        if self.dead_letter_queue.is_some() && self.dead_letter_exchange.is_some() {
            let problem = "not together with dead_letter_queue".to_owned();
            return Err(invalid("dead_letter_exchange", problem));
        }
        if let Some(key) = &self.dead_letter_routing_key {
            check_routing_key("dead_letter_routing_key", key)?;
        }
        check_span("message_ttl_ms", self.message_ttl)?;
        check_span("backoff_initial_ms", self.backoff_initial)?;
        check_span("backoff_max_ms", self.backoff_max)?;
        check_span("priority_ageing_ms", self.priority_ageing)?;
        if !(1..=limits::GROUP_CONCURRENCY_MAX).contains(&self.group_concurrency) {
            let (max, is) = (limits::GROUP_CONCURRENCY_MAX, self.group_concurrency);
            return Err(invalid("group_concurrency", format!("1 to {max}, not {is}")));
        }
        check_weights(&self.group_weights)?;
        check_span("idle_ttl_ms", self.idle_ttl)?;
        check_span("max_age_ms", self.max_age)?;
        check_span("keep_acked_ms", self.keep_acked)?;
        if self.keeps_history() && self.keep_bytes == 0 {
            let problem =
                "a history needs a limit on its size, because quotas do not count it; set keep_bytes too";
            return Err(invalid("keep_acked_ms", problem.to_owned()));
        }
        check_span("consumer_timeout_ms", self.consumer_timeout.unwrap_or_default())?;
        check_label("dedup_header", self.dedup_header.as_deref().unwrap_or_default())?;
        if self.replaces() && self.dedup_header.is_some() {
            let problem = "a queue with dedup_header (x-message-deduplication) cannot replace messages";
            return Err(invalid("dedup_mode", problem.to_owned()));
        }
        check_span("dedup_delay_max_ms", self.dedup_delay_max)?;
        self.delayed_retry
            .map_or(Ok(()), |retry| check_span("delayed_retry", retry.max))?;
        check_rate("rate", self.rate_limit, self.rate_burst)?;
        check_rate("group_rate", self.group_rate_limit, self.group_rate_burst)?;
        let bytes: usize = self
            .arguments
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        if bytes > limits::ARGUMENT_BYTES_MAX {
            let max = limits::ARGUMENT_BYTES_MAX;
            return Err(invalid("arguments", format!("at most {max} bytes, not {bytes}")));
        }
        self.dedup().check()
    }

    /// `name: is X, asked Y` for each difference to what a declare asks for.
    #[must_use]
    pub fn conflicts(&self, patch: &SettingsPatch) -> Vec<String> {
        if self.overrides.is_some() {
            return self.declared().conflicts(patch);
        }
        let Some(asked) = &patch.arguments else {
            let declared_by = self.declared_by.clone();
            return self.differing(&Self {
                declared_by,
                ..self.patched(patch)
            });
        };
        let flags = SettingsPatch {
            transient: patch.transient,
            auto_delete: patch.auto_delete,
            ..SettingsPatch::default()
        };
        let names: BTreeSet<&String> = self.arguments.keys().chain(asked.keys()).collect();
        let arguments = names.into_iter().filter_map(|name| {
            let [is, asked] = [&self.arguments, asked].map(|of| of.get(name).map(String::as_str));
            (is != asked).then(|| {
                format!(
                    "{name}: is {}, asked {}",
                    is.unwrap_or("none"),
                    asked.unwrap_or("none")
                )
            })
        });
        self.differing(&self.patched(&flags))
            .into_iter()
            .chain(arguments)
            .collect()
    }

    /// What a declare with `arguments` adds to an existing queue: the [adopted](SettingsPatch::adopted) settings that
    /// the queue lacks.
    pub(crate) fn adopting(&self, patch: &SettingsPatch) -> SettingsPatch {
        let asked = patch.adopted();
        SettingsPatch {
            two_priorities: asked
                .two_priorities
                .filter(|asked| *asked && !self.two_priorities),
            declared_arguments: asked
                .declared_arguments
                .filter(|_| self.declared_arguments.is_none()),
            dedup_header: asked.dedup_header.filter(|_| self.dedup_header.is_none()),
            delayed_retry: asked.delayed_retry.filter(|_| self.delayed_retry.is_none()),
            ..SettingsPatch::default()
        }
    }

    /// The vhosts of its dead-letter targets.
    pub(crate) fn target_vhosts(&self) -> [Option<&str>; 2] {
        [
            self.dead_letter_queue.as_ref().map(QueueName::vhost),
            self.dead_letter_exchange.as_ref().map(ExchangeName::vhost),
        ]
    }

    /// How long dedup ids are known.
    pub(crate) fn dedup(&self) -> Span {
        Span {
            time: self.dedup_window,
            count_max: self.dedup_count_max,
        }
    }
}

impl SettingsPatch {
    /// The settings for arguments that release 0.2.0 ignores. A queue may have been declared with those arguments
    /// by that release, so a declare does not compare these settings, and adds them to a queue that lacks them.
    pub(crate) fn adopted(&self) -> Self {
        Self {
            two_priorities: self.two_priorities,
            declared_arguments: self.declared_arguments.clone(),
            dedup_header: self.dedup_header.clone(),
            delayed_retry: self.delayed_retry,
            ..Self::default()
        }
    }
}

fn check_rate(prefix: &str, rate: Option<Rate>, burst: u32) -> Result<(), Rejection> {
    if rate.is_some_and(|rate| !rate.is_within_bounds()) {
        return Err(invalid(&format!("{prefix}_limit"), Rate::EXPECTED.to_owned()));
    }
    if burst > limits::RATE_COUNT_MAX {
        let problem = format!("0 to {}, not {burst}", limits::RATE_COUNT_MAX);
        return Err(invalid(&format!("{prefix}_burst"), problem));
    }
    Ok(())
}

fn check_weights(weights: &BTreeMap<String, u32>) -> Result<(), Rejection> {
    const FIELD: &str = "group_weights";
    if weights.len() > limits::GROUP_WEIGHTS_MAX {
        let (max, is) = (limits::GROUP_WEIGHTS_MAX, weights.len());
        return Err(invalid(FIELD, format!("at most {max} groups, not {is}")));
    }
    for (group, weight) in weights {
        check_label(FIELD, group)?;
        if !(1..=limits::GROUP_WEIGHT_MAX).contains(weight) {
            let max = limits::GROUP_WEIGHT_MAX;
            return Err(invalid(FIELD, format!("1 to {max}, not {weight}, for {group:?}")));
        }
    }
    Ok(())
}

/// The name of a group, or a dedup id, is within its bound.
pub(crate) fn check_label(field: &str, label: &str) -> Result<(), Rejection> {
    if label.len() > limits::LABEL_BYTES_MAX {
        let (max, is) = (limits::LABEL_BYTES_MAX, label.len());
        return Err(invalid(field, format!("at most {max} bytes, not {is}")));
    }
    Ok(())
}

/// A lease, if one is given, is within its bounds.
pub(crate) fn check_lease(field: &str, lease: Option<Millis>) -> Result<(), Rejection> {
    match lease {
        Some(lease) if !(limits::LEASE_MIN..=limits::LEASE_MAX).contains(&lease) => {
            let (min, max) = (limits::LEASE_MIN.0, limits::LEASE_MAX.0);
            Err(invalid(
                field,
                format!("{min} to {max} ms (12 hours), not {}", lease.0),
            ))
        }
        _ => Ok(()),
    }
}

/// Checks the bound of a delay or a TTL.
pub(crate) fn check_span(field: &str, span: Millis) -> Result<(), Rejection> {
    if span > limits::SPAN_MAX {
        let problem = format!("at most {} ms (10 years), not {}", limits::SPAN_MAX.0, span.0);
        return Err(invalid(field, problem));
    }
    Ok(())
}

pub(crate) fn invalid(field: &str, problem: String) -> Rejection {
    Rejection::InvalidArgument {
        field: field.to_owned(),
        problem,
    }
}
