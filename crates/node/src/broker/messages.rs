//! Browses, operates on and redrives the messages of a queue, through its partitions.
//!
//! A page comes from one partition, and its cursor leads on to the next partition.

use futures_util::future::join_all;
use quorate_core::browse::Filter;
use quorate_core::command::{Command, Operation, Selector};
use quorate_core::ids::{MessageId, QueueName, RequestId, ShardId, VhostName};
use quorate_core::outcome::{Rejection, Reply};

use super::Broker;
use crate::common::config::check_count;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::common::times::check_time;
use crate::groups::{Partition, RaftGroups};
use crate::requests::{Browse, BrowsedMessage, Page, Redrive, Redriven, Requester, Undone};
use crate::services::trace::trace_all;
use crate::shard::journal::{Trace, TraceOf};

impl Broker {
    /// Returns the read index and a page of a queue's messages.
    pub async fn browse(&self, browse: &Browse) -> Result<(u64, Page), BrokerError> {
        let (index, ()) = self.requester.look(browse.local, |_, _| Ok(())).await?;
        Ok((index, self.next_page(browse).await?))
    }

    /// The first page from the cursor on that is not empty, or that ends at the scan limit. The root's state must be current.
    pub(super) async fn next_page(&self, browse: &Browse) -> Result<Page, BrokerError> {
        self.rights()?.read(&browse.queue)?;
        if self.is_stream_browse(browse) {
            return Box::pin(self.browse_stream(browse)).await;
        }
        let (shards, mut skipped) = (self.groups().groups_of(&browse.queue).await, Vec::new());
        for (partition, from) in from_cursor(&shards, browse.from) {
            let Some(filter) = local_filter(partition, &browse.filter, self.groups().has_moved_messages())
            else {
                continue;
            };
            let part = Browse {
                filter,
                from,
                local: false,
                ..browse.clone()
            };
            let read = match self
                .requester
                .in_replica(partition.shard)
                .filter(|_| browse.local)
            {
                Some(replica) => {
                    replica
                        .on_own_thread(|it| async move { it.browse_in_group(&part).await })
                        .await
                }
                None => self.requester.query_page(partition.shard, part).await,
            };
            let mut page = match read {
                Err(BrokerError::ShardUnavailable(shard)) if browse.skip_unavailable => {
                    skipped.push(shard);
                    continue;
                }
                read => read?,
            };
            if page.messages.is_empty() && page.next.is_none() {
                continue;
            }
            page.messages
                .iter_mut()
                .for_each(|message| qualify_message(self.groups(), partition, message));
            page.next = next_cursor(&shards, partition, page.next);
            return Ok(Page { skipped, ..page });
        }
        Ok(Page {
            skipped,
            ..Page::default()
        })
    }

    /// Returns the read index and one message of a queue. With `local`, it reads this node's replicas where it has them.
    pub async fn message(
        &self,
        queue: &QueueName,
        selector: &Selector,
        with_content: bool,
        local: bool,
    ) -> Result<(u64, BrowsedMessage), BrokerError> {
        let (index, ()) = self.requester.look(local, |_, _| Ok(())).await?;
        self.rights()?.read(queue)?;
        let find = async |shard, queue: QueueName, selector: Selector| match self
            .requester
            .in_replica(shard)
            .filter(|_| local)
        {
            Some(replica) => {
                let find =
                    |it: Requester| async move { it.find_in_group(&queue, &selector, with_content).await };
                replica.on_own_thread(find).await
            }
            None => {
                self.requester
                    .query_message(shard, queue, selector, with_content)
                    .await
            }
        };
        let shards = self.groups().groups_of(queue).await;
        let asked = Partition::all(&shards).filter_map(|partition| {
            let found = find(
                partition.shard,
                queue.clone(),
                partition.local_selector(selector, self.groups().has_moved_messages())?,
            );
            Some(async move { (partition, found.await) })
        });
        let mut error = Rejection::MessageNotFound {
            queue: queue.clone(),
            message: selector.clone(),
        }
        .into();
        for (partition, found) in join_all(asked).await {
            match found {
                Ok(mut message) => {
                    qualify_message(self.groups(), partition, &mut message);
                    return Ok((index, message));
                }
                Err(BrokerError::Rejected(Rejection::MessageNotFound { .. })) => {}
                Err(other) => error = other,
            }
        }
        match error {
            BrokerError::Rejected(_) => Box::pin(self.find_in_stream(queue, selector, with_content)).await?,
            _ => None,
        }
        .map(|message| (index, message))
        .ok_or(error)
    }

