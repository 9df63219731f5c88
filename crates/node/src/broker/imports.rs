//! Refuses an import or a replay that would make a queue with several partitions drop messages.
//!
//! Each partition has the whole limit, so it cannot tell by itself. The root's leader serves all imports and replays. It adds up the
//! partitions, and lets one publish at a time use the room that it has found in a queue.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures_util::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use quorate_core::QueueView;
use quorate_core::command::{Command, Overflow, Target};
use quorate_core::ids::{QueueId, RequestId};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::placement::{Excess, PartitionUse};

use super::Broker;
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::common::publication::{Encoder, Publish};
use crate::groups::RaftGroups;
use crate::requests::Requester;

/// A lock for each queue that an import or a replay publishes to.
#[derive(Default)]
pub(super) struct ImportLocks(Mutex<BTreeMap<QueueId, Weak<tokio::sync::Mutex<()>>>>);

impl ImportLocks {
    fn of(&self, queue: QueueId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&queue).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(queue, Arc::downgrade(&lock));
        lock
    }
}

/// The queue of an import or a replay, if it has several partitions and drops its oldest messages when it is full.
pub(super) fn queue_that_drops(groups: &RaftGroups, target: &Target) -> Option<QueueView> {
    let (Target::Import(name) | Target::Replay(name) | Target::Replayed { queue: name, .. }) = target else {
        return None;
    };
    let queue = groups.look_at_root(|state| state.queue(name))?;
    let drops = queue.settings.overflow == Overflow::DropHead && queue.settings.limits_length();
    (drops && groups.shards_of_queue(name).len() > 1).then_some(queue)
}

impl Broker {
    /// Publishes to a [`queue_that_drops`], if it has room.
    #[inline(never)]
    pub(super) fn publish_within_limit(
        self,
        queue: QueueView,
        publish: Publish,
    ) -> BoxFuture<'static, Answered<Reply>> {
        Box::pin(async move {
            let (id, encoding) = (publish.id, self.encoding_of(std::slice::from_ref(&publish)));
            let body_bytes = publish
                .messages
                .iter()
                .map(|message| message.content.body.len() as u64)
                .sum();
            let mut encoder = Encoder::new(&encoding, self.limits());
            let (command, contents) = (Command::Publish(encoder.publish(publish)?), encoder.contents);
            self.requester.rights_on_leader()?.command(&command)?;
            let content_bytes = contents.iter().map(|content| content.len() as u64).sum();
            let more = PartitionUse::of_messages(contents.len() as u64, content_bytes, body_bytes);
            let request = id.map(|id| self.requester.login().scoped_request(id));

            let lock = self.services.import_locks.of(queue.id).lock_owned().await;
            check_room(self.groups(), request, queue, more).await?;
            // The task keeps the lock until the publish has ended, even if the caller disconnects.
            let published = crate::net::panics::spawn(async move {
                let _lock = lock;
                self.propose_with_contents(id, command, contents).await
            });
            (published.await).map_err(|error| BrokerError::Unknown(error.to_string()))?
        })
    }
}

/// A retry of an executed request passes, and gets its first result. `request` is its id as the log has it.
async fn check_room(
    groups: &RaftGroups,
    request: Option<RequestId>,
    queue: QueueView,
    more: PartitionUse,
) -> Result<(), BrokerError> {
    let (node, shards) = (Requester::of_node(groups), groups.shards_of_queue(&queue.name));
    let uses = (shards.iter()).map(|shard| node.query_use_before(*shard, queue.id, request));
    let uses = try_join_all(uses).await?.into_iter().chain([Some(more)]);
    let uses = uses.collect::<Option<Vec<_>>>();
    match uses.and_then(|uses| Excess::of(&queue.settings, &uses)) {
        None => Ok(()),
        Some(_) => Err(Rejection::QueueFull {
            queue: queue.name,
            limit: "its partitions together have reached its limit on messages or bytes".to_owned(),
        }
        .into()),
    }
}
