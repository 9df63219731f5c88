//! Adds up the dead-letter groups of all pages of a queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorate_proto::v1;

use super::Browse;
use crate::error::Result;
use crate::filter::MessageFilter;

/// Maximum groups that are kept, which bounds the memory if all errors differ.
const GROUPS_MAX: usize = 10_000;
/// The most that a node returns.
const GROUPS_PER_PAGE: u32 = 1_000;
const EXAMPLES_MAX: usize = 3;

/// The result of [`Browse::dead_letter_groups`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterGroups {
    /// The first 10,000 groups in the queue, largest first.
    pub groups: Vec<DeadLetterGroup>,
    /// The number of matching dead letters, including those of further groups.
    pub total: u64,
    /// Where the next [page](Browse::dead_letter_group_page) begins. None at the end of the queue.
    pub next: Option<u64>,
    /// The shards whose dead letters are left out; see [`Browse::skip_unavailable`].
    pub skipped_shards: Vec<u32>,
}

/// The dead letters with one origin, reason and error pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct DeadLetterGroup {
    /// The queue in which they failed.
    pub origin_queue: String,
    /// `rejected`, `max-deliveries`, `expired` or `dropped-by-limit`.
    pub reason: String,
    /// Their error with `#` for each number. Empty if none was reported.
    pub error_pattern: String,
    /// Their error, if all have the same.
    pub common_error: Option<String>,
    /// Their number.
    pub count: u64,
    /// When the last of them was dead-lettered, in cluster time (milliseconds since the Unix epoch).
    pub latest_at_ms: u64,
    /// The copy ids of the first three.
    pub examples: Vec<String>,
}

impl Browse {
    /// Groups all dead letters that a [redrive](crate::Client::redrive) with the same filter would take. Reads the
    /// whole queue.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub async fn dead_letter_groups(self) -> Result<DeadLetterGroups> {
        self.page_size(GROUPS_PER_PAGE).add_up_groups(true).await
    }

    /// Groups the dead letters of one part of the queue, which starts at [`from`](Self::from) and has at most
    /// [`page_size`](Self::page_size) groups. The same groups can occur in other parts.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub async fn dead_letter_group_page(self) -> Result<DeadLetterGroups> {
        self.add_up_groups(false).await
    }

    async fn add_up_groups(mut self, to_the_end: bool) -> Result<DeadLetterGroups> {
        self.request
            .filter
            .get_or_insert_default()
            .push_states(v1::MessageState::DeadLettered);
        self.request.group_dead_letters = true;
        let (mut groups, mut total) = (BTreeMap::<_, DeadLetterGroup>::new(), 0);
        let mut skipped_shards = Vec::new();
        let next = loop {
            let page = self.client.look(&self.view, self.request.clone()).await?;
            skipped_shards.extend(page.skipped_shards);
            for part in page.groups {
                total += part.count;
                let is_full = groups.len() == GROUPS_MAX;
                match groups.entry((
                    part.origin_queue.clone(),
                    part.reason.clone(),
                    part.error_pattern.clone(),
                )) {
                    Entry::Occupied(group) => group.into_mut().add(part),
                    Entry::Vacant(_) if is_full => {}
                    Entry::Vacant(place) => {
                        place.insert(DeadLetterGroup::new(part));
                    }
                }
            }
            match page.next {
                0 => break None,
                next if to_the_end => (self.request.from, self.request.queue_id) = (next, page.queue_id),
                next => break Some(next),
            }
        };
        let mut groups: Vec<_> = groups.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.count));
        Ok(DeadLetterGroups {
            groups,
            total,
            next,
            skipped_shards,
        })
    }
}

impl DeadLetterGroup {
    /// The filter that matches this group.
    #[must_use]
    pub fn filter(&self) -> MessageFilter {
        MessageFilter::new()
            .origin_queue(&self.origin_queue)
            .reason(&self.reason)
            .error(&self.error_pattern)
    }

    fn new(wire: v1::DeadLetterGroup) -> Self {
        Self {
            origin_queue: wire.origin_queue,
            reason: wire.reason,
            error_pattern: wire.error_pattern,
            common_error: wire.common_error,
            count: wire.count,
            latest_at_ms: wire.latest_at_ms,
            examples: wire.examples,
        }
    }

    fn add(&mut self, part: v1::DeadLetterGroup) {
        self.count += part.count;
        self.latest_at_ms = self.latest_at_ms.max(part.latest_at_ms);
        if self.common_error != part.common_error {
            self.common_error = None;
        }
        self.examples.extend(part.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }
}