    /// Redrives the dead letters of a queue that match a filter. It skips those that arrive after it began, so it ends even
    /// if its messages keep failing.
    ///
    /// One call redrives in one partition, so that its retry goes to the same. Each partition has its own redrive id.
    pub async fn redrive(&self, id: Option<RequestId>, redrive: Redrive) -> Result<Redriven, BrokerError> {
        check_count("max_messages", redrive.count_max)?;
        let shards = self.groups().groups_of(&redrive.queue).await;
        if let Some(to) = &redrive.to {
            self.groups().check_same_placement(&redrive.queue, to)?;
        }
        let mut parts = from_cursor(&shards, redrive.from);
        let part = parts.find_map(|(partition, from)| {
            Some((
                partition,
                from,
                local_filter(partition, &redrive.filter, self.groups().has_moved_messages())?,
            ))
        });
        let Some((partition, from, filter)) = part else {
            return Ok(Redriven {
                redrive: redrive.continues,
                ..Redriven::default()
            });
        };
        let earlier = redrive.continues;
        let continues = earlier.and_then(|id| partition.local(id));
        let local = Redrive {
            filter,
            from,
            continues,
            ..redrive
        };
        let mut redriven = self.requester.query_redrive(partition.shard, id, local).await?;
        redriven.redrive = redriven.redrive.map(|id| partition.qualify(id)).or(earlier);
        redriven.next = next_cursor(&shards, partition, redriven.next);
        qualify_refused(partition, &mut redriven.refused);
        Ok(redriven)
    }

    /// Puts redriven messages that still wait in this queue back where the redrive found them. Starts at position `from`, and
    /// handles as many as fit into one command.
    pub async fn undo_redrive(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        redrive: u64,
        from: u64,
    ) -> Result<Undone, BrokerError> {
        let [shard] = self.groups().groups_of(&queue).await[..] else {
            return Err(Rejection::CrossPlacement(format!(
                "queue {queue} has several partitions, and a redrive cannot be undone across them; move its messages instead"
            ))
            .into());
        };
        let partition = Partition { number: 0, shard };
        let [redrive, from] = [redrive, from].map(|qualified| partition.split(qualified).1);
        let mut undone = self.requester.query_undo(shard, id, queue, redrive, from).await?;
        undone.next = next_cursor(&[shard], partition, undone.next);
        qualify_refused(partition, &mut undone.refused);
        Ok(undone)
    }

    /// Applies an operation to each selected message independently. Returns each message's id or rejection,
    /// in order.
    pub async fn operate(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        messages: Vec<Selector>,
        operation: Operation,
    ) -> Answered<Vec<Result<MessageId, Rejection>>> {
        check_count("messages", messages.len())?;
        if let Operation::Reschedule { deliver_at, .. } = operation {
            check_time("deliver_at_ms", deliver_at)?;
        }
        let command = Command::Operate {
            queue,
            messages,
            operation,
        };
        match self.propose(id, command).await? {
            (position, Reply::Operated { results, .. }) => Ok((position, results)),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Returns the events of a vhost's messages from this node's journal, for the queues that the caller may
    /// read. Works on any node, for the root and for the shards of which it has a replica.
    ///
    /// # Errors
    ///
    /// If the wait for other searches times out, the search fails, or a content cannot be read. A damaged
    /// journal is reported as a gap, not an error.
    pub async fn trace(&self, vhost: &VhostName, of: TraceOf) -> Result<Trace, BrokerError> {
        trace_all(&self.requester, vhost, of).await
    }
}

fn qualify_message(
    groups: &RaftGroups,
    partition: Partition,
    BrowsedMessage { view, details, .. }: &mut BrowsedMessage,
) {
    details.wall_offset = groups.wall_offset();
    (view.id, view.position) = (
        view.id.in_shard(partition.shard),
        partition.qualify(view.position),
    );
    view.redrive = view.redrive.map(|id| partition.qualify(id));
    view.lease
        .iter_mut()
        .for_each(|lease| groups.name_origin(&mut lease.holder));
}

/// The partitions that a cursor has not passed, each with the position to start at.
pub(super) fn from_cursor(shards: &[ShardId], cursor: u64) -> impl Iterator<Item = (Partition, u64)> {
    let left =
        Partition::all(shards).skip_while(move |partition| partition.number < partition.split(cursor).0);
    left.map(move |partition| (partition, partition.local(cursor).unwrap_or(0)))
}

pub(super) fn next_cursor(shards: &[ShardId], partition: Partition, next: Option<u64>) -> Option<u64> {
    let following = Partition::all(shards).nth(partition.number as usize + 1);
    next.map(|next| partition.qualify(next))
        .or(following.map(|following| following.qualify(0)))
}

/// None if no message of the partition can match.
pub(super) fn local_filter(partition: Partition, filter: &Filter, has_moved: bool) -> Option<Filter> {
    let names_messages = |filter: &Filter| !filter.messages.is_empty() || !filter.copies.is_empty();
    let local = Filter {
        messages: filter
            .messages
            .iter()
            .filter_map(|id| partition.local_id(*id, has_moved))
            .collect(),
        copies: filter
            .copies
            .iter()
            .filter_map(|copy| partition.local_copy(*copy, has_moved))
            .collect(),
        redrive: filter.redrive.and_then(|id| partition.local(id)),
        ..filter.clone()
    };
    (names_messages(&local) == names_messages(filter) && local.redrive.is_some() == filter.redrive.is_some())
        .then_some(local)
}

fn qualify_refused(partition: Partition, refused: &mut [(Option<quorate_core::ids::MessageId>, Rejection)]) {
    for (message, rejection) in refused {
        *message = message.map(|id| id.in_shard(partition.shard));
        partition.qualify_rejection(rejection);
    }
}
