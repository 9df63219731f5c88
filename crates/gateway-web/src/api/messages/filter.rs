//! The conditions that select messages.

use std::collections::BTreeMap;

use quorate_client::MessageFilter;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::fields;
use crate::input::With as _;
use crate::problem::{Problem, Result};

/// The messages that meet all conditions.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Filter {
    #[serde(deserialize_with = "fields::headers")]
    pub(super) headers: BTreeMap<String, String>,
    /// A message id matches all copies of the message, and a `copy_id` only one.
    pub(super) message_ids: Option<Vec<String>>,
    #[serde(deserialize_with = "fields::label")]
    pub(super) group: Option<String>,
    #[serde(deserialize_with = "fields::label")]
    pub(super) dedup_id: Option<String>,
    /// Why they were dead-lettered, such as `max-deliveries`.
    pub(super) reason: Option<String>,
    /// The queue in which they failed.
    pub(super) origin_queue: Option<String>,
    /// Dead letters whose error differs from this at most in its numbers. Empty: those without an error.
    pub(super) error: Option<String>,
    pub(super) published_from_ms: Option<u64>,
    pub(super) published_before_ms: Option<u64>,
}

impl Filter {
    /// Refuses an empty condition, which would match every message.
    pub(super) fn checked(self) -> Result<Self> {
        let conditions = [
            (
                "message_ids",
                self.message_ids.as_ref().is_some_and(Vec::is_empty),
            ),
            ("group", self.group.as_deref() == Some("")),
            ("dedup_id", self.dedup_id.as_deref() == Some("")),
            ("reason", self.reason.as_deref() == Some("")),
        ];
        match conditions.into_iter().find(|(_, is_empty)| *is_empty) {
            Some((name, _)) => Err(Problem::invalid(format_args!(
                "filter.{name} is empty; leave it out to select all messages"
            ))),
            None => Ok(self),
        }
    }
}

impl From<Filter> for MessageFilter {
    fn from(input: Filter) -> Self {
        input
            .headers
            .into_iter()
            .fold(Self::new(), |filter, (name, value)| filter.header(name, value))
            .with(input.message_ids, Self::message_ids)
            .with(input.group, Self::group)
            .with(input.dedup_id, Self::dedup_id)
            .with(input.reason, Self::reason)
            .with(input.origin_queue, Self::origin_queue)
            .with(input.error, Self::error)
            .with(input.published_from_ms, Self::published_from_ms)
            // Zero would mean no bound.
            .with(
                input.published_before_ms.map(|at| at.max(1)),
                Self::published_before_ms,
            )
    }
}
