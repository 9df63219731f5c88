//! Refuses a request id that is reused for a different request.
//!
//! The state machine returns the first outcome for a known id, so the second request is never applied. Without this check
//! its caller would take that outcome for its own. The two requests are compared in the log, which costs a first attempt
//! nothing and needs no replicated state.

use std::mem::discriminant;

use bytes::Bytes;
use quorate_core::batch::Batch;
use quorate_core::command::{Command, Publish, Settlement};
use quorate_core::ids::{PlacementName, RequestId};
use quorate_core::placement::{PlacementChange, REPLICAS_DEFAULT};
use quorate_core::schedule::ScheduleChange;

use super::member::Member;
use super::wire::Refusal;
use crate::common::content::Content;
use crate::common::error::{BrokerError, reused};
use crate::shard::batcher::Committed;
use crate::shard::forward::Decided;

/// Each check reads two entries, and a stream that resumes repeats thousands of requests.
const CHECKED_MAX: usize = 4;

/// A command with the contents of its messages.
type Logged<'a> = (&'a Command, &'a [Bytes]);

impl Member {
    /// Checks the only request of a proposal, whose id is as the log has it. Passes if either entry has been purged.
    pub(crate) async fn check_retry(
        &self,
        id: Option<RequestId>,
        committed: &Committed,
    ) -> Result<(), BrokerError> {
        let (Some(id), Some(earlier)) = (id, committed.repeated.first()) else {
            return Ok(());
        };
        match self.is_reused(id, earlier.index, committed.index).await {
            true => Err(reused()),
            false => Ok(()),
        }
    }

    /// Checks the first [`CHECKED_MAX`] retries of a submission to a shard, given the ids of all its requests.
    pub(super) async fn check_retries(&self, ids: &[Option<RequestId>], decided: &mut Decided) {
        let Decided { committed, refused } = decided;
        for earlier in committed.repeated.iter().take(CHECKED_MAX) {
            let places = (0..).zip(ids);
            let mut proposed =
                places.filter(|(place, _)| refused.iter().all(|(refused, _)| refused != place));
            if let Some((_, Some(id))) = proposed.nth(earlier.ordinal as usize)
                && self.is_reused(*id, earlier.index, committed.index).await
                && let Refusal::Rejected(rejection) = reused().into()
            {
                committed.outcomes[earlier.ordinal as usize] = Err(rejection);
            }
        }
    }

    async fn is_reused(&self, id: RequestId, first: u64, retry: u64) -> bool {
        let consensus = self.consensus();
        let read = Box::pin(async { consensus.batch(first).await.zip(consensus.batch(retry).await) });
        read.await.is_some_and(|(first, retry)| {
            let both = with_id(&first, id).next().zip(with_id(&retry, id).last());
            both.is_some_and(|(first, retry)| !is_same(first, retry))
        })
    }
}

fn with_id(batch: &Batch, id: RequestId) -> impl Iterator<Item = Logged<'_>> {
    let mut rest = &batch.contents[..];
    batch.requests.iter().filter_map(move |request| {
        let contents = rest.split_off(..request.command.contents())?;
        let own = request.id?;
        ((own.client, own.sequence) == (id.client, id.sequence)).then_some((&request.command, contents))
    })
}

/// Compares only what no attempt changes. A node adds its own id, salts, times and selections, and a client may recompute durations.
fn is_same((first, first_contents): Logged<'_>, (retry, retry_contents): Logged<'_>) -> bool {
    use Command::{ChangeAccess, ChangeSchedule, DeclareQueue, Lease, Operate, Settle, Tick, Transact};
    let is_same_command = match (first, retry) {
        (Command::Publish(one), Command::Publish(other)) => one.target == other.target,
        (Settle { settlements: one }, Settle { settlements: other }) => same_settlements(one, other),
        (
            Transact {
                settlements,
                publishes,
            },
            Transact {
                settlements: other,
                publishes: others,
            },
        ) => same_settlements(settlements, other) && same_targets(publishes, others),
        (Lease { queue: one, .. }, Lease { queue: other, .. })
        | (Operate { queue: one, .. }, Operate { queue: other, .. })
        | (DeclareQueue { name: one, .. }, DeclareQueue { name: other, .. }) => one == other,
        (ChangeAccess(one), ChangeAccess(other)) => one.to_string() == other.to_string(),
        (
            ChangeSchedule { name, change },
            ChangeSchedule {
                name: other,
                change: again,
            },
        ) => {
            name == other
                && (change == again
                    || [change, again].iter().all(|it| {
                        matches!(***it, ScheduleChange::Run { .. } | ScheduleChange::Placed { .. })
                    }))
        }
        (Command::ChangePlacement(one), Command::ChangePlacement(other)) => {
            one == other || new_placement(one).is_some_and(|it| Some(it) == new_placement(other))
        }
        // A redrive that selects nothing proposes a tick.
        (Operate { .. }, Tick) | (Tick, Operate { .. }) => true,
        _ => first == retry,
    };
    let body = |content: &Bytes| Content::decode(content).ok().map(|content| content.body);
    is_same_command
        && first_contents
            .iter()
            .map(body)
            .eq(retry_contents.iter().map(body))
}

/// The name, partition count and replica count of a create. Each attempt chooses the nodes again.
fn new_placement(change: &PlacementChange) -> Option<(&PlacementName, usize, u8)> {
    match change {
        PlacementChange::Create { name, partitions } => Some((name, partitions.len(), REPLICAS_DEFAULT)),
        PlacementChange::CreateReplicated {
            name,
            partitions,
            replicas,
        } => Some((name, partitions.len(), *replicas)),
        _ => None,
    }
}

fn same_settlements(one: &[Settlement], other: &[Settlement]) -> bool {
    let key = |settlement: &Settlement| (settlement.token, discriminant(&settlement.verdict));
    one.iter().map(key).eq(other.iter().map(key))
}

fn same_targets(one: &[Publish], other: &[Publish]) -> bool {
    one.iter()
        .map(|publish| &publish.target)
        .eq(other.iter().map(|publish| &publish.target))
}
