//! Groups a queue's dead letters by origin, reason and error pattern.

use std::collections::BTreeMap;

use quorate_core::browse::{Cause, ErrorPattern};
use quorate_core::command::CopyId;
use quorate_core::effect::DeadReason;
use quorate_core::ids::{QueueName, ShardId, Timestamp};

use super::Broker;
use crate::common::config::MESSAGES_PER_REQUEST_MAX;
use crate::common::error::BrokerError;
use crate::requests::Browse;

/// Maximum examples of a group.
const EXAMPLES_MAX: usize = 3;

/// Dead letters that are copied from the state at a time.
const STEP: usize = 512;

/// The groups in a range of a queue.
#[derive(Clone, Debug)]
pub struct DeadLetterGroups {
    /// The same groups can occur in other ranges.
    pub groups: Vec<DeadLetterGroup>,
    /// The position to resume from, or None at the end of the queue.
    pub next: Option<u64>,
    /// The shards of the partitions that were left out.
    pub skipped: Vec<ShardId>,
}

/// The dead letters that a filter with this origin, reason and error pattern matches.
#[derive(Clone, Debug)]
pub struct DeadLetterGroup {
    /// The queue in which they failed.
    pub origin: QueueName,
    /// Why they were dead-lettered.
    pub reason: DeadReason,
    /// The pattern of their errors.
    pub pattern: ErrorPattern,
    /// Their error, if all have the same.
    pub common_error: Option<String>,
    /// Their number.
    pub count: u64,
    /// When the last of them was dead-lettered.
    pub latest_at: Timestamp,
    /// The first few.
    pub examples: Vec<CopyId>,
}

impl Broker {
    /// Returns the read index and the groups of the next dead letters that a redrive with the same filter would take.
    /// `count_max` limits the groups.
    pub async fn dead_letter_groups(&self, browse: Browse) -> Result<(u64, DeadLetterGroups), BrokerError> {
        let groups_max = browse.count_max;
        let mut browse = Browse {
            filter: browse.filter.for_redrive(),
            count_max: STEP,
            with_content: false,
            ..browse
        };
        let (index, _) = self.requester.begin_read(browse.local).await?;
        let (mut groups, mut next, mut skipped) = (BTreeMap::new(), None, Vec::new());
        'steps: for _ in 0..MESSAGES_PER_REQUEST_MAX / STEP {
            let page = self.next_page(&browse).await?;
            next = page.next;
            skipped.extend(&page.skipped);
            for view in page.messages.iter().map(|message| &message.view) {
                let Some(cause) = view.cause() else { continue };
                let key = (
                    cause.origin.clone(),
                    cause.reason.name(),
                    ErrorPattern::of(cause.error),
                );
                if groups.len() == groups_max && !groups.contains_key(&key) {
                    next = Some(view.position);
                    break 'steps;
                }
                let group = groups.entry(key).or_insert_with(|| DeadLetterGroup::empty(cause));
                group.add(view.copy_id(), cause);
            }
            // A short step has used up the work that one call may do.
            match next {
                Some(from) if page.messages.len() == STEP => browse.from = from,
                _ => break,
            }
        }
        let groups = groups.into_values().collect();
        Ok((
            index,
            DeadLetterGroups {
                groups,
                next,
                skipped,
            },
        ))
    }
}

impl DeadLetterGroup {
    fn empty(cause: Cause<'_>) -> Self {
        Self {
            origin: cause.origin.clone(),
            reason: cause.reason,
            pattern: ErrorPattern::of(cause.error),
            common_error: Some(cause.error.to_owned()),
            count: 0,
            latest_at: cause.at,
            examples: Vec::new(),
        }
    }

    fn add(&mut self, copy: CopyId, cause: Cause<'_>) {
        self.count += 1;
        self.latest_at = self.latest_at.max(cause.at);
        self.common_error.take_if(|error| error != cause.error);
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(copy);
        }
    }
}
