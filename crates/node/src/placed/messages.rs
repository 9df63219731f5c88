//! Browses, redrives and traces the messages of placed queues.
//!
//! A page comes from one partition, and its cursor leads on to the next partition.

use futures_util::future::{BoxFuture, join_all};
use quorate_core::browse::Filter;
use quorate_core::command::Selector;
use quorate_core::event::{Change, LeasedBy};
use quorate_core::ids::{QueueName, RequestId};
use quorate_core::outcome::Rejection;
use quorate_core::placement::Placement;

use super::ids::Partition;
use crate::broker::{Broker, Browse, BrowsedMessage, Page, Redrive, Redriven, Undone};
use crate::error::BrokerError;
use crate::journal::Trace;

impl Broker {
    /// The first page from the cursor on that is not empty, or that ends at the scan limit. A local browse reads the partitions
    /// of which this node has a replica there.
    pub(crate) async fn browse_placed(
        &self,
        browse: &Browse,
        placement: &Placement,
    ) -> Result<Page, BrokerError> {
        self.rights()?.read(&browse.queue)?;
        for (partition, from) in from_cursor(placement, browse.from) {
            let Some(filter) = local_filter(partition, &browse.filter) else {
                continue;
            };
            let replica = self.in_replica(partition.shard).filter(|_| browse.local);
            let part = Browse {
                filter,
                from,
                local: replica.is_some(),
                ..browse.clone()
            };
            let mut page = match replica {
                Some(replica) => replica.browse_on_own_thread(part).await?,
                None => self.query_page(partition.shard, part).await?,
            };
            if page.messages.is_empty() && page.next.is_none() {
                continue;
            }
            page.messages
                .iter_mut()
                .for_each(|message| self.qualify_message(partition, message));
            page.next = next_cursor(placement, partition, page.next);
            return Ok(page);
        }
        Ok(Page::default())
    }

    fn browse_on_own_thread(&self, browse: Browse) -> BoxFuture<'_, Result<Page, BrokerError>> {
        Box::pin(self.on_own_thread(|replica| async move { Ok(replica.browse(&browse).await?.1) }))
    }

    pub(crate) async fn find_placed(
        &self,
        queue: &QueueName,
        selector: &Selector,
        with_content: bool,
        placement: &Placement,
    ) -> Result<BrowsedMessage, BrokerError> {
        let asked = Partition::all(placement).filter_map(|partition| {
            let found = self.query_message(
                partition.shard,
                queue.clone(),
                partition.local_selector(selector)?,
                with_content,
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
                    self.qualify_message(partition, &mut message);
                    return Ok(message);
                }
                Err(BrokerError::Rejected(Rejection::MessageNotFound { .. })) => {}
                Err(other) => error = other,
            }
        }
        Err(error)
    }

    /// One call redrives in one partition, so that its retry goes to the same. Each partition has its own redrive id.
    pub(crate) async fn redrive_placed(
        &self,
        id: Option<RequestId>,
        redrive: Redrive,
        placement: &Placement,
    ) -> Result<Redriven, BrokerError> {
        if let Some(to) = &redrive.to {
            self.check_same_placement(&redrive.queue, placement, to)?;
        }
        let mut parts = from_cursor(placement, redrive.from);
        let part = parts
            .find_map(|(partition, from)| Some((partition, from, local_filter(partition, &redrive.filter)?)));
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
        let mut redriven = self.query_redrive(partition.shard, id, local).await?;
        redriven.redrive = redriven.redrive.map(|id| partition.qualify(id)).or(earlier);
        redriven.next = next_cursor(placement, partition, redriven.next);
        qualify_refused(partition, &mut redriven.refused);
        Ok(redriven)
    }

    pub(crate) async fn undo_placed(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        (redrive, from): (u64, u64),
        placement: &Placement,
    ) -> Result<Undone, BrokerError> {
        let [shard] = placement.shards[..] else {
            return Err(Rejection::CrossPlacement(format!(
                "queue {queue} has several partitions, and a redrive cannot be undone across them; move its messages instead"
            ))
            .into());
        };
        let partition = Partition { number: 0, shard };
        let [redrive, from] = [redrive, from].map(|qualified| Partition::split(qualified).1);
        let mut undone = self.query_undo(shard, id, queue, redrive, from).await?;
        undone.next = next_cursor(placement, partition, undone.next);
        qualify_refused(partition, &mut undone.refused);
        Ok(undone)
    }

    fn qualify_message(
        &self,
        partition: Partition,
        BrowsedMessage { view, details, .. }: &mut BrowsedMessage,
    ) {
        details.wall_offset = self.wall_offset();
        (view.id, view.position) = (
            view.id.in_shard(partition.shard),
            partition.qualify(view.position),
        );
        view.redrive = view.redrive.map(|id| partition.qualify(id));
        view.lease
            .iter_mut()
            .for_each(|lease| self.name_origin(&mut lease.holder));
    }

    /// Qualifies the trace of the replica that this handle is bound to.
    pub(crate) fn qualify_trace(&self, trace: &mut Trace) {
        let shard = self.consensus().shard();
        for event in trace.events.iter_mut().map(|traced| &mut traced.event) {
            event.message = event.message.in_shard(shard);
            match &mut event.change {
                Change::Duplicate { refused } => *refused = refused.in_shard(shard),
                Change::Leased { holder, .. } => self.name_origin(holder),
                _ => {}
            }
        }
    }

    /// Replaces the replica that hosts a session by the node of its connection or, once that has ended, of the replica.
    fn name_origin(&self, holder: &mut LeasedBy) {
        if let LeasedBy::Consumer { session, node, .. } = holder {
            let host = self.look_at_placements(|all| {
                let mut replicas = all.shards.values().flat_map(|shard| &shard.replicas);
                replicas
                    .find(|replica| replica.id == Some(*node))
                    .map(|replica| replica.node)
            });
            *node = self.node_of_session(*session).or(host).unwrap_or(*node);
        }
    }
}

/// The partitions that a cursor has not passed, each with the position to start at.
fn from_cursor(placement: &Placement, cursor: u64) -> impl Iterator<Item = (Partition, u64)> {
    let left = Partition::all(placement).skip(Partition::split(cursor).0 as usize);
    left.map(move |partition| (partition, partition.local(cursor).unwrap_or(0)))
}

fn next_cursor(placement: &Placement, partition: Partition, next: Option<u64>) -> Option<u64> {
    let following = Partition::all(placement).nth(partition.number as usize + 1);
    next.map(|next| partition.qualify(next))
        .or(following.map(|following| following.qualify(0)))
}

/// None if no message of the partition can match.
fn local_filter(partition: Partition, filter: &Filter) -> Option<Filter> {
    let names_messages = |filter: &Filter| !filter.messages.is_empty() || !filter.copies.is_empty();
    let local = Filter {
        messages: filter
            .messages
            .iter()
            .filter_map(|id| partition.local_id(*id))
            .collect(),
        copies: filter
            .copies
            .iter()
            .filter_map(|copy| partition.local_copy(*copy))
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
