//! The message filter options of `browse`, `redrive` and `replay`.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use quorate_client::MessageFilter;

use crate::timestamp::ms_ago;
use crate::values::{duration, header};

/// Message filters. A message must match all that are given.
#[derive(Debug, Args)]
#[command(next_help_heading = "Which messages")]
pub(crate) struct FilterArgs {
    /// Only messages published (in a history: acked) longer ago than this, by this machine's clock
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) older_than: Option<Duration>,
    /// Only messages published (in a history: acked) no longer ago than this
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) newer_than: Option<Duration>,
    /// Only messages with this header; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
    header: Vec<(String, String)>,
    /// Only messages of this group
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Only messages with this dedup id
    #[arg(long, value_name = "DEDUP_ID", value_parser = NonEmptyStringValueParser::new())]
    dedup_id: Option<String>,
    /// Only messages that were dead-lettered for this reason
    #[arg(long, value_parser = ["rejected", "max-deliveries", "expired", "dropped-by-limit"])]
    reason: Option<String>,
    /// Only dead letters that failed in this queue
    #[arg(long, value_name = "QUEUE", alias = "origin-queue")]
    origin: Option<String>,
    /// Only dead letters with this error, whatever its numbers are; '' for those without an error
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    /// Only the message with this id, or its copy ID@POSITION; may be repeated
    #[arg(long, value_name = "MESSAGE_ID")]
    id: Vec<String>,
}

impl FilterArgs {
    /// Builds the filter, with ages relative to the current time.
    pub(crate) fn filter(&self) -> MessageFilter {
        let mut filter = MessageFilter::new().message_ids(self.id.iter().cloned());
        if let Some(age) = self.older_than {
            filter = filter.published_before_ms(ms_ago(age));
        }
        if let Some(age) = self.newer_than {
            filter = filter.published_from_ms(ms_ago(age));
        }
        for (name, value) in &self.header {
            filter = filter.header(name, value);
        }
        if let Some(group) = &self.group {
            filter = filter.group(group);
        }
        if let Some(dedup_id) = &self.dedup_id {
            filter = filter.dedup_id(dedup_id);
        }
        if let Some(reason) = &self.reason {
            filter = filter.reason(reason.to_lowercase());
        }
        if let Some(origin) = &self.origin {
            filter = filter.origin_queue(origin);
        }
        if let Some(error) = &self.error {
            filter = filter.error(error);
        }
        filter
    }
}
