//! Occurrences whose target is in a placement.
//!
//! The leader publishes to the shard first, and then records that in the root. The request id follows from the
//! schedule's revision, so a leader that repeats the step after a failure gets the first outcome from the shard.

use bytes::Bytes;
use quorate_core::command::{Command, Publish, Target};
use quorate_core::ids::{ClientId, RequestId, ShardId};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::schedule::{Next, OccurrenceResult, Schedule};
use ring::digest;

use super::scheduler::SMALL_BYTES_MAX;
use crate::common::error::{BrokerError, unexpected};
use crate::groups::{Partition, RaftGroups};
use crate::requests::Requester;

/// With the routing key of its message.
pub(super) fn target_of(schedule: &Schedule) -> (&Target, &str) {
    let publish = &schedule.definition.publish;
    (&publish.target, publish.routing_keys().next().unwrap_or_default())
}

/// Whether the next occurrence of a schedule goes to a shard, or went to one before its target moved to the root.
pub(crate) fn is_schedule_placed(groups: &RaftGroups, schedule: &Schedule) -> bool {
    let (target, key) = target_of(schedule);
    groups.is_target_placed(target, key)
        || groups.has_moved_messages() && root_knows_occurrence(groups, schedule)
}

fn root_knows_occurrence(groups: &RaftGroups, schedule: &Schedule) -> bool {
    let id = Requester::for_peer(groups, groups.access().caller_of(schedule))
        .login()
        .scoped_request(occurrence_id(groups, schedule));
    groups.look_at_root(|state| state.knows_request(id))
}

/// The shard without a leader for which a due occurrence waits.
pub(crate) fn awaited_shard(groups: &RaftGroups, schedule: &Schedule) -> Option<ShardId> {
    let is_due = matches!(schedule.next, Next::At(due) if due <= groups.wall_time());
    let command = is_due.then(|| Command::Publish(schedule.definition.publish.clone()))?;
    let shard = groups
        .known_group_of(&command, occurrence_id(groups, schedule).client.0)
        .ok()?;
    (shard != ShardId::ROOT && groups.link(shard).leader().is_none()).then_some(shard)
}

/// The id of the occurrence that a schedule is due for. A restored cluster has other ones, because its revisions repeat.
pub(super) fn occurrence_id(groups: &RaftGroups, schedule: &Schedule) -> RequestId {
    let cluster = groups.root().consensus.cluster_id().map_or_default(|id| id.0);
    let hash = digest::digest(
        &digest::SHA256,
        &[&cluster, schedule.name.stored().as_bytes()].concat(),
    );
    let client = u64::from_le_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
    RequestId {
        client: ClientId(client.max(1)),
        sequence: schedule.revision,
        oldest_unanswered: schedule.revision,
    }
}

/// Publishes an occurrence with the requester's permissions, unless the previous message is pending.
///
/// If it `can_wait`, it is not proposed to a full queue, because the shard would remember that outcome.
pub(crate) async fn publish_placed_occurrence(
    requester: &Requester,
    id: Option<RequestId>,
    schedule: &Schedule,
    (publish, content): (Publish, Bytes),
    can_wait: bool,
) -> Result<OccurrenceResult, BrokerError> {
    let command = Command::Publish(publish.clone());
    let shard = requester
        .groups()
        .group_of(&command, occurrence_id(requester.groups(), schedule).client.0)
        .await?;
    let is_available = match shard {
        ShardId::ROOT => root_knows_occurrence(requester.groups(), schedule),
        _ => requester.groups().link(shard).leader().is_some(),
    };
    if !is_available {
        return Err(BrokerError::ShardUnavailable(shard));
    }
    if let Some(previous) = schedule
        .last_message
        .filter(|_| schedule.definition.skip_if_pending)
    {
        // After a restore, the schedule publishes to another partition.
        let shards = requester
            .groups()
            .look_at_placements(|all| all.of_shard(shard).map(|it| it.shards.clone()));
        for partition in Partition::all(&shards.unwrap_or_default()) {
            if let Some(previous) = partition.local_id(previous, requester.groups().has_moved_messages())
                && requester.query_is_pending(partition.shard, previous).await?
            {
                return Ok(OccurrenceResult::Pending);
            }
        }
    }
    let is_large = schedule.definition.bytes() > SMALL_BYTES_MAX;
    if is_large || can_wait {
        let mut bare = schedule.clone();
        let definition = std::sync::Arc::make_mut(&mut bare.definition);
        (definition.content, definition.skip_if_pending) = (Bytes::new(), false);
        let (id, bytes) = (
            id.map(|id| requester.login().scoped_request(id)),
            content.len().try_into().unwrap_or(u32::MAX),
        );
        match requester.query_untaken(shard, id, bare, publish, bytes).await {
            Ok(Some(result)) if is_large => return Ok(result),
            Err(full @ BrokerError::Rejected(Rejection::QueueFull { .. })) => return Err(full),
            // The shard's leader may run a release without that query.
            Ok(_) | Err(_) => {}
        }
    }
    let mut answer = requester
        .propose_in(shard, id, command.clone(), vec![content])
        .await;
    (requester.groups())
        .check_answer(shard, &command, &mut answer, &mut false)
        .await;
    match answer? {
        (_, Reply::Published(published)) => Ok(OccurrenceResult::of(&published)),
        (_, other) => Err(unexpected(&other)),
    }
}
