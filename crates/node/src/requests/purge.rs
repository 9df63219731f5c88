//! The purge of a caller who may not trim the queue's history.
//!
//! [`Command::PurgeQueue`] empties the history together with the ready messages. So this purges only the other states, and then
//! deletes the messages that were ready by then, a page at a time.

use std::collections::BTreeMap;

use quorate_core::browse::Filter;
use quorate_core::command::{Command, Operation, PurgeStates, Selector};
use quorate_core::ids::{QueueName, RequestId, ShardId};
use quorate_core::outcome::{MessageState, Reply};

use super::{Browse, Requester};
use crate::common::config::MESSAGES_PER_REQUEST_MAX;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;

impl Requester {
    /// Purges one partition of its ready messages, and of those in the other states given.
    pub(super) async fn purge_keeping_history(
        &self,
        shard: ShardId,
        id: Option<RequestId>,
        queue: &QueueName,
        states: PurgeStates,
    ) -> Answered<Reply> {
        let others = Command::PurgeQueue {
            name: queue.clone(),
            states: PurgeStates {
                ready: false,
                ..states
            },
        };
        let (position, purged) = match self.propose_in(shard, id, others, Vec::new()).await? {
            (position, Reply::Purged { count }) => (position, count),
            (_, other) => return Err(unexpected(&other)),
        };
        match self.delete_ready(shard, queue, position.index).await {
            Ok(deleted) => Ok((
                position,
                Reply::Purged {
                    count: purged + deleted,
                },
            )),
            Err(error) if error.refusing_move().is_some() => Err(error),
            Err(error) => Err(error.after_a_part(format!(
                "the purge may have removed some messages, and then: {error}"
            ))),
        }
    }

    /// Deletes the ready messages that have entered up to a log index, and returns their number.
    async fn delete_ready(&self, shard: ShardId, queue: &QueueName, index: u64) -> Result<u64, BrokerError> {
        let (mut next, mut deleted) = (Some(0), 0);
        while let Some(from) = next {
            let ready = Browse {
                queue: queue.clone(),
                filter: Filter {
                    states: vec![MessageState::Ready],
                    entered_before: Some(index + 1),
                    ..Filter::default()
                },
                headers: BTreeMap::new(),
                from,
                count_max: MESSAGES_PER_REQUEST_MAX,
                with_content: false,
                local: false,
                skip_unavailable: false,
            };
            let page = self.query_page(shard, ready).await?;
            next = page.next;
            if page.messages.is_empty() {
                continue;
            }
            let copies = page.messages.iter().map(|message| message.view.copy_id());
            let delete = Command::Operate {
                queue: queue.clone(),
                messages: copies.map(Selector::Copy).collect(),
                operation: Operation::Delete,
            };
            // A message that was leased meanwhile is refused, and stays with its holder.
            deleted += match self.propose_in(shard, None, delete, Vec::new()).await? {
                (_, Reply::Operated { results, .. }) => results.iter().flatten().count() as u64,
                (_, other) => return Err(unexpected(&other)),
            };
        }
        Ok(deleted)
    }
}
