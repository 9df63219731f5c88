//! Finds the messages to trace by their contents, which the journal does not record.
//!
//! The content of a message that has left its queues stays readable until its log entry is purged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::batch::Batch;
use quorate_core::browse::Filter;
use quorate_core::ids::{MessageId, QueueName, VhostName};
use quorate_core::outcome::Rejection;
use tokio::time::Instant;

use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::requests::{Browse, ContentFilter, Requester};
use crate::shard::journal::MESSAGES_MAX;

/// Queues that are listed under one lock of the state.
const QUEUES_PAGE: usize = 64;

/// The search of the log ends after this time, because it competes with deliveries for the disk.
const LOG_SEARCH_MAX: Duration = Duration::from_secs(2);

struct Search<'a> {
    requester: &'a Requester,
    vhost: &'a VhostName,
    filter: ContentFilter<'a>,
    found: BTreeSet<MessageId>,
    until: Instant,
    truncated: bool,
}

/// Searches the queues of the vhost until the request timeout, and then the log. The flag is true if a limit was
/// reached.
pub(super) async fn find_contents(
    requester: &Requester,
    vhost: &VhostName,
    filter: ContentFilter<'_>,
) -> Result<(BTreeSet<MessageId>, bool), BrokerError> {
    requester.groups().root().refresh().await;
    let mut search = Search {
        requester,
        vhost,
        filter,
        found: BTreeSet::new(),
        until: Instant::now() + requester.groups().limits().request_timeout,
        truncated: false,
    };
    search.in_queues().await?;
    search.until = Instant::now() + LOG_SEARCH_MAX;
    search.in_log().await;
    Ok((search.found, search.truncated))
}

impl Search<'_> {
    fn may_continue(&mut self) -> bool {
        let is_within_limits = self.found.len() < MESSAGES_MAX && Instant::now() <= self.until;
        self.truncated |= !is_within_limits;
        is_within_limits
    }

    async fn in_queues(&mut self) -> Result<(), BrokerError> {
        let mut after: Option<QueueName> = None;
        while self.may_continue() {
            let names = self.requester.consensus().with_state(|state| {
                let names = state.queue_names_in(self.vhost, after.as_ref());
                names.take(QUEUES_PAGE).cloned().collect::<Vec<_>>()
            });
            let Some(last) = names.last() else { break };
            after = Some(last.clone());
            for queue in names {
                match self.in_queue(queue).await {
                    // It was deleted meanwhile, or the caller may not read it.
                    Err(
                        BrokerError::Rejected(Rejection::QueueNotFound(_) | Rejection::QueueLocked(_))
                        | BrokerError::AccessRefused(_),
                    ) => {}
                    searched => searched?,
                }
            }
        }
        Ok(())
    }

    async fn in_queue(&mut self, queue: QueueName) -> Result<(), BrokerError> {
        let mut browse = Browse {
            queue,
            filter: Filter::default(),
            headers: BTreeMap::new(),
            from: 0,
            count_max: 0,
            with_content: false,
            local: true,
            skip_unavailable: false,
        };
        while self.may_continue() {
            browse.count_max = MESSAGES_MAX - self.found.len();
            let page = self.requester.scan_with(&browse, Some(self.filter)).await?;
            self.found.extend(page.messages.iter().map(|seen| seen.view.id));
            let Some(next) = page.next else { break };
            browse.from = next;
        }
        Ok(())
    }

    /// Reads from the newest entry backwards.
    async fn in_log(&mut self) {
        let consensus = self.requester.consensus();
        let applied = consensus.with_state(quorate_core::StateMachine::index);
        for index in (consensus.status().purged_index + 1..=applied).rev() {
            if !self.may_continue() {
                break;
            }
            if let Some(batch) = consensus.batch(index).await {
                self.in_entry(index, &batch);
            }
        }
    }

    fn in_entry(&mut self, index: u64, batch: &Batch) {
        let targets = batch.requests.iter().flat_map(|request| {
            let publishes = request.command.publishes().iter();
            let targets = publishes.flat_map(|it| std::iter::repeat_n(Some(&it.target), it.messages.len()));
            // A command can have contents that it does not publish.
            targets
                .chain(std::iter::repeat(None))
                .take(request.command.contents())
        });
        for (number, (target, content)) in (0..).zip(targets.zip(&batch.contents)) {
            if target.is_some_and(|it| it.vhost() == self.vhost.as_str())
                && Content::decode(content).is_ok_and(|content| (self.filter)(&content))
                && self.may_continue()
            {
                self.found.insert(MessageId { index, number });
            }
        }
    }
}
